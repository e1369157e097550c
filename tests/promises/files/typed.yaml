version: "1"
nodes:
  - {host: 127.0.0.1, port: "7001", zone: 1, role: Primary}
  - {host: 127.0.0.1, port: "7002", zone: 2, role: slave}
