"""The stages of `up --rebalance` on a live cluster: changing roles, moving slots and removing members."""
