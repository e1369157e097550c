"""Remembers a suite's libraries, settings and users, and gives them back to servers that have restarted.

They are read between tests, because a server that a test has shut down can no longer be asked. Reading them
is slow, so it happens only if a server has counted a command that can change them.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from clusterboot.base.passwords import SECRET_SETTINGS
from clusterboot.core.keys.functions import FUNCTION_LIST, parse_library
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.observe.setups import ACL_LIST
from clusterboot.errors import raise_problems
from clusterboot.testing.setups import (
    Item,
    Setup,
    Setups,
    commands_for,
    commands_to_undo,
    updated,
    with_changes,
)
from clusterboot.topology import RESERVED_SETTINGS
from clusterboot.wire.ask import COMMAND_STATS, Asker, as_text, ask_all, ask_or_raise
from clusterboot.wire.replies import Rejected, as_list, as_strings, parse_config

# The lines of INFO that change with a restart, or with a command that can change a setup. They include the
# subcommands that only read, because Redis 6.2 does not count subcommands separately.
_COUNTERS = re.compile(r"^(?:run_id|cmdstat_(?:acl|config|function)).*", re.MULTILINE)
# A restarted server keeps its address and its password, and gets its role from the cluster.
_IGNORED_SETTINGS = {*RESERVED_SETTINGS, *SECRET_SETTINGS, "tls-port", "replicaof", "slaveof"}


class _Reading(NamedTuple):
    run_id: str
    is_primary: bool
    setup: Setup


class SetupKeeper:
    """`original` has the setups that the servers start with, and `wanted` those that they should have."""

    def __init__(self, names: Collection[str]) -> None:
        self.original: Setups = {}
        self.wanted: Setups = {}
        self._names = names
        self._run_ids: dict[str, str] = {}  # of the processes that have their wanted setup
        self._counters: dict[str, list[str]] = {}

    async def start(self, fleet: Asker) -> None:
        """Read a new cluster. Raises NodeFailed."""
        readings = await self._read_all(fleet)
        self._run_ids = {name: reading.run_id for name, reading in readings.items()}
        self.original = {name: reading.setup for name, reading in readings.items()}
        self.wanted = self.original

    def start_from(self, original: Setups) -> None:
        """Take over a cluster that others have used. All that differs from `original` counts as wanted."""
        self._run_ids = dict.fromkeys(self._names, "")  # as if all servers had restarted
        self.original = original
        self.wanted = original

    async def note_counters(self, fleet: Asker) -> None:
        """Note the counters that `read_changes` compares with. Call this last before a test."""
        self._counters, _ = await ask_all(self._names, lambda name: _read_counters(fleet, name))

    async def read_changes(self, fleet: Asker, running: Collection[str]) -> bool:
        """Update `wanted` from the servers that answer. Return whether anything may have changed."""
        counters, _ = await ask_all(running, lambda name: _read_counters(fleet, name))
        if len(counters) == len(self._names) and counters == self._counters:
            return False
        readings, _ = await ask_all(counters, lambda name: _read(fleet, name, self.wanted.get(name, {})))
        self._update(readings)
        return True

    async def restore(self, fleet: Asker) -> None:
        """Give each server that has restarted its setup. All must be running. Raises NodeFailed."""
        readings = await self._read_all(fleet)
        self._update(readings)
        for name, reading in readings.items():
            if reading.run_id == self._run_ids[name]:
                continue
            for command in commands_for(name, self.wanted, reading.setup, is_primary=reading.is_primary):
                await ask_or_raise(fleet, name, command)
            self._run_ids[name] = reading.run_id

    async def go_back(self, fleet: Asker, earlier: Setups, running: Collection[str]) -> None:
        """Give the `running` servers their `earlier` setups. Raises NodeFailed."""
        readings, _ = await ask_all(running, lambda name: _read(fleet, name, self.wanted[name]))
        for name, reading in readings.items():
            for command in commands_to_undo(name, earlier, reading.setup, is_primary=reading.is_primary):
                await ask_or_raise(fleet, name, command)
        self.wanted = earlier

    def _update(self, readings: dict[str, _Reading]) -> None:
        restarted = {name for name, reading in readings.items() if reading.run_id != self._run_ids[name]}
        survivors = {name: reading.setup for name, reading in readings.items() if name not in restarted}
        wanted = dict(updated(self.wanted, survivors))
        for name in restarted:  # keep what the suite has set up since the restart
            wanted[name] = with_changes(wanted[name], before=self.original[name], after=readings[name].setup)
        self.wanted = wanted

    async def _read_all(self, fleet: Asker) -> dict[str, _Reading]:
        readings, failed = await ask_all(
            self._names, lambda name: _read(fleet, name, self.wanted.get(name, {}))
        )
        raise_problems(failed.values())
        return readings


async def _read_counters(fleet: Asker, name: str) -> list[str]:
    replies = await fleet.ask(name, ("INFO", "server"), COMMAND_STATS)
    return _COUNTERS.findall("\n".join(map(as_text, replies)))


async def _read(fleet: Asker, name: str, known: Setup) -> _Reading:
    """Read a server's setup. Items that it refuses to list, as it does while busy, stay as in `known`."""
    info, config, users, libraries = await fleet.ask_raw(
        name, ("INFO",), ("CONFIG", "GET", "*"), ACL_LIST, FUNCTION_LIST
    )
    replies = {"setting": config, "role": users, "user": users, "library": libraries}
    setup = {item: value for item, value in known.items() if isinstance(replies[item.kind], Rejected)}
    for setting, value in parse_config(config).items():
        if setting not in _IGNORED_SETTINGS:
            setup[Item("setting", setting)] = value
    for line in as_strings(users):
        if match := re.fullmatch(r"user (\S+) (.*)", line):
            setup[Item("user", match[1])] = match[2]
        elif match := re.fullmatch(r"role (\S+) (.*)", line):
            setup[Item("role", match[1])] = match[2]
    for library_name, library in map(parse_library, as_list(libraries)):
        setup[Item("library", library_name)] = library.script
    fields = parse_fields(info)
    return _Reading(fields.get("run_id", ""), is_primary=fields.get("role") == "master", setup=setup)
