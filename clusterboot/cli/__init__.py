"""The command line: parses the arguments, runs a command, and exits with its status.

typer parses and converts the arguments. This package uses no name of typer's that begins with an underscore,
but it does use these undocumented ones, which a new version may change:

- `TyperCommand` and `TyperGroup`: `make_parser`, `get_params`, `parse_args`, `resolve_command`,
  `format_commands` and `collect_usage_pieces`.
- A parameter: `handle_parse_result` and `get_error_hint`.
- The error for an unknown option: `option_name` and `possibilities`.
- `typer.completion`: `get_completion_inspect_parameters` and `shell_complete`.
"""
