version: 1
nodes:
  - {"name": "a", "host": "127.0.0.1", "port": 17001}
  - {"name": "b", "host": "127.0.0.1", "port": 17002}
  - {"name": "c", "host": "127.0.0.1", "port": 17003}
