"""Which replica takes over from a lost primary, by keys and offsets, and whether the rest can vote."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.core.nodes.lost_primaries import (
    find_lost_primaries,
    is_electable,
    successor_of,
    takeover_order,
)
from clusterboot.core.nodes.views import Views
from tests.models.world import Server, World

LOST = frozenset({"fail?"})


def cluster(primaries: int, dead: str, **info: str) -> Views:
    """The surviving nodes' views in a cluster of primaries "a", "b", … with replicas "A", "B", …."""
    names = "abcdefgh"[:primaries]
    world = World()
    for number, (name, slots) in enumerate(
        zip(names, split_by_weight(ALL_SLOTS, [1] * primaries), strict=True)
    ):
        flags = LOST if name in dead else frozenset()
        world.add(Server(name, port=7000 + number, slots=slots, keys=9, flags=flags))
        above = {"role": "slave", "master_link_status": "down", "slave_repl_offset": "70", **info}
        world.add(Server(name.upper(), port=8000 + number, primary=name, keys=9, info=above))
    world.join(*world.servers)
    return world.views(name for name in world.servers if name not in dead)


def ids(views: Views, names: str) -> set[str]:
    return {
        peer.id
        for peer in next(iter(views.values())).peers
        if peer.port - 7000 in map("abcdefgh".find, names)
    }


@pytest.mark.parametrize(
    ("primaries", "dead", "order"),
    [
        (3, "a", "A votes"),
        (3, "ab", "A decides, B votes"),
        (3, "abc", "A decides, B decides, C votes"),
        (5, "abc", "A decides, B votes, C votes"),
        (4, "ab", "A decides, B votes"),
        (1, "a", "A decides"),
        (2, "a", "A decides"),
    ],
)
def test_heirs_decide_on_their_own_until_the_others_are_a_majority(
    primaries: int, dead: str, order: str
) -> None:
    views = cluster(primaries, dead)
    takers = [
        f"{gone.successor.name} {'votes' if votes else 'decides'}"
        for gone, votes in takeover_order(views, ids(views, dead))
        if gone.successor
    ]
    assert ", ".join(takers) == order


def test_only_named_primaries_are_replaced_but_all_lost_ones_count_for_the_majority() -> None:
    views = cluster(3, "ab")
    [(gone, votes)] = takeover_order(views, ids(views, "b"))
    assert gone.successor is views["B"]
    assert not votes


def test_a_primary_without_an_address_is_replaced_first() -> None:
    views = cluster(5, "ab")
    moved = ids(views, "b")
    views = Views(
        {
            name: replace(
                view,
                peers=tuple(
                    peer._replace(ip="", flags=peer.flags | {"noaddr"}) if peer.id in moved else peer
                    for peer in view.peers
                ),
            )
            for name, view in views.items()
        }
    )
    assert [gone.successor for gone, _ in takeover_order(views, ids(views, "ab"))] == [views["B"], views["A"]]


def test_a_primary_that_a_member_sees_is_not_gone() -> None:
    views = cluster(3, "a")
    seen = [peer._replace(flags=peer.flags - LOST) for peer in views["b"].peers]
    assert [gone.successor for gone in find_lost_primaries(views)] == [views["A"]]
    assert not [*find_lost_primaries(Views({**views, "b": replace(views["b"], peers=tuple(seen))}))]


@pytest.mark.parametrize(
    ("replicas", "heir"),
    [
        # For each replica: shard_keys, keys, offset, replication ID, and seconds since its link went down.
        ({"A": (9, 9, 70, "x", 5), "B": (9, 9, 71, "x", 5)}, "B"),
        ({"A": (0, 9, 99, "x", 5), "B": (1, 1, 0, "x", -1)}, "B"),
        ({"A": (9, 9, 99, "y", 50), "B": (9, 9, 7, "x", 5)}, "B"),
        ({"A": (8, 8, 0, "x", -1), "B": (9, 9, 0, "x", -1)}, "B"),
        ({"A": (9, 9, 0, "x", -1), "B": (0, 0, 70, "x", 5)}, "A"),
        ({"A": (0, 0, 0, "x", -1), "B": (0, 0, 70, "x", 5)}, "B"),
        ({"A": (0, 0, 0, "x", -1), "B": (0, 9, 70, "x", 5)}, None),
    ],
    ids=[
        "the furthest",
        "a spare of another shard",
        "another history",
        "all have restarted",
        "one is empty",
        "an empty shard, and one that came back empty",
        "nobody has its keys",
    ],
)
def test_the_heir_is_the_replica_with_the_most_data_of_its_primary(
    replicas: dict[str, tuple[int, int, int, str, int]], heir: str | None
) -> None:
    views = cluster(3, "a")
    gone = views["A"].me.primary_id
    assert gone
    for name, (shard_keys, keys, offset, history, seconds) in replicas.items():
        info = {
            **views[name].info,
            "slave_repl_offset": str(offset),
            "master_replid": history,
            "master_link_down_since_seconds": str(seconds),
        }
        me = views[name].me._replace(primary_id=gone)
        others = tuple(peer for peer in views[name].peers if not peer.myself)
        views[name] = replace(
            views[name], peers=(me, *others), info=info, databases={0: keys}, shard_keys=shard_keys
        )
    replica = successor_of(gone, views)
    assert (replica and replica.name) == heir


def test_an_empty_replica_that_follows_another_server_now_is_not_an_heir() -> None:
    views = cluster(3, "a", master_link_status="up")
    views["A"] = replace(views["A"], databases={}, shard_keys=0)
    assert successor_of(views["A"].me.primary_id or "", views) is None


@pytest.mark.parametrize(
    ("seconds", "config", "elected"),
    [
        ("12", {}, True),
        ("175", {}, True),  # (10 + 1) times cluster-node-timeout, and 10 s
        ("176", {}, False),
        ("-1", {}, False),
        ("176", {"cluster-replica-validity-factor": "0"}, True),
        ("12", {"cluster-replica-no-failover": "yes"}, False),
    ],
)
def test_a_replica_is_electable_until_its_data_is_too_old(
    seconds: str, config: dict[str, str], elected: bool
) -> None:
    view = cluster(3, "a", master_link_down_since_seconds=seconds)["A"]
    assert is_electable(replace(view, config={**view.config, **config}), Views()) == elected
