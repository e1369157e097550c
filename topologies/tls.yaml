# yaml-language-server: $schema=../clusterboot/topology/schema.json
# TLS with a private CA and a client certificate. Paths are relative to this file.
version: 1
name: tls
nodes:
  - redis-{0..5}.redis.svc:6379
replicas: 1
tls:
  ca: pki/ca.pem
  cert: pki/client.pem
  key: pki/client.key
  min_version: "1.2"                # or "1.3"
