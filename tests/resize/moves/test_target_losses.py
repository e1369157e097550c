"""What a target's counters show while keys arrive."""

from __future__ import annotations

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.nodes.views import View
from clusterboot.resize.moves.target_losses import TargetLosses


def arrival(*counts, source_used=50, evicted=0, limit=100, policy="allkeys-lru", accept=()) -> TargetLosses:
    """An arrival after these replies to INFO, whose values are in the order of the names below."""
    names = (
        "unexpected_error_replies",
        "evicted_keys",
        "used_memory",
        "mem_not_counted_for_evict",
        "maxmemory",
    )
    cache = {"used_memory": f"{source_used}", "maxmemory": "100", "maxmemory_policy": "allkeys-lru"}
    source = View("a", "", (), {**cache, "evicted_keys": f"{evicted}"}, databases={0: 10})
    target = View("b", "", (), {"maxmemory_policy": policy, "maxmemory": f"{limit}"})
    counted = TargetLosses(source, target, Slots.parse("0-9"), Acceptance(frozenset(accept)))
    for values in counts:
        fields = zip(names, values.split(), strict=False)
        counted.update("".join(f"{name}:{value}\r\n" for name, value in fields))
    return counted


@pytest.mark.parametrize(
    ("counts", "refused"),
    [
        (("5", "5"), 0),
        (("5", "7", "7", "8"), 3),
        (("5", "2"), 2),  # CONFIG RESETSTAT in between
        (("", ""), 0),  # refused, or unknown
    ],
)
def test_refused_commands_are_counted_after_the_first_reply(counts: tuple[str, ...], refused: int) -> None:
    counted = arrival(*counts)
    lost, safe = counted.rejection_problem(moved=True), counted.rejection_problem(moved=False)
    assert (lost is None) == (safe is None) == (not refused)
    if lost and safe:
        assert lost.message == (
            f"b rejected {refused} of the commands that moved slots 0-9 from a. The keys are lost because "
            "a has already deleted them."
        )
        assert safe.message == (
            f"b rejected {refused} of the commands that moved slots 0-9 from a. "
            "The move was canceled in time, so a still has all its keys."
        )


@pytest.mark.parametrize(
    ("counts", "message"),
    [
        (("0 4 90 0 100", "0 4 99 0 100"), ""),
        (("0 4 90 0 100", "0 6 99 0 100"), "b reached its maxmemory and evicted 2 of its keys while"),
        (("0 4 90 0 100", "0 4 101 0 100", "0 4 90 0 100"), "b reached its maxmemory while"),
        (("0 4 90 0 100", "0 4 101 5 100"), ""),  # data that replicas have not received yet does not count
        (("0 4 90 0 0", "0 4 900 0 0"), ""),
    ],
)
def test_a_full_target_is_an_error_unless_evictions_are_expected(counts, message):
    problems = arrival(*counts).memory_problems()
    assert [problem.message[: len(message)] for problem in problems] == [message] * bool(message)
    assert len(arrival(*counts, source_used=99, limit=60).memory_problems()) == len(problems)
    for expected in ({"source_used": 99}, {"evicted": 7, "limit": 60}, {"accept": ["too-little-memory"]}):
        assert arrival(*counts, **expected).memory_problems() == []
        assert len(arrival(*counts, **expected, policy="noeviction").memory_problems()) == len(problems)
