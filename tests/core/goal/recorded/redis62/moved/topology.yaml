version: 1
nodes:
  - {"name": "a", "host": "127.0.0.1", "port": 17101}
  - {"name": "b", "host": "127.0.0.1", "port": 17102}
  - {"name": "c", "host": "127.0.0.1", "port": 17103}
