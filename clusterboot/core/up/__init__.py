"""`up`: polls the nodes, makes the missing changes, and waits until the cluster is Ready."""
