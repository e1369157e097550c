"""The results of the commands that copy or compare keys, as text."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from math import ceil

from clusterboot.base.wording import MEGABYTE, count_of, megabytes, milliseconds, quoted_key
from clusterboot.data.results import BacklogCover, BackupResult, CompareResult, MigrateResult, RestoreResult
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
    keys = sum(shard.keys for shard in result.shards)
    size = sum(shard.bytes for shard in result.shards)
    summary = f"{large_count(keys, 'key')} from {count_of(len(result.shards), 'shard')}, {format_size(size)}"
    page.line(("● Backed up", _SUCCESS), f" in {format_seconds(result.seconds)}: {summary}")
    directory = sanitize(shlex.quote(result.directory), MAX_MESSAGE)
    command = f"clusterboot restore {directory} TOPOLOGY"
    page.line(("  → ", DIM), f"to restore it into a cluster: {command}", hang=4)


def restore(page: Page, result: RestoreResult, direction: str) -> None:
    """Add how many keys were restored and why others were not. A dry run also says whether the keys fit.

    `direction` names the source and the target.
    """
    direction = sanitize(direction, MAX_MESSAGE)
    summary = _copy_summary(result)
    if result.dry_run:
        page.line(("Would restore", HEADING), f" {direction}: {summary}; nothing was changed")
    else:
        page.line(("● Restored", _SUCCESS), f" {direction} in {format_seconds(result.seconds)}: {summary}")

    def verb_for(number: int) -> str:
        if result.dry_run:
            return "would be"
        return "was" if number == 1 else "were"

    expired_outcome = "had expired or been deleted" if result.live else "had expired since the backup"
    outdated_outcome = "skipped as outdated (in a shard that did not own the slot)"
    counted_outcomes = (
        (result.expired, expired_outcome),
        (result.outdated, f"{verb_for(result.outdated)} {outdated_outcome}"),
        (result.kept, f"already existed and {verb_for(result.kept)} kept"),
        (result.replaced, f"already existed and {verb_for(result.replaced)} replaced"),
    )
    outcomes = [f"{number:,} {outcome}" for number, outcome in counted_outcomes if number]
    if outcomes:
        page.line(f"  {', '.join(outcomes)}", hang=4)
    if result.dry_run:
        _add_memory(page, result)
    elif result.live:
        page.line("  writes made to the source after the copy began may be missing", hang=4)


def _copy_summary(result: RestoreResult) -> str:
    """Return "900 keys from 3 shards into 4", plus any function libraries. The 4 counts shards too."""
    keys = large_count(result.keys, "key")
    shards = count_of(result.shards, "shard")
    summary = f"{keys} from {shards} into {result.primaries}"
    if result.libraries:
        summary += f", and {count_of(result.libraries, 'function library', 'function libraries')}"
    return summary


def _add_memory(page: Page, result: RestoreResult) -> None:
    if result.fullest_percent is None:
        verdict = "no primary has maxmemory set"
    else:
        verdict = f"they fit: the fullest primary would use {result.fullest_percent}% of its maxmemory"
    size = format_size(result.memory)
    needed = f"{size} more memory" if result.replaced else f"{size} of memory"
    page.line(f"  the keys need about {needed}; {verdict}", hang=4)


def compare(page: Page, result: CompareResult, source: str, target: str) -> None:
    """Add whether the two sides are equal and, if not, the first differences."""
    source = sanitize(source, MAX_MESSAGE)
    target = sanitize(target, MAX_MESSAGE)
    compared = f"{large_count(result.keys, 'key')} compared in {format_seconds(result.seconds)}"
    are_equal = not result.counts
    if are_equal:
        page.line(("● Equal", _SUCCESS), f": {source} and {target}; {compared}")
        return

    def with_names(kind: str) -> str:
        # Fill in both names at once, because a name may itself contain "the target".
        template = kind.replace("the source", "{source}").replace("the target", "{target}")
        return template.format(source=source, target=target)

    page.line((f"✗ {differing_keys(result)}", BAD), f" between {source} and {target}; {compared}")
    for key, database, kind in result.differences:
        place = f" in database {database}" if database else ""
        shown_key = sanitize(quoted_key(key), MAX_MESSAGE)
        page.line(("  · ", DIM), shown_key, f"{place}: {with_names(kind)}", hang=4)
    has_unlisted_differences = sum(result.counts.values()) > len(result.differences)
    if has_unlisted_differences:
        totals = "; ".join(f"{with_names(kind)}: {count:,}" for kind, count in result.counts.items())
        page.line(f"  in total, {totals}", hang=4)


def migrate(page: Page, result: MigrateResult, source: str, target: str, *, switched: bool) -> None:
    """Add what was migrated and what is left to do. For a dry run, add whether the keys fit."""
    copy = result.copy
    if not copy.dry_run:
        copy = copy._replace(keys=result.keys)  # report the keys at the cutover, not those first copied
    summary = _copy_summary(copy)
    direction = sanitize(f"{source} into {target}", MAX_MESSAGE)
    if result.pause_seconds is None:  # a dry run has no cutover
        page.line(("Would migrate", HEADING), f" {direction}: {summary}; nothing was changed")
        _add_discarded(page, result)
        _add_memory(page, copy)
        if rate := result.write_rate:
            writes = f"{large_count(rate.writes, 'write')} a second"
            if rate.is_size_known and rate.size >= MEGABYTE:
                writes += f" ({megabytes(rate.size)}/s)"
            page.line(f"  the source can be followed and fenced; right now, it gets {writes}", hang=4)
            if not rate.is_size_known:
                page.line(
                    "  how long its backlog lasts is unknown, because it runs scripts and has no replica",
                    hang=4,
                )
        if result.backlog:
            page.line(f"  {_backlog_summary(result.backlog)}", hang=4)
        if result.no_way_back:
            page.line(
                f"  once clients write to the target, {sanitize(result.no_way_back, MAX_MESSAGE)}", hang=4
            )
        return
    page.line(("● Migrated", _SUCCESS), f" {direction} in {format_seconds(copy.seconds)}: {summary}")
    done = f"{large_count(result.followed, 'write')} followed, {large_count(result.compared, 'key')} compared"
    page.line(f"  {done}; the cutover took {milliseconds(result.pause_seconds)}", hang=4)
    _add_uncompared(page, result)
    _add_discarded(page, result)
    if result.clients:
        connections = count_of(len(result.clients), "connection")
        hosts = join_names(_distinct_hosts(result.clients), _MAX_NAMES)
        page.line(f"  the source still has {connections}, from {hosts}", hang=4)
    if not switched:
        page.line(
            ("  → ", DIM), "switch the clients to the target now; their writes fail until you do", hang=4
        )
    advice = "stop the source once no client uses it: it refuses writes, but a restart can lift the fence"
    page.line(("  → ", DIM), advice, hang=4)


def _backlog_summary(backlog: BacklogCover) -> str:
    covered = f"{backlog.seconds:.1f} s" if backlog.seconds < 10 else f"{backlog.seconds:,.0f} s"
    setting = f"repl-backlog-size {ceil(backlog.size_for_a_minute / MEGABYTE)}mb"
    return f"if a connection breaks, its backlog keeps {covered} of writes; a minute needs '{setting}'"


def _add_discarded(page: Page, result: MigrateResult) -> None:
    deleted, overwritten = result.discarded
    if not deleted and not overwritten:
        return
    extra_keys = f"{large_count(deleted, 'key')} that the source lacks"
    if result.copy.dry_run:
        page.line(f"  in the target, it would delete {extra_keys}, and overwrite {overwritten:,}", hang=4)
    else:
        page.line(f"  in the target, it deleted {extra_keys}, and overwrote {overwritten:,}", hang=4)


def _add_uncompared(page: Page, result: MigrateResult) -> None:
    counted_outcomes = (
        (result.changing, "copied again instead of compared"),
        (result.replayed, "checked only by length"),
        (result.uncomparable, "of a type that cannot be compared"),
    )
    outcomes = [f"{large_count(count, 'key')} {outcome}" for count, outcome in counted_outcomes if count]
    if outcomes:
        page.line(f"  {'; '.join(outcomes)}", hang=4)


def _distinct_hosts(addresses: Iterable[str]) -> list[str]:
    hosts = []
    for address in addresses:
        host, _, _ = address.rpartition(":")
        hosts.append(host)
    return list(dict.fromkeys(hosts))  # without duplicates, in order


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
