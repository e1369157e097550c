"""A run waits for a replica as long as that replica makes progress, however much data it has to get."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.core.control.replica_wait import wait_for_replicas
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.look import Look
from clusterboot.core.plan.steps import Failover
from clusterboot.errors import NodeFailed
from clusterboot.resize.rebalance import role_changes
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Command, Rejected, Reply, loading_problem

SLOW_SECONDS = 130  # longer than every fixed limit
OFFSET = 10**9
IN_SYNC = f"master_link_status:up\nslave_repl_offset:{OFFSET}"
DOWN = "master_link_status:down\nmaster_sync_in_progress:1"
# What a replica reports after a given number of seconds.
STATES: dict[str, Callable[[int], str]] = {
    "receives": lambda seconds: f"{DOWN}\nmaster_sync_read_bytes:{seconds}",
    "loads": lambda seconds: f"{DOWN}\nloading_loaded_bytes:{seconds}",
    "waits for the save": lambda seconds: DOWN,
    "catches up": lambda seconds: f"master_link_status:up\nslave_repl_offset:{seconds}",
    "is stuck": lambda seconds: f"{DOWN}\nmaster_sync_read_bytes:1",
    "starts over": lambda seconds: f"{DOWN}\nmaster_sync_read_bytes:{seconds % 9}",
    "falls behind": lambda seconds: f"master_link_status:up\nslave_repl_offset:{seconds}",
}


def shard(primary: str) -> Views:
    """Return the views of a, b and c. The `primary` has many keys."""

    def view(name: str) -> View:
        lines = []
        for other in "abc":
            myself = "myself," if other == name else ""
            role = "master -" if other == primary else f"slave {primary * 40}"
            lines.append(f"{other * 40} 192.0.2.1:1@2 {myself}{role} 0 0 1 connected")
        info = {"role": "master" if name == primary else "slave", "master_link_status": "up"}
        return View(name, "192.0.2.1", tuple(parse_nodes("\n".join(lines))), info=info, databases={0: 999})

    return Views({name: view(name) for name in "abc"})


BEFORE, AFTER = shard("a"), shard("b")


class Shard:
    """Three nodes that take a second for each reply. The replica `slow` is in `state` for SLOW_SECONDS."""

    def __init__(self, slow: str, state: str) -> None:
        self.slow, self.state, self.start = slow, state, now()
        self.primary = "a"

    @property
    def is_done(self) -> bool:
        return now() - self.start >= SLOW_SECONDS

    async def ask(self, name: str, *commands: Command) -> list[Reply]:
        await asyncio.sleep(1)
        seconds = int(now() - self.start)
        if commands[0][0] != "INFO":
            return [Rejected("LOADING")]
        if name == self.primary:
            offset = OFFSET + 2 * seconds if self.state == "falls behind" else OFFSET
            info = f"role:master\nmaster_repl_offset:{offset}\ndb0:keys=999"
            if self.state == "waits for the save":
                info += f"\nrdb_bgsave_in_progress:1\ncurrent_save_keys_processed:{seconds}"
        elif name == self.slow and not self.is_done:
            info = f"role:slave\n{STATES[self.state](seconds)}"
        else:
            info = f"role:slave\n{IN_SYNC}"
        return [info] * len(commands)


async def fail_over(nodes: Shard, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Have b take over from a, and return what the run reported."""
    reported: list[str] = []

    async def take_over(*_: object) -> None:
        nodes.primary = "b"

    async def look_at(*_: object) -> Look:
        return Look(AFTER, away={} if nodes.is_done else {nodes.slow: loading_problem(nodes.slow)})

    monkeypatch.setattr(role_changes, "look_at", look_at)
    monkeypatch.setattr(role_changes, "_failover_delay", AsyncMock(return_value=(0, "")))
    actor = Mock(send=take_over, unreachable={})
    await role_changes.fail_over(nodes, actor, Failover("b", "a"), BEFORE, reported.append)
    return reported


@pytest.mark.parametrize(
    ("slow", "state"),
    [("b", "receives"), ("b", "catches up"), ("a", "waits for the save"), ("c", "loads")],
)
async def test_a_failover_and_its_run_wait_for_progress(slow, state, monkeypatch) -> None:
    nodes = Shard(slow, state)
    async with Deadline(60, bounded=False).enforced():
        [reported] = await fail_over(nodes, monkeypatch)
    assert nodes.is_done
    assert reported.startswith(f"waiting, because {slow} is ")


@pytest.mark.parametrize(
    ("slow", "state", "message"),
    [
        ("b", "is stuck", "10 s without progress: b is not in sync with a."),
        ("b", "falls behind", "10 s without progress: b is 10000000.. bytes behind a."),
        ("a", "starts over", "90 s without progress: a is still loading its data."),
    ],
)
async def test_a_failover_gives_up_without_progress(slow, state, message, monkeypatch) -> None:
    with pytest.raises(NodeFailed, match=f"gave up waiting after {message}"):
        await fail_over(Shard(slow, state), monkeypatch)


async def test_a_move_waits_for_a_full_sync_from_a_target_that_began_empty() -> None:
    nodes = Shard("b", "waits for the save")
    async with Deadline(60, bounded=False).enforced():
        await wait_for_replicas(nodes, replace(BEFORE["a"], databases={}), BEFORE)
    assert nodes.is_done


async def test_a_move_gives_up_on_a_full_sync_without_progress() -> None:
    with pytest.raises(NodeFailed, match="b has made no progress replicating its primary a for 10 s"):
        await wait_for_replicas(Shard("b", "is stuck"), BEFORE["a"], BEFORE)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("new", "new does not yet know that old has become its replica"),
        ("old", "old has not yet become a replica of new"),
        ("other", "other does not yet know that new took over from old"),
    ],
)
def test_each_node_that_lags_behind_a_failover_is_described_in_its_own_role(name, reason):
    assert role_changes._missing_news(name, Failover("new", "old")) == reason
