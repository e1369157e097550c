"""Where clusterboot looks for a cluster's members, and what proves that it has found them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe import discovery as module
from clusterboot.core.observe.look import Look
from clusterboot.errors import Exit, NodeFailed, Problem
from clusterboot.topology import Node
from clusterboot.wire.replies import Rejected
from tests.models.world import Server, World


class Places:
    """The servers that answer, by address; `added` has the addresses that were asked, in order.

    `local_address` is where the seed has accepted the connection, if it says so.
    """

    def __init__(self, views: Views, local_address: str = "") -> None:
        self.views = views
        self.local_address = local_address
        self.added: list[str] = []

    def add(self, node: Node) -> None:
        self.added.append(node.name)

    async def ask(self, _name, _command):
        return [f"id=3 laddr={self.local_address} fd=8"]

    async def look_at(self, _: object, names: Iterable[str], *__: object, **___: object) -> Look:
        names = list(names)
        away = {
            name: Problem("connection-refused", f"{name} is away.", exit=Exit.NODE)
            for name in names
            if name not in self.views
        }
        return Look(
            Views({name: replace(self.views[name], name=name) for name in names if name not in away}), away
        )


def discovered(places: Places, monkeypatch: pytest.MonkeyPatch, start: str) -> dict[str, str]:
    """Return the address at which each server was found, by its number; the search begins at `start`."""
    monkeypatch.setattr(module, "look_at", places.look_at)
    host, _, port = start.rpartition(":")
    fleet: Any = places
    answers = asyncio.run(module.discover(Node(start, host, int(port)), fleet, 1.0))
    return {id_.lstrip("0"): str(place) for id_, (place, _) in sorted(answers.items())}


def two() -> World:
    world = World(Server("a", "10.0.0.1", 7001, slots=ALL_SLOTS), Server("b", "10.0.0.2", 7002, primary="a"))
    world.join("a", "b")
    return world


def test_members_are_found_where_the_others_know_them(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = two().views().values()
    places = Places({"balancer:6379": b, "10.0.0.1:7001": a, "10.0.0.2:7002": b})
    assert discovered(places, monkeypatch, "balancer:6379") == {"1": "10.0.0.1:7001", "2": "10.0.0.2:7002"}
    assert places.added == ["10.0.0.2:7002", "10.0.0.1:7001"]


def test_members_are_found_at_their_host_names_or_at_the_given_host(monkeypatch: pytest.MonkeyPatch) -> None:
    world = two()
    a, b = world.views().values()
    b = replace(b, peers=tuple(peer._replace(hostname="b.test" if peer.myself else "") for peer in b.peers))
    a, b = (replace(view, ip="203.0.113.7") for view in (a, b))
    stranger = World(Server("x", id="f" * 40)).view("x")
    places = Places({"nat:7001": a, "10.0.0.1:7001": stranger, "nat:7002": b})
    assert discovered(places, monkeypatch, "nat:7001") == {"1": "nat:7001", "2": "nat:7002"}
    places = Places({"nat:7002": b, "b.test:7002": b, "nat:7001": a})
    assert discovered(places, monkeypatch, "nat:7002") == {"1": "nat:7001", "2": "b.test:7002"}


def test_no_other_server_gets_the_password_at_the_given_host(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = two().views().values()
    places = Places({"10.0.0.1:7001": a, "10.0.0.1:7002": b})
    assert discovered(places, monkeypatch, "10.0.0.1:7001") == {"1": "10.0.0.1:7001"}
    assert places.added == ["10.0.0.1:7001", "10.0.0.2:7002"]


@pytest.mark.parametrize(("has_peer", "asked"), [(True, "10.0.0.1:7001"), (False, "10.0.0.9:7001")])
def test_the_seeds_former_address_is_tried_only_if_no_peer_answers(monkeypatch, has_peer, asked):
    a, b = two().views().values()
    a = replace(a, peers=tuple(peer._replace(ip="10.0.0.9") if peer.myself else peer for peer in a.peers))
    servers = {"moved:7001": a, "10.0.0.1:7001": a, "10.0.0.9:7001": a}
    if has_peer:
        servers["10.0.0.2:7002"] = b
    places = Places(servers, local_address="10.0.0.1:7001")
    assert discovered(places, monkeypatch, "moved:7001")["1"] == asked
    assert ("10.0.0.9:7001" in places.added) == (not has_peer)


def test_a_member_that_only_another_member_knows_is_found_too(monkeypatch: pytest.MonkeyPatch) -> None:
    world = two()
    world.add(Server("c", "10.0.0.3", 7003))
    world["b"].knows |= {"c"}
    a, b, c = world.views().values()
    places = Places({"10.0.0.1:7001": a, "10.0.0.2:7002": b, "10.0.0.3:7003": c})
    assert list(discovered(places, monkeypatch, "10.0.0.1:7001").values()) == list(places.views)


def test_a_seed_that_is_away_or_alone_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(NodeFailed, match="away"):
        discovered(Places({}), monkeypatch, "a:1")
    alone = World(Server("a")).view("a")
    with pytest.raises(NodeFailed, match="is not part of a cluster"):
        discovered(Places({"a:1": alone}), monkeypatch, "a:1")


async def test_each_member_reports_the_address_at_which_it_accepted_the_connection() -> None:
    replies = {
        "a": "id=3 addr=203.0.113.1:50000 laddr=10.0.0.1:6379 fd=8",
        "b": "id=3 addr=[2001:db8::9]:50000 laddr=[fd00::2]:6379 fd=8",
        "c": Rejected("NOPERM", "ops", "CLIENT INFO"),
    }

    class Members:
        async def ask(self, name, _command):
            return [replies[name]]

    world = World(*(Server(name) for name in replies))
    answers = {view.id: (None, view) for view in world.views().values()}
    local_ips = await module.read_local_ips(Members(), answers)
    assert local_ips == {world["a"].id: "10.0.0.1", world["b"].id: "fd00::2"}
