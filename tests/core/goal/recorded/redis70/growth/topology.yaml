version: 1
nodes:
  - {"name": "a", "host": "127.0.0.1", "port": 17001}
  - {"name": "b", "host": "127.0.0.1", "port": 17002}
  - {"name": "c", "host": "127.0.0.1", "port": 17003}
  - {"name": "d", "host": "127.0.0.1", "port": 17004}
  - {"name": "e", "host": "127.0.0.1", "port": 17005}
  - {"name": "f", "host": "127.0.0.1", "port": 17006}
  - {"name": "g", "host": "127.0.0.1", "port": 17007}
  - {"name": "h", "host": "127.0.0.1", "port": 17008}
replicas: 1
