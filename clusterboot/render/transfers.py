"""The results of the commands that copy or compare keys, as text."""

from __future__ import annotations

import shlex
from collections import Counter

from clusterboot.base.wording import count_of, milliseconds, quoted_key
from clusterboot.data.results import BackupResult, CompareResult, MigrateResult, RestoreResult
from clusterboot.render.page import BAD, DIM, GOOD, HEADING, Page
from clusterboot.render.words import (
    MAX_MESSAGE,
    differing_keys,
    format_seconds,
    format_size,
    join_names,
    large_count,
    sanitize,
)

_SUCCESS = f"bold {GOOD}"
_MAX_NAMES = 5


def backup(page: Page, result: BackupResult) -> None:
    """Add what a backup contains, where it is, and how to restore it."""
    keys, size = (sum(getattr(shard, field) for shard in result.shards) for field in ("keys", "bytes"))
    what = f"{large_count(keys, 'key')} from {count_of(len(result.shards), 'shard')}, {format_size(size)}"
    page.line(("● Backed up", _SUCCESS), f" in {format_seconds(result.seconds)}: {what}")
    restore_it = f"clusterboot restore {sanitize(shlex.quote(result.directory), MAX_MESSAGE)} TOPOLOGY"
    page.line(("  → ", DIM), f"to restore it into a cluster: {restore_it}", hang=4)


def restore(page: Page, result: RestoreResult, direction: str) -> None:
    """Add how many keys were restored and why others were not. A dry run also says whether they fit.

    `direction` names the source and the target.
    """
    direction = sanitize(direction, MAX_MESSAGE)
    what = _copied(result)
    if result.dry_run:
        page.line(("Would restore", HEADING), f" {direction}: {what}; nothing was changed")
    else:
        page.line(("● Restored", _SUCCESS), f" {direction} in {format_seconds(result.seconds)}: {what}")

    def verb_for(number: int) -> str:
        return "would be" if result.dry_run else "was" if number == 1 else "were"

    wrong_shard = "in a shard that did not own the slot"
    others = (
        (result.expired, "had expired or been deleted" if result.live else "had expired since the backup"),
        (result.outdated, f"{verb_for(result.outdated)} skipped as outdated ({wrong_shard})"),
        (result.kept, f"already existed and {verb_for(result.kept)} kept"),
        (result.replaced, f"already existed and {verb_for(result.replaced)} replaced"),
    )
    if line := ", ".join(f"{number:,} {outcome}" for number, outcome in others if number):
        page.line(f"  {line}", hang=4)
    if result.dry_run:
        _add_memory(page, result)
    elif result.live:
        page.line("  writes made to the source after the copy began may be missing", hang=4)


def _copied(result: RestoreResult) -> str:
    what = (
        f"{large_count(result.keys, 'key')} from {count_of(result.shards, 'shard')} into {result.primaries}"
    )
    if result.libraries:
        what += f", and {count_of(result.libraries, 'function library', 'function libraries')}"
    return what


def _add_memory(page: Page, result: RestoreResult) -> None:
    fits = f"they fit: the fullest primary would use {result.fullest_percent}% of its maxmemory"
    fits = "no primary has maxmemory set" if result.fullest_percent is None else fits
    memory = f"{format_size(result.memory)} {'more' if result.replaced else 'of'} memory"
    page.line(f"  the keys need about {memory}; {fits}", hang=4)


def compare(page: Page, result: CompareResult, source: str, target: str) -> None:
    """Add whether the two sides are equal and, if not, the first differences."""
    source, target = sanitize(source, MAX_MESSAGE), sanitize(target, MAX_MESSAGE)
    compared = f"{large_count(result.keys, 'key')} compared in {format_seconds(result.seconds)}"
    if not result.counts:
        page.line(("● Equal", _SUCCESS), f": {source} and {target}; {compared}")
        return

    def with_names(kind: str) -> str:
        return kind.replace("the source", "{0}").replace("the target", "{1}").format(source, target)

    page.line((f"✗ {differing_keys(result)}", BAD), f" between {source} and {target}; {compared}")
    for key, database, kind in result.differences:
        place = f" in database {database}" if database else ""
        page.line(
            ("  · ", DIM), sanitize(quoted_key(key), MAX_MESSAGE), f"{place}: {with_names(kind)}", hang=4
        )
    if sum(result.counts.values()) > len(result.differences):
        totals = "; ".join(f"{with_names(kind)}: {count:,}" for kind, count in result.counts.items())
        page.line(f"  in total, {totals}", hang=4)


def migrate(page: Page, result: MigrateResult, source: str, target: str, *, switched: bool) -> None:
    """Add what was migrated and what is left to do, or for a dry run, whether the keys fit."""
    copy, direction = result.copy, sanitize(f"{source} into {target}", MAX_MESSAGE)
    what = _copied(copy if copy.dry_run else copy._replace(keys=result.keys))
    if result.pause_seconds is None:
        page.line(("Would migrate", HEADING), f" {direction}: {what}; nothing was changed")
        _add_memory(page, copy)
        page.line(
            "  the source can be followed and fenced; only a real run shows whether it keeps up", hang=4
        )
        return
    page.line(("● Migrated", _SUCCESS), f" {direction} in {format_seconds(copy.seconds)}: {what}")
    done = f"{large_count(result.followed, 'write')} followed, {large_count(result.compared, 'key')} compared"
    page.line(f"  {done}; the cutover took {milliseconds(result.pause_seconds)}", hang=4)
    if hosts := Counter(address.rpartition(":")[0] for address in result.clients):
        connections = count_of(hosts.total(), "connection")
        page.line(f"  the source still has {connections}, from {join_names([*hosts], _MAX_NAMES)}", hang=4)
    if not switched:
        page.line(
            ("  → ", DIM), "switch the clients to the target now; their writes fail until you do", hang=4
        )
    stop = "stop the source once no client uses it: it refuses writes, but a restart can lift the fence"
    page.line(("  → ", DIM), stop, hang=4)


def undo(page: Page, result: MigrateResult, source: str) -> None:
    """Add which nodes accept writes again."""
    source = sanitize(source, MAX_MESSAGE)
    if not result.unfenced:
        page.line(f"Nothing to undo: {source} is not fenced")
        return
    page.line(
        ("● Fence lifted", _SUCCESS),
        f": {source} accepts writes again ({count_of(len(result.unfenced), 'node')})",
    )
    page.line("  writes made to the target are not copied back", hang=4)
