"""Topologies and slot layouts for the tests of placement and planning."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hypothesis import strategies as st

from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.core.plan.placement import Placement
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.topology import Topology
from tests.models.world import node, slots

Owned = dict[str, Slots]


def after(owned: Mapping[str, Slots], steps: Sequence[MoveSlots]) -> Owned:
    """The slot owners after these moves. Each move must start at the slot's owner."""
    owners = dict(owned)
    for step in steps:
        assert step.slots
        assert step.slots - owners[step.node] == NO_SLOTS
        owners[step.node] -= step.slots
        owners[step.peer] |= step.slots
    return owners


@st.composite
def topologies(draw: st.DrawFn, most: int = 12) -> Topology:
    """Valid topologies of up to `most` nodes with every way to spell roles, slots and places."""
    count = draw(st.integers(1, most))
    replicas = draw(st.integers(0, min(3, count - 1)))
    primaries = count // (1 + replicas)
    nodes = [
        node(
            f"n{index}",
            host=f"10.0.0.{draw(st.integers(1, 4))}",
            zone=draw(st.sampled_from([None, "x", "y", "z"])),
            weight=draw(st.sampled_from([1.0, 1.0, 0.3, 2.0, 1e-6])),
        )
        for index in range(count)
    ]
    order = draw(st.permutations(range(count)))
    heads, others = order[:primaries], order[primaries:]
    spelled: dict[int, dict[str, Any]] = {}
    named = heads[: draw(st.integers(0, primaries))]
    cuts = sorted(draw(st.lists(st.integers(0, 16383), min_size=len(named), max_size=len(named))))
    below = 0
    for index, cut in zip(named, cuts, strict=True):
        spelled[index] = {"role": "primary"}
        if len(named) < primaries and draw(st.booleans()):
            # Some primary without explicit slots is left to take the rest.
            spelled[index] |= {"slots": slots(f"{below}-{cut}") if below <= cut else slots("")}
            below = max(below, cut + 1)
    for index in others[: draw(st.integers(0, len(others)))]:
        head = draw(st.sampled_from([None, *named]))
        spelled[index] = {"role": "replica"} if head is None else {"replica_of": f"n{head}"}
    return Topology(
        nodes=tuple(listed._replace(**spelled.get(index, {})) for index, listed in enumerate(nodes)),
        replicas=replicas,
        strategy=draw(st.sampled_from(["star", "chain"])),
        hub=draw(st.sampled_from([None, *(listed.name for listed in nodes)])),
        slots=draw(st.sampled_from(["auto", "auto", "auto", "none"])),
    )


def described(placement: Placement) -> list[str]:
    """One line per node, as in "a 0-8191" or "c > a"."""
    return [
        f"{name} > {spot.primary}" if spot.role == "replica" else f"{name} {spot.slots}".strip()
        for name, spot in placement.places.items()
    ]


def zoned(text: str, **keys: Any) -> Topology:
    """Nodes "a", "b"… in zones, as in "x y x" or with hosts "x/1 x/2"; "-" is no zone."""
    nodes = []
    for index, word in enumerate(text.split()):
        zone, _, host = word.partition("/")
        nodes.append(node(chr(97 + index), zone=None if zone == "-" else zone, host=host or f"h{index}"))
    return Topology(tuple(nodes), **keys)
