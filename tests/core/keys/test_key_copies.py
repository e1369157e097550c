"""Comparing the keys of nodes, with nodes that answer by slot."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest

from clusterboot.core.keys.key_copies import home_shards, nodes_losing_keys, with_copy_of, with_shard_keys
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.preflight import node_warnings
from clusterboot.errors import NodeFailed
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.models.world import Server, World, slots

SLOTS = slots("0-9")


class Keys:
    """Answers with the names of keys, by node and slot, and with `stats` to INFO."""

    def __init__(
        self, keys: Mapping[str, Mapping[int, Sequence[str]]], *, refuses: str = "", stats: str = ""
    ) -> None:
        self.keys, self.refuses, self.stats = keys, refuses, stats

    async def ask_raw(self, name, *commands, **options):
        return await self.ask(name, *commands, **options)

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        return [self.stats if command[0] == "INFO" else self._do(name, *command) for command in commands]

    def _do(self, name: str, _: str, command: str, slot: str, most: str = "") -> Reply:
        if name in self.refuses:
            return Rejected("NOPERM")
        listed = [*self.keys.get(name, {}).get(int(slot), "")]
        return len(listed) if command == "COUNTKEYSINSLOT" else listed[: int(most)]


def views_of(world: World, keys: Keys) -> Views:
    """Return the servers' views, with their key counts."""
    sizes = {name: sum(map(len, keys.keys.get(name, {}).values())) for name in world.servers}
    return Views(
        {
            name: replace(view, databases={0: sizes[name]} if sizes[name] else {}, shard_keys=0)
            for name, view in world.views().items()
        }
    )


def shard(**info: str) -> World:
    """Return the primary a and its replica b, whose link is down."""
    world = World(Server("a", port=7001, slots=SLOTS), Server("b", port=7002, primary="a"))
    world["b"].info = {"master_link_status": "down", "master_host": "10.0.0.1", "master_port": "7001", **info}
    world.join("a", "b")
    return world


@pytest.mark.parametrize(
    ("primary", "replica", "info", "keys", "given_away"),
    [
        ({}, {1: "xyz", 99: "of another shard"}, {}, 3, 0),
        ({1: "xyz"}, {1: "xyz", 2: "v"}, {}, 1, 0),
        ({1: "xyz"}, {1: "xyz", 2: "v"}, {"db0": "keys=4,expires=1"}, 0, 0),
        ({1: "xyz"}, {1: "xyz", 2: "v"}, {"master_link_status": "up"}, 0, 0),
        ({5: "own"}, {1: "xyzuvw"}, {}, 0, 6),
    ],
    ids=["came back empty", "lacks one", "which has expired", "in sync", "has got the slots without them"],
)
async def test_keys_that_only_a_replica_has(
    primary: dict[int, str], replica: dict[int, str], info: dict[str, str], keys: int, given_away: int
) -> None:
    asked = Keys({"a": primary, "b": replica})
    replica_view = (await with_shard_keys(asked, views_of(shard(**info), asked)))["b"]
    assert (replica_view.shard_keys, replica_view.reassigned_keys) == (keys, given_away)


@pytest.mark.parametrize("written", ["", "uvw"], ids=["only deleted", "and wrote others"])
async def test_what_clients_deleted_while_a_replica_was_away_is_not_lost(written: str) -> None:
    """Its primary continued to run. A failover to the replica would lose all later writes."""
    asked = Keys({"a": {1: "xyz", 5: written}, "b": {1: "xyz", 2: "deleted"}})
    world = shard(master_link_down_since_seconds="-1", uptime_in_seconds="3")
    world["a"].info = {"uptime_in_seconds": "86400"}
    replica_view = (await with_shard_keys(asked, views_of(world, asked)))["b"]
    assert (replica_view.shard_keys, replica_view.reassigned_keys) == (0, 0)


@pytest.mark.parametrize("queued", ["", "uvw"], ids=["drained", "turned over"])
@pytest.mark.parametrize(
    ("stats", "lost"), [("cmdstat_del:calls=3\nrdb_changes_since_last_save:3", 0), ("", 3)]
)
async def test_jobs_that_clients_finished_while_a_replica_was_away_are_not_lost(queued, stats, lost) -> None:
    asked = Keys({"a": {5: queued}, "b": {1: "xyz"}}, stats=stats)
    world = shard(master_link_down_since_seconds="-1", uptime_in_seconds="3", master_replid="new")
    world["a"].info = {"uptime_in_seconds": "86400"}
    replica_view = (await with_shard_keys(asked, views_of(world, asked)))["b"]
    assert replica_view.shard_keys + replica_view.reassigned_keys == lost


@pytest.mark.parametrize(("history", "lost"), [("own", 0), ("of a dead primary", 12)])
async def test_keys_of_slots_that_were_given_away_count_as_lost_even_if_clients_write_there(
    history: str, lost: int
) -> None:
    asked = Keys({"a": {1: "xyz"}, "b": {1: "xyz", 2: "uvwuvwuvwuvw"}})
    world = shard(master_link_down_since_seconds="2", uptime_in_seconds="9999", master_replid=history)
    world["a"].info = {"uptime_in_seconds": "86400", "master_replid": "own"}
    assert (await with_shard_keys(asked, views_of(world, asked)))["b"].shard_keys == lost


@pytest.mark.parametrize("refuses", ["", "b"])
async def test_a_replica_whose_primary_is_gone_has_its_keys_unless_they_are_of_another_shard(
    refuses: str,
) -> None:
    world = shard()
    world["a"].flags = frozenset({"fail"})
    asked = Keys({"b": {1: "xyz", 99: "others"}}, refuses=refuses)
    views = views_of(world, asked)
    del views["a"]
    # If the keys cannot be counted by slot, they all count, because none may be given up.
    assert (await with_shard_keys(asked, views))["b"].shard_keys == (9 if refuses else 3)


@pytest.mark.parametrize(
    ("keys", "copies"),
    [
        ({"a": {1: "xyz", 2: "u"}, "b": {1: "xyz"}}, {"b": "a"}),
        ({"a": {1: "xyz"}, "b": {1: "xyz", 2: "u"}}, {"a": "b"}),
        ({"a": {1: "xyz"}, "b": {1: "xyz"}}, {"b": "a"}),
        ({"a": {1: "xyz"}, "b": {1: "uvw"}}, {}),
        ({"a": {1: "xy"}, "b": {1: "xyz"}, "c": {1: "xyzu"}}, {"a": "c", "b": "c"}),
    ],
    ids=["an older one", "a newer one", "equal ones", "of another cluster", "three"],
)
async def test_the_copy_with_most_keys_is_the_original(
    keys: dict[str, dict[int, str]], copies: dict[str, str]
) -> None:
    asked = Keys(keys)
    world = World(*(Server(name, slots=SLOTS) for name in keys))
    views = await with_copy_of(asked, views_of(world, asked))
    assert {name: view.copy_of for name, view in views.items() if view.copy_of} == copies


async def test_a_node_that_serves_in_a_cluster_is_the_original_however_few_keys_it_has() -> None:
    asked = Keys({"a": {1: "xyz"}, "c": {1: "xyzuvw"}})
    world = World(Server("a", slots=SLOTS), Server("b"), Server("c", slots=SLOTS))
    world.join("a", "b")
    assert (await with_copy_of(asked, views_of(world, asked)))["c"].copy_of == "a"


@pytest.mark.parametrize(
    ("primary", "lost"),
    [({1: "uvw"}, ("b",)), ({1: "xyz"}, ()), ({}, ("b",))],
    ids=["another cluster", "an outdated file", "a cluster without keys"],
)
async def test_a_replica_that_copies_a_node_without_its_keys_loses_them(
    primary: dict[int, str], lost: tuple[str, ...]
) -> None:
    asked = Keys({"a": primary, "b": {1: "xyz"}})
    views = views_of(shard(), asked)
    assert await nodes_losing_keys(asked, Views({"b": views["b"]}), Views({"a": views["a"]})) == lost


@pytest.mark.parametrize("slot", [0, 1, 16383])
async def test_keys_are_compared_even_if_all_are_in_one_slot(slot) -> None:
    world, asked = shard(), Keys({"a": {slot: "uvw"}, "b": {slot: "xyz"}})
    world["a"].slots = slots("0-16383")
    views = views_of(world, asked)
    assert await nodes_losing_keys(asked, views.only("b"), views.only("a")) == ("b",)


@pytest.mark.parametrize(("slot", "migrated"), [(1, False), (20, True)])
async def test_a_replica_that_has_migrated_belongs_to_the_shard_of_its_keys(
    slot: int, migrated: bool
) -> None:
    world, asked = shard(), Keys({"b": {slot: "xyz"}})
    world.add(Server("c", port=7003, slots=slots("10-29")))
    world.join("a", "b", "c")
    assert await home_shards(asked, views_of(world, asked)) == ({"b": world["c"].id} if migrated else {})


async def test_slots_with_more_keys_than_a_reply_may_have_are_compared_by_a_part_of_them() -> None:
    """Each server lists keys in its own order."""
    names = [f"key{number}" for number in range(9000)]
    orders = [random.Random(seed).sample(names, len(names)) for seed in range(2)]
    other = [f"other{number}" for number in range(9000)]
    for primary, lost in ((orders[1], ()), (other, ("b",))):
        asked = Keys({"a": {1: primary}, "b": {1: orders[0]}})
        views = views_of(shard(), asked)
        assert await nodes_losing_keys(asked, Views({"b": views["b"]}), Views({"a": views["a"]})) == lost


async def test_a_node_that_refuses_to_list_its_keys_may_have_lost_some() -> None:
    asked = Keys({"a": {1: "uvw"}, "b": {1: "xyz"}}, refuses="a")
    views = views_of(shard(), asked)
    with pytest.raises(NodeFailed):
        await nodes_losing_keys(asked, Views({"b": views["b"]}), Views({"a": views["a"]}))
    compared = await with_shard_keys(asked, views_of(shard(master_replid="other"), asked))
    assert (compared["b"].shard_keys, bool(compared["b"].compare_error)) == (0, True)
    [problem] = (warning for warning in node_warnings(compared, {}) if warning.code == "keys-unchecked")
    assert problem.node == "b"
