"""Tests with ioredis, node-redis and GLIDE while a cluster changes: `make clients`."""
