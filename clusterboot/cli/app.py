"""The typer app: its global options, the list of commands, and helpers that declare them."""
# Do not add `from __future__ import annotations` here. typer would then evaluate the annotations of
# `_globals` again and again.

import inspect
from collections import UserDict
from collections.abc import Callable
from copy import copy
from functools import partial
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, Literal, NoReturn, TypeVar

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command

from clusterboot import __version__
from clusterboot.base.passwords import mask_password
from clusterboot.cli.password_flags import refuse_password_after_flag
from clusterboot.cli.shell import Shell, flush_and_exit
from clusterboot.errors import UsageError, usage_error
from clusterboot.runner.file_or_address import is_address

Work = TypeVar("Work", bound=Callable[..., int])

# The commands under their headings in --help. The command NAME is the function NAME in cli/commands/NAME.py.
_COMMANDS_BY_PURPOSE = {
    "Form or resize a cluster": ("init", "validate", "plan", "up"),
    "Check and maintain it": ("status", "roll", "call"),
    "Copy data": ("backup", "restore", "compare", "migrate"),
    "Test and develop": ("run", "fault", "ls", "down"),
    "Help and setup": ("explain", "schema", "completion"),
}
_COMMAND_NAMES = tuple(chain.from_iterable(_COMMANDS_BY_PURPOSE.values()))
# The columns that typer leaves free around the names and descriptions in a list of commands.
_LIST_MARGINS = 6


def option(name: str, text: str, metavar: str | None = None, *, minimum: float | None = None) -> Any:
    """Return an option for use in `Annotated`; `metavar` names its value."""
    return typer.Option(name, metavar=metavar, min=minimum, help=text, show_default=False)


def flag(name: str, text: str, *short: str) -> Any:
    """Return an option without a value."""
    return typer.Option(name, *short, help=text, show_default=False)


def env_option(
    name: str, text: str, *short: str, metavar: str | None = None, minimum: float | None = None
) -> Any:
    """Return an option that the variable CLUSTERBOOT_<NAME> can also set.

    Never use this for an option that confirms an action, such as --yes.
    """
    env = f"CLUSTERBOOT_{name.upper()}"
    return typer.Option(
        f"--{name}", *short, metavar=metavar, min=minimum, help=text, envvar=env, show_default=False
    )


class _Commands(UserDict[str, Any]):
    """The commands by name. `data` maps each command's name to the name of its module.

    A command is imported and built only when it is looked up, because building all commands takes longer
    than reading a topology.
    """

    def __getitem__(self, name: str) -> Any:
        import_module(self.data[name])  # `@command` in the module adds the command to `_declared`
        return get_command(_declared[name])


COMMANDS = _Commands({name: f"clusterboot.cli.commands.{name}" for name in _COMMAND_NAMES})
_declared: dict[str, typer.Typer] = {}


class Group(TyperGroup):
    """The top-level group that holds all commands."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = COMMANDS

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of the commands, without building any."""
        return list(self.commands)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the list of commands for --help, with a heading for each purpose."""
        name_width = max(len(name) for name in _COMMAND_NAMES)
        text_width = formatter.width - name_width - _LIST_MARGINS
        for purpose, names in _COMMANDS_BY_PURPOSE.items():
            # Pad the names, so that the descriptions line up under all headings.
            rows = [(name.ljust(name_width), COMMANDS[name].get_short_help_str(text_width)) for name in names]
            with formatter.section(purpose):
                formatter.write_dl(rows)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Leave the environment variables to the command, because its options override even a wrong one."""
        group = copy(self)
        group.params = [copy(param) for param in self.params]
        for param in group.params:
            param.envvar = None
        return TyperGroup.parse_args(group, ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command; `help [COMMAND]` and `version` stand for the equivalent options."""
        name, *rest = args
        if name == "help":
            # Bypass typer's group parser, because the words that it returns would lack the first topic.
            _, topics, _ = self.make_parser(ctx).parse_args(rest)
            # Turn 'help COMMAND' into 'COMMAND --help', and any other 'help' into the group's own --help.
            is_about_command = bool(topics) and topics[0] not in ("help", "version")
            name = topics[0] if is_about_command else "--help"
            rest = ["--help"]
        # Mask any password in the name, because the error for an unknown command repeats the name.
        first_word = "--version" if name == "version" else mask_password(name)
        ctx.invoked_subcommand = first_word  # `cli/main` reads this if the command is unknown
        # If the first word is an option, such as --help, typer parses it as an option of the group.
        return super().resolve_command(ctx, [first_word, *rest])


app = typer.Typer(
    cls=Group,
    name="clusterboot",
    help="Join running Redis or Valkey nodes into a cluster, from one YAML file. Then resize, upgrade, "
    "back up or migrate it.",
    # The examples come last because a 24-row terminal shows only the end of the help.
    epilog="Global options can be given before or after the command.\n\n"
    "\b\nThe manual: clusterboot explain\nIf the cluster is down: clusterboot explain worst-hour\n\n"
    "\b\nExamples:\n"
    "  clusterboot init local.yaml\n  clusterboot up local.yaml --spawn\n  clusterboot down local.yaml",
    context_settings={"help_option_names": ["-h", "--help"]},
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
shell = Shell()
# These commands accept the user's own command after "--". `up` accepts one too, but is not listed, because
# its "--" may also come before the topology file (see `Command.parse_args`).
TAKES_USER_COMMAND = ("run", "roll", "call", "migrate")
# Users of 'redis-cli --cluster create' give these commands a list of addresses.
_TAKES_NODES_FROM_FILE = ("up", "plan")
# A shell's completion script sets this variable to ask for completions. typer chooses the name.
COMPLETE_VARIABLE = "_CLUSTERBOOT_COMPLETE"
# The hint that each command shows if a required argument is missing.
_ARGUMENT_HINTS = {
    "backup": "give both paths, as in: clusterboot backup topology.yaml backups/monday",
    "restore": "name the source first and the target last, as in 'clusterboot restore DIR TARGET.yaml'",
    "compare": "name both sides, as in 'clusterboot compare 10.0.0.9:6379 topology.yaml'",
    "migrate": "name the source first and the target last, as in 'clusterboot migrate HOST:PORT TARGET.yaml'",
    "fault": "name a fault, as in 'clusterboot fault failover KEY'; --help lists them",
    "completion": "name the shell: bash, zsh or fish",
}
_EPILOG = (
    "Global options, before or after the command: {output_option}-q/--quiet, -v/--verbose, --log FILE, "
    "--no-color, --debug.\n\n\b\nExamples:\n{examples}"
)


class Command(TyperCommand):
    """A command that also accepts the global options, and whose help looks like that of other tools."""

    allow_extra_args = True  # `invoke` rejects them, because typer's error would show them all

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the global options, followed by the command's own arguments and options.

        The global options are hidden from the help's list of options, because the epilog lists them.
        """
        inherited = [copy(param) for param in ctx.parent.command.params if not param.is_eager]
        for param in inherited:
            param.hidden = True
            if source_of(ctx.parent, param.name) == "COMMANDLINE":  # it came before the command's name
                param.default = ctx.parent.params[param.name]
                param.envvar = None
        return [*inherited, *super().get_params(ctx)]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the command's own words, and store the user's command, unchanged, in `ctx.obj`."""
        has_address = any(is_address(word) for word in args)
        if self.name in _TAKES_NODES_FROM_FILE and has_address and not ctx.resilient_parsing:
            from clusterboot.cli.addresses_for_file import refuse_node_list

            refuse_node_list(ctx, args)
        dashes_index = args.index("--") if "--" in args else len(args)
        user_command = args[dashes_index + 1 :]
        before_dashes = args[:dashes_index]
        lacks_user_command = self.name in TAKES_USER_COMMAND and self.name != "migrate" and "--" not in args
        own_words = before_dashes if self.name in TAKES_USER_COMMAND else args
        try:
            left_over = super().parse_args(ctx, list(own_words))  # the parser empties its list
        except typer.BadParameter as error:
            if error.message or error.param is None:  # only a missing argument has no message
                raise
            # typer has stopped at the missing argument, but the right advice depends on the others.
            others = self.make_context(ctx.info_name, args, parent=ctx.parent, resilient_parsing=True)
            refuse_password_after_flag(others, before_dashes)
            raise _missing_argument_error(others, error.param.metavar) from None
        if self.name == "up" and user_command:
            # The words after "--" are the user's command only if the parser has left all of them over. In
            # 'up -- FILE', the parser takes the first word as the topology file, so there is no command.
            length = len(user_command)
            if left_over[-length:] == user_command:
                left_over = left_over[:-length]
            else:
                user_command = []
        ctx.obj = user_command
        ctx.args = left_over  # `invoke` rejects these
        # If '--' is missing, a stray word is more likely the user's command. That error shows no words.
        if not ctx.resilient_parsing and not lacks_user_command:
            refuse_password_after_flag(ctx, before_dashes)
        return []

    def invoke(self, ctx: Any) -> NoReturn:
        """Reject extra arguments, run the command, and exit with its status."""
        if ctx.args:
            # Show only the first word. The rest may contain a password, as in CONFIG SET requirepass x.
            words = mask_password(ctx.args[0]).split()
            first_word = words[0] if words else ""
            ctx.fail(f"unexpected argument: {first_word}.")
        apply_global_options(ctx)
        shell.check = bool(ctx.params.get("check"))  # set here, because opening the log can fail too
        work = partial(super().invoke, ctx)
        if self.name == "run":  # stdout and the exit status belong to the user's command
            status = work()
        else:
            status = shell.run_command(ctx.info_name, work)
        flush_and_exit(status)

    def get_help(self, ctx: Any) -> str:
        """Return the help without Python type names."""
        text = super().get_help(ctx)
        for type_name, shown in (("<list[Path]>", "<path>"), ("<list[str]>", "")):
            text = text.replace(type_name, shown.ljust(len(type_name)))  # keep the columns aligned
        return text

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line without typer's braces around required arguments."""
        pieces = [piece.replace("{", "").replace("}", "") for piece in super().collect_usage_pieces(ctx)]
        if self.name == "up":
            pieces.append("[-- STOP_COMMAND [ARGS]...]")
        elif self.name == "migrate":  # in TAKES_USER_COMMAND too, but its user's command is optional
            pieces.append("[-- COMMAND [ARGS]...]")
        elif self.name in TAKES_USER_COMMAND:
            pieces.append("-- COMMAND [ARGS]...")
        return pieces


def _missing_argument_error(ctx: Any, metavar: str | None) -> UsageError:
    from clusterboot.cli.argument_order import is_topology, missing_topology_error
    from clusterboot.cli.sources import parse_selection

    path = ctx.params.get("file")
    if not path or is_topology(path):
        return usage_error(f"Missing argument '{metavar}'.", _ARGUMENT_HINTS[ctx.info_name])
    # `backup` or `restore` got only one path, which the parser always takes as the topology file. This path
    # does not look like one, so the topology file is the argument that is really missing.
    selection = parse_selection(databases=ctx.params.get("database"), patterns=ctx.params.get("match"))
    flags = selection.flags
    if ctx.params.get("dry_run"):
        flags += " --dry-run"
    return missing_topology_error(ctx.info_name, path, flags)


def command(*examples: str) -> Callable[[Work], Work]:
    """Declare a function as a command. The `examples` appear in its help, and must work as shown.

    The function returns the exit status. Its parameters become the command's arguments and options, with two
    exceptions: a parameter named `shell` gets the shell, and one named `user_command` gets the words after
    '--'.
    """
    examples_text = "\n".join(f"  {example}" for example in examples)

    def declare(work: Work) -> Work:
        name = work.__name__
        output_option = "" if name == "run" else "-o/--output text|json, "
        epilog = _EPILOG.format(output_option=output_option, examples=examples_text)
        own_app = typer.Typer(add_completion=False, rich_markup_mode=None)
        add_command = own_app.command(name, cls=Command, help=work.__doc__, epilog=epilog)
        add_command(_typer_callback(work))
        _declared[name] = own_app
        return work

    return declare


def _typer_callback(work: Callable[..., int]) -> Callable[..., int]:
    """Return `work` as typer has to see it: with a context in place of `shell` and `user_command`."""
    parameters = inspect.signature(work, eval_str=True).parameters

    def callback(context: typer.Context, **values: Any) -> int:
        if "shell" in parameters:
            values["shell"] = shell
        if "user_command" in parameters:
            values["user_command"] = context.obj
        return work(**values)

    context_param = inspect.Parameter(
        "context", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context
    )
    cli_params = [param for param in parameters.values() if param.name not in ("shell", "user_command")]
    visible = [context_param, *cli_params]
    callback.__signature__ = inspect.Signature(visible)  # type: ignore[attr-defined]
    callback.__annotations__ = {param.name: param.annotation for param in visible}
    return callback


def _print_version(asked: bool) -> None:
    if asked:
        print(f"clusterboot {__version__}")
        raise typer.Exit


@app.callback()
def _globals(
    output: Annotated[Literal["text", "json"], env_option("output", "Output format.", "-o")] = "text",
    quiet: Annotated[bool, env_option("quiet", "Print only errors.", "-q")] = False,
    verbose: Annotated[
        bool, env_option("verbose", "Show every command sent to a node, and its reply.", "-v")
    ] = False,
    log: Annotated[
        Path | None,
        env_option("log", "Append every command and its reply to this file, as JSON lines.", metavar="FILE"),
    ] = None,
    debug: Annotated[bool, env_option("debug", "Show tracebacks.")] = False,
    no_color: Annotated[bool, flag("--no-color", "Disable color; the same as setting NO_COLOR.")] = False,
    version: Annotated[
        bool,
        typer.Option("--version", "-V", callback=_print_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    """Declare the global options. They are applied later, because more can follow the command's name."""


def apply_global_options(context: Any) -> None:
    """Move the global options from the context's parameters to the shell."""
    # Record which options came from environment variables. Such a variable reaches every command, so a
    # command that does not support the option ignores it (see `Shell.ignore_env_default`).
    shell.defaults = frozenset(
        name for name in ("output", "quiet") if source_of(context, name) == "ENVIRONMENT"
    )
    shell.json = context.params.pop("output") == "json"
    shell.color = not context.params.pop("no_color")
    shell.quiet = context.params.pop("quiet")
    shell.verbose = context.params.pop("verbose")
    shell.log = context.params.pop("log")
    shell.debug = context.params.pop("debug")


def source_of(context: Any, name: str) -> str:
    """Return where a parameter's value came from, such as "COMMANDLINE" or "ENVIRONMENT"."""
    source = context.get_parameter_source(name)
    return source.name if source else ""
