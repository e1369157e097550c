"""The building blocks of `backup` and `restore`: getting keys out of a cluster and into one."""
