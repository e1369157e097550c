# yaml-language-server: $schema=../clusterboot/topology/schema.json
# Nodes whose bus port is not the client port + 10000.
version: 1
name: bus-port
nodes:
  - 127.0.0.1:7021-7025@17121-17125   # 7021@17121, 7022@17122, ...
  - host: 127.0.0.1
    port: 61000                       # 61000 + 10000 is not a valid port, so bus_port is required
    bus_port: 17126
replicas: 1
