"""Atomic slot migration: the servers move whole slots between themselves, all or nothing.

`valkey` and `redis` contain the server-specific parts: how to start, follow and cancel a job, what its states
mean, and how much one job may move.
"""
