"""Warns if a setting differs between nodes. Compares only a few settings that affect applications. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from typing import NamedTuple

from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.base.wording import with_verb
from clusterboot.core.application.odd_nodes import name_group, odd_groups
from clusterboot.core.application.shared_files import shares_a_directory
from clusterboot.core.nodes.borrowed import NODE_TIMEOUT, is_lowered_without_mark, original_settings
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.errors import Problem, warning

_POLICY = "maxmemory-policy"
_EVENTS = "notify-keyspace-events"
_COVERAGE = "cluster-require-full-coverage"
# Maps each value of aof_enabled in INFO to the matching value of the appendonly setting.
_APPENDONLY = {"0": "no", "1": "yes"}
# The classes of keyspace events that the flag A stands for.
_ALL_EVENT_CLASSES = "g$lshzxetd"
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
        """Yield warnings if `setting` differs between the nodes in `names`. Values are compared by `key`.

        The hint has a command only if `harmless(old, new)` is true. `old` is the unusual value, and `new` is
        the usual value that the command would set.
        """
        values = {name: self.settings[name][setting] for name in names if setting in self.settings[name]}
        comparable = {name: key(value) for name, value in values.items()}
        for group, usual in odd_groups(comparable, self.views):
            odd = [name for name in group if name not in self.layout.leaving]
            if not odd:
                continue
            old = values[odd[0]]
            new = values[usual[0]]
            message = f"{with_verb(odd, 'has')} {setting} {show_value(old)}, unlike {name_group(usual)} "
            message += f"({show_value(new)}), so {effect}."
            problem = warning("settings-differ", message, node=odd[0], peer=usual[0])
            if harmless(old, new):
                commands = config_set_lines({name: {setting: new} for name in odd})
                hint = "run this, then make the same change in the config file"
                yield problem.with_hint(hint, commands=commands).with_remarks(caution)
            else:
                hint = "give these nodes the same value, first at runtime and then in their config files"
                yield problem.with_hint(hint).with_remarks(caution)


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


def _persistence(nodes: _Nodes) -> Iterator[Problem]:
    layout = nodes.layout
    persistence = {name: persistence_of(settings) for name, settings in nodes.settings.items()}
    fsync = {name: settings.get("appendfsync", "") for name, settings in nodes.settings.items()}
    owners = [name for name in nodes.settings if name in layout.owners]
    with_aof = [name for name in owners if persistence[name] == "appendonly"]
    if _shards_differ(fsync, layout):
        yield from nodes.compare("appendfsync", with_aof, "a power failure loses more writes in some shards")
    if _shards_differ(persistence, layout):
        setting = "appendonly" if with_aof else "save"  # save points matter only if no owner has an AOF
        yield from _compare_on_or_off(nodes, setting, owners)


def _compare_on_or_off(nodes: _Nodes, setting: str, owners: Iterable[str]) -> Iterator[Problem]:
    """Yield warnings if a persistence `setting` is turned on for only some of the `owners`."""
    may_share_files = shares_a_directory(nodes.views)

    def is_off(value: str) -> bool:
        return value in ("", "no")  # save "", or appendonly no

    def turns_on_safely(old: str, new: str) -> bool:
        return is_off(old) and not may_share_files

    yield from nodes.compare(
        setting,
        owners,
        "some shards lose writes in a restart",
        key=is_off,
        harmless=turns_on_safely,
        caution="persistence needs a writable directory with free space, and separate files for each node",
    )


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
    shards = group_pairs((nodes.layout.shard_of(name), name) for name in nodes.views)
    for shard in shards.values():
        effect = "a failover changes how much their shard can hold"
        yield from nodes.compare("maxmemory", shard, effect, caution=caution)


def _notifications(nodes: _Nodes) -> Iterator[Problem]:
    def classes(flags: str) -> frozenset[str]:
        return frozenset(flags.replace("A", _ALL_EVENT_CLASSES))

    def only_adds(old: str, new: str) -> bool:
        return classes(old).issubset(classes(new))

    effect = "subscribers miss events from some nodes"
    return nodes.compare(_EVENTS, nodes.views, effect, key=classes, harmless=only_adds)


def _node_timeout(nodes: _Nodes) -> Iterator[Problem]:
    def always(old: str, new: str) -> bool:
        return True

    # Skip a node that was lowered without a mark, because its original timeout is unknown.
    with_known_timeout = (
        name for name, settings in nodes.settings.items() if not is_lowered_without_mark(settings)
    )
    effect = "they disagree on when a node has failed"
    return nodes.compare(NODE_TIMEOUT, with_known_timeout, effect, harmless=always)


def _full_coverage(nodes: _Nodes) -> Iterator[Problem]:
    def keeps_serving(old: str, new: str) -> bool:
        # Turning the setting off is always safe. Turning it on is safe only if every slot is served.
        turns_off = old == "yes"
        return turns_off or nodes.views.served_slots == ALL_SLOTS

    effect = "only some nodes keep serving when a shard is down"
    return nodes.compare(_COVERAGE, nodes.views, effect, harmless=keeps_serving)


_RULES = (_persistence, _eviction, _notifications, _node_timeout, _full_coverage)
