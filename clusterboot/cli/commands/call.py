"""`call`: send one command to all nodes, or to selected ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

from clusterboot import render
from clusterboot.base.passwords import SECRET_SETTINGS, mask_password
from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag, option
from clusterboot.cli.connect import ConnectOptions, default_file, load_access, note_default_file
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, Problem, usage_error, worst_exit

if TYPE_CHECKING:
    from clusterboot.core.results import CallResult
    from clusterboot.topology import Topology
    from clusterboot.wire.client import Fleet

# `call` does not suggest CONFIG REWRITE after a change to these settings, because hints tell the user to
# change them only temporarily. For example, some hints put full syncs on hold. If such a hold were written to
# the config file, it would delay every later full sync by an hour. If the value that releases the hold were
# written, it would replace the user's own value.
_TEMPORARY_SETTINGS = {
    "repl-diskless-sync",
    "repl-diskless-sync-delay",
    "repl-diskless-sync-max-replicas",
    "cluster-migration-barrier",
    "min-replicas-to-write",
    "cluster-slot-stats-enabled",
    "proto-max-bulk-len",
    "client-query-buffer-limit",
    "slot-migration-max-failover-repl-bytes",
    "rdb-version-check",
}


@command(
    "clusterboot call topology.yaml -- CONFIG GET maxmemory",
    "clusterboot call topology.yaml --primaries -- DBSIZE",
)
def call(
    shell: Shell,
    path: parameters.File = None,
    *,
    primaries: Annotated[bool, flag("--primaries", "Send only to the current primaries.")] = False,
    replicas: Annotated[bool, flag("--replicas", "Send only to the current replicas.")] = False,
    nodes: Annotated[
        list[str] | None, option("--node", "Send only to this node; can be repeated.", metavar="NAME")
    ] = None,
    timeout: parameters.Timeout = None,
    ask_pass: parameters.AskPass = False,
    user_command: Sequence[str] = (),
) -> Exit:
    """Send one command to every node. Identical replies are shown once."""
    file = path or default_file()
    from clusterboot.cli.node_arguments import chosen_nodes
    from clusterboot.core import call as operation

    _check_command(user_command)
    given_selectors = [selector for selector in (primaries, replicas, nodes) if selector]
    if len(given_selectors) > 1:
        raise usage_error("--primaries, --replicas and --node cannot be combined.", "use only one of them")
    role = None
    if primaries:
        role = "primary"
    elif replicas:
        role = "replica"
    wanted = nodes or []  # without --node, `chosen_nodes` chooses every node
    options = ConnectOptions(timeout=timeout, ask_pass=ask_pass)
    # `chosen_nodes` also serves as the check, which rejects an unknown --node before the password prompt.
    access = load_access(file, options, check=partial(chosen_nodes, wanted))
    note_default_file(shell.note, file, access.topology)

    async def work(fleet: Fleet) -> CallResult:
        names = chosen_nodes(wanted, access.topology)
        listed = {node.name for node in access.topology.nodes}
        has_retiring_node = any(name not in listed for name in names)
        if has_retiring_node:
            # --node may name a retiring node, because such a node is still a member and hints may name it.
            topology_with_retiring = await _add_retiring_nodes(fleet, access.topology)
            chosen_nodes(wanted, topology_with_retiring)  # only a check: raises if the node has already left
        role_errors: list[Problem] = []
        if role is not None:
            names, role_errors = await operation.nodes_with_role(fleet, names, role)
        outcome = await operation.call(fleet, names, tuple(user_command), access.deadline.remaining())
        return outcome._replace(errors=(*role_errors, *outcome.errors))

    result = run_async(access.with_fleet(work, on_exchange=shell.on_exchange))
    if not (result.answers or result.errors):  # only --primaries or --replicas can select no node
        shell.note(f"no node is currently a {role}")
    masked_result = _mask_result(access.passwords, result)
    _print_result(shell, masked_result, user_command)
    return worst_exit(error.exit for error in result.errors)


async def _add_retiring_nodes(fleet: Fleet, topology: Topology) -> Topology:
    """Add the retiring members to the fleet, and return a topology that lists them as ordinary nodes."""
    from clusterboot.core.observe.look import look_at
    from clusterboot.core.safety.leaving import retiring_nodes

    look = await look_at(fleet, [node.name for node in topology.nodes])
    retiring_by_name = {node.name: node for node in retiring_nodes(topology, look.views)}
    for node in retiring_by_name.values():
        fleet.add(node)
    return topology._replace(nodes=(*topology.nodes, *retiring_by_name.values()), retire=())


def _print_result(shell: Shell, result: CallResult, command: Sequence[str]) -> None:
    from clusterboot.core import call as operation

    name_words = [word.upper() for word in command[:2]]
    ends_server = operation.match_command(command, operation.SHUTDOWN_COMMANDS) is not None
    is_slow_log = name_words == ["SLOWLOG", "GET"]
    text = partial(render.text.call, result=result, closed=ends_server, slow_log=is_slow_log)
    shell.show(document=lambda: render.json.call(result), text=text)
    if result.errors:
        if not shell.json:  # the JSON document already has the errors
            shell.fail("call", result.errors)
        return
    if reminder := _restart_reminder(command):
        shell.note(reminder)


def _restart_reminder(command: Sequence[str]) -> str | None:
    """Return a reminder if a restart would undo the command. It repeats no argument, which may be secret."""
    from clusterboot.core.call import match_command

    lasts = "this change lasts until a server restarts"
    if match_command(command, ["ACL SETUSER", "ACL DELUSER"]):
        # With an aclfile, CONFIG REWRITE succeeds but saves no user. Without one, ACL SAVE fails.
        return f"{lasts}; to make it permanent, call ACL SAVE if there is an aclfile, or else CONFIG REWRITE"
    if not match_command(command, ["CONFIG SET"]):
        return None
    settings = command[2::2]  # names and values alternate
    if any(setting.lower() in _TEMPORARY_SETTINGS for setting in settings):
        return lasts
    return f"{lasts}; CONFIG REWRITE makes it permanent"


def _check_command(command: Sequence[str]) -> None:
    """Raise UsageError if the command cannot be sent.

    That is the case if it is missing, is quoted as one word, starts with a login, or does not return a single
    reply.
    """
    from clusterboot.core import call as operation
    from clusterboot.wire.node_commands import command_name

    if not command:
        raise usage_error("no command was given.", "put it after '--': clusterboot call FILE -- PING")
    full_name = command_name([word.upper() for word in command])
    name_words = full_name.split(" ")
    if " " in command[0] or len(name_words) > 2:  # a name has at most two words, as in CONFIG GET
        message = "several words of the command are in one pair of quotes."
        raise usage_error(message, "omit the quotes: clusterboot call FILE -- CLUSTER INFO")
    has_password = mask_password(command[0]) != command[0]
    if has_password:
        raise usage_error("the command starts with a login.", "put the login under 'auth' in the topology")
    if name := operation.match_command(command, operation.UNSUPPORTED_COMMANDS):
        raise usage_error(f"{name} does not return a single reply.", "use redis-cli for this command")


def _mask_result(secrets: Iterable[str], result: CallResult) -> CallResult:
    masked_answers = []
    for answer in result.answers:
        masked_reply = _mask_secrets(secrets, answer.reply)
        masked_answers.append(answer._replace(reply=masked_reply))
    return result._replace(answers=tuple(masked_answers))


def _mask_secrets(secrets: Iterable[str], reply: object) -> object:
    """Return a reply in which the `secrets` and the values of all password settings are masked."""
    from clusterboot.wire.replies import hide_secrets

    def mask(value: object) -> object:
        """Mask a string, or the items of a list. This recurses, because a reply can have nested lists."""
        if isinstance(value, str):
            return hide_secrets(secrets, value)
        if not isinstance(value, list):
            return value
        masked: list[object] = []
        follows_secret_name = False
        for item in value:
            if follows_secret_name and item:  # keep an empty value, which shows that no password is set
                masked.append("*****")
            else:
                masked.append(mask(item))
            # Ignore case, because a server repeats a setting's name as the user typed it.
            follows_secret_name = isinstance(item, str) and item.lower() in SECRET_SETTINGS
        return masked

    return mask(reply)
