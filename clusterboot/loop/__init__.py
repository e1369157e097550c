"""The parts of a run: look at the nodes, compare, act, follow, finish. `clusterboot.bootstrap` combines them.

All access to the nodes goes through a protocol (`wire/ask.Asker`).
"""
