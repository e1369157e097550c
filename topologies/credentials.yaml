# yaml-language-server: $schema=../clusterboot/topology/schema.json
# Passwords come from the environment or a file, so this topology contains none.
version: 1
name: credentials
nodes:
  - 10.0.0.1:6379
  - 10.0.0.2:6379
  - host: 10.0.0.3
    port: 6379
    auth:                           # overrides the top-level auth below
      username: ops
      password_file: secrets/redis-c
auth:
  username: clusterboot             # default: the user named 'default'
  password_env: REDIS_PASSWORD
