"""One file for each command, with its options and its body. `cli/app` imports these files on demand.

At its top, a file may import only the modules that every command needs. Everything else, such as the engines,
yaml, asyncio, redis-py and rich, is imported inside the functions. `tests/cli/test_cli.py` checks this.

The reason is that these files are also imported for --help, completion and usage errors, and that they are
imported before a command has set up its handling of signals and errors.
"""
