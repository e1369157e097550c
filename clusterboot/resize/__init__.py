"""Changes a live cluster: `up --rebalance` and `roll`."""
