"""The target of a restore: whether it can take the keys, writing them, and whether it has kept them."""
