"""Gets keys out of servers and files: the snapshots of `backup`, and the sources of `restore`."""
