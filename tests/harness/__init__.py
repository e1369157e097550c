"""Shared test helpers: real servers on loopback, an independent Ready probe, and the CLI as a process."""
