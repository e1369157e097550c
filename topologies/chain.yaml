# yaml-language-server: $schema=../clusterboot/topology/schema.json
# The nodes meet in a chain: the first meets the second, the second the third, and so on.
# This sends as many MEETs as a star, but no single node has to meet all the others.
version: 1
name: chain
nodes:
  - 127.0.0.1:7011-7016
replicas: 1
plan:
  strategy: chain
