"""Talks to the nodes: resolves names, sets up TLS, sends commands, and explains errors and failures.

Commands create a `client.Fleet`, which other packages use as an `ask.Asker`. `connection` subclasses
redis-py's connection class, and is the only module that uses redis-py's private names.
"""
