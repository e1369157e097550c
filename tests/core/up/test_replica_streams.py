"""A run waits briefly until new replicas get their stream and are listed in CLUSTER SLOTS."""

from __future__ import annotations

from contextlib import asynccontextmanager
from math import inf
from types import SimpleNamespace

import pytest

from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.up.replica_listing import wait_for_listing
from clusterboot.core.up.replica_streams import ReplicaStreams
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Rejected

A, B = "a" * 40, "b" * 40
UNLISTED = [[0, 16383, ["", 1, A]]]
LISTED = [[*UNLISTED[0], ["", 2, B]]]
PRIMARY = {"redis_version": "7.0.15", "role": "master", "master_repl_offset": "0"}
REPLICA = {"redis_version": "7.0.15", "role": "slave", "master_link_status": "up"}
DENIED = Rejected("NOPERM")


def shard(**info: str) -> Views:
    primary = parse_nodes(f"{A} :1@2 myself,master - 0 0 1 connected 0-16383")
    replica = parse_nodes(f"{B} :2@3 myself,slave {A} 0 0 1 connected")
    return Views({"a": View("a", "", primary, PRIMARY | info), "b": View("b", "", replica, REPLICA)})


class Shard:
    """A primary whose stream starts after `late` seconds, or when its replica accepts GETACK."""

    def __init__(self, *, late=0.0, denied=(), slots=LISTED, dead=False):
        self.stream_at = now() + late
        self.denied, self.slots, self.dead = denied, slots, dead
        self.sent = []
        self.distance = 0.0

    async def ask(self, name, *commands, **_options):
        self.sent += [command[0] for command in commands]
        if self.dead:
            raise NodeFailed.of("connection-lost", "It fails.")
        received = 37 if now() >= self.stream_at else 0
        replies = {
            "WAIT": DENIED if "WAIT" in self.denied else 0,
            "CLUSTER": LISTED if name == "a" else self.slots,
            "INFO": f"master_repl_offset:37\nslave_repl_offset:{received}",
        }
        return [replies[command[0]] for command in commands]

    @asynccontextmanager
    async def raw(self, _name):
        async def ask(label, _request, count):
            self.sent.append(label)
            if label in self.denied:
                return [DENIED]
            self.stream_at = now()
            return [b""] * count

        yield SimpleNamespace(ask=ask)


@pytest.mark.parametrize(
    ("facts", "info", "seconds", "waits", "getacks", "answered"),
    [
        ({}, {}, 0, 1, 0, True),
        ({"late": 0.09}, {}, 0.1, 1, 0, True),
        ({"late": 0.9}, {}, 0.14, 1, 1, True),
        ({"late": 0.9, "denied": ["REPLCONF"]}, {}, 0.9, 1, 1, True),
        ({"late": inf, "denied": ["REPLCONF"]}, {}, 1.5, 1, 1, True),
        ({"late": 0.9, "denied": ["WAIT"]}, {}, 0, 1, 0, True),
        ({"dead": True}, {}, 0, 1, 0, False),
        ({"late": 0.9}, {"master_repl_offset": "14"}, 0, 0, 0, True),
        ({"late": 0.9}, {"second_repl_offset": "1"}, 0, 0, 0, True),
        ({"late": 0.9}, {"redis_version": "6.2.14"}, 0, 0, 0, True),
    ],
)
async def test_a_late_stream_is_started_or_awaited(facts, info, seconds, waits, getacks, answered) -> None:
    fleet, views, start = Shard(**facts), shard(**info), now()
    assert await ReplicaStreams(fleet, views).wait(views) == answered
    assert now() - start == pytest.approx(seconds, abs=0.03)
    assert (fleet.sent.count("WAIT"), fleet.sent.count("REPLCONF")) == (waits, getacks)


@pytest.mark.parametrize(
    ("facts", "local", "boosted", "seconds", "answered"),
    [
        ({}, False, True, 0, True),
        ({"slots": UNLISTED}, False, True, 1.5, True),
        ({"slots": UNLISTED}, False, False, 0, True),
        ({"slots": UNLISTED}, True, False, 10, True),
        ({"slots": DENIED}, False, True, 0, True),
        ({"slots": [1, [0, 1, 2, 3, []]]}, False, True, 1.5, True),
        ({"dead": True}, False, True, 0, False),
    ],
)
async def test_the_wait_for_the_listing_is_bounded(facts, local, boosted, seconds, answered) -> None:
    nudged = set()

    async def nudge(names):
        nudged.update(names)

    run = SimpleNamespace(
        views=shard(),
        fleet=Shard(**facts),
        request=SimpleNamespace(local=local),
        boost=SimpleNamespace(nudge=nudge),
    )
    start = now()
    assert await wait_for_listing(run, boosted=boosted) == answered
    assert now() - start == pytest.approx(seconds, abs=0.03)
    assert nudged == ({"b"} if seconds else set())
