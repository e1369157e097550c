# Runs six nodes on this machine. clusterboot joins them into a cluster and exits with the status of 'up':
#
#   docker compose run --rm --build clusterboot          (0: the cluster is Ready)
#   IMAGE=valkey/valkey:9.1 docker compose run --rm --build clusterboot
#   docker compose down --volumes
#
# After the machine or Docker restarts, rerun the first command to start any missing nodes.
#
# All services share the network of the 'network' service, and the ports are published on the host. Other nodes,
# containers in that network and clients on the host therefore all reach a node at the same address.
# See docs/docker.md.
name: clusterboot

x-node: &node
  image: ${IMAGE:-redis:8.10}
  # Redis 8.12 and later needs this setting to start a cluster node; other servers lack it (docs/servers.md).
  entrypoint:
    - sh
    - -c
    - |
      setting=cluster-bus-port-protected-mode
      grep -qs $$setting "$$(command -v redis-server)" && set -- "$$@" --$$setting no
      exec docker-entrypoint.sh "$$@"
    - sh
  network_mode: service:network
  # 'restart' makes 'docker compose restart' restart 'network' first. Otherwise a node could stay in the old network.
  depends_on: {network: {condition: service_started, restart: true}}
  restart: unless-stopped

services:
  network:
    image: ${IMAGE:-redis:8.10}
    entrypoint: [tail, -f, /dev/null]
    init: true
    restart: unless-stopped
    ports:
      - 127.0.0.1:7001-7006:7001-7006

  redis-1:
    <<: *node
    command: --port 7001 --cluster-enabled yes --cluster-announce-ip 127.0.0.1 --protected-mode no --appendonly yes
    healthcheck: &health
      # A replica may answer MASTERDOWN while it syncs.
      test: [CMD-SHELL, "(redis-cli -p 7001 ping || valkey-cli -p 7001 ping) | grep -qE 'PONG|MASTERDOWN'"]
      interval: 1s
      timeout: 2s
      retries: 30
  redis-2:
    <<: *node
    command: --port 7002 --cluster-enabled yes --cluster-announce-ip 127.0.0.1 --protected-mode no --appendonly yes
    healthcheck:
      <<: *health
      test: [CMD-SHELL, "(redis-cli -p 7002 ping || valkey-cli -p 7002 ping) | grep -qE 'PONG|MASTERDOWN'"]
  redis-3:
    <<: *node
    command: --port 7003 --cluster-enabled yes --cluster-announce-ip 127.0.0.1 --protected-mode no --appendonly yes
    healthcheck:
      <<: *health
      test: [CMD-SHELL, "(redis-cli -p 7003 ping || valkey-cli -p 7003 ping) | grep -qE 'PONG|MASTERDOWN'"]
  redis-4:
    <<: *node
    command: --port 7004 --cluster-enabled yes --cluster-announce-ip 127.0.0.1 --protected-mode no --appendonly yes
    healthcheck:
      <<: *health
      test: [CMD-SHELL, "(redis-cli -p 7004 ping || valkey-cli -p 7004 ping) | grep -qE 'PONG|MASTERDOWN'"]
  redis-5:
    <<: *node
    command: --port 7005 --cluster-enabled yes --cluster-announce-ip 127.0.0.1 --protected-mode no --appendonly yes
    healthcheck:
      <<: *health
      test: [CMD-SHELL, "(redis-cli -p 7005 ping || valkey-cli -p 7005 ping) | grep -qE 'PONG|MASTERDOWN'"]
  redis-6:
    <<: *node
    command: --port 7006 --cluster-enabled yes --cluster-announce-ip 127.0.0.1 --protected-mode no --appendonly yes
    healthcheck:
      <<: *health
      test: [CMD-SHELL, "(redis-cli -p 7006 ping || valkey-cli -p 7006 ping) | grep -qE 'PONG|MASTERDOWN'"]

  clusterboot:
    build: .
    network_mode: service:network
    depends_on:
      redis-1: {condition: service_healthy}
      redis-2: {condition: service_healthy}
      redis-3: {condition: service_healthy}
      redis-4: {condition: service_healthy}
      redis-5: {condition: service_healthy}
      redis-6: {condition: service_healthy}
    volumes:
      - ./topologies:/topologies:ro
    command: [up, /topologies/compose.yaml]
