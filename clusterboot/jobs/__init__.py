"""Atomic slot migration: the servers move whole slots between themselves, all or nothing.

One job moves one batch of slots, which the code calls a window. `valkey` and `redis` contain the
server-specific parts: how to start, follow and cancel a job, what its states mean, and how much it may move.
"""
