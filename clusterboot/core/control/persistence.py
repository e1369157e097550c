"""Reads a node's persistence state, waits for its saves, and makes it rewrite outdated files.

A rewrite keeps a restart from changing the node's data. `nodes/data_files` decides when one is needed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from clusterboot.base.deadline import LONG_PAUSE_SECONDS, Deadline, note_progress
from clusterboot.base.wording import duration
from clusterboot.core.nodes.data_files import (
    REWRITE_AOF,
    SAVE,
    STOP_WRITES,
    Persistence,
    outdated_disk_warning,
)
from clusterboot.core.nodes.parsing import parse_fields, parse_info
from clusterboot.core.nodes.replication_history import AOF_PREAMBLE
from clusterboot.core.nodes.saves import describe_save, is_saving, is_writing_aof, save_progress
from clusterboot.core.nodes.views import View, shows_failure
from clusterboot.core.safety.unsaved_keys import failed_aof_problem
from clusterboot.errors import Exit, Lasting, NodeFailed, Problem, node_problem
from clusterboot.events import Note, Reporter
from clusterboot.wire.ask import COMMAND_STATS, INFO_PERSISTENCE, POLL_SECONDS, Asker, now, poll_while
from clusterboot.wire.replies import Command, Rejected, parse_config

# Deletes the function libraries, which FLUSHALL keeps. Only a primary accepts FUNCTION FLUSH, and it logs the
# command in its AOF.
FLUSH_FUNCTIONS: Command = ("FUNCTION", "FLUSH")
# Max seconds that a save may run without progress. The whole run has a longer limit, but the error for that
# limit does not say which node is stuck.
_STUCK_SECONDS = 45.0
# Max seconds to wait for a server to retry a failed AOF rewrite. After three failures, a server pauses for a
# minute, which is too long to wait for.
_MAX_AOF_RETRY_SECONDS = 5.0
# Seconds until a wait is first reported.
_QUIET_SECONDS = 1.0
# Seconds between later reports of the same wait.
_PROGRESS_SECONDS = 5.0


async def read_persistence(fleet: Asker, view: View) -> Persistence:
    """Return what a node reports about its files. Raises NodeFailed if it does not answer."""
    config_gets = [("CONFIG", "GET", setting) for setting in (AOF_PREAMBLE, "save", STOP_WRITES)]
    info, stats, *config_replies = await fleet.ask(view.name, ("INFO",), COMMAND_STATS, *config_gets)
    if not isinstance(info, Rejected):
        fields, databases = parse_info(info)
        # Keep the run ID from the caller's view. A later check can then notice that the node has restarted
        # since that view was read.
        current_info = {**view.info, **fields, "run_id": view.run_id}
        view = replace(view, info=current_info, databases=databases)
    return Persistence(view=view, info=parse_fields(info, stats), config=parse_config(*config_replies))


def commands_after_reset(disk: Persistence) -> list[Command]:
    """Return the commands that update a node's files after its reset.

    Send them in the same packet as the reset, so that they run even if this process is killed. A node rejects
    these commands while it is saving, so call `wait_for_saves` before and `persist` afterward.
    """
    commands: list[Command] = []
    # Flush functions only on a node without keys. A node with keys may be a replica that has just been
    # promoted and still needs its functions. If such a node is reset, rewriting its files drops them instead.
    if disk.has_functions and not disk.view.key_count:
        commands.append(FLUSH_FUNCTIONS)
    for command_name in disk.commands_after_reset:  # SAVE or BGREWRITEAOF, which take no arguments
        commands.append((command_name,))
    return commands


async def wait_for_saves(fleet: Asker, view: View, report: Reporter = lambda event: None) -> dict[str, str]:
    """Wait until a node has no save or AOF rewrite running or scheduled, and return its INFO persistence.

    Raises NodeFailed if the node does not answer, or if its save is stuck.
    """
    return await _wait_while(_is_writing_files, fleet, view, report)


def _is_writing_files(fields: Mapping[str, str]) -> bool:
    return is_saving(fields) or is_writing_aof(fields)


async def wait_for_aof(fleet: Asker, view: View, report: Reporter) -> bool:
    """Wait until a node's AOF has all the node's keys. Returns whether the node has an AOF.

    The node must be in sync. Raises NodeFailed if it does not answer, or if it cannot write its AOF.
    """
    if view.info.get("aof_enabled") != "1":
        return False
    await _wait_while(is_writing_aof, fleet, view, report)
    return True


async def _wait_while(
    is_busy: Callable[[Mapping[str, str]], bool], fleet: Asker, view: View, report: Reporter
) -> dict[str, str]:
    # A node that was frozen has made no progress, but its save is not stuck.
    deadline = Deadline(_STUCK_SECONDS, bounded=False, long_pause=LONG_PAUSE_SECONDS)
    report_at = now() + _QUIET_SECONDS
    while True:
        replies = await fleet.ask(view.name, INFO_PERSISTENCE)
        fields = parse_fields(*replies)
        if not is_busy(fields):
            return fields
        counters = save_progress(view, fields)
        has_advanced = deadline.note_progress(*counters)
        if has_advanced:
            note_progress()  # for the deadline of the whole run
        awaits_aof_retry = shows_failure(fields, "aof_last_bgrewrite_status") and not is_saving(fields)
        if awaits_aof_retry and deadline.idle_seconds > _MAX_AOF_RETRY_SECONDS:
            raise NodeFailed(failed_aof_problem(view.name))
        if deadline.expired:
            waited = duration(_STUCK_SECONDS)
            message = f"a save or AOF rewrite on {view.name} has made no progress for {waited}."
            problem = node_problem("save-stuck", message, view.name, lasting=Lasting.UNTIL_FIXED)
            raise NodeFailed(problem.with_hint("check that node's log and disk"))
        if now() >= report_at:
            report(Note(describe_save(view.name, fields)))
            report_at = now() + _PROGRESS_SECONDS
        await asyncio.sleep(POLL_SECONDS)


async def persist(
    fleet: Asker, disk: Persistence, commands: Sequence[str], report: Reporter = lambda event: None
) -> Iterable[Problem]:
    """Run SAVE, BGREWRITEAOF or both on a node, and wait until the files are written.

    SAVE blocks the node, so use it only on empty nodes. Returns a warning if the node rejects the command for
    the file that it loads at startup. Raises NodeFailed if the node does not answer, or if it cannot write
    its AOF.
    """
    view = disk.view
    rejected: dict[str, Rejected] = {}  # the error replies of the last try, by command

    async def send_and_check_busy() -> bool:
        """Send the commands and update `rejected`. Return whether another save got in their way."""
        await wait_for_saves(fleet, view, report)
        to_send = [(name,) for name in commands]
        replies = await fleet.ask(view.name, *to_send)
        rejected.clear()
        for name, reply in zip(commands, replies, strict=True):
            if isinstance(reply, Rejected):
                rejected[name] = reply
        return any("already in progress" in reply for reply in rejected.values())

    if commands:
        await poll_while(send_and_check_busy)
    required_command = REWRITE_AOF if disk.has_aof else SAVE  # writes the file that is loaded at startup
    if required_command in rejected:
        return [outdated_disk_warning(disk, f"it rejected {required_command}", fleet.tls)]
    if REWRITE_AOF not in commands:
        return ()  # only a rewrite continues in the background
    fields = await wait_for_saves(fleet, view, report)
    if shows_failure(fields, "aof_last_bgrewrite_status"):
        problem = outdated_disk_warning(disk, "the rewrite of its AOF failed", fleet.tls)
        steps = f"check the log and disk of {view.name}"
        raise NodeFailed(problem._replace(exit=Exit.NODE, server_steps=steps))  # the warning, as an error
    return ()
