"""Which failures are waited out, and for how long. The clock is virtual."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.errors import Lasting, NodeFailed, node_problem
from clusterboot.wire.ask import now
from clusterboot.wire.outages import NO_TROUBLE, STALLS, STALLS_AND_RESETS, Outages


async def outlasted(outages, causes, codes, *, lasts, attempt_seconds=0.0, **fields):
    """Fail with each code in turn, the last one repeatedly. Return the outcome, its time, and the notes."""
    start, notes, codes = now(), [], list(codes)

    async def attempt():
        if now() - start >= lasts:
            return "answered"
        await asyncio.sleep(attempt_seconds)
        code = codes.pop(0) if len(codes) > 1 else codes[0]
        raise NodeFailed(node_problem(code, "a fails.", "a", **fields))

    with outages.waiting_out(causes, notes.append):
        try:
            outcome = await outages.outlast("a", attempt)
        except NodeFailed as failed:
            outcome = failed.problems[0].code
    return outcome, now() - start, notes


def needing(*names):
    outages = Outages()
    outages.depend_on(names)
    return outages


@pytest.mark.parametrize("lasts", [1, 58])
async def test_a_request_succeeds_soon_after_the_trouble_has_passed(lasts):
    codes = ["connection-lost", "connection-refused"]
    outcome, seconds, notes = await outlasted(needing("a"), STALLS_AND_RESETS, codes, lasts=lasts)
    assert outcome == "answered"
    assert lasts <= seconds <= 1.1 * lasts
    assert (list(notes[0]), notes[-1]) == (["a"], {})


@pytest.mark.parametrize(
    ("codes", "attempt_seconds"), [(["connection-lost", "connection-refused"], 0), (["not-answering"], 60)]
)
async def test_a_node_is_given_up_after_a_minute_and_only_once(codes, attempt_seconds):
    outages = needing("a")
    outcome, seconds, _ = await outlasted(
        outages, STALLS_AND_RESETS, codes, lasts=1000, attempt_seconds=attempt_seconds
    )
    assert outcome == codes[0]
    assert 60 <= seconds <= 62
    assert await outlasted(outages, STALLS_AND_RESETS, codes, lasts=1) == (codes[0], 0, [])


@pytest.mark.parametrize(
    ("needed", "causes", "code", "fields"),
    [
        ("b", STALLS_AND_RESETS, "connection-lost", {}),
        ("a", STALLS, "connection-lost", {}),
        ("a", NO_TROUBLE, "busy", {}),
        ("a", STALLS_AND_RESETS, "wrong-password", {}),
        ("a", STALLS_AND_RESETS, "loading", {}),
        ("a", STALLS_AND_RESETS, "connection-lost", {"lasting": Lasting.UNTIL_FIXED}),
    ],
)
async def test_anything_else_fails_at_once(needed, causes, code, fields):
    assert await outlasted(needing(needed), causes, [code], lasts=1, **fields) == (code, 0, [])
