"""A look tries the address for clients only of a node that most of its peers cannot reach."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from types import SimpleNamespace

import pytest

from clusterboot.core.observe.reachable import find_misdirected
from clusterboot.topology import Node
from tests.core.goal.live_clusters import running


@pytest.mark.parametrize(
    ("host", "listens", "is_reached_there", "is_misdirected"),
    [
        pytest.param("127.0.0.1", False, False, True, id="nothing is there"),
        pytest.param("127.0.0.1", True, False, False, id="it works for clients"),
        pytest.param("127.0.0.1", False, True, False, id="clusterboot has just used it"),
        pytest.param("db..example", True, False, True, id="a malformed hostname"),
    ],
)
def test_clients_are_misdirected_only_if_another_address_fails(
    host, listens, is_reached_there, is_misdirected
):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if listens:
            server.listen()
        world = running(2, 0)
        world["p1"].ip, world["p1"].port = host, server.getsockname()[1]
        views = world.views()
        views = views.with_views({"p2": replace(views["p2"], overdue_pongs=frozenset({world["p1"].id}))})
        node = Node("p1", host, world["p1"].port if is_reached_there else 1)
        fleet = SimpleNamespace(node=lambda name: node, distance=0.0)
        views = asyncio.run(find_misdirected(fleet, views, until=None))
    assert bool(views["p2"].misdirected) == is_misdirected
