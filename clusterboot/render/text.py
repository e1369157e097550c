"""Results as text: a few lines on what a command did or found, followed by the node table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from clusterboot.base.command_lines import DOWN, UP
from clusterboot.base.wording import count_of, inflect, join_words
from clusterboot.core import results
from clusterboot.core.diagnosis.verdict import served_suffix
from clusterboot.core.plan.steps import AddSlots, Failover, MoveSlots, Restart
from clusterboot.errors import Kind
from clusterboot.render import forecast, plan_text, problems, tables, words
from clusterboot.render.grouping import group_problems
from clusterboot.render.page import BAD, DIM, GOOD, HEADING, WARN, Page, Part
from clusterboot.render.words import (
    MAX_MESSAGE,
    format_seconds,
    join_names,
    large_count,
    sanitize,
)
from clusterboot.resize.roll.restart_order import describe_step, without_repeated_groups

_SUCCESS = f"bold {GOOD}"
_MAX_NAMES = 10
_LINES_ABOVE_TABLE = 8  # lines above the first node in `status --watch`, including one warning
# In a cluster of up to this many nodes, the list of busiest and slowest nodes is not shown. It would be as
# long as the full table.
_FEW_NODES = 6
_SLOW_RUN_SECONDS = 5.0  # if a run takes longer than this, the user will want to know why


def init(page: Page, result: results.InitResult) -> None:
    """Add what was written, and the command to run next."""
    shape = words.cluster_shape(result.topology, result.placement)
    page.line((sanitize(result.file or ""), HEADING), (" written", GOOD), f": {shape}")
    page.line(("  → ", DIM), sanitize(result.next_command, MAX_MESSAGE), hang=4)


def _headline(*, ready: bool, mesh_only: bool, already: bool = False) -> Part:
    goal = "a full mesh" if mesh_only else "Ready"
    if not ready:
        return (f"✗ Not {goal}", BAD)
    if already:
        return (f"● Already {goal}", _SUCCESS)
    return ("● A full mesh" if mesh_only else "● Ready", _SUCCESS)


def up(page: Page, result: results.UpResult, *, verbose: bool = False, connect: str | None = None) -> None:
    """Add what `up` did and the cluster's state.

    `connect` is the command for connecting to the cluster. It becomes the last line, unless that line is
    needed for the advice to stop retired servers.
    """
    page.has_headline = True
    if result.dry_run:
        _add_dry_run(page, result)
        if result.more_meets:
            page.line(
                ("  the run may send extra MEETs, so that all nodes find each other sooner", DIM), hang=4
            )
        _add_planned_settings(page, result.planned_settings)
        for name, stop_command in result.stops.due.items():
            page.line(f"  stop {sanitize(name, MAX_MESSAGE)} with:")
            page.line((f"    {sanitize(stop_command, MAX_MESSAGE)}", DIM), hang=6)
    else:
        _add_outcome(page, result, verbose=verbose)
    if advice := words.stop_advice(result):
        page.set_last_line(("  → ", DIM), (advice, WARN), hang=4)
    elif connect is not None:
        page.set_last_line(("  → ", DIM), connect)


def _add_outcome(page: Page, result: results.UpResult, *, verbose: bool) -> None:
    shape = words.cluster_shape(result.topology, result.target, meet_only=result.mesh_only)
    shape += tables.version_suffix(result.nodes)
    mesh_only = result.mesh_only or result.topology.slots == "none"
    unchanged = not result.changed
    head = _headline(ready=result.verdict.ready, mesh_only=mesh_only, already=unchanged)
    if unchanged:
        page.line(head, f": {shape}; {_nothing_to_do(result)}")
    else:
        page.line(head, f" in {format_seconds(result.seconds)}: {shape}")
    sent = words.count_done([done for done in result.steps if not isinstance(done.step, MoveSlots)])
    if sent and verbose:
        page.line(f"  sent: {', '.join(sent)}", hang=4)
    for line in words.rebalance_lines(result):
        page.line(f"  {line}", hang=4)
    problems.add(page, result.given_up, problems.WARNING)
    if result.boost is not None:
        # If a new cluster formed slowly, say why the timers were not lowered. A slow run on a live cluster
        # gets no such note, because timers are never lowered there.
        is_new_cluster = any(isinstance(done.step, AddSlots) for done in result.steps)
        forming_seconds = result.seconds - result.moved.seconds
        slow = is_new_cluster and forming_seconds >= _SLOW_RUN_SECONDS
        _add_boost(page, result.boost, verbose=verbose, slow=slow)
    if len(result.nodes) <= tables.MAX_NODES:
        page.start_details()
        tables.add_node_table(page, result.topology, result.nodes)


def _nothing_to_do(result: results.UpResult) -> str:
    """Return how to say that a run has no steps, without contradicting its warnings."""
    is_unfinished = any(warning.kind is Kind.NEEDS_REBALANCE for warning in result.warnings)
    return "the rest needs --rebalance" if is_unfinished else "nothing to do"


def _add_boost(page: Page, boost: results.BoostReport, *, verbose: bool, slow: bool) -> None:
    reason = sanitize(boost.reason or "", limit=400)
    if not boost.used:
        if reason and (verbose or slow):
            page.line((f"  timers not lowered (no boost): {reason}", DIM), hang=4)
        return
    settings = count_of(len(boost.settings), "setting")
    summary = f"  boost: {settings} lowered on {count_of(boost.nodes, 'node')}"
    if boost.restored < boost.nodes:
        why = f": {reason}" if reason else ""
        page.line((f"{summary}, restored on only {boost.restored}{why}", WARN), hang=4)
    elif verbose:
        all_nodes = "all of them" if boost.nodes > 1 else "it"
        page.line((f"{summary}, restored on {all_nodes}", DIM), hang=4)


def _add_dry_run(page: Page, result: results.UpResult) -> None:
    shape = words.cluster_shape(result.topology, result.target, meet_only=result.mesh_only)
    open_slots_note = f"{large_count(result.open_slots, 'open slot')} would be finished"
    # A plan without steps may still lead to changes. If the load is unknown, the plan ends before the first
    # slot move, but nodes may leave after that move.
    changes_later = (
        result.forecast is not None and result.forecast.more_steps and result.forecast.changes_roles
    )
    if result.plan.steps or changes_later:
        _add_changes(page, result, open_slots_note)
    elif result.verdict.ready:
        _add_already_ready(page, result, shape, open_slots_note)
    else:
        served = "" if result.mesh_only else served_suffix(result.verdict.served)
        page.line(("No steps missing", HEADING), f": {shape}, but not Ready yet{served}")
        if result.open_slots:
            page.line(f"  {open_slots_note}")
        problems.add(page, result.verdict.reasons, problems.REASON)


def _add_planned_settings(page: Page, settings: results.PlannedSettings) -> None:
    if not settings.names:
        return
    if not settings.without_boost:
        with_no_boost = "but not with --no-boost"
    elif settings.without_boost == settings.names:
        with_no_boost = "even with --no-boost"
    else:
        with_no_boost = f"or with --no-boost only {join_words(settings.without_boost)}"
    names = join_words(settings.names)
    page.line((f"  the run may temporarily change {names}, {with_no_boost}", DIM), hang=4)


def _add_already_ready(page: Page, result: results.UpResult, shape: str, open_slots_note: str) -> None:
    """Add what a dry run predicts if the verdict is ready and the plan has no steps."""
    # The verdict is ready, so a result that is not ready means that the goal was only a mesh.
    mesh_only = not result.ready
    head = _headline(ready=True, mesh_only=mesh_only, already=True)
    version = tables.version_suffix(result.nodes)
    if result.open_slots:
        outcome = open_slots_note
    elif result.stops.due:
        outcome = f"{count_of(len(result.stops.due), 'retired server')} would be stopped"
    elif any(warning.kind is Kind.LOAD_UNKNOWN for warning in result.warnings):
        outcome = "whether slots would move is not known"
    else:
        outcome = _nothing_to_do(result)
    page.line(head, f": {shape}{version}; {outcome}")
    if result.balanced is not None and len(result.topology.nodes) <= tables.MAX_NODES:
        page.start_details()
        tables.add_placement(page, result.topology, result.target, result.balanced)


def _add_changes(page: Page, result: results.UpResult, open_slots_note: str) -> None:
    """Add what a dry run predicts: the outcome, any loss of redundancy, each node, and then the steps."""
    topology = result.topology
    plan = result.plan
    page.line(("Dry run", HEADING), f": {forecast.headline(result)}")
    problems.add(page, result.given_up, problems.WARNING)
    fresh_count = 0
    if result.forecast:
        fresh_count = len(result.forecast.after.keys() - result.forecast.before.keys())
    expected_groups = 1 + fresh_count  # the cluster is one group, and each fresh node is a group of its own
    some_nodes_know_each_other = plan.groups < len(topology.nodes)
    if plan.groups > expected_groups and some_nodes_know_each_other:
        page.line(f"  the nodes currently form {plan.groups} groups that do not know each other", hang=4)
    # Say so if a new cluster would start with keys. A reused server may have loaded an old dump.rdb.
    keys_by_node = {row.name: row.keys for row in result.nodes if row.keys}
    every_node_is_alone = plan.groups == len(topology.nodes)
    if keys_by_node and every_node_is_alone:
        keys = large_count(sum(keys_by_node.values()), "key")
        names = join_names(list(keys_by_node), limit=5)
        page.line(f"  the cluster does not start empty: {keys} on {names}", hang=4)
    if result.open_slots:
        page.line(f"  {open_slots_note} first")
    if result.forecast:
        tables.add_forecast(page, topology, result.forecast, result.balanced)
    page.start_details()
    plan_text.add_steps(page, plan, result.planned_moves, big=len(topology.nodes) > tables.MAX_NODES)
    if result.forecast and result.forecast.more_steps:
        page.line("  further steps are planned during the run")
    if result.forecast and result.forecast.unlisted:
        names = join_names([words.node_label(name) for name in result.forecast.unlisted], limit=5)
        page.line((f"  the run then stops, unless you list {names} under 'nodes' or 'retire'", WARN), hang=4)


def status(page: Page, result: results.StatusResult, *, watched: bool = False) -> None:
    """Add the verdict with its reasons, every node, and which nodes are not seen.

    With `watched`, also add each node's load and response time.
    """
    verdict = result.verdict
    total = count_of(len(result.topology.nodes), "node")
    version = tables.version_suffix(result.nodes)
    mesh_only = result.topology.slots == "none"
    head = _headline(ready=verdict.ready, mesh_only=mesh_only)
    if verdict.ready:
        parts = [total]
        if not mesh_only:
            roles = Counter(row.role for row in result.nodes)
            parts.append(count_of(roles["primary"], "primary", "primaries"))
            if roles["replica"]:
                parts.append(count_of(roles["replica"], "replica"))
            parts.append(count_of(len(verdict.covered), "slot"))
        page.line(head, f": {', '.join(parts)}{version}")
    else:
        links = "" if verdict.mesh else f"; {verdict.links} of {verdict.total_links} links"
        served = "" if mesh_only else served_suffix(verdict.served)
        reasons = count_of(len(group_problems(verdict.reasons)), "reason")
        page.line(head, f"{served}: {total}{version}, {reasons}{links}")
        problems.add(page, verdict.reasons, problems.REASON)
    if watched:
        _add_activity(page, result)
    else:
        page.start_details()
        tables.add_node_table(page, result.topology, result.nodes)
    if not verdict.ready:
        tables.add_link_matrix(page, result.nodes)


def _add_activity(page: Page, result: results.StatusResult) -> None:
    """Add the warnings about slow nodes, and the node table with each node's activity."""
    warnings = words.slow_node_warnings(result.warnings)
    slow_nodes = [warning.node for warning in warnings if warning.node]
    # Show only the first warning. The screen does not scroll, so more warnings would push the table off it.
    problems.add(page, warnings[:1], problems.WARNING)
    if len(slow_nodes) > 1:
        page.line(f"  also slow: {join_names(slow_nodes[1:], limit=3)}", hang=4)
    # Avoid `page.start_details()`, which would move the verdict below the table on a short terminal.
    page.line()
    node_count = len(result.nodes)
    visible_rows = page.console.height - _LINES_ABOVE_TABLE
    cropped = page.console.is_terminal and node_count > visible_rows
    if (cropped and node_count > _FEW_NODES) or node_count > tables.MAX_NODES:
        tables.add_busiest_and_slowest(page, result.nodes, slow=set(slow_nodes))
        page.line()
    tables.add_node_table(page, result.topology, result.nodes, slow=set(slow_nodes))


def standalone(page: Page, result: results.StandaloneResult) -> None:
    """Add what will stop working in cluster mode, then the steps to convert the standalone server."""
    main_reason, *obstacles = result.reasons
    [row] = result.nodes
    server = f"{row.version}, {large_count(row.keys or 0, 'key')}"
    page.line(("✗ ", BAD), (main_reason.message.removesuffix("."), BAD), f" ({server})")
    problems.add(page, obstacles, problems.REASON)
    advice_lines = [sanitize(line, MAX_MESSAGE) for line in main_reason.advice.split("\n")]
    if len(advice_lines) == 1 or main_reason.kind is Kind.FENCED:
        # This advice is not a list of steps for converting the server, so show it as an ordinary hint.
        first_line, *other_lines = advice_lines
        page.line(("  → ", DIM), first_line, hang=4)
        for line in other_lines:
            page.line(f"    {line}", hang=None)
        return
    page.start_details()
    if result.warnings:
        page.line(("What will change", HEADING))
        problems.add(page, result.warnings, problems.REASON)
        page.line()
    page.line(("To turn it into a cluster", HEADING), " (or move its keys with 'clusterboot migrate')")
    for number, step in enumerate(advice_lines, 1):
        page.line(f"  {number}. {step}", hang=5)


def roll(page: Page, result: results.RollResult, commands: Mapping[str, str]) -> None:
    """Add which nodes were restarted. For a dry run, add the planned steps instead.

    `commands` maps each node to its restart command, which a dry run shows below the step.
    """
    from clusterboot.core.goal.forecast import forecast_roll

    version = tables.version_suffix(result.nodes)
    restart_count = len([step for step in result.steps if isinstance(step, Restart)])
    if not result.steps:
        page.line(("● Nothing to restart", _SUCCESS), f": all nodes are done{version}")
    elif result.dry_run:
        summary = forecast.summary(forecast_roll(result))
        page.line(("Dry run", HEADING), f": {count_of(restart_count, 'restart')}; {summary}")
    elif not restart_count:
        page.line(("● Primaries switched back", _SUCCESS), f": all nodes are done{version}")
    else:
        restarted = count_of(restart_count, "node")
        page.line((f"● {restarted} restarted", _SUCCESS), f" in {format_seconds(result.seconds)}{version}")
    if result.left and result.steps:
        page.line(f"  skipped: {join_names(result.left, _MAX_NAMES)}", hang=4)
    nodes_per_change = Counter(change for _, change in result.changes)
    for change, count in nodes_per_change.items():
        page.line(f"  changed on {count_of(count, 'node')}: {sanitize(change, MAX_MESSAGE)}", hang=4)
    if result.dry_run:
        if result.steps:
            tables.add_forecast(page, result.topology, forecast_roll(result))
        page.start_details()
        for position, step in enumerate(without_repeated_groups(result.steps), 1):
            description = describe_step(step, skipped=result.left)
            page.line(f"  {position:>2}. {sanitize(description, MAX_MESSAGE)}", hang=6)
            if isinstance(step, Restart):
                page.line((f"      {sanitize(commands[step.node], MAX_MESSAGE)}", DIM), hang=8)
        if any(isinstance(step, Failover) for step in result.steps):
            page.line(("  the run chooses successors as it goes, so its failovers may differ", DIM), hang=4)
    else:
        page.start_details()
        if len(result.nodes) <= tables.MAX_NODES:
            tables.add_node_table(page, result.topology, result.nodes)


def call(page: Page, result: results.CallResult, *, closed: bool = False, slow_log: bool = False) -> None:
    """Add each reply below the nodes that gave it. If only one node was asked, its name is omitted.

    `closed` means that the command makes a server close the connection instead of replying. `slow_log` means
    that the command is SLOWLOG GET.
    """
    unanimous = len(result.answers) == 1 and not result.errors
    for nodes, reply in result.answers:
        is_only_node = unanimous and len(nodes) == 1
        if not is_only_node:
            names = "" if unanimous else f": {join_names(nodes, _MAX_NAMES)}"
            page.line((f"{count_of(len(nodes), 'node')}{names}", HEADING))
        if slow_log:
            was_shown_as_table = tables.add_slow_log(page, reply)
            if was_shown_as_table:
                continue
        shown = "(closed the connection)" if closed and not reply else reply
        for line in _reply_lines(shown):
            page.line(line, hang=None)


def _reply_lines(reply: object, margin: str = "") -> Iterator[str]:
    """Yield the lines of a reply in the form that redis-cli prints for scripts. Nested lists are indented."""
    if isinstance(reply, list):
        for item in reply:
            item_margin = margin + "  " if isinstance(item, list) else margin
            yield from _reply_lines(item, item_margin)
    else:
        text = "(nil)" if reply is None else str(reply)
        lines = text.splitlines() or [""]  # an empty reply is an empty line
        for line in lines:
            yield f"{margin}{line}"


def down(page: Page, result: results.DownResult) -> None:
    """Add what was stopped or reset, and what became of the keys."""

    def add_line(sentence: str, names: tuple[str, ...]) -> None:
        page.line(f"{sentence}: ", (join_names(names, _MAX_NAMES), DIM))

    if result.stopped:
        servers = count_of(len(result.stopped), "spawned server")
        fate = "kept" if result.kept else "deleted"
        add_line(f"{servers} stopped, {inflect('its', result.stopped)} keys {fate}", result.stopped)
    if result.gone:
        servers = count_of(len(result.gone), "spawned server")
        deleted = "" if result.kept else f", {inflect('its', result.gone)} keys deleted"
        add_line(f"{servers} had already exited{deleted}", result.gone)
    if result.reset:
        add_line(f"{count_of(len(result.reset), 'node')} reset, now empty and in no cluster", result.reset)
    is_page_empty = not page.parts
    if is_page_empty:
        page.line("Nothing to stop: 'up --spawn' has no servers running for this file")
    if result.kept:
        # If the servers had already exited, they may have been killed before they saved any keys.
        keys = "these keys" if result.stopped else "any saved keys"
        next_steps = f"'{UP} --spawn' restarts the servers with {keys}; '{DOWN}' deletes the keys"
        page.line(("  → ", DIM), words.with_file(next_steps), hang=4)
    did_nothing = not (result.stopped or result.gone or result.reset)
    has_untouched_nodes = bool(result.left)
    if has_untouched_nodes and did_nothing:
        ls_tip = "'clusterboot ls' lists the spawned clusters"
        reset_tip = "'down --reset' takes a live cluster apart"
        page.line(("  → ", DIM), f"{ls_tip}; {reset_tip}", hang=4)


def ls(page: Page, result: results.LsResult) -> None:
    """Add the spawned clusters, which of their servers are running, and where the logs are."""
    if not result.clusters:
        page.line("No spawned clusters.")
    for index, cluster in enumerate(result.clusters):
        if index > 0:
            page.line()
        name: Part = (sanitize(cluster.name), HEADING)
        running = [server.address for server in cluster.servers if server.running]
        exited = [server.address for server in cluster.servers if not server.running]
        if not running:
            state = ": stopped, saved keys kept" if cluster.kept else ": exited"
            page.line(("○ ", DIM), name, (state, DIM))
        elif exited:
            state = f": {len(running)} of {len(cluster.servers)} servers running"
            page.line(("✗ ", BAD), name, (state, WARN))
        else:
            page.line(("● ", GOOD), name, f": {count_of(len(running), 'server')} running")
        was_stopped_on_purpose = cluster.kept and not running
        exited_style = DIM if was_stopped_on_purpose else BAD
        no_style = ""
        details = (
            ("file", sanitize(cluster.file or "", MAX_MESSAGE), no_style),
            ("server", sanitize(words.server_label(cluster.version) or ""), no_style),
            ("running", join_names(running, tables.MAX_NODES), no_style),
            ("exited", join_names(exited, tables.MAX_NODES), exited_style),
        )
        for label, value, style in details:
            if value:
                page.line((f"  {label.ljust(7)} ", DIM), (value, style), hang=10)
        if cluster.logs:
            # Users paste this pattern, so it must never wrap.
            page.line(("  logs    ", DIM), sanitize(cluster.logs, MAX_MESSAGE), hang=None)
