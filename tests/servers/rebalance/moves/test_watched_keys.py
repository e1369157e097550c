"""No key stays watched on a shared connection, because a later transaction would be aborted."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import nullcontext

import pytest

from clusterboot.base.slots import slot_of
from clusterboot.core.nodes.views import Views
from clusterboot.errors import NodeFailed, Refused, UsageError
from clusterboot.resize.moves.conflicting_values import ConflictingValues
from clusterboot.resize.moves.copy_pace import CopyPace
from clusterboot.resize.moves.key_sender import KeySender, WindowState
from clusterboot.wire.ask import PING, ask_atomically
from clusterboot.wire.client import Fleet
from clusterboot.wire.replies import Command, Reply
from tests.harness.asking import with_views
from tests.servers.acl_users import OPS, allow, for_rebalance
from tests.servers.pool import Nodes
from tests.servers.trio import on, send_asking

pytestmark = on("redis62", "valkey91")

KEY = "{0}"


@pytest.fixture
def importing(trio: Nodes) -> Nodes:
    """Node 2 imports the slot of KEY from node 1. The user has the documented rules, which lack UNWATCH."""
    trio.ok(2, "CLUSTER", "SETSLOT", slot_of(KEY), "IMPORTING", trio.id(1))
    allow(trio, for_rebalance(trio.kind))
    return trio


async def assert_unwatched(nodes: Nodes, fleet: Fleet) -> None:
    send_asking(nodes, 2, ("SET", KEY, "changed"))
    assert await ask_atomically(fleet, nodes.addresses[2], PING) == ["PONG"]


@pytest.mark.parametrize("why", ["expired", "disk full", "no DUMP"])
def test_a_key_that_cannot_be_saved_is_unwatched(importing: Nodes, why: str) -> None:
    error = {"disk full": Refused, "no DUMP": NodeFailed}.get(why)
    if why != "expired":
        send_asking(importing, 2, ("SET", KEY, "old"))
    if why == "no DUMP":
        importing.ok(2, "ACL", "SETUSER", OPS["username"], "-dump")

    def keep(value: Mapping[str, object]) -> str:
        raise UsageError.of("state-folder", "the disk is full.")

    async def give_way(fleet: Fleet, views: Views) -> None:
        _, owner, holder = views.values()
        with pytest.raises(error) if error else nullcontext():
            await ConflictingValues(fleet, keep).save_and_remove(holder, owner, 0, KEY)
        await assert_unwatched(importing, fleet)

    with_views(importing.addresses, give_way, **OPS)


@pytest.mark.parametrize("error", [NodeFailed.of("not-answering", "it is silent."), asyncio.CancelledError()])
def test_a_copy_that_cannot_be_withdrawn_is_unwatched(
    importing: Nodes, error: BaseException, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask_source(copy: KeySender, database: int, *commands: Command) -> list[Reply]:
        raise error

    monkeypatch.setattr(KeySender, "_ask", ask_source)

    async def withdraw(fleet: Fleet, views: Views) -> None:
        _, source, target = views.values()
        state, doubles = WindowState(), ConflictingValues(fleet, None)
        with pytest.raises(type(error)):
            await KeySender(
                fleet, source, target, ("", 0), CopyPace({}, {}), state, doubles
            )._delete_target_copy(0, KEY)
        await assert_unwatched(importing, fleet)

    with_views(importing.addresses, withdraw, **OPS)
