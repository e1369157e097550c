"""Detects when a node's files on disk differ from its data in memory, and chooses the fix. Pure.

CLUSTER RESET and REPLICATE NO ONE empty a replica's memory but write nothing to disk. So the replica's AOF
still has the former shard's data, and a restart would bring that data back. The same is true of dump.rdb,
which a full sync writes even on a node without save points.

The fix is to write the memory to disk. FLUSHALL would also work, but it has to be sent together with the
reset. If the replica had just been promoted, it would refuse the reset, and FLUSHALL would delete a whole
shard.

If a node was already empty, its files are usually left alone, because they may have the last copy of some
keys. That can happen after FLUSHALL, or if the node ignored dump.rdb when it started.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from clusterboot.core.nodes.parsing import has_succeeded
from clusterboot.core.nodes.ports import peer_port, redis_cli_line
from clusterboot.core.nodes.views import View, shows_failure, to_int
from clusterboot.errors import Kind, Problem, warning
from clusterboot.topology import Tls

SAVE = "SAVE"
REWRITE_AOF = "BGREWRITEAOF"
STOP_WRITES = "stop-writes-on-bgsave-error"


class Persistence(NamedTuple):
    """A node's current INFO fields, including commandstats, and its persistence settings (if readable)."""

    view: View
    info: Mapping[str, str]
    config: Mapping[str, str]

    @property
    def has_aof(self) -> bool:
        """Whether it loads an AOF at its next start, and ignores dump.rdb."""
        return self.info.get("aof_enabled") == "1"

    @property
    def needs_bgsave(self) -> bool:
        """Whether it keeps its keys in dump.rdb: it has save points, and no AOF."""
        return self.info.get("aof_enabled") == "0" and bool(self.config.get("save"))

    @property
    def hides_persistence(self) -> bool:
        """Whether it may keep its keys in dump.rdb, but it rejects the commands that would confirm that."""
        has_no_save_points = self.config.get("save") == ""
        if self.has_aof or has_no_save_points:
            return False
        return "aof_enabled" not in self.info or "save" not in self.config

    @property
    def takes_writes_after_failed_save(self) -> bool:
        """Whether its last save has failed, and it is set to accept writes nevertheless."""
        return shows_failure(self.info, "rdb_last_bgsave_status") and self.config.get(STOP_WRITES) == "no"

    @property
    def has_functions(self) -> bool:
        """Whether it has function libraries in memory."""
        return to_int(self.info.get("number_of_libraries", "")) > 0

    def has_executed(self, *commands: str) -> bool:
        """Whether any of `commands` has succeeded since the node started.

        A permission probe (`acl_probes`) does not count as a success.
        """
        return any(has_succeeded(self.info, command) for command in commands)

    @property
    def may_have_received_keys(self) -> bool:
        """Whether it may have been the target of a move since it started.

        This is also True for the source of an atomic move, because its command statistics look the same.
        """
        return self.has_executed("restore-asking", "cluster|syncslots")

    @property
    def may_have_sent_keys(self) -> bool:
        """Whether it may have given up keys since it started, in a move or a merge."""
        return self.has_executed("migrate", "cluster|syncslots", "cluster|migrateslots", "del")

    @property
    def has_unsaved_writes(self) -> bool:
        """Whether it has had writes since it last saved or loaded dump.rdb."""
        return self.info.get("rdb_changes_since_last_save", "0") != "0"

    @property
    def was_flushed(self) -> bool:
        """Whether an empty node may have been flushed since its last save. Then dump.rdb has the keys."""
        return not self.has_aof and self.has_unsaved_writes and self.has_executed("flushall", "flushdb")

    @property
    def has_stale_rdb(self) -> bool:
        """Whether an empty node's dump.rdb would bring back keys or functions that the node has given up."""
        # Also check for an atomic move. Redis deletes the moved keys without counting that as unsaved writes.
        differs = self.has_unsaved_writes or self.has_functions or self.has_executed("cluster|syncslots")
        return differs and not self.has_aof and not self.was_flushed

    @property
    def has_abandoned_rdb(self) -> bool:
        """Whether it has loaded or written a dump.rdb, which it would load again but never updates."""
        if self.has_aof or self.config.get("save") != "":
            return False
        if "rdb_saves" not in self.info:  # Redis 6.2, which also writes that file for a replica
            return self.info.get("rdb_last_bgsave_time_sec", "-1") != "-1" or self.has_executed("save")
        return any(to_int(self.info.get(field, "")) for field in ("rdb_saves", "rdb_last_load_keys_loaded"))

    @property
    def commands_after_reset(self) -> tuple[str, ...]:
        """The commands that empty the files of a node once it has been reset."""
        if self.view.key_count:
            return (SAVE, REWRITE_AOF) if self.has_aof else (SAVE,)
        return (SAVE,) if self.has_stale_rdb else ()

    @property
    def commands_after_earlier_reset(self) -> tuple[str, ...]:
        """Like `commands_after_reset`, if an earlier run reset the node. Whether it had keys is unknown."""
        # A node that was flushed before that reset may have the flushed keys only in its files. Such a node
        # shows no SAVE: if the node had still had keys, the earlier run would have at least tried SAVE.
        has_tried_save = "cmdstat_save" in self.info
        was_already_empty = self.has_executed("flushall", "flushdb") and not has_tried_save
        if was_already_empty:
            return self.commands_after_reset
        return (REWRITE_AOF,) if self.has_aof else (SAVE,)


def has_aof_move_bug(view: View) -> bool:
    """Whether a node has an AOF, and its version may record moved keys incorrectly in the AOF.

    Before 7.0, Redis logs moved keys with relative TTLs, which start again at every restart. When Valkey 9
    rewrites its AOF during an import, it omits the imported keys, unless the rewrite has the RDB preamble.
    """
    if view.kind == "redis":
        faulty = view.version.major < 7
    else:
        faulty = view.version.major >= 9
    return faulty and view.info.get("aof_enabled") == "1"


def outdated_disk_warning(disk: Persistence, reason: str, tls: Tls | None = None) -> Problem:
    """Return the warning that a node's files are out of date, with a remedy that is safe to apply later."""
    view = disk.view
    message = f"{view.name} would load outdated data at its next start, because {reason}."
    problem = warning("disk-outdated", message, view.name, kind=Kind.KEYS_AT_RISK)
    has_no_save_points = disk.config.get("save") == ""
    if not disk.has_aof and has_no_save_points:
        return with_deletion_advice(problem)
    return with_admin_commands(problem, "before it restarts", [disk], tls)


def with_deletion_advice(problem: Problem) -> Problem:
    """Return the problem of an empty node with the advice to delete its outdated dump.rdb."""
    return problem.with_hint(
        server_steps=f"before {problem.node} restarts, delete its dump.rdb if it has one"
    )


def with_admin_commands(
    problem: Problem, when: str, disks: Iterable[Persistence], tls: Tls | None
) -> Problem:
    """Return the problem with the commands that an administrator can run to write these nodes' files."""
    lines = []
    for disk in disks:
        port = peer_port(disk.view, tls=tls is not None)
        client = redis_cli_line(disk.view.ip, port, auth=None, tls=tls)
        command = REWRITE_AOF if disk.has_aof else "BGSAVE"
        lines.append(f"{client} {command}")
    hint = f"{when}, run this, with an administrator's login (--user NAME --askpass) if needed:"
    return problem.with_hint(hint, commands=tuple(lines))
