# yaml-language-server: $schema=../clusterboot/topology/schema.json
# The six nodes in docker-compose.yml. Each is named after its service and has its own port in the shared network.
#   docker compose run --rm --build clusterboot
version: 1
name: compose
nodes:
  - {name: redis-1, host: 127.0.0.1, port: 7001}
  - {name: redis-2, host: 127.0.0.1, port: 7002}
  - {name: redis-3, host: 127.0.0.1, port: 7003}
  - {name: redis-4, host: 127.0.0.1, port: 7004}
  - {name: redis-5, host: 127.0.0.1, port: 7005}
  - {name: redis-6, host: 127.0.0.1, port: 7006}
replicas: 1
