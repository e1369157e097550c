"""However a hand-over between two primaries ends, some node serves the slot."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest

from clusterboot.errors import NodeFailed
from clusterboot.resize.moves.claims import clear_stale_flags, give_up_first
from tests.core.up.model import Fleet, play
from tests.models.world import Server, World, slots


def cluster(names, *, hears):
    """Return primaries, of which a has slot 7. They accept SETSLOT, and count MEETs if they can hear."""
    fleet = Fleet(names)
    for node in fleet.nodes.values():
        node.knows = set(names)
    fleet.nodes["a"].slots = {7}

    def answer(name, command):
        if command[:2] == ("CLUSTER", "INFO"):
            meets = sum(sent.command[1] == "MEET" for sent in fleet.sent) if hears else 0
            return f"cluster_stats_messages_meet_received:{meets}\r\n"
        return "OK" if command[1] == "SETSLOT" else None

    fleet.instead = answer
    world = World(*map(Server, names))
    world["a"].slots = slots("7")
    return fleet, world.views()


def hand_over(*, hears, cancelled=None):
    """Return how the hand-over ends, and each SETSLOT as a node, a state and the node that it names."""
    fleet, views = cluster("ab", hears=hears)

    async def claim():
        await fleet.ask("b", ("CLUSTER", "BUMPEPOCH"))
        await fleet.ask("b", ("CLUSTER", "SETSLOT", "7", "NODE", views["b"].id))

    run = play(lambda tell: give_up_first(fleet, views["a"], views["b"], slots("7"), claim), cancelled)
    return run, setslots(fleet, views)


def setslots(fleet, views):
    commands = (sent for sent in fleet.sent if sent.command[1] == "SETSLOT")
    return [f"{sent.node} {sent.command[3]} {views.name_by_id[sent.command[4]]}" for sent in commands]


@pytest.mark.parametrize("cancelled", [None, 0.0005, 1, 2.99])
def test_the_source_takes_the_slot_back_within_seconds_if_the_target_does_not_hear(cancelled):
    run, sent = hand_over(hears=False, cancelled=cancelled)
    assert isinstance(run.ended, asyncio.CancelledError if cancelled else NodeFailed)
    assert sent == ["a NODE b", "a NODE a", "a MIGRATING b"]
    assert run.seconds < 3.1


def test_a_stop_at_any_moment_lets_the_target_claim_the_slot():
    whole, _ = hand_over(hears=True)
    for millisecond in range(round(1000 * whole.seconds)):
        run, sent = hand_over(hears=True, cancelled=(millisecond + 0.5) / 1000)
        assert isinstance(run.ended, asyncio.CancelledError)
        assert sent == ["a NODE b", "b NODE b"]


def test_a_stop_does_not_leave_a_slot_listed_under_the_third_primary():
    fleet, views = cluster("abc", hears=False)
    accept = fleet.instead

    def answer(name, command):
        if command[1] == "SETSLOT":
            fleet.nodes["a"].slots = set()  # as the target lists it from now on
        return accept(name, command)

    fleet.instead = answer
    play(lambda tell: clear_stale_flags(fleet, views["a"], views["b"], views, lambda _: nullcontext()), 1)
    assert setslots(fleet, views) == ["b NODE c", "b NODE a"]
