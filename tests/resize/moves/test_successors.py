"""When a source's successor gets its open slots, and when its clients may write again."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.resize.moves.successors import Successors
from clusterboot.wire.replies import Command, Reply

REOPEN = ("CLUSTER", "SETSLOT", "7", "MIGRATING", "target")
DELETE = ["UNPAUSE", "outdated", "PAUSE"]  # one request


@pytest.mark.parametrize(
    ("info", "requests"),
    [
        # Redis has no open slots until SETSLOT, so no client may write before it.
        ({"redis_version": "7.0.15"}, [["SETSLOT"], DELETE, ["UNPAUSE"]]),
        # Valkey would run SETSLOT only once the pause is over, which is too late for the DEL.
        ({"valkey_version": "8.1.1"}, [DELETE, ["UNPAUSE", "SETSLOT"]]),
    ],
    ids=["redis", "valkey"],
)
async def test_no_client_writes_before_the_successor_is_prepared(info, requests, monkeypatch) -> None:
    sent: list[list[str]] = []

    async def ask(name: str, *commands: Command) -> list[Reply]:
        if name == "b":
            sent.append([command[1] for command in commands])
        return ["OK", name * 40, "role:master" if name == "b" else "role:slave"]

    def view(name: str, role: str) -> View:
        own_line = parse_nodes(f"{name * 40} 192.0.2.1:1@2 myself,{role} 0 0 1 connected")
        return View(name, "192.0.2.1", tuple(own_line), info=info)

    views = Views(a=view("a", "master -"), b=view("b", f"slave {'a' * 40}"))
    successors = Successors(SimpleNamespace(ask=ask), views, lambda event: None)
    monkeypatch.setattr(successors, "_wait_until_loaded", AsyncMock())
    find_outdated = AsyncMock(return_value={(0, 7): ["outdated"]})
    await successors._wait_for_successor(views["a"], REOPEN, find_outdated=find_outdated)
    assert sent == [["PAUSE", "MYID", "replication"], *requests]
