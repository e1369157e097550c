"""The typer app: its global options, and helpers that declare options and commands."""
# ruff: noqa: B008 - typer reads options from the defaults of parameters

from __future__ import annotations

import os
from collections import UserDict
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from copy import copy
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any, Literal, NoReturn, get_args, get_origin, get_type_hints

import typer
from typer.completion import get_completion_inspect_parameters, shell_complete
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command

from clusterboot import __version__
from clusterboot.base.passwords import mask_password
from clusterboot.cli.process import write_stdout
from clusterboot.cli.shell import Shell, flush_and_exit
from clusterboot.errors import usage_error

_BOOLEANS = dict.fromkeys(("1", "true", "t", "yes", "y", "on"), True)
_BOOLEANS |= dict.fromkeys(("0", "false", "f", "no", "n", "off", ""), False)
_CONVERSION_ERRORS = {bool: "neither true nor false", int: "not a whole number", float: "not a number"}


def option(name: str, text: str, metavar: str | None = None, *, minimum: float | None = None) -> Any:
    """Return an option for use as a parameter default; `metavar` names its value."""
    return typer.Option(None, name, metavar=metavar, min=minimum, help=text, show_default=False)


def flag(name: str, text: str, *short: str) -> Any:
    """Return an option without a value."""
    return typer.Option(False, name, *short, help=text, show_default=False)


def env_option(
    name: str, text: str, *short: str, default: Any, metavar: str | None = None, minimum: float | None = None
) -> Any:
    """Return an option that the variable CLUSTERBOOT_<NAME> can also set.

    Never use this for an option that confirms an action, such as --yes.
    """
    env = f"CLUSTERBOOT_{name.upper()}"
    return typer.Option(
        default, f"--{name}", *short, metavar=metavar, min=minimum, help=text, envvar=env, show_default=False
    )


class ConvertingCommand(TyperCommand):
    """A command, or the group of commands, that converts the values from typer's parser itself.

    typer would convert them with pydantic, and importing pydantic takes longer than planning a cluster.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Fill `ctx.params`, and return the words that are left. Raises BadParameter for a wrong value."""
        given, rest, _ = self.make_parser(ctx).parse_args(args)
        # The group and the command share `meta`, so the command also sees the options before its name.
        ctx.meta.update(given)
        ctx._opt_prefixes.add("-")  # completion recognizes options by this
        kinds = get_type_hints(ctx.find_root().command.callback) | get_type_hints(self.callback)
        for param in sorted(ctx.command.get_params(ctx), key=lambda param: not param.is_eager):
            if param.is_eager:  # --help and --version
                param.callback(ctx, param, param.name in given and not ctx.resilient_parsing)
                continue
            value, source = param.consume_value(ctx, ctx.meta)
            ctx.set_parameter_source(param.name, source)
            try:
                ctx.params[param.name] = _convert(value, kinds[param.name], param.min)
            except ValueError as error:
                ctx.params[param.name] = None
                # Only the command rejects a value, because it may override one that the group saw.
                if ctx.parent and not ctx.resilient_parsing:
                    name = param.get_error_hint()
                    name = name if source.name == "ENVIRONMENT" else name.partition(" (env var")[0]
                    raise typer.BadParameter(str(error), param_hint=name) from error
        return rest


def _convert(value: Any, kind: Any, minimum: float | None) -> Any:
    """Return `value` as the type `kind`. Raises ValueError with the reason."""
    if isinstance(value, list | tuple):
        return [_convert(text, kind, minimum) for text in value]
    if not isinstance(value, str):  # a flag or a default
        return value
    if get_origin(kind) is Literal:
        if value not in get_args(kind):
            raise ValueError(f"{mask_password(value)!r} is not one of {', '.join(map(repr, get_args(kind)))}")
        return value
    if get_args(kind):  # list[X] or X | None
        return _convert(value, get_args(kind)[0], minimum)
    if kind is Path and os.access(value, os.F_OK) and not os.access(value, os.R_OK):
        raise ValueError(f"Path {mask_password(value)!r} is not readable")
    value = value.removesuffix(".0") if kind is int else value
    try:
        converted = _BOOLEANS[value.strip().lower()] if kind is bool else kind(value)
    except (KeyError, ValueError):
        raise ValueError(f"it is {_CONVERSION_ERRORS[kind]}") from None
    if minimum is not None and not converted >= minimum:  # unlike `<`, this also rejects nan
        raise ValueError(f"it must be at least {minimum:g}")
    return converted


class _Commands(UserDict[str, Any]):
    """The commands, each built when it is looked up. Building all takes longer than reading a topology."""

    def __getitem__(self, name: str) -> Any:
        return get_command(self.data[name])


COMMANDS = _Commands()


class Group(TyperGroup, ConvertingCommand):
    """The top-level group that holds all commands."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = COMMANDS

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the commands in the order of --help, where those about clusterboot itself come last."""
        return sorted(self.commands, key=lambda name: name in ("explain", "schema", "completion"))

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command; `help [COMMAND]` and `version` stand for the equivalent options."""
        name, *rest = args
        if name == "help":
            name, *_ = ConvertingCommand.parse_args(self, ctx, rest) or ["help"]
            name, rest = "--help" if name in ("help", "version") else name, ["--help"]
        # The name is masked, because an error repeats it.
        ctx.invoked_subcommand = "--version" if name == "version" else mask_password(name)
        return super().resolve_command(ctx, [ctx.invoked_subcommand, *rest])


app = typer.Typer(
    cls=Group,
    name="clusterboot",
    help="Create, resize, upgrade, back up and migrate Redis and Valkey clusters from one YAML file.",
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
TAKES_USER_COMMAND = ("run", "roll", "call", "migrate")
# A shell's completion script sets this variable to ask for completions. typer chooses the name.
COMPLETE_VARIABLE = "_CLUSTERBOOT_COMPLETE"
# The hint for each command that has required arguments.
_ARGUMENT_HINTS = {
    "backup": "give both paths, as in: clusterboot backup topology.yaml backups/monday",
    "restore": "name the source first and the target last, as in 'clusterboot restore DIR TARGET.yaml'",
    "compare": "name both sides, as in 'clusterboot compare 10.0.0.9:6379 topology.yaml'",
    "migrate": "name the source first and the target last, as in 'clusterboot migrate HOST:PORT TARGET.yaml'",
    "fault": "name a fault, as in 'clusterboot fault failover KEY'; --help lists them",
    "completion": "name the shell: bash, zsh or fish",
}
_EPILOG = (
    "Global options, before or after the command: {}-q/--quiet, -v/--verbose, --log FILE, --no-color, "
    "--debug.\n\n\b\nExamples:\n{}"
)


class Command(ConvertingCommand):
    """A command that also accepts the global options, and whose help looks like that of other tools."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the command's arguments and options, and the global options, which its epilog lists."""
        inherited = [copy(param) for param in ctx.parent.command.params if not param.is_eager]
        for param in inherited:
            param.hidden = True
        return [*inherited, *super().get_params(ctx)]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the command's own words, and store the user's command, unchanged, in `ctx.obj`."""
        cut = args.index("--") if "--" in args else len(args)
        after, own = args[cut + 1 :], args[:cut] if self.name in TAKES_USER_COMMAND else args
        ctx.obj, ctx.args = after, super().parse_args(ctx, own)
        if self.name == "up" and after:
            # The words are a command only if all are left over. In 'up -- FILE', the first is the topology.
            is_command = ctx.args[-len(after) :] == after
            ctx.obj, ctx.args = (after, ctx.args[: -len(after)]) if is_command else ([], ctx.args)
        return []

    def invoke(self, ctx: Any) -> NoReturn:
        """Check the number of arguments, run the command, and exit with its status."""
        if missing := [param for param in self.params if param.required and not ctx.params[param.name]]:
            from clusterboot.cli.argument_order import is_topology, missing_topology_error
            from clusterboot.cli.sources import parse_selection

            # The parser takes a single path for the topology, whatever it is.
            if (path := ctx.params.get("topology")) and not is_topology(path):
                flags = parse_selection(ctx.params.get("database"), ctx.params.get("match")).flags
                raise missing_topology_error(
                    ctx.info_name, path, flags + " --dry-run" * ctx.params.get("dry_run", False)
                )
            raise usage_error(f"Missing argument '{missing[0].metavar}'.", _ARGUMENT_HINTS[ctx.info_name])
        if ctx.args:
            # Show only the first word. The rest may contain a password, as in CONFIG SET requirepass x.
            ctx.fail(f"unexpected argument: {''.join(mask_password(ctx.args[0]).split()[:1])}.")
        apply_global_options(ctx)
        work = partial(super().invoke, ctx)
        # For 'run', stdout and the exit status belong to the user's command.
        flush_and_exit(work() if self.name == "run" else shell.run_command(ctx.info_name, work))

    def get_help(self, ctx: Any) -> str:
        """Return the help without Python type names."""
        text = super().get_help(ctx)
        return text.replace("<list[Path]>", "<path>".ljust(12)).replace("<list[str]>", " " * 11)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line without typer's braces around required arguments."""
        pieces = [piece.replace("{", "").replace("}", "") for piece in super().collect_usage_pieces(ctx)]
        if optional := {"up": "STOP_COMMAND", "migrate": "COMMAND"}.get(self.name or ""):
            return [*pieces, f"[-- {optional} [ARGS]...]"]
        return [*pieces, "-- COMMAND [ARGS]..."] if self.name in TAKES_USER_COMMAND else pieces


def command(*examples: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Register a function that runs a command and returns its exit status; `examples` must work as shown."""
    shown = "\n".join(f"  {example}" for example in examples)

    def register(work: Callable[..., int]) -> Callable[..., int]:
        epilog = _EPILOG.format("" if work.__name__ == "run" else "-o/--output text|json, ", shown)
        COMMANDS[work.__name__] = own_app = typer.Typer(add_completion=False, rich_markup_mode=None)
        return own_app.command(cls=Command, epilog=epilog)(work)

    return register


def _print_version(asked: bool) -> None:
    if asked:
        print(f"clusterboot {__version__}")
        raise typer.Exit


@app.callback()
def _globals(
    output: Literal["text", "json"] = env_option("output", "Output format.", "-o", default="text"),
    quiet: bool = env_option("quiet", "Print only errors.", "-q", default=False),
    verbose: bool = env_option(
        "verbose", "Show every command sent to a node, and its reply.", "-v", default=False
    ),
    log: Path | None = env_option(
        "log", "Append every command and its reply to this file, as JSON lines.", default=None, metavar="FILE"
    ),
    debug: bool = env_option("debug", "Show tracebacks.", default=False),
    no_color: bool = flag("--no-color", "Disable color; the same as setting NO_COLOR."),
    version: bool = typer.Option(
        False, "--version", "-V", callback=_print_version, is_eager=True, help="Show the version."
    ),
) -> None:
    """Declare the global options. They are applied later, because more can follow the command."""


def apply_global_options(context: Any) -> None:
    """Move the global options from the context's parameters to the shell."""
    sources = {name: source.name for name in context.params if (source := context.get_parameter_source(name))}
    # An environment variable applies to every command, so commands that do not support it ignore it.
    shell.defaults = frozenset(name for name in ("output", "quiet") if sources.get(name) == "ENVIRONMENT")
    take = context.params.pop
    shell.json, shell.color = take("output") == "json", not take("no_color")
    shell.quiet, shell.verbose, shell.log, shell.debug = map(take, ("quiet", "verbose", "log", "debug"))


def print_completion_script(name: str) -> int:
    """Print the completion script for the named shell."""
    get_completion_inspect_parameters()
    # typer complains on stderr about bash before 4.4, but its script works in bash 3.2, which macOS ships.
    with redirect_stdout(StringIO()) as script, redirect_stderr(StringIO()):
        status = shell_complete(get_command(app), {}, "clusterboot", COMPLETE_VARIABLE, f"source_{name}")
    write_stdout(script.getvalue())
    return status
