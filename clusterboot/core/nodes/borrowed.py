"""Settings that a run temporarily changes ("borrows") on nodes, and how their originals are saved. Pure.

A node's original values are packed into one number, the "mark", which is stored in the node's
cluster-migration-barrier. So any later run, on any machine, can restore the original values. A mark is very
large, and its only effect as a barrier is to prevent replica migration.

While a cluster forms, clusterboot speeds it up by lowering timers. This is called the "boost", and a node
with low timers is "lowered". The speed of gossip depends on cluster-node-timeout. A first sync waits for the
primary's repl-diskless-sync-delay. On Valkey 9 the sync also waits for the replica's once-a-second cron,
unless the replica loads from the socket (repl-diskless-load). Elections are off while timeouts are low,
because a node that stalls briefly would be flagged as failed.

In a live cluster, only a new primary has low timers, and only while it joins (`up/new_primaries`).
But a run may set the following settings to another value for a while. They are then "pinned":
    elections off    on a replica that moves to another shard, until its sync is done, because until then it
                     has the old shard's data (cluster-replica-no-failover, since Redis 5.0)
    stale reads off  on a replica that lacks its shard's data, until its sync is done, because it would tell
                     READONLY clients that keys do not exist (replica-serve-stale-data)
    no sync delay    on that replica's primary, but only if the delay is the server default
    migration off    on a primary that loses its last slot, and on its replicas: otherwise each would start a
                     full sync from the slot's new owner (cluster-allow-replica-migration, since Redis 6.2);
                     also on spare replicas during a roll (`roll/spare_replicas`)
    CPU statistics   on all primaries with slots, for a minute, to measure each slot's load
                     (cluster-slot-stats-enabled, since Redis 8.2 and Valkey 8.0)
    short job log    on the source of a large atomic move, because Valkey 9 scans its log of finished
                     migration jobs for every key that it deletes (cluster-slot-migration-log-max-len)
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from clusterboot.core.nodes.timeouts import TIMEOUT_SUFFIX, first_timeout
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.topology import Topology

NODE_TIMEOUT = "cluster-node-timeout"
SYNC_DELAY = "repl-diskless-sync-delay"
DISKLESS_LOAD = "repl-diskless-load"
NO_FAILOVER = "cluster-replica-no-failover"
BARRIER = "cluster-migration-barrier"
ALLOW_MIGRATION = "cluster-allow-replica-migration"
SLOT_STATS = "cluster-slot-stats-enabled"
JOB_LOG = "cluster-slot-migration-log-max-len"
SERVE_STALE = "replica-serve-stale-data"
# Since Valkey 9.2, this value of NO_FAILOVER bars a replica only while its replication offset is 0.
IF_EMPTY = "if-empty"

_PINNED_ONLY = (SERVE_STALE, JOB_LOG, SLOT_STATS, ALLOW_MIGRATION)
# The setting behind each option of `Boost.borrow`.
_PINS = {
    "elections": NO_FAILOVER,
    "migration": ALLOW_MIGRATION,
    "slot_stats": SLOT_STATS,
    "job_log": JOB_LOG,
    "stale_reads": SERVE_STALE,
    "sync_delay": SYNC_DELAY,
}
# Older servers accept only one setting per command. A run changes the settings in this order, and reverts
# them in reverse order. That way, whenever a node's timeout is low, its mark is set and its elections are
# off.
SETTINGS = (BARRIER, *_PINNED_ONLY, NO_FAILOVER, SYNC_DELAY, DISKLESS_LOAD, NODE_TIMEOUT)

# The server defaults, in the order in which a user should set them.
DEFAULTS = {NODE_TIMEOUT: "15000", SYNC_DELAY: "5", DISKLESS_LOAD: "disabled", NO_FAILOVER: "no"}

# After a new primary learns another primary's slots, at least 0.5 s pass before it serves clients. To keep
# the delay at that minimum, a run waits REJOIN_SECONDS after the node has learned the slots, and then sets
# the node's cluster-node-timeout to REJOIN_TIMEOUT_MS. The server checks its cluster state every 100 ms.
REJOIN_SECONDS = 0.45
REJOIN_TIMEOUT_MS = 400 + TIMEOUT_SUFFIX

# A source's log of finished jobs is shortened if the source moves more keys than this. A full log would slow
# such a move down by seconds.
MAX_KEYS_WITH_FULL_LOG = 200_000

Settings = Mapping[str, str]

# The values that a run sets, in the order of `SETTINGS`. The remaining settings' values depend on the node.
_BOOST_VALUES = {NO_FAILOVER: "yes", SYNC_DELAY: "0", DISKLESS_LOAD: "on-empty-db"}
_RUN_VALUES = {SERVE_STALE: "no", JOB_LOG: "10", ALLOW_MIGRATION: "no", **_BOOST_VALUES}

# Each key is a value of cluster-slot-stats-enabled without CPU statistics. It maps to the value that CONFIG
# GET returns once CPU statistics are added. Memory statistics must be kept, because they cannot be turned on
# again without a restart.
_WITH_CPU_STATS = {"no": "", "net": "cpu net", "mem": "cpu mem", "net mem": "yes"}

# Each kind of mark has one field per setting. The field lists every original value that the mark can store
# for that setting. None means that the run did not change the setting. `_LOWERED_MARK` is for nodes with
# lowered timers, and the other kinds are for live nodes with pinned settings.
#
# A mark is a mixed-radix number, added to the lowest mark of its kind. Each digit is the index of the
# original value in its field, and the first field is the most significant. For example, a lowered node with
# the server defaults has
#     1_100_000_000 + (((15_000 * 32 + 5) * 8 + 1) * 2 + 1) * 2 + 1 = 1_115_360_167
#
# Earlier versions of clusterboot may have left marks on nodes, so the existing kinds must not change. A new
# setting needs a new kind of mark in its own range, like `_JOB_LOG_MARK`. Marks stay below 2**31, the limit
# of cluster-migration-barrier.
_Values = range | tuple[str | None, ...]
_LOWERED_MARK: dict[str, _Values] = {
    NODE_TIMEOUT: range(1_000_000),
    SYNC_DELAY: range(32),
    BARRIER: range(8),
    DISKLESS_LOAD: (None, "disabled"),
    NO_FAILOVER: (None, "no"),
}
_PINNED_MARK: dict[str, _Values] = {
    SLOT_STATS: (None, *_WITH_CPU_STATS),
    BARRIER: range(1_000_000),
    ALLOW_MIGRATION: (None, "yes"),
    NO_FAILOVER: (None, "no"),
}
_JOB_LOG_MARK: dict[str, _Values] = {JOB_LOG: ("1000",), **_PINNED_MARK}
_SYNC_MARK: dict[str, _Values] = {
    SYNC_DELAY: (None, "5"),
    SERVE_STALE: (None, "yes"),
    JOB_LOG: (None, "1000"),
    **_PINNED_MARK,
}
_IF_EMPTY_MARK: dict[str, _Values] = {**_SYNC_MARK, NO_FAILOVER: (IF_EMPTY,)}
# The lowest mark of each kind is far above any barrier that would still let a replica migrate. No range
# includes a number that users choose to mean 'never', such as 99,999,999 or 1,000,000,000.
_LOWERED_MARK_BASE = 1_100_000_000
_PINNED_MARK_BASE = 60_000_000
_JOB_LOG_MARK_BASE = 620_000_000
_SYNC_MARK_BASE = 710_000_000
_IF_EMPTY_MARK_BASE = 410_000_000
_MARK_KINDS = (
    (_LOWERED_MARK_BASE, _LOWERED_MARK),
    (_PINNED_MARK_BASE, _PINNED_MARK),
    (_JOB_LOG_MARK_BASE, _JOB_LOG_MARK),
    (_SYNC_MARK_BASE, _SYNC_MARK),
    (_IF_EMPTY_MARK_BASE, _IF_EMPTY_MARK),
)


def _position(value: str | None, values: _Values) -> int | None:
    """Return the position of `value` among the `values` that a mark can store, or None if it is not there."""
    if not isinstance(values, range):
        return values.index(value) if value in values else None
    if not value or not value.isdigit():
        return None
    number = to_int(value)
    return number if number in values else None


def _mark_kind(original: Settings) -> tuple[int, dict[str, _Values]]:
    """Choose the kind of mark that stores the `original` values, and return its lowest mark and fields."""
    if NODE_TIMEOUT in original:
        return _LOWERED_MARK_BASE, _LOWERED_MARK
    if original.get(NO_FAILOVER) == IF_EMPTY:
        return _IF_EMPTY_MARK_BASE, _IF_EMPTY_MARK
    if SYNC_DELAY in original or SERVE_STALE in original:
        return _SYNC_MARK_BASE, _SYNC_MARK
    if JOB_LOG in original:
        return _JOB_LOG_MARK_BASE, _JOB_LOG_MARK
    return _PINNED_MARK_BASE, _PINNED_MARK


def encode_mark(original: Settings) -> str | None:
    """Pack the `original` values into a mark; return None if a value is missing or does not fit."""
    if NODE_TIMEOUT in original:
        # A mark needs a sync delay, so use 0 if the node reports none. The 0 is only a placeholder: a run
        # never changes a delay that the node does not report.
        original = {SYNC_DELAY: "0", **original}
    base, fields = _mark_kind(original)
    packed = 0
    for setting, values in fields.items():
        position = _position(original.get(setting), values)
        if position is None:
            return None
        packed = packed * len(values) + position
    return str(base + packed)


def _unpack(mark: str) -> dict[str, str]:
    """Return the original values that are packed into `mark`; empty if it is not a mark."""
    # Decode the number as each kind in turn, least significant digit first, until nothing is left over.
    for base, fields in _MARK_KINDS:
        original = {}
        rest = to_int(mark) - base
        for setting, values in reversed(fields.items()):
            rest, position = divmod(rest, len(values))
            value = values[position]
            if value is not None:
                original[setting] = str(value)
        if rest == 0:  # otherwise the number is outside the range of this kind of mark
            return original
    return {}


def oversized_setting(original: Settings) -> str | None:
    """Return the setting whose value does not fit into the mark of a lowered node, or None."""
    for setting, values in _LOWERED_MARK.items():
        if setting in original and _position(original[setting], values) is None:
            return setting
    return None


def decode_mark(config: Settings) -> dict[str, str] | None:
    """Return the original values stored in a node's mark, or None if nothing is lowered or pinned.

    A user might have chosen a barrier that happens to look like a mark. So the mark is valid only if at least
    one other setting also has the value that a run sets.
    """
    original = _unpack(config.get(BARRIER, ""))
    if NODE_TIMEOUT in original:
        # A lowered node always has elections off, whether the run or the user turned them off. That setting
        # therefore confirms the mark, even if the mark does not store its original value.
        confirming = {NODE_TIMEOUT, NO_FAILOVER}
    else:
        confirming = original.keys() - {BARRIER}
    if any(_is_borrowed(setting, config) for setting in confirming):
        return original
    return None


def is_boost_timeout(timeout: str) -> bool:
    """Whether this timeout looks like one that a boost sets."""
    return to_int(timeout) % 100 == TIMEOUT_SUFFIX


def _is_borrowed(setting: str, config: Settings) -> bool:
    """Whether a setting has the value that a run gives it."""
    if setting == NODE_TIMEOUT:
        return is_boost_timeout(config.get(NODE_TIMEOUT, ""))
    if setting == SLOT_STATS:
        return has_cpu_stats(config)
    return config.get(setting) == _RUN_VALUES[setting]


def boost_settings(
    node_count: int, tls_link_seconds: float = 0.0, *, no_clients: bool = False
) -> dict[str, str]:
    """Return the settings to lower on `node_count` nodes, without the mark. See `timeouts.first_timeout`."""
    timeout = first_timeout(node_count, tls_link_seconds, no_clients=no_clients)
    return {**_BOOST_VALUES, NODE_TIMEOUT: str(timeout)}


def handshake_seconds(node_timeout: float) -> float:
    """Return the seconds after which a handshake has expired, given cluster-node-timeout in seconds.

    Servers drop a handshake after max(cluster-node-timeout, 1 s), and check for that every 100 ms
    (cluster_legacy.c, clusterCron).
    """
    return max(node_timeout, 1.0) + 0.3


def original_timers(view: View, config: Settings) -> dict[str, str]:
    """Return a node's original values for the settings to lower, from its `config`.

    On a node that is already lowered, these come from its mark. `cluster-replica-no-failover` is omitted if
    the user has turned elections off. `repl-diskless-load` is omitted if the user has changed it from the
    default, and on Redis, because changing it helps only on Valkey.
    """
    marked = decode_mark(config) or {}  # only the original values that the mark stores
    reverted = original_settings(config)  # all settings, as they would be after a revert
    to_lower = [BARRIER, SYNC_DELAY, NODE_TIMEOUT]
    # Any value but "yes" may allow an election. If the mark cannot store it, the node is not lowered at all.
    if reverted.get(NO_FAILOVER) != "yes":
        to_lower.append(NO_FAILOVER)
    helps = view.kind == "valkey" or DISKLESS_LOAD in marked
    if helps and reverted.get(DISKLESS_LOAD) in _LOWERED_MARK[DISKLESS_LOAD]:
        to_lower.append(DISKLESS_LOAD)
    return {setting: reverted[setting] for setting in to_lower if setting in reverted}


def originals_to_pin(config: Settings, **wanted: bool) -> dict[str, str]:
    """Return a node's original values for the settings to pin, plus its barrier; empty if none is pinned.

    `wanted` has the options of `Boost.borrow`, where True means "pin this setting", not "turn it on".
    Settings that another run has pinned are included, so that this run reverts them. A setting is omitted if
    the user has changed it, or if the server does not have it.
    """
    reverted = original_settings(config)
    marked = decode_mark(config) or {}
    already_pinned = set(marked)
    if NODE_TIMEOUT in marked:
        already_pinned.discard(SYNC_DELAY)  # a boost lowered the delay, so it gets reverted, not pinned
    original = {}
    for option, setting in _PINS.items():
        is_needed = wanted.get(option) or setting in already_pinned
        fits_mark = setting in reverted and _can_pin(setting, reverted[setting])
        if is_needed and fits_mark:
            original[setting] = reverted[setting]
    if not original or BARRIER not in reverted:
        return {}
    return {**original, BARRIER: reverted[BARRIER]}


def _can_pin(setting: str, value: str) -> bool:
    # Between them, these two kinds of mark store every value that any other kind stores for a live node.
    return value in _SYNC_MARK[setting] or value in _IF_EMPTY_MARK[setting]


def unknown_pins(config: Settings, **wanted: bool) -> dict[str, str]:
    """Return the settings that should be pinned for safety, but have a value that no mark can store."""
    unknown = {}
    for option in ("elections", "migration", "stale_reads"):
        setting = _PINS[option]
        if not wanted.get(option) or setting not in config:
            continue
        if not _is_borrowed(setting, config) and not _can_pin(setting, config[setting]):
            unknown[setting] = config[setting]
    return unknown


def lowered_values(original: Settings, timeout: float, high: int = 0) -> dict[str, str] | None:
    """Return the settings that lower a node to `timeout` ms, or None if `original` does not fit into a mark.

    The timeout is capped at the node's original timeout or at `high`, whichever is higher. `high` is the high
    timeout of a large, busy or TLS cluster (`timeouts`) in ms, or 0 if none is in use.

    The result includes a setting even if the node already has that value, because another run may be
    reverting the setting at the same moment. That way, whenever the node's timeout is low, its mark is set
    and its elections are off.
    """
    mark = encode_mark(original)
    if mark is None or NODE_TIMEOUT not in original:
        return None
    low = {setting: value for setting, value in _BOOST_VALUES.items() if setting in original}
    highest_timeout = max(to_int(original[NODE_TIMEOUT]), high)
    new_timeout = min(timeout, highest_timeout)
    return {BARRIER: mark, **low, NODE_TIMEOUT: str(new_timeout)}


def has_cpu_stats(config: Settings) -> bool:
    """Whether a node counts the CPU time of each slot."""
    value = config.get(SLOT_STATS, "")
    return value == "yes" or "cpu" in value.split()


def with_cpu_stats(stats: str, cpu_value: str) -> str:
    """Return the cluster-slot-stats-enabled value that adds CPU statistics to the current value, `stats`.

    `cpu_value` is this server's value for CPU statistics alone.
    """
    return _WITH_CPU_STATS.get(stats) or cpu_value  # the table has "" if there is nothing else to keep


def pinned_values(original: Settings, config: Settings, cpu_value: str) -> dict[str, str] | None:
    """Return the values that pin the settings in `original`, or None if its barrier is too large for a mark.

    `cpu_value` is the value that turns on CPU statistics on this server, "yes" or "cpu".

    Timers that another run left lowered are reverted in the same step, because the new mark omits them.
    """
    mark = encode_mark(original)
    if mark is None:
        return None
    stats = config.get(SLOT_STATS, "")
    new_stats = stats if has_cpu_stats(config) else with_cpu_stats(stats, cpu_value)
    pinned = {**_RUN_VALUES, SLOT_STATS: new_stats, BARRIER: mark}
    # The settings in `original` get their pinned values. Any other borrowed setting is reverted.
    values = values_to_revert(config)
    for setting in original:
        values[setting] = pinned[setting]
    return {setting: values[setting] for setting in SETTINGS if setting in values}


def pins_to_revert(config: Settings) -> dict[str, str]:
    """Return the pinned settings to revert before a node is lowered, because its new mark omits them."""
    return {setting: value for setting, value in values_to_revert(config).items() if setting in _PINNED_ONLY}


def is_lowered_without_mark(config: Settings) -> bool:
    """Whether a node has the lowered values. Earlier versions of clusterboot left these without a mark."""
    return all(_is_borrowed(setting, config) for setting in (NODE_TIMEOUT, NO_FAILOVER, SYNC_DELAY))


def timeout_to_revert(config: Settings) -> dict[str, str]:
    """Return the setting for the first step of a revert: the timeout, while elections stay off.

    The result is empty if there is no timeout to revert.
    """
    marked = decode_mark(config) or {}
    original = marked.get(NODE_TIMEOUT)
    current = config.get(NODE_TIMEOUT, "")
    is_still_lowered = is_boost_timeout(current) and current != original
    if original is None or not is_still_lowered:
        return {}
    if config.get(NO_FAILOVER) == "yes":
        return {NODE_TIMEOUT: original}
    # Elections are on, so reverting only the timeout would make the mark invalid. Revert everything.
    return values_to_revert(config)


def values_to_revert(config: Settings) -> dict[str, str]:
    """Return the values that revert a node's settings, with the barrier last; may be empty.

    A value that a user has changed in the meantime is kept. The timeout is included even if it has already
    been reverted, because another run may be lowering it.
    """
    original = decode_mark(config) or {}
    # The barrier holds the mark, so it is always reverted.
    to_revert = {setting for setting in original if setting == BARRIER or _is_borrowed(setting, config)}
    if NODE_TIMEOUT in original and config.get(NODE_TIMEOUT) == original[NODE_TIMEOUT]:
        to_revert.add(NODE_TIMEOUT)
    return {setting: original[setting] for setting in reversed(SETTINGS) if setting in to_revert}


def original_settings(config: Settings) -> dict[str, str]:
    """Return a node's settings as they are when no run has borrowed any."""
    return {**config, **values_to_revert(config)}


def mark_repair_values(original: Settings, config: Settings) -> dict[str, str]:
    """Return the settings to apply if this run has changed a node, but the node's mark is no longer valid.

    This happens when a user changes the barrier or another setting during the run. If elections, migration,
    the timeout or another pinned setting still has the run's value, the result is a new mark that stores the
    current barrier. If only the sync delay and repl-diskless-load are left, or if the values do not fit into
    a mark, the result has the original values of the settings that are still borrowed.
    """
    if decode_mark(config) is not None:
        return {}
    borrowed = [setting for setting in original if setting != BARRIER and _is_borrowed(setting, config)]
    to_revert = {setting: original[setting] for setting in borrowed if config[setting] != original[setting]}
    if config.get(BARRIER) == encode_mark(original):
        to_revert[BARRIER] = original[BARRIER]  # the barrier still has this run's mark, not a user's value
    # The mark of a lowered node must store all timers. Any other mark stores only what is still pinned.
    to_store = original if NODE_TIMEOUT in original else to_revert
    mark = encode_mark({**to_store, BARRIER: config.get(BARRIER, "")})
    settings_needing_mark = to_revert.keys() - {BARRIER, SYNC_DELAY, DISKLESS_LOAD}
    if mark and settings_needing_mark:
        return {BARRIER: mark}
    return to_revert


def no_boost_reason(topology: Topology, views: Views, *, wanted: bool, replicas: bool) -> str | None:
    """Return why a boost is not allowed, or None if it is.

    There is never a boost near live nodes: with low timers, a joining node can fail over a primary that is
    merely slow. If the cluster will have replicas, elections must be turned off, which requires Redis 5.0.

    `wanted` is whether the run's options allow a boost, and `replicas` is whether the run attaches replicas.
    """
    if not wanted or not topology.boost:
        return "turned off"
    serving = [name for name, view in views.items() if view.is_live or view.key_count]
    if serving:
        owners = [name for name in serving if views[name].me.slots]
        example = owners[0] if owners else serving[0]
        return f"{example} is already live"
    for name, view in views.items():
        config = view.config
        if NODE_TIMEOUT not in config or BARRIER not in config:
            return f"{name} rejects CONFIG GET"
        if replicas and NO_FAILOVER not in config:
            return f"{name} cannot turn off elections ({NO_FAILOVER} requires Redis 5.0)"
        oversized = oversized_setting(original_timers(view, config))
        if oversized == NO_FAILOVER:
            return f"{name} has {NO_FAILOVER} {config[NO_FAILOVER]}, which a run cannot restore"
        if oversized:
            return f"{name} has {oversized} {config[oversized]}, which is too high to save and restore"
    return None


def mark_from_record(view: View, record: Settings) -> dict[str, str] | None:
    """Return what to set on a node that an earlier version of clusterboot left lowered, or None if unknown.

    Earlier versions saved the original values in a `record`, together with the server's `run_id`. The result
    is the equivalent mark, or the original values themselves if they do not fit into a mark.

    Those versions reverted elections last, so a lowered node has elections off. But a restart drops a run's
    changes. If the server has restarted and elections are still off, its config file has turned them off.
    """
    if BARRIER not in view.config:
        return None
    restarted = "run_id" in record and record["run_id"] != view.run_id
    if restarted and not is_boost_timeout(view.config.get(NODE_TIMEOUT, "")):
        return {}  # it is no longer lowered, so there is nothing to set
    # Take the original values from the record, except for the barrier, which keeps its current value.
    recorded_config = {**view.config, **record, BARRIER: view.config[BARRIER]}
    original = original_timers(view, recorded_config)
    # A node that is lowered without a mark needs the same repair as a node whose mark is no longer valid.
    return mark_repair_values(original, view.config)


def with_marks(views: Views, recorded: Mapping[str, Settings]) -> Views:
    """Return a copy of `views`, adding the equivalent mark to each node that `recorded` lists as lowered."""
    marked = {}
    for name in recorded.keys() & views.keys():
        view = views[name]
        change = mark_from_record(view, recorded[name]) or {}
        if BARRIER in change:
            marked[name] = replace(view, config={**view.config, **change})
    return views.with_views(marked) if marked else views


def is_pinned_until_synced(config: Settings) -> bool:
    """Whether a run has turned off a node's elections or stale reads until the node has its shard's data."""
    original = decode_mark(config) or {}
    if NODE_TIMEOUT in original:
        return False  # lowered, not pinned
    return NO_FAILOVER in original or SERVE_STALE in original


def lowered_nodes(views: Views) -> list[str]:
    """Return the nodes whose settings were lowered or pinned by an active or interrupted run."""
    return [name for name, view in views.items() if decode_mark(view.config) is not None]


def is_reverted(original: Settings, config: Settings) -> bool:
    """Whether everything that this run borrowed from a node has been reverted."""
    return decode_mark(config) is None and not mark_repair_values(original, config)


def is_mark(barrier: str) -> bool:
    """Whether this barrier is a value that a run sets."""
    if to_int(barrier) >= _LOWERED_MARK_BASE:
        return True  # the mark of a lowered node
    # A live node's mark always stores another setting besides the barrier.
    stored_settings = _unpack(barrier)
    return len(stored_settings) > 1
