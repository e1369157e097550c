"""A table of the commands sent to nodes: what may be logged, and which ACL permissions they need. Pure.

If a command has no row, only its name and sizes are logged, and the only ACL rule that it needs is +COMMAND.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

_KEY = "{no-such-key}"
# These keys are in different slots, so servers reject any command that names both.
_TWO_KEYS = f"{_KEY} {{nor-this-one}}"


class Row(NamedTuple):
    """The properties of one command.

    `shown` is what --verbose and --log may show: "all" if neither the command nor its reply contains user
    data, "command" if only the reply does, and otherwise "size" (only the name and sizes).

    `probe` holds arguments for testing the user's permission without changing anything, whatever the server's
    state. The server checks the argument count and the permission first, and then rejects the arguments or
    finds nothing to act on.

    `rules` holds the ACL rules that allow the command. It is empty if the command's own rule is enough.
    """

    shown: Literal["all", "command", "size"] = "size"
    probe: str = "x"
    rules: tuple[str, ...] = ()


_UNLISTED = Row()
_ALL, _READ = Row("all"), ("+@read",)
# Commands with the same properties share a row.
_TABLE = {
    "CONNECT": _ALL,  # stands for opening a connection
    "PING, INFO, ROLE, DBSIZE, SELECT, FLUSHALL, SAVE, BGREWRITEAOF, CLIENT GETNAME, CLIENT KILL": _ALL,
    "ASKING, READONLY, MULTI, CLUSTER MYID, CLUSTER GETSLOTMIGRATIONS": Row("all", ""),
    "EXEC": Row("command", ""),
    "CLUSTER INFO, CLUSTER NODES, CLUSTER LINKS, CLUSTER COUNTKEYSINSLOT": _ALL,
    "CLUSTER MEET": Row("all", "x 0"),
    "CLUSTER FORGET, CLUSTER REPLICATE, CLUSTER FAILOVER, CLUSTER RESET, CLUSTER CANCELSLOTMIGRATIONS": _ALL,
    "CLUSTER BUMPEPOCH, CLUSTER SET-CONFIG-EPOCH, CLUSTER ADDSLOTS, CLUSTER DELSLOTS": _ALL,
    "CLUSTER ADDSLOTSRANGE, CLUSTER SETSLOT": Row("all", "x x"),
    "CLUSTER SLOT-STATS": Row("all", "SLOTSRANGE x x"),
    "CLUSTER GETKEYSINSLOT": Row("command", "x x"),
    # CANCELSLOTMIGRATIONS has no harmless probe, so its rule is listed with MIGRATESLOTS.
    "CLUSTER MIGRATESLOTS": Row(
        "all", "SLOTSRANGE x x NODE x", ("+cluster|migrateslots", "+cluster|cancelslotmigrations")
    ),
    "CLUSTER MIGRATION": Row("all", "STATUS ALL"),
    # How much of a CONFIG command is shown depends on the setting (see `traffic`).
    "CONFIG GET, CLIENT LIST, FUNCTION LIST, ACL CAT": Row("command"),
    "CONFIG SET": Row("command", "x x"),
    "CLIENT SETNAME": Row("all", "", ("+client|setname", "+client|getname", "+client|list")),  # for `lock`
    "CLIENT PAUSE": Row(rules=("+client|pause", "+client|unpause")),  # UNPAUSE has no harmless probe
    # Servers check key permissions only once the command is allowed, so "~*" is suggested along with it.
    "MIGRATE": Row(probe="x x x x x", rules=("+migrate", "~*")),
    "RESTORE-ASKING": Row(probe="x x x"),
    "RESTORE": Row(probe=f"{_KEY} x x", rules=("+restore", "~*")),
    "PSYNC, REPLCONF": Row(rules=("+psync", "+replconf")),
    "DEL, WATCH": Row(probe=_TWO_KEYS),
    "SCAN": Row("command", rules=_READ),
    "MEMORY USAGE, DUMP, PEXPIRETIME": Row(probe=_KEY, rules=(*_READ, "~*")),
    "TYPE, EXISTS, PTTL, STRLEN, LLEN, ZCARD, HLEN, SCARD, ARCOUNT": Row(probe=_KEY, rules=_READ),
    "HSCAN, HGET, SSCAN, SISMEMBER": Row(probe=f"{_KEY} 0", rules=_READ),
    "GETRANGE, LRANGE, ZRANGE": Row(probe=f"{_KEY} 0 0", rules=_READ),
}
_ROWS: Mapping[str, Row] = {name: row for names, row in _TABLE.items() for name in names.split(", ")}
# Commands with subcommands.
_CONTAINERS = ("CLUSTER", "CONFIG", "CLIENT", "ACL", "FUNCTION", "MEMORY", "COMMAND")
# Read-only commands that users often run with `clusterboot call`.
_READS = {
    *("PING", "ECHO", "INFO", "ROLE", "DBSIZE", "TIME", "LASTSAVE", "CONFIG GET", "FUNCTION LIST"),
    *("CLIENT LIST", "CLIENT INFO", "ACL LIST", "ACL USERS", "ACL GETUSER", "ACL WHOAMI", "MODULE LIST"),
    *("CLUSTER INFO", "CLUSTER NODES", "CLUSTER MYID", "CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER LINKS"),
    *("CLUSTER KEYSLOT", "CLUSTER COUNTKEYSINSLOT", "CLUSTER GETKEYSINSLOT", "CLUSTER SLOT-STATS"),
    *("MEMORY USAGE", "MEMORY STATS", "MEMORY DOCTOR", "SLOWLOG GET", "SLOWLOG LEN", "LATENCY LATEST"),
    *("GET", "EXISTS", "TYPE", "TTL", "PTTL", "SCAN", "KEYS", "RANDOMKEY"),
}


def only_reads(command: Sequence[str]) -> bool:
    """Return whether a command is known to change nothing."""
    return any(" ".join(command[:words]).upper() in _READS for words in (1, 2))


def name_of(command: Sequence[str]) -> str:
    """Return a command's name, including its subcommand if it has one."""
    return " ".join(command[: 2 if command and command[0] in _CONTAINERS else 1])


def may_be_shown(name: str) -> Literal["all", "command", "size"]:
    """Return how much of a command may be shown."""
    return _ROWS.get(name, _UNLISTED).shown


def rules_of(name: str) -> tuple[str, ...]:
    """Return the ACL rules that allow a command."""
    return _ROWS.get(name, _UNLISTED).rules or (f"+{name.lower().replace(' ', '|')}",)


def probe(name: str) -> tuple[str, ...]:
    """Return a command, such as "CLUSTER MEET", with arguments that change nothing (see `Row`)."""
    return (*name.split(), *_ROWS.get(name, _UNLISTED).probe.split())


def probes(*names: str) -> tuple[tuple[str, ...], ...]:
    """Return the probes for several commands."""
    return tuple(map(probe, names))
