"""Fresh and joining nodes make shards that span as many zones and hosts as they can."""

from __future__ import annotations

import random
from collections import Counter
from itertools import product

import pytest

from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.core.plan.placement import Place, place_nodes
from tests.core.plan.layouts import (
    ORDERS,
    needlessly_in_one_place,
    on_hosts,
    regular_layouts,
    shards_of,
    unevenly_shared,
)
from tests.core.plan.samples import zoned


def planned_shards(top, current=None):
    return shards_of(top, place_nodes(top, current).primary_of)


def lettered(top, current=None):
    """Such as "ad be": the shards, each with its primary first. The first node of the topology is "a"."""
    letters = {name: chr(97 + index) for index, name in enumerate(top.names)}
    shards = {}
    for name, place in sorted(place_nodes(top, current).places.items(), key=lambda item: item[1].role):
        shards.setdefault(place.primary or name, []).append(letters[name])
    return " ".join("".join(shard) for shard in shards.values())


def running(text):
    """The places of the shards in `text`, which is as from `lettered`."""
    shards = text.split()
    places = {}
    for (primary, *replicas), slots in zip(
        shards, split_by_weight(ALL_SLOTS, [1] * len(shards)), strict=True
    ):
        places[primary] = Place("primary", slots=slots)
        places |= dict.fromkeys(replicas, Place("replica", primary))
    return places


@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize("most_nodes", [18, pytest.param(108, marks=pytest.mark.slow)])
def test_no_shard_has_two_more_nodes_in_a_zone_or_on_a_host_than_another(replicas, most_nodes):
    for label, top in regular_layouts(replicas, most_nodes):
        shards = planned_shards(top)
        assert unevenly_shared(shards) == set(), label
        assert needlessly_in_one_place(shards) == 0, label


@pytest.mark.parametrize("seed", range(3))
def test_that_holds_for_hosts_and_zones_of_any_size(seed):
    dice = random.Random(seed)
    for _ in range(150):
        places = dice.choice((["x/1", "x/2", "y/3", "y/4", "z/5", "-/6"], ["-/1", "-/2", "-/3", "-/4"]))
        text = " ".join(dice.choices(places, [dice.random() for _ in places], k=dice.randint(8, 20)))
        shards = planned_shards(zoned(text, replicas=dice.randint(1, 3)))
        assert unevenly_shared(shards) == set(), text
        assert needlessly_in_one_place(shards) == 0, text


@pytest.mark.parametrize("order", ORDERS)
def test_eighteen_hosts_in_three_zones_give_every_shard_three_zones(order):
    shards = planned_shards(on_hosts((6, 6, 6), 1, order, replicas=2))
    assert [sorted(node.zone for node in shard) for shard in shards] == [["a", "b", "c"]] * 6


@pytest.mark.parametrize("order", ORDERS)
def test_if_a_shard_must_have_two_nodes_in_a_zone_they_are_its_replicas(order):
    top = on_hosts((4, 4, 4), 1, order, replicas=3)
    assert place_nodes(top).warnings == ()


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("zones", "per_host"), [((1, 2), 2), ((2, 1), 2), ((2, 3), 2), ((1, 1, 2), 2)])
def test_between_equal_zones_the_emptier_host_gets_the_primary(zones, per_host, order):
    top = on_hosts(zones, per_host, order, replicas=1)
    places = place_nodes(top).places
    per_primary_host = Counter(node.host for node in top.nodes if places[node.name].role == "primary")
    assert set(per_primary_host.values()) == {1}


@pytest.mark.parametrize(
    ("top", "expected"),
    [
        (on_hosts(1, 9, replicas=2), "adg beh cfi"),
        (on_hosts(1, 11, replicas=2), "adgj behk cfi"),
        (on_hosts(9, 1, replicas=2), "adg beh cfi"),
        (on_hosts(8, 1, replicas=1), "ae bf cg dh"),
        (on_hosts(2, 3, "by host", replicas=1), "ae bf dc"),
        (on_hosts(3, 2, "by host", replicas=1), "af cb ed"),
        (on_hosts(3, 2, "by port", replicas=1), "af bd ce"),
        (on_hosts(3, 3, "by host", replicas=1), "aei bh dc gf"),
        (on_hosts(4, 2, "by host", replicas=1), "ad cb eh gf"),
        (on_hosts(3, 4, "by host", replicas=1), "al bk ec fd ih jg"),
        (on_hosts(3, 4, "by port", replicas=1), "ah bg cj di el fk"),
        (on_hosts(5, 2, "by host", replicas=1), "aj cb eh gf id"),
    ],
)
def test_the_plans_that_users_tests_rely_on_stay_the_same(top, expected):
    assert lettered(top) == expected


@pytest.mark.parametrize(
    ("zones", "current", "replicas", "expected"),
    [
        # A second replica for each shard goes to the zone that the shard lacks.
        ("x y z y z x x y z", "ad be cf", 2, "adi beg cfh"),
        # Also after failovers.
        ("x y z y z x x y z", "da eb fc", 2, "dai ebg fch"),
        # A spare node goes to the shard that is all in one zone.
        ("x y z y z z x", "ad be cf", 1, "ad be cfg"),
    ],
)
def test_a_joining_replica_keeps_away_from_the_existing_ones(zones, current, replicas, expected):
    assert lettered(zoned(zones, replicas=replicas), running(current)) == expected


def test_a_free_replica_keeps_away_from_the_pinned_ones():
    top = zoned("x y z y z x x y z", replicas=2)
    pins = {"d": "a", "e": "b", "f": "c"}
    nodes = tuple(node._replace(replica_of=pins.get(node.name)) for node in top.nodes)
    assert lettered(top._replace(nodes=nodes)) == "adi beg cfh"


def zones_spanned(top, primary_of):
    return sum(len({node.zone for node in shard}) for shard in shards_of(top, primary_of))


def test_joining_replicas_rarely_miss_the_best_of_all_combinations():
    """Swaps between two shards miss a layout that takes three shards to reach."""
    dice = random.Random(0)
    missed = 0
    for _ in range(300):
        top = zoned(" ".join(dice.choices("wxyz", k=9)), replicas=2)
        current = running("ad be cf")
        planned = place_nodes(top, current).primary_of
        options = [planned | dict(zip("ghi", order, strict=True)) for order in product("abc", repeat=3)]
        even = [option for option in options if set(Counter(option.values()).values()) == {2}]
        missed += zones_spanned(top, planned) < max(zones_spanned(top, option) for option in even)
    assert missed < 300 * 0.02


def test_an_interrupted_run_continues_with_the_same_layout():
    dice = random.Random(0)
    for label, top in regular_layouts(2, most_nodes=12):
        places = place_nodes(top).places
        done = {name: place for name, place in places.items() if place.slots or dice.random() < 0.5}
        assert place_nodes(top, done).places == places, label


def older_on(top, host_count):
    """Each node's RDB format, if the first hosts run Redis 7.0 and the others 7.4."""
    older = sorted({node.host for node in top.nodes})[:host_count]
    return {node.name: 10 if node.host in older else 12 for node in top.nodes}


def fatal_hosts(top, placement):
    """The hosts whose loss stops the cluster: they have a whole shard, or half of the primaries."""
    shards = shards_of(top, placement.primary_of)
    with_shard = {shard[0].host for shard in shards if len({node.host for node in shard}) == 1}
    primaries = Counter(node.host for node in top.nodes if node.name not in placement.primary_of)
    return with_shard | {host for host, count in primaries.items() if 2 * count >= len(shards)}


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(
    ("hosts", "older", "replicas"), [(4, 2, 2), (4, 2, 3), (6, 2, 2), (6, 3, 2), (4, 2, 1)]
)
def test_with_mixed_versions_the_cluster_survives_the_loss_of_any_host(hosts, older, replicas, order):
    top = on_hosts(hosts, 1 + replicas, order, replicas=replicas)
    formats = older_on(top, older)
    placement = place_nodes(top, formats=formats)
    assert fatal_hosts(top, placement) == set()
    assert all(formats[name] >= formats[primary] for name, primary in placement.primary_of.items())


@pytest.mark.parametrize("order", ORDERS)
def test_a_cluster_that_grows_onto_newer_hosts_gets_primaries_there(order):
    top = on_hosts(4, 3, order, replicas=2)
    formats = older_on(top, 2)
    before = top._replace(nodes=tuple(node for node in top.nodes if formats[node.name] == 10))
    assert fatal_hosts(top, place_nodes(top, place_nodes(before).places, formats)) == set()


@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize("most_nodes", [12, pytest.param(24, marks=pytest.mark.slow)])
def test_mixed_versions_never_confine_a_shard_to_a_host_for_the_sake_of_the_primaries(replicas, most_nodes):
    for label, top in regular_layouts(replicas, most_nodes):
        for older in (1, 2):
            shards = shards_of(top, place_nodes(top, formats=older_on(top, older)).primary_of)
            assert all(len({node.host for node in shard}) > 1 for shard in shards), label
