"""clusterboot behind a VPN: it reaches the nodes with TLS and a password, over a round trip of 300 ms."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml
from redis.cluster import RedisCluster

from clusterboot.core.nodes.borrowed import NODE_TIMEOUT
from clusterboot.runner.access import TimeLimits, load_access
from clusterboot.wire import client as wire_client
from clusterboot.wire.ask import PING
from tests.conftest import need
from tests.harness.cli import Outcome, launch
from tests.harness.distance import Distance
from tests.harness.ready import why_not_ready
from tests.harness.tls_servers import TlsServers
from tests.servers.pool import Nodes, finish, read_until, run
from tests.servers.roll.service_manager import Unit

pytestmark = [pytest.mark.server, pytest.mark.long]

PASSWORD = "s3cret"
KEYS = {f"key:{number}": str(number) for number in range(20_000)}


@dataclass
class Far:
    """Six nodes, the slow link to them, and their own timers."""

    servers: TlsServers
    nodes: Nodes
    link: Distance
    timers: list[dict[str, str]]

    def file(self, count: int = 6, **keys: object) -> Path:
        return self.servers.file(self.link.addresses, count=count, **keys)

    def form_nearby(self, count: int = 6, replicas: int = 1) -> None:
        run("up", self.servers.file(count=count, replicas=replicas))
        with self.client() as client:
            client.mset_nonatomic(KEYS)

    def client(self) -> RedisCluster:
        return RedisCluster(
            self.servers.host, self.servers.ports[0], password=PASSWORD, decode_responses=True
        )

    def assert_intact(self, count: int = 6) -> None:
        assert why_not_ready(self.nodes.addresses[:count], password=PASSWORD) is None
        assert self.nodes.all_timers() == self.timers
        with self.client() as client:
            assert client.mget_nonatomic(list(KEYS)) == list(KEYS.values())


@pytest.fixture
def far(tmp_path: Path) -> Iterator[Far]:
    extra = ["--appendonly", "yes", "--repl-diskless-sync-delay", "1"]
    with (
        TlsServers(need("redis70"), 6, password=PASSWORD, extra=extra) as servers,
        Distance(servers.tls_addresses, 0.3) as link,
    ):
        nodes = Nodes(servers, 6, tmp_path)
        yield Far(servers, nodes, link, nodes.all_timers())


def test_up_restores_the_timers_although_the_link_stalls(far: Far) -> None:
    with launch("up", far.file(replicas=1)) as process:
        read_until(process, process.stderr, "restore timers")
        far.link.stall(4.0)  # longer than the first poll waits, even at this distance
        outcome = finish(process)
    assert outcome.exit == 0, outcome
    assert "warning" not in outcome.err
    assert far.nodes.all_timers() == far.timers


def stop_while_lowered(far: Far, number: signal.Signals) -> Outcome:
    with launch("up", far.file(replicas=1)) as process:
        far.nodes.until(lambda: far.nodes.timers(5)[NODE_TIMEOUT].endswith("37"), "the timers are lowered")
        process.send_signal(number)
        return finish(process)


def test_the_helper_restores_the_timers_after_kill_9(far: Far) -> None:
    stop_while_lowered(far, signal.SIGKILL)
    far.nodes.wait_restored(far.timers[0])


def test_ctrl_c_restores_the_timers_before_up_exits(far: Far) -> None:
    outcome = stop_while_lowered(far, signal.SIGINT)
    assert far.nodes.all_timers() == far.timers, outcome
    assert "not-given-back" not in outcome.err


def test_status_blames_only_the_node_that_is_stopped(far: Far) -> None:
    far.form_nearby()
    file = far.file(replicas=1)
    assert run("status", file, "-o", "json").codes("warnings") == []
    assert far.link.connections == 6, "no request was given up"
    far.servers.stop(5)
    outcome = run("status", file, "-o", "json", exit=None)
    silent = [node for code, node, _ in outcome.named("reasons") if code == "not-answering"]
    assert silent == [far.link.addresses[5]], outcome
    # Six more connections, and one that tests whether the stopped node answers without TLS.
    assert far.link.connections == 13, "the other nodes have kept their connections"
    assert "remove 'tls'" not in json.dumps(outcome.json())


def test_the_tls_handshake_and_the_login_each_get_the_time_to_connect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise one stall while connecting fails a run. Here, the steps take 4.2 s and 2.1 s."""
    monkeypatch.setattr(wire_client, "CONNECT_SECONDS", 6.0)
    with (
        TlsServers(need("redis70"), 1, password=PASSWORD) as servers,
        Distance(servers.tls_addresses, 2.1) as link,
    ):
        access = load_access(servers.file(link.addresses), TimeLimits())
        asking = access.with_fleet(lambda fleet: fleet.ask(link.addresses[0], PING), on_exchange=None)
        assert asyncio.run(asking) == ["PONG"]


def test_a_roll_restarts_every_node(far: Far) -> None:
    far.form_nearby(count=2)
    unit = Unit(far.nodes, ports=[int(address.rpartition(":")[2]) for address in far.link.addresses])
    with unit.working():
        run("roll", far.file(count=2, replicas=1), *unit.command)
    assert sorted(unit.restarted) == sorted(far.nodes.addresses[:2])
    far.assert_intact(count=2)


def test_a_resize_survives_a_stall_while_it_restores_settings(far: Far) -> None:
    far.form_nearby(count=3, replicas=0)
    file = far.file(count=4, replicas=0)
    topology = yaml.safe_load(file.read_text())
    # At this distance, thousands of slots would take minutes.
    for node, weight in zip(topology["nodes"], (1000, 1000, 1000, 1), strict=True):
        node["weight"] = weight
    file.write_text(yaml.safe_dump(topology))
    with launch("up", file, "--rebalance") as process:
        read_until(process, process.stderr, "restore timers")
        far.link.stall(4.0)
        outcome = finish(process)
    assert outcome.exit == 0, outcome
    assert far.nodes.ok(3, "DBSIZE") > 0
    far.assert_intact(count=4)
