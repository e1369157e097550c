"""`completion`: print a shell completion script."""

from __future__ import annotations

from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from typing import Annotated, Literal

import typer
from typer.completion import get_completion_inspect_parameters, shell_complete
from typer.main import get_command

from clusterboot.cli.app import COMPLETE_VARIABLE, app, command
from clusterboot.cli.process import write_stdout


@command(
    'eval "$(clusterboot completion bash)"',
    "clusterboot completion fish > ~/.config/fish/completions/clusterboot.fish",
)
def completion(
    name: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(metavar="SHELL", help="The shell.")],
) -> int:
    """Print a shell completion script.

    The script completes commands, options, topology files, spawned cluster names and problem codes. For bash,
    add the first example below to ~/.bashrc. For zsh, add it to ~/.zshrc after compinit, with 'zsh' in place
    of 'bash'. For fish, run the second example; the directory must already exist.
    """
    get_completion_inspect_parameters()  # registers the shells that typer supports
    # typer complains on stderr about bash before 4.4, but its script works in bash 3.2, which macOS ships.
    with redirect_stdout(StringIO()) as script, redirect_stderr(StringIO()):
        status = shell_complete(
            get_command(app),
            ctx_args={},
            prog_name="clusterboot",
            complete_var=COMPLETE_VARIABLE,
            instruction=f"source_{name}",
        )
    write_stdout(script.getvalue())
    return status
