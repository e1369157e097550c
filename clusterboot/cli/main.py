"""Run the command line, and report usage errors."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any, NoReturn

import typer
from typer.completion import get_completion_inspect_parameters
from typer.main import get_command

from clusterboot.base.passwords import mask_password
from clusterboot.cli import app as cli
from clusterboot.cli.app import COMMANDS, COMPLETE_VARIABLE, TAKES_USER_COMMAND, app, shell
from clusterboot.cli.equivalents import equivalent
from clusterboot.cli.process import open_streams, output_error
from clusterboot.cli.shell import flush_and_exit
from clusterboot.errors import Exit, UsageError, usage_error
from clusterboot.runner.file_or_address import is_address

# A string as `repr` writes it: the quotation mark, and the text.
_QUOTED = re.compile(r"""(['"])((?:\\.|[^\\])*?)\1""")


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line, and exit with the documented exit status."""
    open_streams()
    if os.environ.get(COMPLETE_VARIABLE):
        # Register the shells that typer supports. typer itself makes this call if `add_completion` is set.
        get_completion_inspect_parameters()
    given = list(sys.argv[1:] if arguments is None else arguments)
    try:
        status = app(given or ["--help"], prog_name="clusterboot", standalone_mode=False)
    except (typer.TyperException, UsageError) as error:
        command = _recover_command_and_options(given)
        if command == "run":
            shell.json = False  # 'run' has no JSON output
        our_error = error if isinstance(error, UsageError) else _with_hint(error, command, given)
        if command == "status" and any(word.partition("=")[0] == "--check" for word in given):
            flush_and_exit(shell.fail_check(our_error.problems))  # a monitor would take 2 for an outage
        shell.fail(command or "clusterboot", our_error.problems)
        # `run` exits with 125, as env(1) and timeout(1) do, because the user's command could exit with 2 too.
        status = 125 if command == "run" else Exit.USAGE
    except (typer.Abort, KeyboardInterrupt):
        flush_and_exit(Exit.SIGINT)
    except SystemExit as error:
        is_from_closed_pipe = isinstance(error.__context__, BrokenPipeError)
        if not is_from_closed_pipe:
            raise  # shell completion exits this way
        status = Exit.DONE  # the reader closed the pipe, which is not an error
    except OSError as error:
        # --help or --version could not write its output. For commands, `Shell.run_command` handles errors.
        status = shell.fail("clusterboot", output_error(error).problems)
        flush_and_exit(status)
    if not given:  # the help was shown in place of a command
        status = Exit.USAGE
    flush_and_exit(status or Exit.DONE)  # typer may return None on success


def _recover_command_and_options(given: list[str]) -> str | None:
    """Apply the global options of an invalid command line, and return its command if it has one.

    typer stops at the first error, but `-o json` may come later. So this function calls typer's parser
    repeatedly, in resilient mode. At an invalid word, the parser has removed that word and all earlier words
    from the list, so the next call continues after the invalid word.
    """
    words = list(takewhile(lambda word: word != "--", given))
    root: Any = get_command(app).make_context(info_name=None, args=[], resilient_parsing=True)
    context = root
    values: dict[str, object] = {}
    while words:  # the parser removes words from this list in place
        parsed, left_over, _ = context.command.make_parser(context).parse_args(words)
        values |= parsed
        command_is_known = context.parent is not None
        if command_is_known or not left_over:
            continue
        # The parser stopped at a word that is not an option. That word may be the command.
        name = words.pop(0)
        if name in COMMANDS:
            context = COMMANDS[name].make_context(name, args=[], parent=context, resilient_parsing=True)
            # Keep only the command's flags, and drop its options that take a value. Otherwise, in
            # `--timeout $UNSET -o json`, the parser would again take -o as the value of --timeout.
            flags = [param for param in context.command.params if param.default is False]
            context.command.params = flags
    for param in root.command.params:
        if not param.is_eager:  # --version would run
            param.handle_parse_result(root, values, [])
    cli.apply_global_options(root)
    return context.command.name if context.parent else None


def _with_hint(error: Any, command: str | None, given: list[str]) -> UsageError:
    """Convert typer's error to a UsageError, with the hint that fits best."""
    if isinstance(error, typer.BadParameter):
        return _wrong_value_error(error, command, given)
    message = error.format_message()
    if not message.endswith((".", "?")):
        message += "."
    word_after = dict(pairwise(given))
    # Recognize NoSuchOption by `possibilities`, which no other error has. typer does not export the class.
    unknown_option = error.option_name if hasattr(error, "possibilities") else None
    extra_words = error.ctx.args if error.ctx else []
    has_dashes = "--" in given
    has_unknown_words = bool(unknown_option or extra_words)
    dashes_are_missing = command in TAKES_USER_COMMAND and has_unknown_words and not has_dashes

    # Several of the following cases may apply, and the first one wins.
    if command:
        misplaced = _misplaced_word_error(error, unknown_option, command)
        if misplaced:
            return misplaced
    if dashes_are_missing and command == "run":
        return usage_error("no command was given.", "put it after '--': clusterboot run -- pytest -q")
    redis_cli_command = word_after.get("--cluster")  # as in 'redis-cli --cluster create'
    foreign = _foreign_word_error(error, unknown_option, command, redis_cli_command)
    if foreign:
        return foreign
    if dashes_are_missing:
        # If the user has named a file, do not suggest topology.yaml, which may be another cluster.
        names_file = any(word.endswith((".yaml", ".yml", ".json")) for word in given)
        files = "FILE" if names_file else "topology.yaml"
        if command == "migrate":
            files = "SOURCE TARGET.yaml"
        hint = f"put the command after '--': clusterboot {command} {files} -- COMMAND"
        if not unknown_option:
            # Replace typer's message, which quotes the extra word. That word may be a password: in "AUTH x",
            # AUTH is taken as the file, and x is the extra word.
            message = "'--' is missing before the command."
        return usage_error(message, hint)
    has_placeholder = any("{" in word for word in extra_words)
    if command == "up" and extra_words and (has_dashes or has_placeholder):
        hint = "a stop command comes after the file and '--': clusterboot up FILE --rebalance -- COMMAND"
        return usage_error(message, hint)
    return usage_error(message, _help_hint(command))


def _wrong_value_error(error: Any, command: str | None, given: list[str]) -> UsageError:
    """Return the error for a value that typer cannot convert. typer's message may quote the value."""
    if command == "migrate" and _value_of("--existing", given) in ("keep", "replace"):
        message = "'migrate' cannot keep the target's keys, because it makes the target an exact copy."
        hint = "to add keys to those in the target, stop the writers and use 'clusterboot restore' instead"
        return usage_error(message, hint)
    reason = error.message.removeprefix("Value error, ").rstrip(".")
    reason = _QUOTED.sub(lambda quoted: quoted[1] + mask_password(quoted[2]) + quoted[1], reason)
    param = error.param
    if cli.source_of(error.ctx, param.name) == "ENVIRONMENT":
        return usage_error(f"Invalid value in {param.envvar}: {reason}.", f"correct or unset {param.envvar}")
    label, _, _ = param.get_error_hint().partition(" (env var")
    return usage_error(f"Invalid value for {label}: {reason}.", _help_hint(command))


def _help_hint(command: str | None) -> str:
    return f"run 'clusterboot {command} --help'" if command else "run 'clusterboot --help'"


def _value_of(option: str, given: list[str]) -> str | None:
    """Return the value that follows an option, after a space or after '='."""
    words = []
    for word in given:
        words += word.split("=", 1)
    return dict(pairwise(words)).get(option)


def _foreign_word_error(
    error: Any, unknown_option: str | None, command: str | None, redis_cli_command: str | None
) -> UsageError | None:
    """Return an error if the user typed an option or a command of another tool that has an equivalent."""
    unknown_word = unknown_option or _word_in_place_of_command(error)
    if not unknown_word:
        return None
    foreign_word = unknown_word if redis_cli_command is None else redis_cli_command
    hint = equivalent(foreign_word, command)
    if not hint:
        return None
    if unknown_option:
        return usage_error(f"No such option: {unknown_option}.", hint)
    return usage_error(f"No such command {unknown_word!r}.", hint)


def _word_in_place_of_command(error: Any) -> str | None:
    return error.ctx.invoked_subcommand if error.ctx else None


def _misplaced_word_error(error: Any, option: str | None, command: str) -> UsageError | None:
    """Return an error if an option or an argument of `command` was typed before the command's name."""
    from clusterboot.cli.argument_order import is_topology

    # typer has rejected `option` as unknown. If `command` does have that option, it came before the command.
    is_own_option = any(option in param.opts for param in COMMANDS[command].params)
    if is_own_option:
        return usage_error(f"{option} comes before the command.", f"put it after '{command}'")
    word = _word_in_place_of_command(error)
    if word and (is_topology(Path(word)) or is_address(word)):
        # Do not put the word into the hint: for `restore`, it could be either the source or the target.
        usage = "SOURCE TARGET.yaml" if command in ("restore", "migrate") else "…"
        return usage_error("the command must come first.", f"start with 'clusterboot {command} {usage}'")
    return None
