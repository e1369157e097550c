"""Run the command line: reorder the arguments, run the command, and report parser errors."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from itertools import islice, pairwise
from typing import NoReturn

import typer
from typer.exceptions import TyperException

from clusterboot.base.passwords import masked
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
# typer's errors have no codes, so they are matched by their text.
_PLAIN_ENGLISH = (
    (r"\. Choose from:\s+", ": "),
    (r",\s+", ", "),
    (r"Value error, ", ""),
    # Show only the first unexpected word. If the user forgot "--", the rest may contain a password, as in
    # CONFIG SET requirepass x.
    (r"Got unexpected extra arguments?(?:\(s\))? \((\S*?)(?:\s.*)?\)\.?$", rf"{_UNEXPECTED}: \1."),
    (r"Input should be a valid number.*", "it is not a number."),
    (r"Input should be a finite number.*", "it is not a finite number."),
    (r"Input should be a valid integer.*", "it is not a whole number."),
    (r"Input should be a valid boolean.*", "it is neither true nor false."),
    (r"Input should be greater than or equal to (.*)", r"it must be at least \1."),
)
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
    complete()
    given = list(sys.argv[1:] if arguments is None else arguments)
    global_options, words = _globals_first(given)
    words = _with_help_as_option(words)
    if words and words[0] in COMMANDS:
        # Register only this command. typer builds the options of every registered command, and that takes
        # longer than reading a topology.
        app.registered_commands = [COMMANDS[words[0]]]
    ordered, user_command = global_options + words, []
    command = next((word for word in ordered if word in COMMANDS), "clusterboot")
    if command in WITH_COMMAND and "--" in ordered:
        # The rest is the user's command, unchanged.
        cut = ordered.index("--")
        ordered, user_command = ordered[:cut], ordered[cut + 1 :]
    # Set this early, so that parser errors are printed as JSON too.
    shell.json = command != "run" and _wants_json(ordered)
    try:
        status = app(ordered or ["--help"], prog_name="clusterboot", standalone_mode=False, obj=user_command)
    except TyperException as wrong:
        leave(_refuse(_plainly(_without_passwords(wrong.format_message(), given)), command, given))
    except (typer.Abort, KeyboardInterrupt):
        leave(Exit.SIGINT)
    except SystemExit as ended:
        if not isinstance(ended.__context__, BrokenPipeError):
            raise  # shell completion exits this way
        status = Exit.DONE  # the reader closed the pipe, which is not an error
    except OSError as error:  # from --help and --version; `Shell.guard` handles it for commands
        leave(shell.fail(command, unwritable(error).problems))
    leave((status or Exit.DONE) if given else Exit.USAGE)


def _refuse(message: str, command: str, given: Sequence[str]) -> int:
    """Print a parser error with a hint, and return the exit status."""
    wrong_word = message.startswith((_UNEXPECTED, "No such option"))
    without_dashes = command in WITH_COMMAND and "--" not in given and wrong_word
    if without_dashes and command == "run":
        from clusterboot.commands.run import run

        return run(shell, ())  # this reports that the command is missing
    hint = f"run 'clusterboot {command} --help'" if command in COMMANDS else "run 'clusterboot --help'"
    if without_dashes:
        hint = f"put the command after '--': clusterboot {command} topology.yaml -- COMMAND"
        if message.startswith(_UNEXPECTED):
            # Replace the parser's message, which quotes the command's second word (it takes the first for the
            # file). In "AUTH x", that word is a password.
            message = "'--' is missing before the command."
    elif message == f"{_UNEXPECTED}: {dict(pairwise(given)).get('--ask-pass')}.":
        message, hint = "--ask-pass takes no value.", "omit the password, and type it at the prompt"
    elif message.startswith("Missing argument") and command in _TWO_PATHS:
        hint = "give both paths, as in: clusterboot " + _TWO_PATHS[command]
    elif "'TOPOLOGY'" in message:
        example = f"{command} topology.yaml{' -- COMMAND' if command in WITH_COMMAND else ''}"
        hint = f"name the topology file: clusterboot {example}; 'clusterboot init' writes one"
    if unknown := re.match(r"(No such (?:command|option):? '?([\w-]+)'?)", message):
        # In redis-cli syntax, the command is the word after --cluster.
        word = dict(pairwise(given)).get("--cluster", unknown[2])
        if equivalent := next((hint for words, hint in _EQUIVALENTS.items() if word in words.split()), None):
            message, hint = f"{unknown[1]}.", equivalent.format(command if command in COMMANDS else "up")
    status = shell.fail(command, [Problem("usage", message, hint=hint, exit=Exit.USAGE)])
    # `run` exits with 125, as env(1) and timeout(1) do, because 2 could come from the user's command.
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
    """Translate `help [COMMAND]` and `version` into the equivalent options; leave other words unchanged."""
    match words:
        case ["help"] | ["help", "help" | "version"]:
            return ["--help"]
        case ["help", command, *_]:
            return [command, "--help"]
        case ["version", *rest]:
            return ["--version", *rest]
    return words


def _without_passwords(message: str, given: Sequence[str]) -> str:
    """Return a parser error message with any passwords masked in the arguments that it repeats."""
    for word in sorted(given, key=len, reverse=True):
        value = word.partition("=")[2] if word.startswith("--") else word
        if (shown := masked(value)) != value:
            message = message.replace(repr(value)[1:-1], shown).replace(value, shown)
    return message


def _plainly(message: str) -> str:
    """Return a parser error message in plain English."""
    # The parser names the environment variable even if the value came from the option.
    message = re.sub(r" \(env var: '(\w+)'\)", lambda name: name[0] if name[1] in os.environ else "", message)
    for technical, plain in _PLAIN_ENGLISH:
        message = re.sub(technical, plain, message, flags=re.DOTALL)
    return message if message.endswith((".", "?")) else f"{message}."


def _wants_json(arguments: Sequence[str]) -> bool:
    pairs = {("-o", "json"), ("--output", "json")}
    if any(word.startswith(("-o", "--output")) for word in arguments):
        return "--output=json" in arguments or not pairs.isdisjoint(pairwise(arguments))
    return os.environ.get("CLUSTERBOOT_OUTPUT") == "json"
