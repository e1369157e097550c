# yaml-language-server: $schema=../clusterboot/topology/schema.json
# Two hosts in each of three zones. No replica shares a zone with its primary, so every slot is still
# served if one zone is lost.
version: 1
name: zones
nodes:
  - {name: a1, host: redis-a1.example.net, port: 6379, zone: eu-1a}
  - {name: a2, host: redis-a2.example.net, port: 6379, zone: eu-1a}
  - {name: b1, host: redis-b1.example.net, port: 6379, zone: eu-1b}
  - {name: b2, host: redis-b2.example.net, port: 6379, zone: eu-1b}
  - {name: c1, host: redis-c1.example.net, port: 6379, zone: eu-1c}
  - {name: c2, host: redis-c2.example.net, port: 6379, zone: eu-1c}
replicas: 1
plan:
  hub: a1
