"""Run the command line, and report usage errors."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from itertools import pairwise, takewhile
from typing import Any, NoReturn

import typer
from typer.completion import get_completion_inspect_parameters
from typer.main import get_command

from clusterboot.cli import app as cli
from clusterboot.cli.app import COMMANDS, COMPLETE_VARIABLE, TAKES_USER_COMMAND, ConvertingCommand, shell
from clusterboot.cli.flags import app
from clusterboot.commands.process import open_streams, output_error
from clusterboot.commands.shell import flush_and_exit
from clusterboot.errors import Exit, UsageError, usage_error

# Commands and options from redis-cli --cluster, docker compose, kubectl, terraform and systemctl, each with a
# hint that names the clusterboot equivalent.
_EQUIVALENTS = {
    "create apply": "run 'clusterboot init HOST:PORT...' to write a topology file, then 'clusterboot up'",
    "start": "'clusterboot up --spawn' starts local servers and forms the cluster",
    "stop": "'clusterboot down --keep-data' stops local servers; 'clusterboot up --spawn' restarts them",
    "delete destroy rm": "'clusterboot down' stops servers started by 'up --spawn', and deletes their keys",
    "restart upgrade": "'clusterboot roll TOPOLOGY -- COMMAND' restarts the nodes one at a time",
    "check info describe nodes": "run 'clusterboot status HOST:PORT' or 'clusterboot status'",
    "list ps": "'clusterboot ls' lists local clusters; 'clusterboot status HOST:PORT' lists cluster nodes",
    "exec cli": "'clusterboot call TOPOLOGY -- COMMAND' sends one command to every node",
    "fix reshard rebalance": "run 'clusterboot up --rebalance'; 'init --from HOST:PORT' writes the topology",
    "add-node": "list the node under 'nodes' in the topology file, and run 'clusterboot up --rebalance'",
    "del-node": "list the node under 'retire' in the topology file, and run 'clusterboot up --rebalance'",
    "-p --host --port": "give the node as HOST:PORT, as in 'clusterboot status 127.0.0.1:7001'",
    "-a --pass --password --password-env": "put the password in an environment variable. Name the variable "
    "in 'password_env' under 'auth' in the topology or, for HOST:PORT, with --password-env",
    "--tls --cacert --cert": "set 'tls' in the topology; 'clusterboot init --from HOST:PORT --tls' writes it",
    "--replicas --cluster-replicas": "set 'replicas' in the topology, or run 'clusterboot init --replicas N'",
    "--json": "add '-o json'",
    "-f --file": "give the file without an option, as in 'clusterboot {} FILE'",
}


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line, and exit with the documented exit status."""
    open_streams()
    if os.environ.get(COMPLETE_VARIABLE):
        # This registers the shells that typer supports. typer makes the same call if `add_completion` is set.
        get_completion_inspect_parameters()
    given = list(sys.argv[1:] if arguments is None else arguments)
    try:
        status = app(given or ["--help"], prog_name="clusterboot", standalone_mode=False)
    except (typer.TyperException, UsageError) as error:
        command = _recover_command_and_options(given)
        shell.json &= command != "run"
        hinted = error if isinstance(error, UsageError) else _with_hint(error, command, given)
        shell.fail(command or "clusterboot", hinted.problems)
        # `run` exits with 125, as env(1) and timeout(1) do, because 2 could come from the user's command.
        status = 125 if command == "run" else Exit.USAGE
    except (typer.Abort, KeyboardInterrupt):
        flush_and_exit(Exit.SIGINT)
    except SystemExit as error:
        if not isinstance(error.__context__, BrokenPipeError):
            raise  # shell completion exits this way
        status = Exit.DONE  # the reader closed the pipe, which is not an error
    except OSError as error:  # from --help and --version; `Shell.run_command` handles it for commands
        flush_and_exit(shell.fail("clusterboot", output_error(error).problems))
    flush_and_exit((status or Exit.DONE) if given else Exit.USAGE)


def _recover_command_and_options(given: list[str]) -> str | None:
    """Apply the global options of an invalid command line, and return its command if it has one.

    typer stops at the first error, but `-o json` may come later. In resilient mode, its parser removes the
    words up to and including an invalid one from the list, so that the next call continues after it.
    """
    words = list(takewhile(lambda word: word != "--", given))
    context: Any = get_command(app).make_context(None, [], resilient_parsing=True)
    while words:
        rest = ConvertingCommand.parse_args(context.command, context, words)
        if rest and not context.parent and (name := words.pop(0)) in COMMANDS:
            context = COMMANDS[name].make_context(name, [], context, resilient_parsing=True)
            # Keep only its flags, so that `--timeout $UNSET -o json` does not take -o for a value again.
            context.command.params = [param for param in context.command.params if param.default is False]
    cli.apply_global_options(context)
    return context.command.name if context.parent else None


def _with_hint(error: Any, command: str | None, given: list[str]) -> UsageError:
    """Return typer's error as one of ours, with the hint that fits best."""
    message, word_after = error.format_message(), dict(pairwise(given))
    message += "" if message.endswith((".", "?")) else "."
    # typer does not export NoSuchOption, which is the only error with `possibilities`.
    option = error.option_name if hasattr(error, "possibilities") else None
    extra = error.ctx.args if error.ctx else []
    without_dashes = command in TAKES_USER_COMMAND and "--" not in given and (option or extra)
    if without_dashes and command == "run":
        return usage_error("no command was given.", "put it after '--': clusterboot run -- pytest -q")
    hint = f"run 'clusterboot {command} --help'" if command else "run 'clusterboot --help'"
    if without_dashes:
        hint = f"put the command after '--': clusterboot {command} topology.yaml -- COMMAND"
        # Do not quote the extra word: in "AUTH x", the first word is taken for the file, and x is a password.
        message = message if option else "'--' is missing before the command."
    elif extra[:1] == [word_after.get("--ask-pass")]:
        message, hint = "--ask-pass takes no value.", "omit the password, and type it at the prompt"
    if unknown := option or (error.ctx and error.ctx.invoked_subcommand):
        word = word_after.get("--cluster", unknown)  # in redis-cli syntax, that is the command
        if equivalent := next((hint for words, hint in _EQUIVALENTS.items() if word in words.split()), None):
            message = f"No such option: {option}." if option else f"No such command {unknown!r}."
            hint = equivalent.format(command or "up")
    return usage_error(message, hint)
