"""A replica that lacks its shard's data gives READONLY clients an error, never a false answer."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from clusterboot.core.nodes.borrowed import SERVE_STALE, SETTINGS, SYNC_DELAY
from tests.clients.load import tag
from tests.harness.cli import launch, run
from tests.harness.resp import Connection
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, finish, problems

pytestmark = pytest.mark.about("clusterboot copying")

KEY = tag(0).decode()
# Each node's slots or the index of its primary, before and after node 2 becomes a replica of node 0.
CHANGES = {
    "joins": (("0-16380", "16381-16383"), ("0-16380", "16381-16383", 0)),
    "changes shards": (("0-16380", "16381-16383", 1), ("0-16380", "16381-16383", 0)),
    "is drained": (("0-16380", "16381-16382", "16383"), ("0-16380", "16381-16383", 0)),
}


def _file(nodes: Nodes, places: tuple[str | int, ...]) -> Path:
    roles = (
        {"slots": place} if isinstance(place, str) else {"replica_of": nodes.addresses[place]}
        for place in places
    )
    return nodes.file(
        nodes=[
            {"host": "127.0.0.1", "port": port, **role}
            for port, role in zip(nodes.ports, roles, strict=False)
        ]
    )


def _read(nodes: Nodes) -> str:
    with Connection(nodes.addresses[2]) as connection:
        connection.call("READONLY")
        return str(connection.call("GET", KEY)).split()[0]


def _settings(nodes: Nodes) -> list[list[str | None]]:
    return [[*map(nodes.settings(index).get, SETTINGS)] for index in range(nodes.count)]


@pytest.mark.parametrize(
    ("change", "stop"), [("joins", signal.SIGINT), ("changes shards", signal.SIGKILL), ("is drained", None)]
)
def test_a_replica_rejects_reads_until_it_has_synced(
    change: str, stop: signal.Signals | None, start: Start, server_kind: str
) -> None:
    three = start(3, kind=server_kind, extra=["--repl-diskless-sync", "yes"])
    before, after = CHANGES[change]
    three.up(_file(three, before))
    three.ok(0, "SET", KEY, "value")
    three.configure({SYNC_DELAY: "0"})
    settings = _settings(three)
    three.ok(0, "CONFIG", "SET", SYNC_DELAY, "300")
    file = _file(three, after)
    with launch("up", file, "--rebalance", *([] if stop else ["--no-boost"])) as process:
        port = str(three.ports[0])
        three.until(lambda: three.info(2, "replication").get("master_port") == port, "it follows node 0")
        if stop:
            process.send_signal(stop)
            finish(process)
        # A new node follows its primary before gossip brings it the slots, and until then it rejects any key.
        three.until(lambda: "cluster_state:ok" in three.ok(2, "CLUSTER", "INFO"), "it knows all slots")
        reasons = problems(run("status", file, "-o", "json", exit=None), "reasons")
        assert reasons
        assert "MASTERDOWN" not in str(reasons)
        assert _read(three) in ("MASTERDOWN", "MOVED")  # Redis 6.2 rejects READONLY
        assert (three.settings(2)[SERVE_STALE], three.settings(0)[SYNC_DELAY]) == ("no", "300")
        three.ok(0, "CONFIG", "SET", SYNC_DELAY, "0")
        assert stop or finish(process).exit == 0
    three.until(lambda: _settings(three) == settings, "the settings are restored")
    assert _read(three) == "value"
