"""Talks to the nodes: resolves names, sets up TLS, sends commands, and explains errors and failures.

A CLI command creates a `client.Fleet`. Other packages use that fleet through the `ask.Asker` interface.
`connection` subclasses redis-py's connection class, and lists the private names that it needs for that.
"""
