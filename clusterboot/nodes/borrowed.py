"""Settings that a run lowers or holds on nodes, and the mark in which a node keeps its own values. Pure.

While a cluster forms, the boost lowers timers. Gossip waits for cluster-node-timeout. A first sync waits for
the primary's repl-diskless-sync-delay, and on Valkey 9 for the replica's once-a-second cron, unless it loads
from the socket (repl-diskless-load). While timeouts are low elections are off: a node that stalls briefly
would count as failed.

On a cluster that serves, only a new primary has low timers, while it joins (`loop/new_primaries`). Four more
settings are held:
    elections off    on a replica that is sent to another shard, until its sync is done: what it holds until
                     then is the old shard's (cluster-replica-no-failover, since Redis 5.0)
    migration off    on a primary that loses its last slot, and its replicas: they would become replicas of
                     the last taker, with a full sync each (cluster-allow-replica-migration, since Redis 6.2)
    load counted     on all primaries with slots, for a minute (cluster-slot-stats-enabled, since Redis 8.2
                     and Valkey 8.0)
    short job log    on the source of a large move by jobs of Valkey 9: it goes through its list of ended jobs
                     for each key that it deletes (cluster-slot-migration-log-max-len)

A node's own values are packed into one number, the mark, which is set as its cluster-migration-barrier: any
later run on any machine can restore them. The only effect of such a high barrier is that no replica migrates.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from clusterboot.nodes.timeouts import ENDING, high_timeout
from clusterboot.nodes.views import View, Views, number
from clusterboot.topology import Topology

TIMEOUT = "cluster-node-timeout"
DELAY = "repl-diskless-sync-delay"
LOAD = "repl-diskless-load"
NO_FAILOVER = "cluster-replica-no-failover"
BARRIER = "cluster-migration-barrier"
MIGRATION = "cluster-allow-replica-migration"
COUNTING = "cluster-slot-stats-enabled"
JOB_LOG = "cluster-slot-migration-log-max-len"

# Set in this order, restored in reverse, where a server cannot set all in one step: a node never has a low
# timeout without the mark or with elections on.
SETTINGS = (BARRIER, JOB_LOG, COUNTING, MIGRATION, NO_FAILOVER, DELAY, LOAD, TIMEOUT)

# The servers' defaults, in the order in which a user should set them.
DEFAULTS = {TIMEOUT: "15000", DELAY: "5", LOAD: "disabled", NO_FAILOVER: "no"}

# The timeout in ms with which a new primary answers clients 0.5 s after it knows the slots of another
# primary, the shortest possible; and the seconds after which it gets that timeout: it looks every 100 ms.
REJOIN, REJOIN_SECONDS = 400 + ENDING, 0.45

Settings = Mapping[str, str]

# The values that a run sets, in the order of `SETTINGS`. Those of the other settings depend on the node.
_LOW = {NO_FAILOVER: "yes", DELAY: "0", LOAD: "on-empty-db"}
_BORROWED = {JOB_LOG: "10", MIGRATION: "no", **_LOW}

# What a server may count for its slots except load, and the value with which it counts load too, both as the
# server spells them. Memory can only be counted from the server's start: once switched off, it stays off.
_COUNTED = {"no": "", "net": "cpu net", "mem": "cpu mem", "net mem": "yes"}

# The mark has a field for each of these settings, with all own values that it can keep. `_LOWERED_MARK` is
# for nodes whose timers are lowered, `_HELD_MARK` for nodes that serve. None: the run has not changed it.
# The positions of the own values in their fields make up the mark, as digits make up a number, and the first
# field counts most. A lowered node with the servers' defaults has
#     1_100_000_000 + (((15_000 * 32 + 5) * 8 + 1) * 2 + 1) * 2 + 1 = 1_115_360_167
#
# Earlier versions may have left marks on nodes, so a new setting gets a new kind of mark in a range of its
# own, as `_JOB_LOG_MARK` has. Marks stay below 2**31, the limit of cluster-migration-barrier.
_Values = range | tuple[str | None, ...]
_LOWERED_MARK: dict[str, _Values] = {
    TIMEOUT: range(1_000_000),
    DELAY: range(32),
    BARRIER: range(8),
    LOAD: (None, "disabled"),
    NO_FAILOVER: (None, "no"),
}
_HELD_MARK: dict[str, _Values] = {
    COUNTING: (None, *_COUNTED),
    BARRIER: range(1_000_000),
    MIGRATION: (None, "yes"),
    NO_FAILOVER: (None, "no"),
}
_JOB_LOG_MARK: dict[str, _Values] = {JOB_LOG: ("1000",), **_HELD_MARK}
# The lowest mark of each kind: far above any barrier that has an effect. No range has a number that users
# choose to mean 'never', such as 99,999,999 or 1,000,000,000.
_LOWEST = 1_100_000_000
_MARKS = ((_LOWEST, _LOWERED_MARK), (60_000_000, _HELD_MARK), (620_000_000, _JOB_LOG_MARK))


def _position(value: str | None, values: _Values) -> int | None:
    """Return the position of `value` among the `values` that a mark can keep, or None where it cannot."""
    if isinstance(values, range):
        return number(value) if value and value.isdigit() and number(value) in values else None
    return values.index(value) if value in values else None


def encode_mark(own: Settings) -> str | None:
    """Return the mark that `own` values are packed into, or None where one is missing or does not fit."""
    lowest, fields = _MARKS[0 if TIMEOUT in own else 2 if JOB_LOG in own else 1]
    own = {DELAY: "0", **own}  # a node that does not report its delay keeps it
    packed = 0
    for setting, values in fields.items():
        position = _position(own.get(setting), values)
        if position is None:
            return None
        packed = packed * len(values) + position
    return str(lowest + packed)


def _unpack(mark: str) -> dict[str, str]:
    """Return the own values that are packed into `mark`; empty if it is not a mark."""
    for lowest, fields in _MARKS:
        own, rest = {}, number(mark) - lowest
        for setting, values in reversed(fields.items()):
            rest, position = divmod(rest, len(values))
            if (value := values[position]) is not None:
                own[setting] = str(value)
        if rest == 0:  # else the number is outside the range of these marks
            return own
    return {}


def too_large(own: Settings) -> str | None:
    """Return the setting whose value does not fit into the mark of a lowered node, or None."""
    fields = ((setting, values) for setting, values in _LOWERED_MARK.items() if setting in own)
    return next((setting for setting, values in fields if _position(own[setting], values) is None), None)


def decode_mark(config: Settings) -> dict[str, str] | None:
    """Return the own values that the mark of a node keeps, or None where nothing is lowered or held.

    Beside the mark, one of the settings must be as a run sets it; a user may have set one of them alone.
    """
    own = _unpack(config.get(BARRIER, ""))
    # Elections are off on a lowered node until its mark goes, also where the user has switched them off.
    signs = {TIMEOUT, NO_FAILOVER} if TIMEOUT in own else own.keys() - {BARRIER}
    return own if any(_is_borrowed(setting, config) for setting in signs) else None


def is_low(timeout: str) -> bool:
    """Whether a boost has set such a timeout."""
    return number(timeout) % 100 == ENDING


def _is_borrowed(setting: str, config: Settings) -> bool:
    """Whether a setting has the value that a run gives it."""
    if setting == TIMEOUT:
        return is_low(config.get(TIMEOUT, ""))
    return counts_load(config) if setting == COUNTING else config.get(setting) == _BORROWED[setting]


def lowered(count: int) -> dict[str, str]:
    """Return the settings to lower on `count` nodes, without the mark.

    A node pings each other one every half timeout: that is how fast roles spread. Large clusters would be
    overloaded by that. They get a high timeout (`timeouts`), and are nudged later (`loop/nudges`).
    """
    timeout = high_timeout(count) or (300 if count <= 16 else 900) + ENDING
    return {**_LOW, TIMEOUT: str(timeout)}


def eased(timeout: int) -> int:
    """Return four times the `timeout` in ms, for nodes that are too busy for `timeout`."""
    return timeout // 100 * 400 + ENDING


def handshake_seconds(node_timeout: float) -> float:
    """Return after how many seconds a handshake has expired, at this cluster-node-timeout in seconds.

    Servers drop it after max(cluster-node-timeout, 1 s) and look each 100 ms (cluster_legacy.c, clusterCron).
    """
    return max(node_timeout, 1.0) + 0.3


def own_values(view: View, config: Settings) -> dict[str, str]:
    """Return a node's own values of the settings to lower, from its `config`.

    On a lowered node these are the values to restore. Elections that the user has switched off are left out,
    and so is a `repl-diskless-load` other than the default; lowering it only helps Valkey.
    """
    marked = decode_mark(config) or {}
    config = {**config, **values_to_restore(config)}
    switches = [NO_FAILOVER, LOAD] if view.kind == "valkey" or LOAD in marked else [NO_FAILOVER]
    switches = [setting for setting in switches if config.get(setting) in _LOWERED_MARK[setting]]
    return {setting: config[setting] for setting in (BARRIER, DELAY, TIMEOUT, *switches) if setting in config}


def own_to_hold(
    config: Settings, *, elections: bool, migration: bool, counting: bool, job_log: bool = False
) -> dict[str, str]:
    """Return a node's own values of the settings to hold, and of the barrier; empty: nothing to hold.

    What another run holds stays held, and this run restores it then. Settings that the user has switched off
    or changed, or that the server does not have, are left out.
    """
    original = {**config, **values_to_restore(config)}
    held = decode_mark(config) or {}
    asked = {NO_FAILOVER: elections, MIGRATION: migration, COUNTING: counting, JOB_LOG: job_log}
    settings = [setting for setting in asked if setting in original and (asked[setting] or setting in held)]
    own = {setting: original[setting] for setting in settings if original[setting] in _JOB_LOG_MARK[setting]}
    return {**own, BARRIER: original[BARRIER]} if own and BARRIER in original else {}


def to_lower(own: Settings, timeout: float, high: int = 0) -> dict[str, str] | None:
    """Return everything to set on a node for `timeout` ms at most, or None where its own values do not fit.

    Always all settings: even if another run restores at the same moment, the node never has a low timeout
    without its mark and with elections on. The timeout is higher than the node's own only up to `high`.
    """
    mark = encode_mark(own)
    if mark is None or TIMEOUT not in own:
        return None
    low = {setting: value for setting, value in _LOW.items() if setting in own}
    return {BARRIER: mark, **low, TIMEOUT: str(min(timeout, max(number(own[TIMEOUT]), high)))}


def counts_load(config: Settings) -> bool:
    """Whether a node counts the CPU time of each slot."""
    value = config.get(COUNTING, "")
    return value == "yes" or "cpu" in value.split()


def with_load(counted: str, word: str) -> str:
    """Return the value with which a node counts load beside what it has `counted`; `word` is load alone."""
    return _COUNTED.get(counted) or word


def to_hold(own: Settings, config: Settings, counting: str) -> dict[str, str] | None:
    """Return everything to set on a node to hold `own`, or None where a mark cannot keep its barrier.

    `counting` is the word with which this server counts load, "yes" or "cpu".

    Timers that another run has left lowered are restored in the same step: the new mark does not have them.
    """
    mark = encode_mark(own)
    if mark is None:
        return None
    counted = config.get(COUNTING, "")
    load = counted if counts_load(config) else with_load(counted, counting)
    held = {**_BORROWED, COUNTING: load, BARRIER: mark}
    values = {**values_to_restore(config), **{setting: held[setting] for setting in own}}
    return {setting: values[setting] for setting in SETTINGS if setting in values}


def what_is_borrowed(own: Settings) -> str:
    """Return what a node has in place of its `own` values, for a message; of several, the most important."""
    if TIMEOUT in own:
        return "lowered settings, with elections off"
    if own.keys() & {NO_FAILOVER, MIGRATION}:
        return "elections or replica migration off"
    return "load counted by slot" if COUNTING in own else f"a lower {JOB_LOG}"


def lowered_without_mark(config: Settings) -> bool:
    """Whether a node is lowered and has no mark, as earlier versions left it."""
    return all(_is_borrowed(setting, config) for setting in (TIMEOUT, NO_FAILOVER, DELAY))


def timeout_to_restore(config: Settings) -> dict[str, str]:
    """Return the timeout to restore first, while elections stay off; empty: none."""
    own = decode_mark(config) or {}
    if TIMEOUT not in own or not is_low(config.get(TIMEOUT, "")) or config[TIMEOUT] == own[TIMEOUT]:
        return {}
    # With elections on, only the timeout shows that the node is lowered: restore all in one step.
    return {TIMEOUT: own[TIMEOUT]} if config.get(NO_FAILOVER) == "yes" else values_to_restore(config)


def values_to_restore(config: Settings) -> dict[str, str]:
    """Return everything to set on a node to restore its own values, the mark last; empty: nothing.

    A value that a user has changed since then stays. The timeout is included even if it is restored already:
    another run may be lowering it.
    """
    own = decode_mark(config) or {}
    to_restore = {setting for setting in own if setting == BARRIER or _is_borrowed(setting, config)}
    if TIMEOUT in own and config.get(TIMEOUT) == own[TIMEOUT]:
        to_restore.add(TIMEOUT)
    return {setting: own[setting] for setting in reversed(SETTINGS) if setting in to_restore}


def renewed_mark(own: Settings, config: Settings) -> dict[str, str]:
    """Return what to set on a node that this run has lowered or holds but that has lost its mark.

    A user has changed the barrier or another setting. While elections, migration or the timeout are as a run
    sets them, that is a new mark with the present barrier; otherwise the own values of what is still low.
    """
    if decode_mark(config) is not None:
        return {}
    borrowed = [setting for setting in own if setting != BARRIER and _is_borrowed(setting, config)]
    to_restore = {setting: own[setting] for setting in borrowed if config[setting] != own[setting]}
    if config.get(BARRIER) == encode_mark(own):
        to_restore[BARRIER] = own[BARRIER]
    mark = encode_mark({**(own if TIMEOUT in own else to_restore), BARRIER: config.get(BARRIER, "")})
    return {BARRIER: mark} if mark and to_restore.keys() - {BARRIER, DELAY, LOAD} else to_restore


def why_no_boost(topology: Topology, views: Views, *, wanted: bool, replicas: bool) -> str | None:
    """Return why there is no boost, or None when there may be one.

    Never near nodes that serve: with low timers a joining node can fail over a primary that is only slow. If
    there will be `replicas`, elections must be switched off, which needs Redis 5.0.
    """
    if not wanted or not topology.boost:
        return "switched off"
    serving = [name for name, view in views.items() if view.state_ok or view.keys]
    if serving:
        return f"{min(serving, key=lambda name: not views[name].me.slots)} already serves"
    for name, view in views.items():
        config = view.config
        if TIMEOUT not in config or BARRIER not in config:
            return f"CONFIG GET is refused by {name}"
        if replicas and NO_FAILOVER not in config:
            return f"{name} cannot switch elections off ({NO_FAILOVER} came with Redis 5.0)"
        if setting := too_large(own_values(view, config)):
            return f"{name} has {setting} {config[setting]}, which a mark cannot keep"
    return None


def mark_from_record(view: View, record: Settings) -> dict[str, str] | None:
    """Return what to set on a node that an earlier version of clusterboot left lowered, or None if unknown.

    That is a mark, or its own values where they do not fit into one. That version kept them in a `record`,
    with the `run_id` of the server. It restored elections last: those of a server that has restarted since
    are off by its configuration.
    """
    if BARRIER not in view.config:
        return None
    restarted = record.get("run_id", view.run_id) != view.run_id
    if restarted and not is_low(view.config.get(TIMEOUT, "")):
        return {}
    own = own_values(view, {**view.config, **record, BARRIER: view.config[BARRIER]})
    return renewed_mark(own, view.config)


def with_marks(views: Views, recorded: Mapping[str, Settings]) -> Views:
    """Return views in which nodes that are lowered according to a record have the marks that fit."""
    marked = {}
    for name in recorded.keys() & views.keys():
        change = mark_from_record(views[name], recorded[name]) or {}
        if BARRIER in change:
            marked[name] = replace(views[name], config={**views[name].config, **change})
    return views.updated(marked) if marked else views


def waits_for_sync(config: Settings) -> bool:
    """Whether the elections of a node are held, which they should be until it has the data of its shard."""
    own = decode_mark(config) or {}
    return NO_FAILOVER in own and TIMEOUT not in own


def lowered_nodes(views: Views) -> list[str]:
    """Return the nodes with lowered settings, of a run that is active or was interrupted."""
    return [name for name, view in views.items() if decode_mark(view.config) is not None]


def is_restored(own: Settings, config: Settings) -> bool:
    """Whether everything is restored that this run had borrowed from a node."""
    return decode_mark(config) is None and not renewed_mark(own, config)


def is_mark(barrier: str) -> bool:
    """Whether a run sets such a barrier."""
    # The mark of a held node always has another setting beside the barrier.
    return number(barrier) >= _LOWEST or len(_unpack(barrier)) > 1
