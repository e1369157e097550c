"""Warns if a setting differs between nodes. Compares only a few settings that affect applications. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.base.wording import with_verb
from clusterboot.core.application.odd_nodes import less_protected, name_group, odd_groups
from clusterboot.core.application.shared_files import shares_a_directory
from clusterboot.core.nodes.borrowed import NODE_TIMEOUT, is_lowered_without_mark, original_settings
from clusterboot.core.nodes.memory import are_similar_caches
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.errors import Kind, Problem, warning

_POLICY = "maxmemory-policy"
_EVENTS = "notify-keyspace-events"
_COVERAGE = "cluster-require-full-coverage"
# Maps each value of aof_enabled in INFO to the matching value of the appendonly setting.
_APPENDONLY = {"0": "no", "1": "yes"}
# The classes of keyspace events that the flag A stands for.
_ALL_EVENT_CLASSES = "g$lshzxetd"
# The values of appendfsync that a node may not fall below, each with the values that are at least as safe.
_SAFE_FSYNC = {"always": ("always",), "everysec": ("always", "everysec")}
PERSISTENCE_CAUTION = (
    "persistence needs a writable directory with free space, and separate files for each node"
)
THEN_IN_FILES = "first at runtime and then in their config files"
COMPARED_SETTINGS = ("appendonly", "appendfsync", "save", _EVENTS, _COVERAGE)
"""The additional settings to read for these checks. An ordinary look at a node does not read them."""


class Layout(NamedTuple):
    """The roles of the nodes.

    `owners` has the nodes that own slots or are about to own some. `primary_of` maps each replica to its
    primary. `leaving` has the retiring nodes.
    """

    owners: Collection[str]
    primary_of: Mapping[str, str]
    leaving: Collection[str] = ()

    def shard_of(self, name: str) -> str:
        """Return the primary of a node's shard."""
        return self.primary_of.get(name, name)


def setting_warnings(views: Views, layout: Layout) -> Iterator[Problem]:
    """Yield a warning for each setting that differs. Its hint has a command only if the fix is harmless."""
    nodes = _Nodes(views, layout)
    for rule in _RULES:
        yield from rule(nodes)


def settings_of(view: View) -> dict[str, str]:
    """Return a node's settings from CONFIG and INFO. A borrowed setting has its original value."""
    settings = {
        _POLICY: view.info.get("maxmemory_policy"),
        "maxmemory": view.info.get("maxmemory"),
        "appendonly": _APPENDONLY.get(view.info.get("aof_enabled", "")),
    }
    settings |= original_settings(view.config)
    return {setting: value for setting, value in settings.items() if value is not None}


class _Nodes:
    """The facts that the rules share. `settings` has each node's values."""

    def __init__(self, views: Views, layout: Layout) -> None:
        self.views = views
        self.layout = layout
        self.settings = {name: settings_of(view) for name, view in views.items()}
        self.staying = [name for name in views if name not in layout.leaving]
        self.retiring = [name for name in views if name in layout.leaving]

    def values(self, setting: str, names: Iterable[str]) -> dict[str, str]:
        """Return the value of `setting` for each of these nodes that has reported it."""
        return {name: self.settings[name][setting] for name in names if setting in self.settings[name]}

    def shards(self, names: Iterable[str]) -> dict[str, list[str]]:
        """Return these nodes by the primary of their shard."""
        return group_pairs((self.layout.shard_of(name), name) for name in names)

    def compare(
        self,
        setting: str,
        names: Iterable[str],
        effect: str,
        *,
        key: Callable[[str], Hashable] = str,
        harmless: Callable[[str, str], bool] = lambda old, new: False,
        caution: str = "",
    ) -> Iterator[Problem]:
        """Yield warnings if `setting` differs between the nodes in `names`. Values are compared by `key`."""
        comparable = {name: key(value) for name, value in self.values(setting, names).items()}
        for group, usual in odd_groups(comparable, self.views, self.layout.leaving):
            odd = [name for name in group if name in self.staying]
            if odd:
                yield self.blame(setting, odd, usual, effect, harmless=harmless).with_remarks(caution)

    def blame(
        self,
        setting: str,
        odd: Sequence[str],
        usual: Sequence[str],
        effect: str,
        *,
        harmless: Callable[[str, str], bool],
    ) -> Problem:
        """Return the warning that the `odd` nodes differ from the `usual` ones.

        The hint has a command only if `harmless(old, new)` is true. `old` is the unusual value, and `new` is
        the usual value that the command would set.
        """
        old = self.settings[odd[0]][setting]
        new = self.settings[usual[0]][setting]
        message = f"{with_verb(odd, 'has')} {setting} {show_value(old)}, unlike {name_group(usual)} "
        message += f"({show_value(new)}), so {effect}."
        problem = warning("settings-differ", message, node=odd[0], peer=usual[0])
        if harmless(old, new):
            commands = config_set_lines({name: {setting: new} for name in odd})
            hint = "run this, then make the same change in the config file"
            return problem.with_hint(hint, commands=commands)
        if setting in ("appendonly", "save") and _is_off(new):
            return problem.with_hint(f"turn it on for the other nodes too, {THEN_IN_FILES}")
        if all(name in self.retiring for name in usual):
            return problem.with_hint(f"set the retiring nodes' value on all that differ, {THEN_IN_FILES}")
        return problem.with_hint(f"give these nodes the same value, {THEN_IN_FILES}")

    def turns_on_safely(self, old: str, new: str) -> bool:
        """Whether changing appendonly or save from `old` to `new` turns it on, and overwrites no files."""
        return _is_off(old) and not shares_a_directory(self.views)


def _is_off(value: str) -> bool:
    return value in ("", "no")  # save "", or appendonly no


def show_value(value: str) -> str:
    """Return a setting's value for a sentence, in quotes unless it is one word."""
    is_one_word = value != "" and " " not in value
    return value if is_one_word else f'"{value}"'


def persistence_of(settings: Mapping[str, str]) -> str:
    """Return the setting that preserves a node's keys across a restart: "appendonly", "save" or ""."""
    if settings.get("appendonly", "no") != "no":
        return "appendonly"
    if settings.get("save"):
        return "save"
    return ""


def _persistence(nodes: _Nodes) -> list[Problem]:
    # Persistence that is lost also makes the shards differ, which needs no second warning.
    return [*_lost_files(nodes), *_lost_fsync(nodes)] or list(_uneven_persistence(nodes))


def _lost_files(nodes: _Nodes) -> Iterator[Problem]:
    """Yield warnings if the nodes that stay lack the AOF or the save points of the retiring nodes."""
    persistence = {name: persistence_of(settings) for name, settings in nodes.settings.items()}
    effect = "a restart can lose writes that the retiring nodes would keep"
    for setting in ("appendonly", "save"):
        models = [name for name in nodes.retiring if persistence[name] == setting]
        protected = {name for name in persistence if persistence[name] in (setting, "appendonly")}
        if models and (odd := _less_protected(nodes, setting, protected)):
            problem = nodes.blame(setting, odd, models, effect, harmless=nodes.turns_on_safely)
            yield problem.with_remarks(PERSISTENCE_CAUTION)


def _lost_fsync(nodes: _Nodes) -> Iterator[Problem]:
    """Yield a warning if the nodes that stay sync their AOF less often than the retiring nodes."""
    fsync = nodes.values("appendfsync", nodes.views)
    with_aof = [name for name in nodes.retiring if persistence_of(nodes.settings[name]) == "appendonly"]
    effect = "a power failure can lose writes that the retiring nodes would keep"
    for value, safe_values in _SAFE_FSYNC.items():
        models = [name for name in with_aof if fsync.get(name) == value]
        # Nodes without an AOF count too, so that they get the right value when they turn it on.
        protected = {name for name in fsync if fsync[name] in safe_values}
        if models and (odd := _less_protected(nodes, "appendfsync", protected)):
            yield nodes.blame("appendfsync", odd, models, effect, harmless=_always)
            return


def _less_protected(nodes: _Nodes, setting: str, protected: Collection[str]) -> list[str]:
    """Return the nodes that need `setting` like the `protected` ones, because some of those retire."""
    layout = nodes.layout
    serving = {layout.shard_of(name) for name in layout.owners}
    shards = nodes.shards(nodes.values(setting, nodes.staying))
    planned = [names for primary, names in shards.items() if primary in serving]
    odd = set(less_protected(protected, planned, nodes.views, layout.leaving))
    return [name for name in nodes.staying if name in odd]


def _uneven_persistence(nodes: _Nodes) -> Iterator[Problem]:
    """Yield warnings if the shards persist their keys differently, once the retiring nodes are gone."""
    layout = nodes.layout
    persistence = {name: persistence_of(nodes.settings[name]) for name in nodes.staying}
    fsync = {name: nodes.settings[name].get("appendfsync", "") for name in nodes.staying}
    owners = [name for name in nodes.staying if name in layout.owners]
    with_aof = [name for name in owners if persistence[name] == "appendonly"]
    if _shards_differ(fsync, layout):
        yield from nodes.compare("appendfsync", with_aof, "a power failure loses more writes in some shards")
    if _shards_differ(persistence, layout):
        setting = "appendonly" if with_aof else "save"  # save points matter only if no owner has an AOF
        yield from nodes.compare(
            setting,
            owners,
            "some shards lose writes in a restart",
            key=_is_off,
            harmless=nodes.turns_on_safely,
            caution=PERSISTENCE_CAUTION,
        )


def _always(old: str, new: str) -> bool:
    return True


def _shards_differ(values: Mapping[str, str], layout: Layout) -> bool:
    """Whether the shards have different mixes of values.

    Comparing only the primaries would raise false alarms. If only the replicas persist their data, a failover
    makes the primaries differ, although all shards still have the same mix.
    """
    values_by_shard = group_pairs((layout.shard_of(name), value) for name, value in values.items())
    shards_with_owner = [layout.shard_of(name) for name in values if name in layout.owners]
    mixes = {frozenset(values_by_shard[shard]) for shard in shards_with_owner}
    return len(mixes) > 1


def _eviction(nodes: _Nodes) -> Iterator[Problem]:
    caution = "on a full node, a change can evict keys or block writes"
    yield from nodes.compare(_POLICY, nodes.views, "they act differently when full", caution=caution)
    # Compare maxmemory only within each shard. Shards may differ in size, but a replica has to hold all of
    # its primary's keys.
    for shard in nodes.shards(nodes.views).values():
        change = "the replacement" if any(name in nodes.retiring for name in shard) else "a failover"
        effect = f"{change} changes how much their shard can hold"
        # A maxmemory that is a share of each host's RAM differs a little. A cache does not mind.
        kind = Kind.NOTE if are_similar_caches(nodes.views.only(shard).values()) else Kind.OTHER
        for problem in nodes.compare("maxmemory", _without_outgrown(nodes, shard), effect, caution=caution):
            yield problem._replace(kind=kind)


def _without_outgrown(nodes: _Nodes, shard: Sequence[str]) -> list[str]:
    """Return a shard without the retiring nodes that all others exceed. Larger servers are no mistake."""
    limits = {name: to_int(value) for name, value in nodes.values("maxmemory", shard).items()}
    # 0 means no limit. It counts as the lowest, because a node without a limit never evicts keys.
    lowest = min((limits[name] for name in limits if name in nodes.staying), default=0)
    outgrown = {name for name in limits if name in nodes.retiring and 0 < limits[name] < lowest}
    return [name for name in shard if name not in outgrown]


def _notifications(nodes: _Nodes) -> Iterator[Problem]:
    def classes(flags: str) -> frozenset[str]:
        return frozenset(flags.replace("A", _ALL_EVENT_CLASSES))

    def only_adds(old: str, new: str) -> bool:
        return classes(old).issubset(classes(new))

    effect = "subscribers miss events from some nodes"
    return nodes.compare(_EVENTS, nodes.views, effect, key=classes, harmless=only_adds)


def _node_timeout(nodes: _Nodes) -> Iterator[Problem]:
    # Skip a node that was lowered without a mark, because its original timeout is unknown.
    with_known_timeout = (
        name for name, settings in nodes.settings.items() if not is_lowered_without_mark(settings)
    )
    effect = "they disagree on when a node has failed"
    return nodes.compare(NODE_TIMEOUT, with_known_timeout, effect, harmless=_always)


def _full_coverage(nodes: _Nodes) -> Iterator[Problem]:
    def keeps_serving(old: str, new: str) -> bool:
        # Turning the setting off is always safe. Turning it on is safe only if every slot is served.
        turns_off = old == "yes"
        return turns_off or nodes.views.served_slots == ALL_SLOTS

    effect = "only some nodes keep serving when a shard is down"
    return nodes.compare(_COVERAGE, nodes.views, effect, harmless=keeps_serving)


_RULES = (_persistence, _eviction, _notifications, _node_timeout, _full_coverage)
