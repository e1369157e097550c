"""Results as text: a few lines on what a command did or found, followed by the node table."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Mapping

from clusterboot import results
from clusterboot.base.command_lines import DOWN, UP
from clusterboot.base.wording import agree
from clusterboot.diagnosis.verdict import answers
from clusterboot.errors import Kind
from clusterboot.plan.restart_order import Restart, described
from clusterboot.plan.steps import MoveSlots
from clusterboot.render import plan_text, problems, tables, words
from clusterboot.render.page import BAD, DIM, GOOD, HEAD, WARN, Page, Part
from clusterboot.render.words import MAX_MESSAGE, clean

_MAX_NAMES = 10
_ABOVE_TABLE = 8  # lines above the first node in `status --watch`, including one warning
_FEW = 6  # up to this many nodes, a list of the busiest and slowest would be as long as the full table
_SLOW = 5.0  # seconds; if a run takes longer, the user will want to know why


def init(page: Page, result: results.InitResult) -> None:
    """Add what was written, and the command to run next."""
    shape = words.shape(result.topology, result.placement)
    page.line((clean(result.file or ""), HEAD), (" written", GOOD), f": {shape}")
    page.line(("  → ", DIM), clean(result.next, MAX_MESSAGE), hang=4)


def _verdict(*, ready: bool, mesh_only: bool, already: bool = False) -> Part:
    goal = "a full mesh" if mesh_only else "Ready"
    if not ready:
        return (f"✗ Not {goal}", BAD)
    return (f"● Already {goal}" if already else f"● {goal[0].upper()}{goal[1:]}", f"bold {GOOD}")


def up(page: Page, result: results.UpResult, *, verbose: bool = False, connect: str | None = None) -> None:
    """Add what `up` did and the cluster's state. `connect`, the last line, says how clients connect."""
    page.headed = True
    if result.dry_run:
        _dry_run(page, result)
    else:
        _done(page, result, verbose=verbose)
    if connect is not None:
        page.last_line(("  → ", DIM), connect)


def _done(page: Page, result: results.UpResult, *, verbose: bool) -> None:
    shape = words.shape(result.topology, result.target, meet_only=result.mesh_only)
    mesh_only = result.mesh_only or result.topology.slots == "none"
    idle = not result.changed
    head = _verdict(ready=result.verdict.ready, mesh_only=mesh_only, already=idle)
    took = words.seconds(result.seconds)
    shape += tables.same_version(result.nodes)
    page.line(head, f": {shape}; nothing to do" if idle else f" in {took}: {shape}")
    sent = words.count_done([done for done in result.steps if not isinstance(done.step, MoveSlots)])
    if sent and verbose:
        page.line(f"  sent: {', '.join(sent)}", hang=4)
    for line in words.rebalanced(result):
        page.line(f"  {line}", hang=4)
    if result.boost is not None:
        _boost(page, result.boost, verbose=verbose, slow=result.seconds - result.moved.seconds >= _SLOW)
    if len(result.nodes) <= tables.MAX_NODES:
        page.details()
        tables.actual(page, result.topology, result.nodes)


def _boost(page: Page, boost: results.BoostReport, *, verbose: bool, slow: bool) -> None:
    reason = clean(boost.reason or "", 400)
    if not boost.used:
        if reason and (verbose or slow):
            page.line((f"  timers not lowered (no boost): {reason}", DIM), hang=4)
        return
    lowered = words.count(len(boost.settings), "setting")
    text = f"  boost: {lowered} lowered on {words.count(boost.nodes, 'node')}, restored on "
    if boost.restored < boost.nodes:
        page.line((f"{text}only {boost.restored}{reason and f': {reason}'}", WARN), hang=4)
    elif verbose:
        page.line((f"{text}{'all of them' if boost.nodes > 1 else 'it'}", DIM), hang=4)


def _dry_run(page: Page, result: results.UpResult) -> None:
    shape = words.shape(result.topology, result.target, meet_only=result.mesh_only)
    groups = result.plan.groups
    missing = result.plan.steps
    finished = f"{words.large(result.half_moved, 'open slot')} would be finished"
    if missing:
        steps = words.count(len(missing), "step")
        page.line((f"{steps} to do", HEAD), f", nothing was changed. Target: {shape}")
        if 1 < groups < len(result.topology.nodes):
            page.line(f"  the nodes currently form {groups} groups that do not know each other", hang=4)
        if result.half_moved:
            page.line(f"  {finished} first")
        big = len(result.topology.nodes) > tables.MAX_NODES
        if not big:
            page.line()
            moves = [step for step in missing if isinstance(step, MoveSlots)]
            tables.planned(page, result.topology, result.target, moves, result.balanced)
        page.details()
        plan_text.add_steps(page, result.plan, result.transfers, big=big)
    elif result.verdict.ready:
        head = _verdict(ready=True, mesh_only=not result.ready, already=True)
        shape += tables.same_version(result.nodes)
        unknown = any(warning.kind is Kind.LOAD_UNKNOWN for warning in result.warnings)
        nothing = "whether slots would move is not known" if unknown else "nothing to do"
        page.line(head, f": {shape}; {finished if result.half_moved else nothing}")
        if result.balanced is not None and len(result.topology.nodes) <= tables.MAX_NODES:
            page.details()
            tables.planned(page, result.topology, result.target, (), result.balanced)
    else:
        clients = "" if result.mesh_only else answers(result.verdict.served)
        page.line(("No steps missing", HEAD), f": {shape}, but not Ready yet{clients}")
        if result.half_moved:
            page.line(f"  {finished}")
        problems.add(page, result.verdict.reasons, problems.REASON)


def status(page: Page, result: results.StatusResult, *, watched: bool = False) -> None:
    """Add the verdict with its reasons, every node, and which nodes are not seen.

    With `watched`, also add each node's load and response time.
    """
    verdict = result.verdict
    total = words.count(len(result.topology.nodes), "node")
    version = tables.same_version(result.nodes)
    mesh_only = result.topology.slots == "none"
    head = _verdict(ready=verdict.ready, mesh_only=mesh_only)
    if verdict.ready:
        parts, roles = [total], Counter(row.role for row in result.nodes)
        if not mesh_only:
            parts.append(words.count(roles["primary"], "primary", "primaries"))
            parts += [words.count(roles["replica"], "replica")] if roles["replica"] else []
            parts.append(words.count(len(verdict.covered), "slot"))
        page.line(head, f": {', '.join(parts)}{version}")
    else:
        links = "" if verdict.mesh else f"; {verdict.links} of {verdict.total} links"
        clients = "" if mesh_only else answers(verdict.served)
        page.line(head, f"{clients}: {total}{version}, {words.count(len(verdict.reasons), 'reason')}{links}")
        problems.add(page, verdict.reasons, problems.REASON)
    if watched:
        _with_activity(page, result)
    else:
        page.details()
        tables.actual(page, result.topology, result.nodes)
    if not verdict.ready:
        tables.who_sees_whom(page, result.nodes)


def _with_activity(page: Page, result: results.StatusResult) -> None:
    """Add the warnings about slow nodes, and the node table with each node's activity."""
    warnings = words.about_slow_nodes(result.warnings)
    slow = [warning.node for warning in warnings if warning.node]
    # The screen does not scroll, so more warnings would push the table off it.
    problems.add(page, warnings[:1], problems.WARNING)
    if slow[1:]:
        page.line(f"  also slow: {words.names(slow[1:], 3)}", hang=4)
    page.line()  # `page.details()` would move the verdict below the table on a short terminal
    cropped = page.console.is_terminal and len(result.nodes) > max(page.console.height - _ABOVE_TABLE, _FEW)
    if cropped or len(result.nodes) > tables.MAX_NODES:
        tables.busiest_and_slowest(page, result.nodes, {*slow})
        page.line()
    tables.actual(page, result.topology, result.nodes, {*slow})


def standalone(page: Page, result: results.StandaloneResult) -> None:
    """Add what will stop working in cluster mode, then the steps to convert the standalone server."""
    head, *obstacles = result.reasons
    [row] = result.nodes
    server = f"{row.version}, {words.large(row.keys or 0, 'key')}"
    page.line(("✗ ", BAD), (head.message.removesuffix("."), BAD), f" ({server})")
    problems.add(page, obstacles, problems.REASON)
    first, *others = (clean(step, MAX_MESSAGE) for step in head.advice.split("\n"))
    if not others:
        page.line(("  → ", DIM), first, hang=4)
        return
    page.details()
    if result.warnings:
        page.line(("What will change", HEAD))
        problems.add(page, result.warnings, problems.REASON)
        page.line()
    page.line(("To turn it into a cluster", HEAD))
    for number, step in enumerate((first, *others), 1):
        page.line(f"  {number}. {step}", hang=5)


def roll(page: Page, result: results.RollResult, commands: Mapping[str, str]) -> None:
    """Add which nodes were restarted or, for a dry run, the steps with each node's entry in `commands`."""
    version = tables.same_version(result.nodes)
    if not result.steps:
        page.line(("● Nothing to restart", f"bold {GOOD}"), f": all nodes are done{version}")
    elif result.dry_run:
        page.line((f"{words.count(len(result.steps), 'step')}", HEAD), ", nothing was changed")
    else:
        number = words.count(sum(isinstance(step, Restart) for step in result.steps), "node")
        page.line((f"● {number} restarted", f"bold {GOOD}"), f" in {words.seconds(result.seconds)}{version}")
    if result.left and result.steps:
        page.line(f"  skipped: {words.names(result.left, _MAX_NAMES)}", hang=4)
    page.details()
    if result.dry_run:
        for place, step in enumerate(result.steps, 1):
            page.line(f"  {place:>2}. {clean(described(step), MAX_MESSAGE)}", hang=6)
            if isinstance(step, Restart):
                page.line((f"      {clean(commands[step.node], MAX_MESSAGE)}", DIM), hang=8)
    elif len(result.nodes) <= tables.MAX_NODES:
        tables.actual(page, result.topology, result.nodes)


def backup(page: Page, result: results.BackupResult) -> None:
    """Add what a backup contains, where it is, and how to restore it."""
    keys, size = (sum(getattr(shard, field) for shard in result.shards) for field in ("keys", "bytes"))
    what = f"{words.large(keys, 'key')} from {words.count(len(result.shards), 'shard')}, {words.size(size)}"
    page.line(("● Backed up", f"bold {GOOD}"), f" in {words.seconds(result.seconds)}: {what}")
    restore_it = f"clusterboot restore {clean(shlex.quote(result.folder), MAX_MESSAGE)} TOPOLOGY"
    page.line(("  → ", DIM), f"to restore it into a cluster: {restore_it}", hang=4)


def restore(page: Page, result: results.RestoreResult) -> None:
    """Add how many keys were restored and why others were not. A dry run also says whether they fit."""
    what = f"{words.large(result.keys, 'key')} from {words.count(result.shards, 'shard')}"
    what += f" into {result.primaries}"
    if result.libraries:
        what += f", and {words.count(result.libraries, 'function library', 'function libraries')}"
    if result.dry_run:
        page.line(("Would restore", HEAD), f" {what}; nothing was changed")
    else:
        page.line(("● Restored", f"bold {GOOD}"), f" in {words.seconds(result.seconds)}: {what}")

    def were(number: int) -> str:
        return "would be" if result.dry_run else "was" if number == 1 else "were"

    others = (
        (result.expired, "had expired or been deleted" if result.live else "had expired since the backup"),
        (
            result.outdated,
            f"{were(result.outdated)} skipped as outdated (in a shard that did not own the slot)",
        ),
        (result.kept, f"already existed and {were(result.kept)} kept"),
        (result.replaced, f"already existed and {were(result.replaced)} replaced"),
    )
    if line := ", ".join(f"{number:,} {fate}" for number, fate in others if number):
        page.line(f"  {line}", hang=4)
    if result.dry_run:
        fits = f"they fit: the fullest primary would use {result.fullest}% of its maxmemory"
        fits = "no primary has maxmemory set" if result.fullest is None else fits
        memory = f"{words.size(result.memory)} {'more' if result.replaced else 'of'} memory"
        page.line(f"  the keys need about {memory}; {fits}", hang=4)
    elif result.live:
        page.line("  writes made to the source after the copy began may be missing", hang=4)


def call(page: Page, result: results.CallResult, *, closed: bool = False, slow_log: bool = False) -> None:
    """Add each reply below the nodes that gave it. If only one node was asked, its name is omitted.

    `closed` means that the command makes a server close the connection instead of replying. `slow_log` means
    that the command is SLOWLOG GET.
    """
    alone = len(result.answers) == 1 and not result.errors
    for nodes, reply in result.answers:
        if not (alone and len(nodes) == 1):
            names = "" if alone else f": {words.names(nodes, _MAX_NAMES)}"
            page.line((f"{words.count(len(nodes), 'node')}{names}", HEAD))
        if slow_log and tables.slow_log(page, reply):
            continue
        for line in _reply(reply or "(closed the connection)" if closed else reply):
            page.line(line, hang=None)


def _reply(reply: object, margin: str = "") -> Iterator[str]:
    """Yield the lines of a reply as redis-cli prints it for scripts, with nested lists indented."""
    if isinstance(reply, list):
        for item in reply:
            yield from _reply(item, margin + "  " if isinstance(item, list) else margin)
    else:
        text = "(nil)" if reply is None else str(reply)
        yield from (f"{margin}{line}" for line in text.splitlines() or [""])


def down(page: Page, result: results.DownResult) -> None:
    """Add what was stopped or reset, and what became of the keys."""
    stopped = f", {agree('its', result.stopped)} keys {'kept' if result.kept else 'deleted'}"
    gone = "" if result.kept else f", {agree('its', result.gone)} keys deleted"
    for names, noun, what in (
        (result.stopped, "spawned server", f"stopped{stopped}"),
        (result.gone, "spawned server", f"had already exited{gone}"),
        (result.reset, "node", "reset to standalone, without slots"),
    ):
        if names:
            page.line(f"{words.count(len(names), noun)} {what}: ", (words.names(names, _MAX_NAMES), DIM))
    if not page.parts:
        page.line("Nothing to stop: 'up --spawn' has no servers running for this file")
    if result.kept:
        # Servers that were killed may not have saved any keys.
        keys = "these keys" if result.stopped else "any saved keys"
        later = f"'{UP} --spawn' restarts the servers with {keys}; '{DOWN}' deletes the keys"
        page.line(("  → ", DIM), words.with_file(later), hang=4)
    if result.left and not (result.stopped or result.gone or result.reset):
        started = "'clusterboot ls' lists the spawned clusters"
        reset = "'down --reset' makes live nodes standalone, without slots"
        page.line(("  → ", DIM), f"{started}; {reset}", hang=4)


def ls(page: Page, result: results.LsResult) -> None:
    """Add the spawned clusters, which of their servers are running, and where the logs are."""
    if not result.clusters:
        page.line("No spawned clusters.")
    for index, cluster in enumerate(result.clusters):
        if index:
            page.line()
        name: Part = (clean(cluster.name), HEAD)
        running = [server.address for server in cluster.servers if server.running]
        ended = [server.address for server in cluster.servers if not server.running]
        if not running:
            page.line(("○ ", DIM), name, (": stopped, saved keys kept" if cluster.kept else ": exited", DIM))
        elif ended:
            page.line(
                ("✗ ", BAD), name, (f": {len(running)} of {len(cluster.servers)} servers running", WARN)
            )
        else:
            page.line(("● ", GOOD), name, f": {words.count(len(running), 'server')} running")
        for label, value, style in (
            ("file", clean(cluster.file or "", MAX_MESSAGE), ""),
            ("server", clean(words.server(cluster.version) or ""), ""),
            ("running", words.names(running, tables.MAX_NODES), ""),
            ("exited", words.names(ended, tables.MAX_NODES), DIM if cluster.kept and not running else BAD),
        ):
            if value:
                page.line((f"  {label.ljust(7)} ", DIM), (value, style), hang=10)
        if cluster.logs:
            # Users paste this pattern, so it must never wrap.
            page.line(("  logs    ", DIM), clean(cluster.logs, MAX_MESSAGE), hang=None)
