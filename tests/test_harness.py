"""The harness itself: if its probes could not fail, every other test would be worthless."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.harness.cli import ROOT, Outcome, clusterboot, environment, runs
from tests.harness.marked import wait_until
from tests.harness.ready import wait_ready, why_not_ready
from tests.harness.resp import Error
from tests.harness.servers import Servers

Start = Callable[..., Servers]


def test_a_cluster_made_by_hand_is_ready_and_what_it_lacks_is_named(any_server: str, servers: Start) -> None:
    # Skip the delay before a replica's first sync, which is 5 s by default since Redis 7.0.
    three = servers(any_server, 3, node_timeout=1000, extra=["--repl-diskless-sync-delay", "0"])
    assert "lists 1 nodes" in (why_not_ready(three.addresses) or "")
    for index in (1, 2):
        assert three.call(0, "CLUSTER", "MEET", "127.0.0.1", three.ports[index]) == "OK"
    wait_ready(three.addresses, mesh_only=True)
    assert why_not_ready(three.addresses) == "0 of 16384 slots are covered"

    assert three.call(0, "CLUSTER", "ADDSLOTS", *range(8192)) == "OK"
    assert three.call(1, "CLUSTER", "ADDSLOTS", *range(8192, 16384)) == "OK"
    assert three.call(2, "CLUSTER", "REPLICATE", three.call(0, "CLUSTER", "MYID")) == "OK"
    wait_ready(three.addresses)

    three.stop(1)
    assert three.addresses[1] in (why_not_ready(three.addresses, timeout=0.2) or "")
    three.cont(1)
    wait_ready(three.addresses)
    three.kill(2)
    assert three.addresses[2] in (why_not_ready(three.addresses) or "")
    three.restart(2)
    wait_ready(three.addresses)


def test_changing_lists_commands_that_change_a_cluster_but_no_probes(any_server: str, servers: Start) -> None:
    server = servers(any_server, 1, password="s3cret")
    assert "NOAUTH" in (why_not_ready(server.addresses) or "")
    assert "0 of 16384" in (why_not_ready(server.addresses, password="s3cret") or "")
    refused = server.call(0, "CLUSTER", "REPLICATE", "x")
    assert isinstance(refused, Error)
    assert "Unknown node" in refused
    changes = ("CLUSTER SET-CONFIG-EPOCH 3", "CONFIG SET cluster-node-timeout 900", "CLUSTER ADDSLOTS 1 2")
    for command in ("CLUSTER NODES", "CLUSTER MEET x 0", "INFO", *changes, "CONFIG GET port"):
        server.call(0, *command.lower().split())
    assert [" ".join(words) for words in server.changing(0)] == [*changes]
    assert len(server.changing(0, probes=True)) == 5
    server.reset_slowlog()
    assert server.changing(0) == []
    with pytest.raises(RuntimeError, match="in use"):
        servers(any_server, 1, ports=server.ports)


def test_servers_die_with_a_killed_test_run(any_server: str) -> None:
    script = (
        "import sys, time\n"
        "from tests.harness.servers import Servers\n"
        f"with Servers({any_server!r}, 2) as servers:\n"
        "    print(*(p.pid for p in servers.processes), servers.folder, flush=True)\n"
        "    time.sleep(60)\n"
    )
    words = [sys.executable, "-c", script]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=environment()) as run:
        *pids, folder = run.stdout.readline().split()
        run.send_signal(signal.SIGKILL)
    wait_until(lambda: not any(runs(int(pid)) for pid in pids), "the servers are gone")
    wait_until(lambda: not Path(folder).exists(), "and so is their folder")


def test_two_documents_on_stdout_are_not_json() -> None:
    with pytest.raises(AssertionError, match="exactly one JSON document"):
        Outcome(("ls",), 0, "{}\n{}\n", "").json()
    assert Outcome(("ls",), 0, '{"a": 1}\n', "").json() == {"a": 1}


@pytest.mark.slow
@pytest.mark.parametrize("words", [("plan", "topologies/local.yaml"), ("validate", "/nope", "-o", "json")])
def test_a_forked_command_has_the_same_outcome_as_a_started_command(words: tuple[str, ...]) -> None:
    started = clusterboot(*words, env={"PYTHONPATH": str(ROOT)}, cwd=ROOT)
    assert clusterboot(*words, cwd=ROOT) == started
