# yaml-language-server: $schema=../clusterboot/topology/schema.json
# Six nodes on this machine: three primaries with one replica each.
#   clusterboot up --spawn topologies/local.yaml    (also starts the servers)
version: 1
name: local
nodes:
  - 127.0.0.1:7001-7006
replicas: 1
