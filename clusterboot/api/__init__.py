"""The Python API: the same operations as the commands, as blocking calls that print nothing."""
