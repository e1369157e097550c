"""A primary that was dead or frozen comes back in the middle of a move."""

from __future__ import annotations

import os
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from clusterboot.errors import NodeFailed
from clusterboot.events import StepDone
from tests.clients.load import tag
from tests.harness import shards
from tests.harness.asking import failing_rebalance
from tests.harness.cli import launch
from tests.harness.relay import relay
from tests.harness.servers import AOF, Servers
from tests.servers.conftest import Start
from tests.servers.disks import QUICK
from tests.servers.pool import Nodes, finish, read_until
from tests.servers.trio import fill, layout

pytestmark = pytest.mark.about("clusterboot copying")

SOURCE, THIRD = 2, 3
BUMP = rb"\*2\r\n\S+\r\nCLUSTER\r\n\S+\r\nBUMPEPOCH"
CLAIM = rb"SETSLOT\r\n\S+\r\n\d+\r\n\S+\r\nNODE\r\n\S+\r\nTARGET"


@contextmanager
def freezing_relay(nodes: Nodes, index: int) -> Iterator[int]:
    """Yield a port that leads to a node, and freezes it just before it reads a move's CLUSTER BUMPEPOCH."""
    frozen = threading.Event()

    def freeze_once(request: bytes) -> None:
        if re.search(BUMP, request) and not frozen.is_set():
            frozen.set()
            nodes.servers.stop(index)
            os.waitpid(nodes.servers.processes[index].pid, os.WUNTRACED)

    with relay([nodes.ports[index]], freeze_once) as port:
        yield port


class FrozenTarget:
    """Three shards. The target has a replica, and the lower ID, which wins if their epochs are equal."""

    def __init__(self, start: Start, kind: str) -> None:
        # Redis logs a collision of epochs only at this level.
        options = (*QUICK, *AOF, "--loglevel", "verbose")
        self.nodes = start(4, kind=kind, extra=options, node_timeout=4000)
        self.target, self.replica = sorted((0, 1), key=self.nodes.id)

    def topology(self, port: int, moved: str):
        nodes, announced = self.nodes, {"host": "127.0.0.1", "port": self.nodes.ports[self.target]}
        entries = [
            {"name": "target", "port": port, "announce": announced, "slots": f"{moved}10923-16383"},
            {"name": "replica", "port": nodes.ports[self.replica], "replica_of": "target"},
            {"name": "source", "port": nodes.ports[SOURCE], "slots": f"{1 if moved else 0}-5460"},
            {"name": "third", "port": nodes.ports[THIRD], "slots": "5461-10922"},
        ]
        return nodes.file(nodes=[{"host": "127.0.0.1", **entry} for entry in entries])

    @contextmanager
    def elected(self, *, replica_may_bump: bool = True):
        """Yield the run once the replica has taken over from the frozen target, and has accepted a write."""
        nodes = self.nodes
        with freezing_relay(nodes, self.target) as port:
            nodes.ready_up(self.topology(port, ""))
            nodes.ok(THIRD, "CLUSTER", "BUMPEPOCH")
            fill(nodes, SOURCE, range(1), 20)
            nodes.ok(self.target, "SET", "{a}old", "x")
            nodes.wait_replicated(self.target)
            if not replica_may_bump:
                nodes.ok(self.replica, "ACL", "SETUSER", "default", "-cluster|bumpepoch")
            with launch("up", self.topology(port, "0,"), "--rebalance", "-o", "json") as process:
                nodes.until(lambda: nodes.call(self.replica, "SET", "{a}new", "x") == "OK", "it is elected")
                yield process


@pytest.mark.parametrize(
    ("server_kind", "comes_back"),
    [("redis70", Servers.cont), ("valkey80", Servers.cont), ("valkey80", Servers.restart)],
    indirect=["server_kind"],
)
def test_a_target_that_comes_back_does_not_take_its_shard_back(start, server_kind, comes_back) -> None:
    scene = FrozenTarget(start, server_kind)
    nodes = scene.nodes
    with scene.elected() as process:
        read_until(process, process.stderr, "not answering: target")
        # Valkey would claim a slot that its source has given up, with the highest epoch.
        assert bool(shards.open_slots([nodes.addresses[SOURCE]])) == (server_kind == "valkey80")
        comes_back(nodes.servers, scene.target)
        outcome = finish(process, 120)
    assert outcome.exit == 0, outcome
    assert "epoch-not-raised" not in outcome.out
    # Whether the target wins a collision depends on the order in which it reads its sockets.
    assert "configEpoch collision" not in nodes.servers.log(scene.target)
    nodes.until(lambda: [nodes.ok(index, "DBSIZE") for index in (0, 1)] == [22, 22], "both have all keys")


@pytest.mark.parametrize("resumes_late", [False, True])
def test_the_run_fails_if_the_target_has_taken_its_shard_back(start, server_kind, resumes_late) -> None:
    scene = FrozenTarget(start, server_kind)
    with scene.elected(replica_may_bump=False) as process:
        read_until(process, process.stderr, "epoch-not-raised")
        if resumes_late:
            # By then, the replica has imported the slot. So it stays a primary when it loses the shard.
            read_until(process, process.stderr, "not answering: target")
        scene.nodes.servers.cont(scene.target)
        outcome = finish(process, 120)
    assert scene.nodes.ok(scene.target, "GET", "{a}new") is None
    assert (outcome.exit, outcome.named()) == (5, [("writes-lost", "target", "replica")]), outcome
    assert "configEpoch collision" in scene.nodes.servers.log(scene.target)


@contextmanager
def replaced_new_primary(scene: FrozenTarget, frozen_at: bytes):
    """Yield a run whose new primary got slots, froze at a request, and was replaced. Also yield a new key."""
    nodes = scene.nodes
    target_id = nodes.id(scene.target).encode()
    target_address = nodes.addresses[scene.target]
    seen: list[str] = []

    def highest_epoch(index: int) -> str:
        return re.search(r"cluster_current_epoch:(\d+)", nodes.ok(index, "CLUSTER", "INFO"))[1]

    def outrank_target() -> None:
        nodes.until(lambda: target_address in shards.owners(nodes.addresses[THIRD]).values(), "it has slots")
        nodes.ok(THIRD, "CLUSTER", "BUMPEPOCH")
        nodes.until(lambda: len({highest_epoch(index) for index in range(4)}) == 1, "all know the epoch")

    def freeze_in_second_window(request: bytes) -> None:
        request = request.replace(target_id, b"TARGET")
        if not seen and re.search(CLAIM, request):
            seen.append("first claim")
        elif len(seen) == 1 and b"IMPORTING" in request:
            if frozen_at == BUMP:
                outrank_target()  # so that it needs a new epoch again
            seen.append("second window")
        elif len(seen) == 2 and re.search(frozen_at, request):
            seen.append("frozen")
            nodes.servers.stop(scene.target)
            os.waitpid(nodes.servers.processes[scene.target].pid, os.WUNTRACED)

    old = nodes.entries(slots=[None, None, "0-8191", "8192-16383"])[2:]
    nodes.up(nodes.file(nodes=old))
    fill(nodes, SOURCE, range(200), 2000)
    nodes.ok(scene.replica, "ACL", "SETUSER", "default", "-cluster|bumpepoch")
    with relay([nodes.ports[scene.target]], freeze_in_second_window) as port:
        announced = {"host": "127.0.0.1", "port": nodes.ports[scene.target]}
        entries = [
            {"name": "target", "host": "127.0.0.1", "port": port, "announce": announced, "slots": "0-199"},
            {
                "name": "replica",
                "host": "127.0.0.1",
                "port": nodes.ports[scene.replica],
                "replica_of": "target",
            },
            {**old[0], "slots": "200-8191"},
            old[1],
        ]
        with launch("up", nodes.file(nodes=entries), "--rebalance", "-o", "json") as process:
            nodes.until(
                lambda: nodes.ok(scene.replica, "ROLE")[0] == "master" and "frozen" in seen, "it is elected"
            )
            replica = nodes.addresses[scene.replica]
            slot = next(slot for slot, owner in shards.owners(replica).items() if owner == replica)
            key = f"{{{tag(slot).decode()}}}new"
            nodes.until(lambda: nodes.call(scene.replica, "SET", key, "x") == "OK", "it takes writes")
            yield process, key


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_the_run_fails_if_a_new_primary_has_taken_its_shard_back(start, server_kind) -> None:
    scene = FrozenTarget(start, server_kind)
    with replaced_new_primary(scene, frozen_at=BUMP) as (process, key):
        read_until(process, process.stderr, "epoch-not-raised")
        scene.nodes.servers.cont(scene.target)
        outcome = finish(process, 120)
    assert scene.nodes.ok(scene.target, "GET", key) is None
    assert (outcome.exit, outcome.named()) == (5, [("writes-lost", "target", "replica")]), outcome


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_a_new_primary_that_gets_its_slots_back_by_a_move_loses_no_write(start, server_kind) -> None:
    scene = FrozenTarget(start, server_kind)
    nodes = scene.nodes
    with replaced_new_primary(scene, frozen_at=CLAIM) as (process, key):
        read_until(process, process.stderr, "epoch-not-raised")
        nodes.servers.cont(scene.target)
        outcome = finish(process, 120)
    assert (nodes.ok(scene.target, "GET", key), nodes.ok(scene.target, "DBSIZE")) == ("x", 2001)
    assert outcome.exit == 0, outcome


@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
def test_a_dead_primary_is_forgotten_before_a_job_moves_its_former_slots(start, server_kind) -> None:
    nodes = start(4, kind=server_kind, extra=(*QUICK, *AOF), node_timeout=1500)
    nodes.ready_up(layout(nodes, "0-5460", "5461-10922", "10923-16383", 0))
    fill(nodes, 0, range(1), 50)
    nodes.wait_replicated(0)
    dead = nodes.id(0)
    nodes.servers.kill(0)

    def is_replaced(index: int) -> bool:
        return bool(re.search(rf"(?m)^{dead}.*,fail[ ,].*connected$", nodes.ok(index, "CLUSTER", "NODES")))

    nodes.until(lambda: all(map(is_replaced, (1, 2, 3))), "its replica has taken over")
    entries = nodes.entries(slots=[None, "0,5461-10922", "10923-16383", "1-5460"])[1:]
    nodes.ok(1, "DEBUG", "SLOTMIGRATION", "PREVENT-FAILOVER", 1)
    with launch("up", nodes.file(nodes=entries, retire=[dead]), "--rebalance") as process:
        nodes.until(
            lambda: "failover-granted" in str(nodes.ok(3, "CLUSTER", "GETSLOTMIGRATIONS")), "handover"
        )
        nodes.servers.restart(0)
        nodes.until(lambda: nodes.ok(0, "ROLE")[0] == "slave", "it has talked to the members")
        nodes.ok(1, "DEBUG", "SLOTMIGRATION", "PREVENT-FAILOVER", 0)
        outcome = finish(process)
    assert outcome.exit == 0, outcome
    assert nodes.ok(1, "DBSIZE") == 50


@pytest.mark.about("moving")
def test_a_slot_that_loses_its_owner_during_a_run_is_not_assigned(start: Start, server_kind: str) -> None:
    nodes = start(2, kind=server_kind)
    nodes.ready_up(layout(nodes, "0-8000", "8001-16383"))

    def drop_slot(event, task) -> None:
        if isinstance(event, StepDone):
            for index in range(2):
                nodes.ok(index, "CLUSTER", "DELSLOTS", 5)

    file = layout(nodes, "0-7999", "8000-16383")
    error = failing_rebalance(file, NodeFailed, drop_slot)
    assert [problem.code for problem in error.problems] == ["slots-ownerless"]
    assert 5 not in shards.owners(nodes.addresses[0])
    nodes.ready_up(file, "--rebalance")


@pytest.mark.parametrize("server_kind", ["valkey80"], indirect=True)
def test_slots_that_wait_for_a_dead_target_are_finished_once_it_is_retired(start, server_kind) -> None:
    scene = FrozenTarget(start, server_kind)
    nodes = scene.nodes
    ids = [nodes.id(index) for index in range(2)]
    with scene.elected() as process:
        read_until(process, process.stderr, "not answering: target")
        nodes.servers.kill(scene.target)
        process.send_signal(signal.SIGINT)
        finish(process)
        nodes.up(nodes.folder / "topology.yaml", "--rebalance", exit=5)
    assert shards.open_slots([nodes.addresses[SOURCE]]), "it may still come back"
    entries = nodes.entries(slots=["0,10923-16383", "0,10923-16383", "1-5460", "5461-10922"])
    del entries[scene.target]
    nodes.up(nodes.file(nodes=entries, retire=[ids[scene.target]]), "--rebalance")
    assert nodes.ok(scene.replica, "DBSIZE") == 22
    assert shards.open_slots([nodes.addresses[SOURCE]]) == []
