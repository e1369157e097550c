"""What a target's counters show while keys arrive."""

from __future__ import annotations

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.views import View
from clusterboot.resize.moves.target_losses import TargetLosses


def arrival(*counts: str, evicted: int = 0) -> TargetLosses:
    """An arrival after these replies to INFO, whose values are in the order of the names below."""
    names = (
        "unexpected_error_replies",
        "evicted_keys",
        "used_memory",
        "mem_not_counted_for_evict",
        "maxmemory",
    )
    source, target = View("a", "", (), {"evicted_keys": f"{evicted}"}), View("b", "", ())
    counted = TargetLosses(source, target, Slots.parse("0-9"))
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
def test_a_full_target_is_an_error_unless_the_source_evicts_keys_too(
    counts: tuple[str, ...], message: str
) -> None:
    problem = arrival(*counts).memory_problem
    assert (problem.message if problem else "").startswith(message)
    assert bool(problem) == bool(message)
    assert arrival(*counts, evicted=1).memory_problem is None
