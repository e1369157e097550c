"""Run the command line: order the arguments, run the command, report what the parser refuses."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from itertools import islice, pairwise
from typing import NoReturn

import typer
from typer.exceptions import TyperException

from clusterboot.cli.app import WITH_COMMAND, app, complete, shell
from clusterboot.cli.flags import COMMANDS
from clusterboot.commands.process import open_streams, unwritable
from clusterboot.commands.shell import leave
from clusterboot.errors import Exit, Problem

_GLOBAL_FLAGS = frozenset({"-q", "--quiet", "-v", "--verbose", "--debug", "--no-color"})
_GLOBAL_OPTIONS = frozenset({"-o", "--output", "--log"})
_TWO_PATHS = {
    "backup": "backup topology.yaml backups/monday",
    "restore": "restore backups/monday topology.yaml",
}
_UNEXPECTED = "unexpected argument"
# The messages of typer are foreign: it has no codes for them, so that their text has to be read.
_PLAIN_ENGLISH = (
    (r"\. Choose from:\s+", ": "),
    (r",\s+", ", "),
    (r"Value error, ", ""),
    # Only the first word: without the two dashes, CONFIG SET requirepass x is there too.
    (r"Got unexpected extra arguments?(?:\(s\))? \((\S*?)(?:\s.*)?\)\.?$", rf"{_UNEXPECTED}: \1."),
    (r"Input should be a valid number.*", "it is not a number."),
    (r"Input should be a finite number.*", "it is not a finite number."),
    (r"Input should be a valid integer.*", "it is not a whole number."),
    (r"Input should be a valid boolean.*", "it is neither true nor false."),
    (r"Input should be greater than or equal to (.*)", r"it must be \1 or more."),
)
# Words of redis-cli --cluster, docker compose, kubectl, terraform and systemctl, and what to type instead.
_EQUIVALENTS = {
    "create apply": "'clusterboot init HOST:PORT...' writes a file, 'clusterboot up' forms its cluster",
    "start": "'clusterboot up --spawn' starts local servers, and forms the cluster",
    "stop": "'clusterboot down --keep-data' stops local servers, 'clusterboot up --spawn' goes on",
    "delete destroy rm": "'clusterboot down' stops what 'up --spawn' started, and deletes its keys",
    "restart upgrade": "'clusterboot roll TOPOLOGY -- COMMAND' restarts one node after the other",
    "check info describe nodes": "run 'clusterboot status HOST:PORT' or 'clusterboot status'",
    "list ps": "'clusterboot ls' lists local clusters, 'clusterboot status HOST:PORT' the nodes of one",
    "exec cli": "'clusterboot call TOPOLOGY -- COMMAND' sends one command to every node",
    "fix reshard rebalance": "run 'clusterboot up --rebalance'; 'init --from HOST:PORT' writes the file",
    "add-node": "list it under 'nodes' in the topology file, and run 'clusterboot up --rebalance'",
    "del-node": "list it under 'retire' in the topology file, and run 'clusterboot up --rebalance'",
    "-p --host --port": "a node is HOST:PORT, as in 'clusterboot status 127.0.0.1:7001'",
    "-a --pass --password --password-env": "name the variable that holds it: 'password_env' under 'auth' in "
    "the file, or --password-env for HOST:PORT",
    "--tls --cacert --cert": "set 'tls' in the file; 'clusterboot init --from HOST:PORT --tls' writes it",
    "--replicas --cluster-replicas": "set 'replicas' in the file, or run 'clusterboot init --replicas N'",
    "--json": "add '-o json'",
    "-f --file": "the file needs no option, as in 'clusterboot {} FILE'",
}


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line and end the process with the exit status of the contract."""
    open_streams()
    complete()
    given = list(sys.argv[1:] if arguments is None else arguments)
    global_options, words = _globals_first(given)
    words = _with_help_as_option(words)
    if words and words[0] in COMMANDS:
        # typer makes the options of all registered commands, which takes longer than to read a topology.
        app.registered_commands = [COMMANDS[words[0]]]
    ordered, user_command = global_options + words, []
    command = next((word for word in ordered if word in COMMANDS), "clusterboot")
    if command in WITH_COMMAND and "--" in ordered:
        # The rest is the user's command, unchanged.
        cut = ordered.index("--")
        ordered, user_command = ordered[:cut], ordered[cut + 1 :]
    # For errors of the parser too.
    shell.json = command != "run" and _wants_json(ordered)
    try:
        status = app(ordered or ["--help"], prog_name="clusterboot", standalone_mode=False, obj=user_command)
    except TyperException as wrong:
        leave(_refuse(_plainly(wrong.format_message()), command, given))
    except (typer.Abort, KeyboardInterrupt):
        leave(Exit.SIGINT)
    except SystemExit as ended:
        if not isinstance(ended.__context__, BrokenPipeError):
            raise  # the end of a completion
        status = Exit.DONE  # the reader of the output has gone, which is not an error
    except OSError as error:  # of --help and --version; `Shell.guard` handles those of commands
        leave(shell.fail(command, unwritable(error).problems))
    leave((status or Exit.DONE) if given else Exit.USAGE)


def _refuse(message: str, command: str, given: Sequence[str]) -> int:
    """Print what the parser has refused, and what to type instead; return the exit status."""
    wrong_word = message.startswith((_UNEXPECTED, "No such option"))
    without_dashes = command in WITH_COMMAND and "--" not in given and wrong_word
    if without_dashes and command == "run":
        from clusterboot.commands.run import run

        return run(shell, ())  # which reports that the command is missing
    hint = f"run 'clusterboot {command} --help'" if command in COMMANDS else "run 'clusterboot --help'"
    if without_dashes:
        hint = f"the command follows two dashes: clusterboot {command} topology.yaml -- COMMAND"
        if message.startswith(_UNEXPECTED):
            # The first word was taken for the file, so the parser names the second: in AUTH x, a password.
            message = "the two dashes before the command are missing."
    elif message.startswith("Missing argument") and command in _TWO_PATHS:
        hint = "name both, as in: clusterboot " + _TWO_PATHS[command]
    elif "'TOPOLOGY'" in message:
        example = f"{command} topology.yaml{' -- COMMAND' if command in WITH_COMMAND else ''}"
        hint = f"name the file: clusterboot {example}; 'clusterboot init' writes one"
    if unknown := re.match(r"(No such (?:command|option):? '?([\w-]+)'?)", message):
        # Of redis-cli --cluster, the next word is the command.
        word = dict(pairwise(given)).get("--cluster", unknown[2])
        if equivalent := next((hint for words, hint in _EQUIVALENTS.items() if word in words.split()), None):
            message, hint = f"{unknown[1]}.", equivalent.format(command if command in COMMANDS else "up")
    status = shell.fail(command, [Problem("usage", message, hint=hint, exit=Exit.USAGE)])
    # 2 could be the status of the user's command; env(1) and timeout(1) use 125 too.
    return 125 if command == "run" else status


def _globals_first(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the global options, which can be given anywhere before `--`, and the rest."""
    global_options: list[str] = []
    words: list[str] = []
    remaining = iter(arguments)
    for word in remaining:
        if word == "--":
            words += [word, *remaining]
        elif word in _GLOBAL_FLAGS or word.startswith(("--output=", "--log=")):
            global_options.append(word)
        elif word in _GLOBAL_OPTIONS:
            global_options += [word, *islice(remaining, 1)]
        else:
            words.append(word)
    return global_options, words


def _with_help_as_option(words: list[str]) -> list[str]:
    """Return `help [COMMAND]` and `version` as the options that do the same; other words unchanged."""
    match words:
        case ["help"] | ["help", "help" | "version"]:
            return ["--help"]
        case ["help", command, *_]:
            return [command, "--help"]
        case ["version", *rest]:
            return ["--version", *rest]
    return words


def _plainly(message: str) -> str:
    """Return an error message of the parser in plain English."""
    # The parser names the variable also where the value came from the option.
    message = re.sub(r" \(env var: '(\w+)'\)", lambda name: name[0] if name[1] in os.environ else "", message)
    for technical, plain in _PLAIN_ENGLISH:
        message = re.sub(technical, plain, message, flags=re.DOTALL)
    return message if message.endswith((".", "?")) else f"{message}."


def _wants_json(arguments: Sequence[str]) -> bool:
    pairs = {("-o", "json"), ("--output", "json")}
    if any(word.startswith(("-o", "--output")) for word in arguments):
        return "--output=json" in arguments or not pairs.isdisjoint(pairwise(arguments))
    return os.environ.get("CLUSTERBOOT_OUTPUT") == "json"
