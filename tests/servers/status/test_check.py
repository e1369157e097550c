"""The health check of docs/monitor.md, word for word: as a monitor runs it, and as cron does."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

import clusterboot
from clusterboot.core.control.lock import cluster_lock
from clusterboot.core.observe.look import look_at
from clusterboot.errors import node_problem
from tests.clients.load import Data
from tests.docs.pages import PAGES, blocks
from tests.harness.asking import asking
from tests.harness.cli import environment, program
from tests.harness.ready import wait_ready
from tests.harness.resp import Connection
from tests.harness.servers import free_ports
from tests.servers.pool import run


class Monitor:
    def __init__(self, nodes):
        self.nodes = nodes
        self.file = nodes.file(replicas=1)
        program(nodes.folder / "bin/clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
        nodes.ready_up(self.file)
        Data(300).fill(nodes.addresses[0])
        for primary in range(3):
            nodes.wait_replicated(primary)

    def _shell(self, line):
        env = environment() | {"PATH": f"{self.nodes.folder / 'bin'}:{os.environ['PATH']}"}
        script = line.replace("/etc/clusterboot/orders.yaml", str(self.file))
        done = subprocess.run(["sh", "-c", script], env=env, capture_output=True, text=True, timeout=120)
        assert done.stderr == ""
        return done.returncode, done.stdout

    def check(self):
        status, output = self._shell(blocks(PAGES["monitor"], "sh")[1])
        [line] = output.splitlines()
        return status, line

    def cron(self):
        [crontab] = [block for block in blocks(PAGES["monitor"], "text") if "*/5" in block]
        return self._shell(crontab.partition(" root ")[2])

    def assert_reports(self, status, start, code):
        """The check, cron, the JSON and the API agree."""
        level = start.partition(":")[0].lower()
        for actual_status, line in (self.check(), self.cron()):
            assert actual_status == status, line
            assert line.startswith(start)
            assert f"[{code}]" in line
        document = run("status", self.file, "--check", "-o", "json", exit=status).json()
        assert (document["health"], document["exit"], document["ok"]) == (level, status, False)
        assert clusterboot.status(self.file).health == level


def monitored(start, kind):
    # No election starts on its own with this timeout, however long a check takes.
    electable_at_any_time = ("--cluster-replica-validity-factor", "0")
    return Monitor(start(6, kind=kind, node_timeout=300_000, extra=electable_at_any_time))


@pytest.mark.about("growing")
@pytest.mark.every_version
def test_a_dead_replica_is_a_warning_and_a_dead_primary_is_critical_until_the_election(start, server_kind):
    monitor = monitored(start, server_kind)
    nodes = monitor.nodes
    assert monitor.check() == (0, "OK: all slots served")
    assert monitor.cron() == (0, "")

    nodes.servers.kill(5)
    monitor.assert_reports(1, f"WARNING: all slots served; {nodes.addresses[5]} cannot", "connection-refused")
    assert run("status", monitor.file, "-o", "json", exit=5).json()["health"] == "warning"

    nodes.servers.kill(0)
    outage = f"CRITICAL: 5,461 slots not served; {nodes.addresses[0]} cannot"
    monitor.assert_reports(2, outage, "connection-refused")

    for index in range(1, 5):
        nodes.ok(index, "CONFIG", "SET", "cluster-node-timeout", "3000")
    nodes.until(lambda: nodes.ok(3, "ROLE")[0] == "master", "the replica has taken over", 60)
    for index in range(1, 5):
        nodes.until(lambda index=index: "cluster_state:ok" in nodes.ok(index, "CLUSTER", "INFO"), "it serves")
    monitor.assert_reports(1, "WARNING: all slots served; ", "connection-refused")
    table = [line.split() for line in run("status", monitor.file, exit=5).out.splitlines()]
    successor = next(index for index, row in enumerate(table) if row[:2] == [nodes.addresses[3], "primary"])
    assert table[successor + 1] == ["└", nodes.addresses[0], "replaced", "away"]
    assert ["└", nodes.addresses[5], "replica", "away"] in table

    nodes.servers.restart(0)
    nodes.servers.restart(5)
    nodes.configure({"cluster-node-timeout": "3000"})
    run("status", monitor.file, "--wait", "60")
    assert monitor.cron() == (0, "")  # a past failover is no fault


@pytest.mark.about("forming")
@pytest.mark.every_version
def test_a_primary_that_restarted_empty_is_critical_before_and_after_its_replica_syncs(start, server_kind):
    monitor = monitored(start, server_kind)
    nodes = monitor.nodes
    # A wrong password keeps the replica from syncing, however long the checks take.
    nodes.ok(3, "CONFIG", "SET", "masterauth", "wrong")
    nodes.servers.restart(0)
    nodes.until(lambda: "cluster_state:ok" in nodes.ok(0, "CLUSTER", "INFO"), "it serves")
    monitor.assert_reports(2, f"CRITICAL: keys at risk; {nodes.addresses[0]} ", "primary-emptied")

    nodes.ok(3, "CONFIG", "SET", "masterauth", "")
    nodes.until(
        lambda: nodes.why_not_ready() is None and nodes.call(3, "DBSIZE") == 0, "the replica is empty"
    )
    nodes.configure({"save": "3600 1"})  # a cache without persistence would get only a warning
    monitor.assert_reports(2, f"CRITICAL: keys at risk; {nodes.addresses[0]} restarted", "shard-emptied")
    assert run("status", monitor.file, "-q").err == ""


@pytest.mark.about("clusterboot")
def test_two_primaries_are_ok_until_work_is_planned_or_a_replica_dies(start, server_kind):
    nodes = start(4, kind=server_kind)
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    assert run("status", file, "--check").out == "OK: all slots served\n"
    assert run("status", file, "--strict", "-o", "json", exit=6).codes("warnings") == ["few-primaries"]

    def check_beside_the_run():
        assert "[rebalance-running]" in run("status", file, "--check", exit=1).out
        running = "WARNING: all slots served, a 'roll' or 'up --rebalance' is running; "
        nodes.servers.kill(3)
        assert run("status", file, "--check", exit=1).out.startswith(f"{running}{nodes.addresses[3]} cannot")

    async def hold_lock():
        async with asking(nodes.addresses) as (fleet, views), cluster_lock(fleet, views):
            await asyncio.to_thread(check_beside_the_run)

    asyncio.run(hold_lock())
    nodes.until(lambda: "running" not in run("status", file, "--check", exit=1).out, "the run has ended")


@pytest.mark.about("clusterboot")
def test_a_failover_in_the_middle_of_a_look_is_no_outage(start, server_kind, monkeypatch):
    nodes = start(2, kind=server_kind)
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    old_primary, successor = nodes.addresses

    async def look_around_a_failover(fleet, names, **options):
        monkeypatch.undo()
        before = await look_at(fleet, names, **options)
        nodes.ok(1, "CLUSTER", "FAILOVER", "TAKEOVER")
        wait_ready(nodes.addresses)
        after = await look_at(fleet, names, **options)
        torn = after.views.with_views({successor: before.views[successor]})
        assert not torn[old_primary].me.slots | torn[successor].me.slots
        return after._replace(views=torn)

    monkeypatch.setattr("clusterboot.core.status.look_at", look_around_a_failover)
    assert clusterboot.status(file).health == "warning"


@pytest.mark.about("clusterboot")
def test_a_primary_that_returns_during_a_look_is_not_another_cluster(start, server_kind, monkeypatch):
    nodes = start(2, kind=server_kind)
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    nodes.ok(0, "SET", "finished", "job")
    nodes.wait_replicated(0)
    nodes.ok(1, "CONFIG", "SET", "masterauth", "wrong")
    nodes.ok(1, "CLIENT", "KILL", "TYPE", "master")
    nodes.ok(0, "DEL", "finished")
    nodes.ok(0, "SET", "queued", "job")
    primary, replica = nodes.addresses

    async def look_too_early(fleet, names, **options):
        monkeypatch.undo()
        look = await look_at(fleet, [replica], **options)
        return look._replace(away={primary: node_problem("connection-refused", "it is down.", primary)})

    monkeypatch.setattr("clusterboot.core.status.look_at", look_too_early)
    assert "clusters-merged" not in [problem.code for problem in clusterboot.status(file).reasons]


@pytest.mark.about("growing")
def test_the_check_warns_before_a_primary_is_full_unless_it_evicts(start, server_kind):
    node = start(1, kind=server_kind, slowlog=False)
    file = node.file()
    node.ready_up(file)
    node.ok(0, "SETRANGE", "big", 30_000_000, "x")
    used = int(node.info(0, "memory")["used_memory"])
    node.configure({"maxmemory": str(used * 100 // 95), "maxmemory-policy": "volatile-lru"})
    assert "[memory-low]" in run("status", file, "--check", exit=1).out
    node.ok(0, "EXPIRE", "big", 3600)
    run("status", file, "--check")

    node.configure({"maxmemory-policy": "noeviction", "maxmemory": str(used // 2)})
    assert "[writes-refused]" in run("status", file, "--check", exit=2).out
    assert run("status", file, exit=4).out.count("  no writes\n") == 1, "its row"
    node.configure({"maxmemory": str(used * 2)})  # as both hints say
    run("status", file, "--check")


@pytest.mark.about("forming")
def test_the_check_warns_before_a_node_turns_clients_away(start, server_kind):
    nodes = start(2, kind=server_kind)
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    nodes.ok(0, "CONFIG", "SET", "maxclients", "100")
    with ExitStack() as clients:

        def connect(count):
            for _ in range(count):
                assert clients.enter_context(Connection(nodes.addresses[0])).call("PING") == "PONG"

        connect(80)
        run("status", file, "--check")
        connect(7)  # with the check, the replica and two links of the cluster bus, that makes 91
        assert "[connections-low]" in run("status", file, "--check", exit=1).out
        nodes.ok(0, "CONFIG", "SET", "maxclients", "200")
        run("status", file, "--check")


@pytest.mark.about("clusterboot")
def test_a_cluster_that_cannot_be_reached_is_unknown(start, server_kind):
    monitor = monitored(start, server_kind)
    nodes = monitor.nodes
    for index in range(6):
        nodes.ok(index, "CONFIG", "SET", "requirepass", "a-secret")
    monitor.assert_reports(3, "UNKNOWN: no node can be queried: all 6 reject the login; ", "auth-required")
    for index in range(6):
        nodes.servers.kill(index)
    monitor.assert_reports(
        3, "UNKNOWN: no node can be queried: all 6 refuse connections; ", "connection-refused"
    )


@pytest.mark.parametrize(
    "words",
    [
        "missing.yaml",
        "wrong.yaml",
        "--timeout x",
        "--nonsense",
        "--check=1",
        "--watch",
        "--strict",
        "--log /",
        "ADDRESS",
    ],
)
def test_a_mistake_in_the_check_itself_is_unknown(words, tmp_path):
    (tmp_path / "wrong.yaml").write_text("version: 1\nnodes: [a, b]\n")
    arguments = words.replace("ADDRESS", f"127.0.0.1:{free_ports(1)[0]}").split()
    outcome = run("status", *arguments, "--check", exit=3, cwd=tmp_path)
    [line] = outcome.out.splitlines()
    assert (line.startswith("UNKNOWN: "), outcome.err) == (True, "")
    document = run("status", *arguments, "--check", "-o", "json", exit=3, cwd=tmp_path).json()
    assert (document["health"], document["exit"]) == ("unknown", 3)
