"""One file for each command, with its options and its body. `cli/app` lists them, and imports one on demand.

--help, completion and usage errors import these files too, before a command handles signals and errors. So
a file imports at its top only modules that every command needs. Everything else, such as the engines, yaml,
asyncio, redis-py and rich, is imported inside the functions. `tests/cli/test_cli.py` checks this.
"""
