"""Opens a topology file with its passwords and connections, and runs `up` and `status` on it.

The command line and the Python API both call this package. It prints nothing and asks nothing.
"""
