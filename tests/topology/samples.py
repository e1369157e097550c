"""A topology file that uses every key."""

from __future__ import annotations

FULL = """
version: 1
name: orders
nodes:
  - 127.0.0.1:7001-7002
  - "[::1]:7001@17001"
  - name: a
    host: 10.0.0.1
    port: 6379
    bus_port: 16379
    zone: eu-1a
    role: primary
    slots: 0-5460
    announce: {host: 203.0.113.7, port: 30001, bus_port: 40001}
    auth: {username: ops, password_env: REDIS_A}
  - {host: 10.0.0.2, port: 6379, replica_of: "10.0.0.1:6379", zone: eu-1b}
  - {host: 10.0.0.3, port: 6379, weight: 2}
retire:
  - 10.0.0.7:7001-7002@17101-17102
  - 0F3BFA9EA8A4DCD4AEB0D02DD59AD0E7A4AB3F36
  - {name: gone, host: "::2", port: 6379, bus_port: 16379, auth: {password: x}}
  - {id: 1e3bfa9ea8a4dcd4aeb0d02dd59ad0e7a4ab3f36, host: 10.0.0.8, port: 6379}
  - {id: 2e3bfa9ea8a4dcd4aeb0d02dd59ad0e7a4ab3f36, name: lost}
replicas: 1
slots: auto
balance: slots
plan: {strategy: star, hub: "10.0.0.1:6379", boost: false, extra_meets: no}
auth: {username: default, password_file: secret/redis}
tls: {ca: ca.pem, cert: c.pem, key: /abs/k.pem, verify: false, server_name: redis.example, min_version: "1.3"}
servers: {command: redis-server, config: {maxmemory: 64mb, appendonly: yes, hz: 20, save: ""}}
"""
