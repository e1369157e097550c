"""The commands. Each one reads the topology, does its work, and passes a result to `Shell` for printing.

redis-py, asyncio, rich and yaml are imported where they are used, and a command's module is imported when it
is called, so that each command loads only what it needs.
"""
