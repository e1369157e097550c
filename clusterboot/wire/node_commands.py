"""A table of the commands sent to nodes: what may be logged, and which ACL permissions they need. Pure.

If a command has no row, the log shows only its name and the sizes of its arguments and reply. Such a command
needs only its own ACL rule, such as +get for GET.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

_NO_KEY = "{no-such-key}"  # a key for probes, which is assumed not to exist
# These keys are in different slots, so cluster nodes reject any command that names both.
_TWO_KEYS = f"{_NO_KEY} {{nor-this-one}}"


class Spec(NamedTuple):
    """The properties of one command.

    `visibility` says what --verbose and --log may show:

    - "all" shows the command and its reply. Neither contains user data.
    - "command" shows the command, but not its reply, which contains user data.
    - "size" shows only the command's name, and the sizes of its arguments and reply.

    `probe` holds arguments that test whether the user may run the command. With these arguments, the command
    changes nothing, whatever the server's state. The server first checks the argument count and the
    permission. Then it rejects the arguments or finds nothing to act on. An "x" is a meaningless argument.

    `rules` holds the ACL rules that allow the command. It is empty if the command's own rule is enough.
    """

    visibility: Literal["all", "command", "size"] = "size"
    probe: str = "x"
    rules: tuple[str, ...] = ()


_DEFAULT_SPEC = Spec()
_PUBLIC = Spec(visibility="all")
_READ_RULES = ("+@read",)
_REPLAY_RULES = ("+@list", "+@set", "+@hash", "+@sortedset", "+@stream", "+@bitmap", "+@string")
# Commands with the same properties share a row.
_TABLE = {
    "CONNECT": _PUBLIC,  # not a real command; the log uses this name for opening a connection
    "PING, INFO, ROLE, DBSIZE, SELECT, FLUSHALL, CLIENT GETNAME, CLIENT KILL": _PUBLIC,
    "SAVE, BGSAVE, BGREWRITEAOF, LASTSAVE, PFSELFTEST": _PUBLIC,
    "ASKING, READONLY, MULTI, CLUSTER MYID, CLUSTER GETSLOTMIGRATIONS": Spec("all", probe=""),
    "EXEC": Spec("command", probe=""),
    "CLUSTER INFO, CLUSTER NODES, CLUSTER LINKS, CLUSTER SLOTS, CLUSTER COUNTKEYSINSLOT, WAIT": _PUBLIC,
    "CLUSTER MEET": Spec("all", probe="x 0"),
    "CLUSTER FORGET, CLUSTER REPLICATE, CLUSTER FAILOVER, CLUSTER RESET": _PUBLIC,
    "CLUSTER CANCELSLOTMIGRATIONS": _PUBLIC,
    "CLUSTER BUMPEPOCH, CLUSTER SET-CONFIG-EPOCH, CLUSTER ADDSLOTS, CLUSTER DELSLOTS": _PUBLIC,
    "CLUSTER ADDSLOTSRANGE, CLUSTER SETSLOT": Spec("all", probe="x x"),
    "CLUSTER SLOT-STATS": Spec("all", probe="SLOTSRANGE x x"),
    "CLUSTER GETKEYSINSLOT": Spec("command", probe="x x"),
    # CANCELSLOTMIGRATIONS has no harmless probe, so its rule is listed with MIGRATESLOTS.
    "CLUSTER MIGRATESLOTS": Spec(
        "all", probe="SLOTSRANGE x x NODE x", rules=("+cluster|migrateslots", "+cluster|cancelslotmigrations")
    ),
    "CLUSTER MIGRATION": Spec("all", probe="STATUS ALL"),
    # How much of a CONFIG command is shown depends on the setting (see `traffic`).
    "CONFIG GET, CLIENT LIST, FUNCTION LIST, ACL CAT": Spec("command"),
    "CONFIG SET": Spec("command", probe="x x"),
    # This row lists all the rules that the module `lock` needs.
    "CLIENT SETNAME": Spec("all", probe="", rules=("+client|setname", "+client|getname", "+client|list")),
    "CLIENT UNPAUSE": _PUBLIC,
    # UNPAUSE has no harmless probe, so its rule is listed with PAUSE.
    "CLIENT PAUSE": Spec(rules=("+client|pause", "+client|unpause")),
    # The rules include "~*", which allows all keys. A server checks key permissions only if the command is
    # allowed, so a denied command does not reveal whether "~*" is missing too.
    "MIGRATE": Spec(probe="x x x x x", rules=("+migrate", "~*")),
    "RESTORE-ASKING": Spec(probe="x x x"),
    "RESTORE": Spec(probe=f"{_NO_KEY} x x", rules=("+restore", "~*")),
    "REPLCONF": Spec(rules=("+psync", "+replconf")),
    # This probe starts no failover, because its replication ID matches no server.
    "PSYNC": Spec(probe="only-a-permission-check 0 FAILOVER", rules=("+psync", "+replconf")),
    "COMMAND COUNT": Spec("all", probe="", rules=("+command",)),
    "PEXPIRE, PEXPIREAT": Spec(probe=f"{_NO_KEY} x"),
    # The commands in the next three rows represent all commands that `clusterboot migrate` replays.
    "LSET, HINCRBY, ZADD, SETBIT, SETRANGE": Spec(probe=f"{_NO_KEY} x x", rules=_REPLAY_RULES),
    "XADD": Spec(probe=f"{_NO_KEY} x x x", rules=_REPLAY_RULES),
    "SPOP": Spec(probe=f"{_NO_KEY} x", rules=_REPLAY_RULES),
    "DEL, UNLINK, WATCH": Spec(probe=_TWO_KEYS),
    "SCAN": Spec("command", rules=_READ_RULES),
    "RANDOMKEY": Spec("command", probe="", rules=_READ_RULES),
    "MEMORY USAGE, OBJECT ENCODING, DUMP, PEXPIRETIME": Spec(probe=_NO_KEY, rules=(*_READ_RULES, "~*")),
    "TYPE, EXISTS, PTTL, STRLEN, LLEN, ZCARD, HLEN, SCARD, ARCOUNT": Spec(probe=_NO_KEY, rules=_READ_RULES),
    "HSCAN, SSCAN": Spec(probe=f"{_NO_KEY} 0", rules=_READ_RULES),
    "GETRANGE, LRANGE, ZRANGE": Spec(probe=f"{_NO_KEY} 0 0", rules=_READ_RULES),
}
# The same table with one entry per command.
_SPEC_BY_NAME: dict[str, Spec] = {}
for _names, _spec in _TABLE.items():
    for _name in _names.split(", "):
        _SPEC_BY_NAME[_name] = _spec
# Commands with subcommands.
_CONTAINER_COMMANDS = ("CLUSTER", "CONFIG", "CLIENT", "ACL", "FUNCTION", "MEMORY", "COMMAND")
# Read-only commands that users often run with `clusterboot call`.
_READ_ONLY_COMMANDS = {
    "PING",
    "ECHO",
    "INFO",
    "ROLE",
    "DBSIZE",
    "TIME",
    "LASTSAVE",
    "CONFIG GET",
    "FUNCTION LIST",
    "CLIENT LIST",
    "CLIENT INFO",
    "ACL LIST",
    "ACL USERS",
    "ACL GETUSER",
    "ACL WHOAMI",
    "MODULE LIST",
    "CLUSTER INFO",
    "CLUSTER NODES",
    "CLUSTER MYID",
    "CLUSTER SLOTS",
    "CLUSTER SHARDS",
    "CLUSTER LINKS",
    "CLUSTER KEYSLOT",
    "CLUSTER COUNTKEYSINSLOT",
    "CLUSTER GETKEYSINSLOT",
    "CLUSTER SLOT-STATS",
    "MEMORY USAGE",
    "MEMORY STATS",
    "MEMORY DOCTOR",
    "SLOWLOG GET",
    "SLOWLOG LEN",
    "LATENCY LATEST",
    "GET",
    "EXISTS",
    "TYPE",
    "TTL",
    "PTTL",
    "SCAN",
    "KEYS",
    "RANDOMKEY",
}


def is_read_only(command: Sequence[str]) -> bool:
    """Return whether a command is known to change nothing."""
    first_word = " ".join(command[:1]).upper()
    first_two_words = " ".join(command[:2]).upper()
    return first_word in _READ_ONLY_COMMANDS or first_two_words in _READ_ONLY_COMMANDS


def is_own_command(name: str) -> bool:
    """Return whether a command is in the table of commands that clusterboot sends."""
    return name in _SPEC_BY_NAME


def command_name(command: Sequence[str]) -> str:
    """Return a command's name, including its subcommand if it has one."""
    if not command:
        return ""
    word_count = 2 if command[0] in _CONTAINER_COMMANDS else 1
    return " ".join(command[:word_count])


def log_visibility(name: str) -> Literal["all", "command", "size"]:
    """Return how much of a command may be shown."""
    return _SPEC_BY_NAME.get(name, _DEFAULT_SPEC).visibility


def acl_rules_for(name: str) -> tuple[str, ...]:
    """Return the ACL rules that allow a command."""
    spec = _SPEC_BY_NAME.get(name, _DEFAULT_SPEC)
    if spec.rules:
        return spec.rules
    own_rule = "+" + name.lower().replace(" ", "|")  # such as +cluster|meet
    return (own_rule,)


def acl_probe(name: str) -> tuple[str, ...]:
    """Return a command, such as "CLUSTER MEET", with arguments that change nothing (see `Spec`)."""
    spec = _SPEC_BY_NAME.get(name, _DEFAULT_SPEC)
    return (*name.split(), *spec.probe.split())


def acl_probes(*names: str) -> tuple[tuple[str, ...], ...]:
    """Return the probes for several commands."""
    return tuple(map(acl_probe, names))
