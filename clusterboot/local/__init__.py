"""Local servers: find a binary, start servers on loopback, record them, and stop only those servers."""
