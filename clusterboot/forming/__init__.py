"""The engine of `up`: polls the nodes, makes the missing changes, and waits for the result."""
