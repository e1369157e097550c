"""`roll`: restarts or upgrades the nodes of a live cluster, one at a time."""
