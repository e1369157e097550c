"""The command line: parses the arguments, runs a command, and exits with its status."""
