"""Placement: what each file produces, and what pins force."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, SLOT_COUNT, union
from clusterboot.core.plan.placement import Place, place_nodes, primary_count
from clusterboot.topology import Topology
from tests.core.plan.samples import described, topologies, zoned
from tests.harness.problem_cases import sections, shown
from tests.models.world import examples, node, sketch, slots

CASES = [
    # One node.
    (sketch("a"), "a 0-16383"),
    # Even split.
    (sketch("a b c"), "a 0-5460, b 5461-10922, c 10923-16383"),
    # One replica each.
    (sketch("a b c d", replicas=1), "a 0-8191, b 8192-16383, c > a, d > b"),
    # More nodes than the shards need. The rest become replicas, spread evenly.
    (sketch("a b c d e", replicas=1), "a 0-8191, b 8192-16383, c > a, d > b, e > a"),
    # Mesh only.
    (sketch("a b", slots="none"), "a, b"),
    # Weights divide the slots.
    (sketch("a*3 b"), "a 0-12287, b 12288-16383"),
    # A weight too small for one slot leaves a primary without any.
    (sketch("a b*1e-6 c"), "a 0-8191, b, c 8192-16383"),
    # Explicit slots are kept, and the other primaries get the rest.
    (sketch("a:100-199,16383 b c"), "a 100-199,16383, b 0-99,200-8241, c 8242-16382"),
    # `slots: none` makes a primary without slots, which may have replicas.
    (sketch("a: b c>a d>b"), "a, b 0-16383, c > a, d > b"),
    # A node that another one replicates is a primary.
    (sketch("a b c>b", replicas=1), "a > b, b 0-16383, c > b"),
    # Explicit roles count, whatever `replicas` says.
    (sketch("a=replica b=primary c=primary"), "a > b, b 0-8191, c 8192-16383"),
    # Primaries go to different zones, and replicas to a different zone than their primary.
    (zoned("x x y y z z", replicas=1), "a 0-5460, b > c, c 5461-10922, d > e, e 10923-16383, f > a"),
    # Within one zone they go to different hosts.
    (zoned("-/1 -/1 -/2 -/2", replicas=1), "a 0-8191, b > c, c 8192-16383, d > a"),
]


@pytest.mark.parametrize(("top", "expected"), CASES)
def test_fresh_nodes_are_placed_as_the_file_says(top: Topology, expected: str) -> None:
    assert ", ".join(described(place_nodes(top))) == expected


SIX = sketch("a b c d e f", replicas=1)
SERVING = "a 0-5460, b 5461-10922, c 10923-16383, d > a, e > b, f > c"
PINNED = [
    # Served slots stay, and only unassigned slots are distributed.
    (sketch("a b c"), "a 0-9999", "a 0-9999, b 10000-10922, c 10923-16383"),
    # Growth by a replica.
    (sketch("a b c d e f g", replicas=1), SERVING, f"{SERVING}, g > a"),
    # Growth by a primary and its replica: the new primary has no slots.
    (sketch("a b c d e f g h", replicas=1), SERVING, f"{SERVING}, g, h > g"),
    # A failover is kept, and a missing replica goes to the new primary.
    (
        *(SIX, "a > d, d 0-5460, b 5461-10922, c 10923-16383"),
        "a > d, b 5461-10922, c 10923-16383, d 0-5460, e > b, f > c",
    ),
    # Unserved slots go to the primary that took over from the planned one.
    (SIX, "a > d, d", "a > d, b 5461-10922, c 10923-16383, d 0-5460, e > b, f > c"),
    # Slots of a shard whose planned primary is in another shard now go to a primary without any.
    (SIX, "a > b, b 5461-10922, c 10923-16383", "a > b, b 5461-10922, c 10923-16383, d 0-5460, e > d, f > c"),
    # A primary that comes back empty replicates the node that took over.
    (sketch("a b c>a d>b"), "c 0-8191, b 8192-16383, d > b", "a > c, b 8192-16383, c 0-8191, d > b"),
    # So do the other replicas that the file gives it.
    (sketch("a b c>a d>a"), "c 0-8191, b 8192-16383", "a > c, b 8192-16383, c 0-8191, d > c"),
    # A primary that the file adds still becomes a primary.
    (
        *(sketch("a b e c>a d>b f>e"), "c 0-8191, b 8192-16383, d > b"),
        "a > c, b 8192-16383, e, c 0-8191, d > b, f > e",
    ),
    # A preference in the file does not make the counts uneven.
    (
        *(sketch("a b c d e f g", replicas=1), "a 0-5460, b 5461-10922, c 10923-16383, f > a, e > b"),
        "a 0-5460, b 5461-10922, c 10923-16383, d > a, e > b, f > a, g > c",
    ),
    # Mesh only: the existing placement is kept.
    (sketch("a b", slots="none"), "a 0-9, b > a", "a 0-9, b > a"),
]


@pytest.mark.parametrize(("top", "pins", "expected"), PINNED)
def test_new_nodes_are_placed_around_existing_ones(top: Topology, pins: str, expected: str) -> None:
    """`pins` use the same format as the result: "a 0-9, b > a"."""
    spots = {}
    for text in pins.split(", "):
        name, sign, primary = text.partition(" > ")
        name, _, served = (name if sign else text).partition(" ")
        spots[name] = Place("replica", primary) if sign else Place("primary", None, slots(served))
    assert ", ".join(described(place_nodes(top, spots))) == expected


@examples(300)
@given(topologies())
def test_every_placement_keeps_the_rules(top: Topology) -> None:
    placement = place_nodes(top)
    assert placement == place_nodes(top._replace()), "the same file gives the same placement"
    assert list(placement.places) == [listed.name for listed in top.nodes]
    if top.slots == "none":
        return
    spots = placement.places
    primaries = [name for name, spot in spots.items() if spot.role == "primary"]
    assert len(primaries) == primary_count(top)
    assert placement.slots == ALL_SLOTS
    assert sum(len(spot.slots) for spot in spots.values()) == SLOT_COUNT, "no slot has two owners"
    for listed in top.nodes:
        spot = spots[listed.name]
        assert listed.slots is None or spot.slots == listed.slots
        assert listed.replica_of is None or spot.primary == listed.replica_of
        assert listed.role is None or spot.role == listed.role
        assert spot.role == "primary" or spots[spot.primary or ""].role == "primary"
    automatic = [listed for listed in top.nodes if listed.name in primaries and listed.slots is None]
    rest = len(ALL_SLOTS - union(listed.slots for listed in top.nodes if listed.slots))
    weights = sum(listed.weight for listed in automatic)
    for listed in automatic:
        assert abs(len(spots[listed.name].slots) - rest * listed.weight / weights) <= 1
    fixed = Counter(listed.replica_of for listed in top.nodes if listed.replica_of)
    have = Counter(spot.primary for spot in spots.values() if spot.primary)
    assert dealt_evenly({name: fixed[name] for name in primaries}, have)


def dealt_evenly(before: Mapping[str, int], after: Mapping[str, int]) -> bool:
    """Whether no primary that got a replica has two more than another one."""
    least = min(after[name] for name in before)
    return all(after[name] in (count, least, least + 1) for name, count in before.items())


@examples(150)
@given(topologies(), st.randoms(use_true_random=False))
def test_pins_are_never_changed(top: Topology, chance: random.Random) -> None:
    """Realistic pins: part of the placement, with roles swapped within some shards."""
    if top.slots == "none":
        return
    spots = dict(place_nodes(top).places)
    for name, spot in list(spots.items()):
        if spot.primary is not None and chance.random() < 0.3 and spots[spot.primary].role == "primary":
            former = spot.primary
            spots = {n: Place("replica", name) if s.primary == former else s for n, s in spots.items()}
            spots[name], spots[former] = spots[former], Place("replica", name)
    gone = {name for name, spot in spots.items() if spot.role == "replica" and chance.random() < 0.4}
    pins = {name: spot for name, spot in spots.items() if name not in gone}
    placement = place_nodes(top, pins)
    assert {name: placement.places[name] for name in pins} == pins
    assert placement.slots == ALL_SLOTS
    assert all(placement.places[name].role == "replica" for name in gone)


HERE = Topology(tuple(node(name, host="127.0.0.1") for name in "abcdef"), replicas=1)
WARNED = {
    "three primaries": sketch("a b c"),
    "one primary": sketch("a"),
    "two primaries": sketch("a b"),
    "one node of a mesh": sketch("a", slots="none"),
    "replicas on the hosts of their primaries": sketch("a b c d e f", replicas=1),
    "replicas on this host": HERE,
    "a replica in the zone of its primary": zoned("x x x x y y", replicas=1),
    "a tiny weight": sketch("a b c d*1e-6"),
    "no slots as the file says": sketch("a b c d:"),
}


@pytest.mark.parametrize("name", WARNED)
def test_weak_placements_are_warned_about(name: str) -> None:
    assert shown(place_nodes(WARNED[name]).warnings) == sections("placement.txt")[name]
