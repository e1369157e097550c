version: 1
nodes:
  - {"name": "a", "host": "::1", "port": 17001}
  - {"name": "b", "host": "::1", "port": 17002}
  - {"name": "c", "host": "::1", "port": 17003}
