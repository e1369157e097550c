"""The typer app: its global options, and helpers that declare options and commands."""
# ruff: noqa: B008 - typer reads options from the defaults of parameters

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import partial, wraps
from io import StringIO
from pathlib import Path
from typing import Any, Literal, NoReturn, get_args

import typer
from typer.completion import get_completion_inspect_parameters, shell_complete
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command

from clusterboot import __version__
from clusterboot.commands.process import write
from clusterboot.commands.shell import Shell, leave


def option(
    name: str, text: str, metavar: str | None = None, *, least: float | None = None, default: Any = None
) -> Any:
    """Return an option for use as a parameter default; `metavar` names its value, `least` is its minimum."""
    return typer.Option(default, name, metavar=metavar, min=least, help=text, show_default=False)


def flag(name: str, text: str, *short: str) -> Any:
    """Return an option without a value."""
    return typer.Option(False, name, *short, help=text, show_default=False)


def variable(
    name: str, text: str, *short: str, default: Any, metavar: str | None = None, least: float | None = None
) -> Any:
    """Return an option that the variable CLUSTERBOOT_<NAME> can also set.

    Never use this for an option that confirms an action, such as --yes.
    """
    env = f"CLUSTERBOOT_{name.upper()}"
    return typer.Option(
        default, f"--{name}", *short, metavar=metavar, min=least, help=text, envvar=env, show_default=False
    )


def _quickly(params: list[Any]) -> list[Any]:
    """Return a command's parameters, patched so that typer validates only values that may be wrong.

    typer validates every value with pydantic, and importing pydantic takes longer than planning a cluster.
    """
    for param in params:
        if "process_value" not in vars(param):
            with suppress(AttributeError):  # if typer renames these attributes, only the speedup is lost
                kind = param.type_descriptor.annotation
                param.process_value = partial(_value, kind, param.min, param.required, param.process_value)
    return params


def _value(kind: Any, least: float | None, required: bool, check: Any, context: Any, given: Any) -> Any:
    """Convert the `given` value to the type `kind`. If in doubt, fall back on `check`, typer's validator."""
    if given in (None, ()):
        return check(context, given) if required else given
    many = isinstance(given, list | tuple)
    kind = get_args(kind)[0] if many else kind
    values = [_plain(kind, least, text) for text in (given if many else [given])]
    if None in values:
        return check(context, given)
    return values if many else values[0]


def _plain(kind: Any, least: float | None, text: Any) -> Any:
    """Return the value of `text` if it is obviously valid, otherwise None."""
    if kind is Path:
        return Path(text) if os.access(text, os.R_OK) or not os.path.exists(text) else None  # noqa: PTH110
    if kind is str or isinstance(text, float) or text in get_args(kind):  # a default, or a Literal's choice
        return text
    if kind in (int, float) and re.fullmatch("[0-9]{1,9}", text) and int(text) >= (least or 0):
        return kind(text)
    return None


class Group(TyperGroup):
    """The top-level group that holds all commands."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the global options."""
        return _quickly(super().get_params(ctx))


app = typer.Typer(
    cls=Group,
    name="clusterboot",
    help="Create, resize and check Redis and Valkey clusters from one YAML file.",
    # The examples come last because a 24-row terminal shows only the end of the help.
    epilog="Global options can be given before or after the command.\n\n\b\nExamples:\n"
    "  clusterboot init local.yaml\n  clusterboot up local.yaml --spawn\n  clusterboot down local.yaml",
    context_settings={"help_option_names": ["-h", "--help"]},
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
shell = Shell()
# These commands accept the user's own command after "--".
WITH_COMMAND = ("run", "roll", "call")
# A shell's completion script sets this variable to ask for completions. typer chooses the name.
COMPLETE_VARIABLE = "_CLUSTERBOOT_COMPLETE"
_GLOBAL = (
    "Global options, before or after the command: {}-q/--quiet, -v/--verbose, --log FILE, --no-color, "
    "--debug.\n\n\b\nExamples:\n{}"
)


class Command(TyperCommand):
    """A command whose help looks like that of other command-line tools."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Return arguments and options."""
        return _quickly(super().get_params(ctx))

    def get_help(self, ctx: Any) -> str:
        """Return the help without Python type names."""
        return super().get_help(ctx).replace("<list[Path]>", "<path>").replace("<list[str]>", " " * 11)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line without typer's braces around required arguments."""
        pieces = [piece.replace("{", "").replace("}", "") for piece in super().collect_usage_pieces(ctx)]
        return [*pieces, "-- COMMAND [ARGS]..."] if self.name in WITH_COMMAND else pieces


def command(*examples: str) -> Callable[[Callable[..., int]], Callable[..., None]]:
    """Register a function that runs a command and returns its exit status; `examples` must work as shown."""
    shown = "\n".join(f"  {example}" for example in examples)

    def register(work: Callable[..., int]) -> Callable[..., None]:
        # For 'run', stdout and the exit status belong to the user's command.
        is_run = work.__name__ == "run"

        @wraps(work)
        def run(**options: Any) -> NoReturn:
            leave(work(**options) if is_run else shell.guard(work.__name__, partial(work, **options)))

        epilog = _GLOBAL.format("" if is_run else "-o/--output text|json, ", shown)
        return app.command(cls=Command, epilog=epilog)(run)

    return register


def _version(asked: bool) -> None:
    if asked:
        print(f"clusterboot {__version__}")
        raise typer.Exit


@app.callback()
def _globals(
    context: typer.Context,
    output: Literal["text", "json"] = variable("output", "Output format.", "-o", default="text"),
    quiet: bool = variable("quiet", "Print only errors.", "-q", default=False),
    verbose: bool = variable(
        "verbose", "Show every command sent to a node, and its reply.", "-v", default=False
    ),
    log: Path | None = variable(
        "log", "Append every command and its reply to this file, as JSON lines.", default=None, metavar="FILE"
    ),
    debug: bool = variable("debug", "Show tracebacks.", default=False),
    no_color: bool = flag("--no-color", "Disable color; the same as setting NO_COLOR."),
    version: bool = typer.Option(
        False, "--version", "-V", callback=_version, is_eager=True, help="Show the version."
    ),
) -> None:
    given = {name: context.get_parameter_source(name) for name in ("output", "quiet")}
    # An environment variable applies to every command, so commands that do not support it ignore it.
    shell.defaults = frozenset(name for name, how in given.items() if how and how.name == "ENVIRONMENT")
    shell.json = output == "json"
    shell.quiet, shell.verbose, shell.log = quiet, verbose, log
    shell.debug, shell.color = debug, not no_color


def complete() -> None:
    """Prepare the app to answer a shell's completion script, if such a script started this process."""
    if os.environ.get(COMPLETE_VARIABLE):
        # This registers the shells that typer supports. typer makes the same call if `add_completion` is set.
        get_completion_inspect_parameters()


def shell_script(name: str) -> int:
    """Print the completion script for the named shell."""
    get_completion_inspect_parameters()
    # typer complains on stderr about bash before 4.4, but its script works in bash 3.2, which macOS ships.
    with redirect_stdout(StringIO()) as script, redirect_stderr(StringIO()):
        status = shell_complete(get_command(app), {}, "clusterboot", COMPLETE_VARIABLE, f"source_{name}")
    write(script.getvalue())
    return status
