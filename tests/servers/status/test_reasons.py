"""Causes that look like a firewall are identified, and following their hints verbatim fixes them."""

from __future__ import annotations

import shlex
import signal

import pytest

from tests.harness.cli import Outcome
from tests.servers.conftest import Start, Take
from tests.servers.pool import interrupted, problems, run
from tests.servers.trio import on


def _obey(outcome: Outcome, kind: str = "errors") -> list[str]:
    """Run the last problem's commands, and return what they send."""
    commands = outcome.json()[kind][-1]["commands"]
    for line in commands:
        run(*shlex.split(line)[1:])
    return [line.partition(" -- ")[2] for line in commands]


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "after"), [("redis70", "status"), ("valkey91", "up")])
def test_the_hint_helps_nodes_that_dial_from_another_address(kind: str, after: str, start: Start) -> None:
    """A server that is bound only to 127.0.0.2 dials from 127.0.0.1."""
    three = start(3, kind=kind, host="127.0.0.2")
    file = three.file()
    outcome = three.up(file, "--timeout=3", "-o", "json", exit=None)
    assert outcome.codes() == ["out-of-time", "announce-ip-missing"], outcome
    assert "from 127.0.0.1" in outcome.json()["errors"][1]["message"]
    assert "then rerun the same command" in outcome.json()["errors"][1]["hint"], "with all its options"
    solved = ["CONFIG SET cluster-announce-ip 127.0.0.2"]
    if after == "status" and kind.startswith("redis"):
        # Some servers try a handshake only once, and by now have forgotten both it and the address.
        outcome = run("status", file, "-o", "json", exit=4)
        assert _obey(outcome, "reasons") == solved, outcome
        assert "then run 'clusterboot up " in outcome.json()["reasons"][-1]["hint"], (
            "it sends the MEETs again"
        )
    else:
        assert _obey(outcome) == solved
    three.ready_up(file)


@pytest.mark.parametrize(("server_kind", "own"), [("redis70", 0), ("valkey91", 1)], indirect=["server_kind"])
def test_the_hint_corrects_a_wrong_announced_bus_port(nodes: Take, own: int) -> None:
    """Either nothing listens on this port, or it is the node's own client port."""
    three = nodes(3)
    port = three.ports[1] if own else 1
    three.ok(1, "CONFIG", "SET", "cluster-announce-bus-port", port)
    file = three.file()
    # The run stops long before its 60-second timeout.
    outcome = three.up(file, "-o", "json", exit=4)
    assert outcome.named()[1:] == [("announced-bus-port", three.addresses[1], None)], outcome
    timeout, message = (error["message"] for error in outcome.json()["errors"])
    assert timeout.endswith("no slots served. This will not clear on its own."), outcome
    assert f"cluster-announce-bus-port {port}" in message
    assert f"Its real bus port is {three.ports[1] + 10000}" in message
    assert _obey(outcome) == ["CONFIG SET cluster-announce-bus-port 0"]
    three.ready_up(file)


def test_a_run_that_is_stopped_says_what_it_waited_for(any_nodes: Take) -> None:
    two = any_nodes(2)
    two.ok(1, "CONFIG", "SET", "cluster-announce-bus-port", "1")
    ended = interrupted("wait for mesh", signal.SIGTERM, "up", two.file())
    assert ended.exit == 143
    assert "stopped by SIGTERM while waiting for links to " in ended.err
    assert two.addresses[1] in ended.err
    nobody = two.file(nodes=[*two.addresses, "127.0.0.1:1"])
    for command in ("up", "status"):
        ended = interrupted("waiting for", signal.SIGINT, command, nobody, "--wait=30")
        assert "stopped by SIGINT while waiting for 127.0.0.1:1: " in ended.err


# Faults on the replica, and the words that identify each cause.
_FAULTS = (
    ({"masterauth": "wrong"}, "rejected logins with WRONGPASS"),
    ({"masterauth": ""}, "rejected logins with NOAUTH"),
    ({"masteruser": "nobody"}, "rejected logins with WRONGPASS"),
    (
        {"masteruser": "weak", "masterauth": "weak"},
        "Most likely b logs in as the user weak, which is not allowed to replicate",
    ),
)


@on("valkey91")
def test_the_reason_names_the_current_fault_of_a_replica_login(server_kind: str, start: Start) -> None:
    two = start(2, kind=server_kind, password="right")
    file = two.file(nodes=two.entries(), replicas=1, auth={"password": "right"})
    two.up(file)
    two.ok(0, "ACL", "SETUSER", "weak", "on", ">weak", "+ping")
    for settings, words in _FAULTS:
        for setting in {"masteruser": "", "masterauth": "right", **settings}.items():
            two.ok(1, "CONFIG", "SET", *setting)
        two.ok(0, "CLIENT", "KILL", "TYPE", "replica")
        [reason] = run("status", file, "-o", "json", exit=4).json()["reasons"]
        assert (reason["code"], reason["node"], reason["peer"]) == ("replica-turned-away", "b", "a")
        assert words in reason["message"], reason
    # Follow the hint verbatim.
    two.ok(0, *reason["hint"].split("'")[1].split())
    two.up(file)
    # After a failover, node a would replicate node b.
    for masterauth, warned in (("", ["a"]), ("right", [])):
        two.ok(0, "CONFIG", "SET", "masterauth", masterauth)
        warnings = problems(run("status", file, "-o", "json"), "warnings", "primary-without-masterauth")
        assert [warning["node"] for warning in warnings] == warned
