"""How keys get out of a cluster and into one: the parts of `backup` and `restore`."""
