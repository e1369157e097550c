"""Which retired servers the stop command is for, and when a server counts as stopped."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.safety.leaving import find_leaving
from clusterboot.core.up.request import StopCommand
from clusterboot.errors import NodeFailed, Problem
from clusterboot.resize.rebalance.stop_servers import RetiredServers, _why_not_stopped
from clusterboot.topology import RetireEntry
from clusterboot.wire.ask import now
from tests.models import virtual_clock
from tests.models.world import Server, World, node, topology


@pytest.mark.parametrize(
    ("state", "separate", "shared"),
    [
        ("member", "xy", "xy"),
        ("reset", "xy", "xy"),
        ("replacement", "x", ""),
        ("connection-refused", "x", "x"),
        *((state, "x", "") for state in ("keys", "slots", "peers", "wrong-password", "not-answering")),
    ],
)
def test_the_command_spares_a_server_that_may_be_in_use(state: str, separate: str, shared: str) -> None:
    """x is a retiring member, and `state` describes the server at the address of y."""
    world = World(*(Server(name, port=port) for port, name in enumerate("axyz", 7001)))
    for name in "ay" if state == "slots" else "a":
        world[name].slots = ALL_SLOTS
    world.join(*("axy" if state == "member" else "ax"))
    world.join(*("yz" if state == "peers" else ""))
    away = {"y": Problem(state, "")} if "-" in state else {}
    retiring = world.views("x" if away else "xy")
    if not away and state != "replacement":
        had_peers = {**retiring["y"].cluster, "cluster_stats_messages_pong_received": "9"}
        retiring = retiring.with_views({"y": replace(retiring["y"], cluster=had_peers)})
    if state == "keys":
        retiring = retiring.with_views({"y": replace(retiring["y"], databases={0: 1})})
    top = topology(
        "a", retire=tuple(RetireEntry(name, None, node(name, port=world[name].port)) for name in "xy")
    )
    members = SimpleNamespace(leaving=find_leaving(top, world.views("a"), retiring, {}, away))
    for argv, due in ((lambda node: [node.name], separate), (lambda node: ["halt"], shared)):
        request = SimpleNamespace(topology=top, stop=StopCommand(argv, str, None))
        assert "".join(RetiredServers(SimpleNamespace(request=request, members=members)).report().due) == due


@pytest.mark.parametrize(
    ("by_second", "state"),
    [
        ("old old connection-lost connection-refused", None),
        ("not-answering connect-timeout", None),
        ("old", "is still running"),
        ("not-answering", "is still running"),
        ("connection-lost old", "is still running"),
        ("old connection-refused new", "was started again"),
    ],
)
def test_a_server_has_stopped_only_if_it_stays_down(by_second: str, state: str | None) -> None:
    async def check() -> str | None:
        start = now()

        async def ask(*_: object) -> list[str]:
            reply = by_second.split()[: int(now() - start) + 1][-1]
            if "-" in reply:
                raise NodeFailed.of(reply, "")
            return [f"run_id:{reply}"]

        return await _why_not_stopped(
            SimpleNamespace(ask=ask), SimpleNamespace(name="x", run_id="old"), start + 10
        )

    assert virtual_clock.run(check()) == state
