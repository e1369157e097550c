"""The wait for replicas in CLUSTER SLOTS is short, and optional."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.steps import Plan, Replicate
from clusterboot.core.up.replica_listing import ReplicaListing
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Rejected
from tests.models import virtual_clock

A, B = "a" * 40, "b" * 40
UNLISTED = [[0, 16383, ["", 1, A]]]
LISTED = [[*UNLISTED[0], ["", 2, B]]]
INFO = {"redis_version": "7.4.0", "role": "master", "master_repl_offset": "0", "connected_slaves": "1"}


async def wait(*, slots=UNLISTED, acks=1, info=(), local=False, boosted=True, remaining=60):
    """Return the seconds waited, the number of WAITs, and the result. `slots` is the replica's reply."""
    sent = []

    async def ask(name, command):
        sent.append(command[0])
        if slots is None:
            raise NodeFailed.of("connection-lost", "It fails.")
        return [acks if command[0] == "WAIT" else LISTED if name == "a" else slots]

    primary = parse_nodes(f"{A} :1@2 myself,master - 0 0 1 connected 0-16383")
    replica = parse_nodes(f"{B} :2@3 myself,slave {A} 0 0 1 connected")
    run = SimpleNamespace(
        views=Views({"a": View("a", "", primary, INFO | dict(info)), "b": View("b", "", replica)}),
        fleet=SimpleNamespace(ask=ask),
        request=SimpleNamespace(local=local),
        deadline=SimpleNamespace(remaining=lambda: remaining),
        mesh_only=False,
    )
    listing, start = ReplicaListing(run, SimpleNamespace(plan=Plan((), 1))), now()
    answered = await listing.wait(boosted=boosted)
    assert await listing.wait(boosted=boosted), "there is no second attempt"
    return round(now() - start, 2), sent.count("WAIT"), answered


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"slots": LISTED}, (0, 1, True)),
        ({}, (1.5, 1, True)),
        ({"boosted": False}, (0, 1, True)),
        ({"boosted": False, "local": True}, (10, 1, True)),
        ({"info": {"redis_version": "7.0.15"}}, (0.15, 1, True)),
        ({"remaining": 1}, (0.5, 1, True)),
        ({"acks": Rejected("NOPERM")}, (0, 1, True)),
        ({"slots": Rejected("NOPERM")}, (0, 1, True)),
        ({"slots": [1, [0, 1, 2, 3, []]]}, (1.5, 1, True)),
        ({"slots": None}, (0, 1, False)),
        ({"slots": LISTED, "info": {"master_repl_offset": "14"}}, (0, 0, True)),
        ({"slots": LISTED, "info": {"second_repl_offset": "1"}}, (0, 0, True)),
    ],
)
def test_the_wait_is_bounded_and_optional(facts: dict, expected: tuple) -> None:
    assert virtual_clock.run(wait(**facts)) == expected


@pytest.mark.parametrize(("late", "waited"), [(0, 0), (0.9, 0.9), (60, 1.5)])
async def test_a_listed_replica_must_also_get_the_stream(late: float, waited: float) -> None:
    """Its offset came with the snapshot. Servers cannot be made to start the stream late."""
    start = now()

    async def ask(name, *commands):
        received = 74 if now() - start >= late else 37
        replies = {
            "WAIT": 0,
            "CLUSTER": LISTED,
            "INFO": f"master_repl_offset:74\nslave_repl_offset:{received}",
        }
        return [replies[command[0]] for command in commands]

    primary = parse_nodes(f"{A} :1@2 myself,master - 0 0 1 connected 0-16383")
    replica = parse_nodes(f"{B} :2@3 myself,slave {A} 0 0 1 connected")
    run = SimpleNamespace(
        views=Views(
            {"a": View("a", "", primary, INFO | {"connected_slaves": "0"}), "b": View("b", "", replica)}
        ),
        fleet=SimpleNamespace(ask=ask),
        request=SimpleNamespace(local=False),
        deadline=SimpleNamespace(remaining=lambda: 60),
        mesh_only=False,
    )
    assert await ReplicaListing(run, SimpleNamespace(plan=Plan((Replicate("b", "a"),), 1))).wait(boosted=True)
    assert now() - start == pytest.approx(waited, abs=0.03)
