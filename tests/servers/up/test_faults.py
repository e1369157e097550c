"""Nodes that hang, die, restart or refuse commands before or during `up` are reported in time."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.harness.certs import Pki
from tests.harness.cli import launch
from tests.harness.resp import Connection
from tests.servers.conftest import Start, Take
from tests.servers.pool import TIMERS, Nodes, finish, run


def got(nodes: Nodes, index: int, *words: str) -> bool:
    """Whether a node received a changing command that starts with `words`."""
    return any(command[: len(words)] == [*words] for command in nodes.servers.changing(index))


@pytest.mark.parametrize("timeout", [0.3, 2])
@pytest.mark.smoke
def test_a_stopped_and_a_dead_node_are_named_within_any_timeout(start: Start, timeout: float) -> None:
    """On a busy machine, even a healthy node may be too slow for a short timeout."""
    three = start(3, password="secret")
    three.servers.stop(1)
    three.servers.kill(2)
    file = three.file(auth={"password": "secret"})
    ended = three.up(file, "-o", "json", "--timeout", str(timeout), exit=5, timeout=timeout + 2 + 10)
    errors = {error["node"]: error for error in ended.json()["errors"]}
    stopped, dead = (errors[address] for address in three.addresses[1:])
    silent = r".* accepts connections but did not answer within [01]\.\d s\."
    assert re.fullmatch(silent, stopped["message"]), stopped
    assert ("allow more time with --timeout" in stopped["hint"]) == (timeout < 1)
    assert (dead["code"], "nothing is listening at" in dead["message"]) == ("connection-refused", True)
    assert not three.servers.changing(0)


def test_slow_nodes_are_not_said_to_be_behind_a_firewall(any_nodes: Take) -> None:
    six = any_nodes(6)
    file = six.file(replicas=1)
    for timeout in ("0.1", "0.3", "0.5", "1"):
        ended = run("up", file, "-o", "json", "--timeout", timeout, exit=None)
        if ended.exit:
            assert ended.exit == 4, ended
            first = ended.json()["errors"][0]
            late = f"the cluster became Ready, but only after the {timeout} s timeout"
            expected = f"not Ready within {timeout} s|{late}"
            assert re.match(expected, first["message"]), first
            assert "--timeout" in first["hint"]
        # This is what another user sees while the cluster is being formed.
        looked = run("status", file, "-o", "json", "--timeout", timeout, exit=None)
        codes = {*ended.codes(), *looked.codes("reasons")}
        blocked = [code for code in codes if code.startswith("bus-") or code == "handshake-stuck"]
        assert not blocked, (ended, looked)


def test_a_node_that_restarts_during_a_run_joins_with_lowered_settings(start: Start) -> None:
    three = start(3)
    with launch("up", three.file(), "--timeout", "60") as process:
        three.until(lambda: got(three, 0, "CLUSTER", "MEET"), "the nodes meet")
        three.servers.restart(1)
        ended = finish(process, 72)
    assert ended.exit == 0, ended
    assert got(three, 1, "CONFIG", "SET", "cluster-migration-barrier"), "it learns slowly with its own timers"
    assert three.why_not_ready() is None
    assert three.all_timers() == [TIMERS] * 3


@pytest.mark.parametrize(
    ("way", "code", "message"),
    [
        ("kill", "connection-refused", "{0} cannot be reached: nothing is listening at that address."),
        ("stop", "not-answering", "{0} answered earlier in this run but had stopped answering by the end."),
    ],
)
@pytest.mark.parametrize("flags", [["--no-boost"], pytest.param([], marks=pytest.mark.soak)])
def test_a_node_that_is_lost_during_a_run_is_named_at_the_deadline(
    way: str, code: str, message: str, flags: list[str], start: Start
) -> None:
    three = start(3)
    lost = three.addresses[1]
    # With their original timers, primaries are Ready 5 s after they get slots. The node is lost before then.
    with launch("up", three.file(), "-o", "json", "--timeout", "4", *flags) as process:
        three.until(lambda: got(three, 1, "CLUSTER", "ADDSLOTSRANGE"), "it has its slots")
        getattr(three.servers, way)(1)
        ended = finish(process, 4 + 2 + 10)
    assert ended.exit == 5, ended
    assert len(ended.json()["errors"]) > 1, ended
    timeout, error, *_ = ended.json()["errors"]
    # On a busy machine, the node is lost before any node serves slots, and the message also reports that.
    assert (timeout["code"], timeout["message"][:20]) == ("out-of-time", "not Ready within 4 s")
    assert (error["code"], error["node"], error["message"]) == (code, lost, message.format(lost))


def test_missing_and_wrong_passwords_and_a_node_without_free_connections_are_named(start: Start) -> None:
    two = start(2, password="right")
    with Connection(two.addresses[1], password="right") as connection:
        # This connection is the only one that the node allows.
        assert connection.call("CONFIG", "SET", "maxclients", "1") == "OK"
        for keys, code in (({}, "auth-required"), ({"auth": {"password": "wrong"}}, "wrong-password")):
            ended = two.up(two.file(**keys), "-o", "json", exit=5)
            assert ended.named() == [(code, two.addresses[0], None), ("max-clients", two.addresses[1], None)]
    assert not two.servers.changing(0)


@pytest.mark.soak
def test_a_replica_whose_primary_delays_the_sync_is_said_to_wait(start: Start) -> None:
    two = start(2, extra=["--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "30"])
    ended = two.up(two.file(replicas=1), "-o", "json", "--no-boost", "--timeout", "3", exit=4)
    assert ended.named()[1:] == [("replica-waits", *reversed(two.addresses))]
    assert "delays each sync by 30 s" in ended.json()["errors"][1]["message"]


@pytest.mark.soak
def test_a_node_that_alone_uses_tls_on_its_bus_is_named(
    start: Start, require: Callable[[str], str], tmp_path: Path
) -> None:
    pki = Pki(tmp_path)
    pki.issue("node")
    secure = ["--tls-cluster", "yes", *pki.server_options]
    three = start(3, kind=require("redis70"), extra=lambda index: secure if index == 1 else [])
    ended = three.up(three.file(), "-o", "json", "--timeout", "4", "--no-boost", exit=4)
    assert ended.codes() == ["out-of-time", "bus-tls-differs"]
