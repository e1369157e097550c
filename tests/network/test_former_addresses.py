"""Nodes that come back at new addresses, and still send clients to their former ones."""

from __future__ import annotations

import shlex
import socket
from contextlib import ExitStack, suppress

import pytest

import clusterboot
from tests.conftest import need
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts
from tests.harness.resp import Connection
from tests.servers.pool import problems

FORMER = "10.213.0.1"
NEW = "10.213.0.21"
PASSWORD = "tea-time"
ENV = {"PW": PASSWORD}
AUTH = {"password_env": "PW"}


def hosts_for_clients(hosts, index):
    return {node[0] for _first, _last, *nodes in hosts.call(index, "CLUSTER", "SLOTS") for node in nodes}


def move(hosts, new_ips):
    for index, ip in new_ips.items():
        hosts.kill(index)
        hosts.ips[index] = ip
        hosts.move(index, ip)
    hosts.forget_neighbours()
    for index in new_ips:
        hosts.restart(index)


def up(hosts, **keys):
    return hosts.clusterboot("up", hosts.file(**keys), "--wait", "60", "-o", "json", env=ENV)


def move_all(hosts):
    move(hosts, {index: f"10.213.0.{21 + index}" for index in range(len(hosts))})


@pytest.mark.parametrize("kind", ["redis62", "redis810", "valkey80", "valkey91"])
def test_when_up_has_rejoined_moved_nodes_they_all_give_out_their_new_addresses(kind):
    with Hosts(need(kind), 3, node_timeout=5000) as hosts:
        formed = up(hosts).json()
        assert [step["kind"] for step in formed["steps"]].count("meet") == 2
        assert formed["extra_meets"] == 0
        move_all(hosts)
        assert up(hosts).codes("warnings") == []
        assert [hosts_for_clients(hosts, index) for index in range(3)] == [set(hosts.ips)] * 3
        assert hosts.why_not_ready() is None
        assert up(hosts).json()["changed"] is False


def test_so_do_nodes_that_were_reset_before_they_moved():
    with Hosts(need("redis70"), 3) as hosts:
        up(hosts)
        hosts.clusterboot("down", hosts.file(), "--reset", "--yes")
        move_all(hosts)
        assert up(hosts).codes("warnings") == []
        assert hosts_for_clients(hosts, 0) == set(hosts.ips)


def test_without_extra_meets_the_first_node_gets_a_hint_instead():
    with Hosts(need("redis70"), 3, node_timeout=3000) as hosts:
        up(hosts)
        move_all(hosts)
        rejoined = up(hosts, plan={"extra_meets": False})
        assert rejoined.json()["extra_meets"] == 0
        [problem] = problems(rejoined, "warnings", "address-unusable")
        assert problem["commands"][0].endswith(f" -- CLUSTER MEET {NEW} 6379")


def move_first_node(hosts):
    """Its peers learn the new address from its pings, so no MEET corrects the node itself."""
    up(hosts, auth=AUTH)
    move(hosts, {0: NEW})
    hosts.clusterboot("status", hosts.file(auth=AUTH), "--wait", "60", env=ENV)
    assert FORMER in hosts_for_clients(hosts, 0)


def give_former_address_to(hosts, host):
    hosts.ip(host, f"addr add {FORMER}/24 dev eth0")
    hosts.forget_neighbours()


def address_warnings(hosts, *words):
    words = words or ("status", hosts.file(auth=AUTH))
    return problems(hosts.clusterboot(*words, "-o", "json", env=ENV), "warnings", "address-unusable")


def other_server(hosts):
    """Return a socket that listens at the former address. The kernel accepts its connections."""
    give_former_address_to(hosts, "console")
    with hosts.inside():
        return socket.create_server((FORMER, 6379))


def received_by(listener):
    """Return what each connection to `listener` has sent."""
    listener.setblocking(False)
    received = []
    with suppress(BlockingIOError):
        while True:
            connection, _ = listener.accept()
            with connection, suppress(ConnectionResetError):
                received.append(b"")
                received[-1] = connection.recv(4096)
    return received


@pytest.mark.parametrize("kind", ["redis62", "valkey91"])
def test_another_server_at_a_former_address_gets_a_warning_and_no_password(kind):
    with Hosts(need(kind), 3, node_timeout=5000, password=PASSWORD) as hosts, ExitStack() as stack:
        move_first_node(hosts)
        listener = stack.enter_context(other_server(hosts))
        file = hosts.file(auth=AUTH)
        for words in (["status", f"{NEW}:6379", "--password-env", "PW"], ["up", file], ["status", file]):
            [problem] = address_warnings(hosts, *words)
            assert problem["message"].endswith(f"are sent to {FORMER}:6379, where another server answers.")
        assert hosts.clusterboot("status", file, "--check", env=ENV, exit=1).out.startswith("WARNING")
        assert set(received_by(listener)) == {b""}

        [command] = problem["commands"]
        hosts.clusterboot(*shlex.split(command)[1:], env=ENV)
        wait_until(lambda: FORMER not in hosts_for_clients(hosts, 0), "the MEET has arrived")
        hosts.clusterboot("status", file, "--strict", "--wait", "30", env=ENV)


@pytest.mark.parametrize("kind", ["redis62", "valkey91"])
def test_a_second_address_of_the_same_node_gets_no_warning(kind):
    with Hosts(need(kind), 3, node_timeout=5000, password=PASSWORD) as hosts:
        move_first_node(hosts)
        assert len(address_warnings(hosts)) == 1, "nothing answers there yet"
        give_former_address_to(hosts, 0)
        hosts.clusterboot("status", hosts.file(auth=AUTH), "--strict", env=ENV)
        assert up(hosts, auth=AUTH).json()["changed"] is False
        assert FORMER in hosts_for_clients(hosts, 0)


def test_a_node_that_cannot_list_its_clients_gets_no_warning(monkeypatch):
    with Hosts(need("redis70"), 3, node_timeout=5000, password=PASSWORD) as hosts, ExitStack() as stack:
        move_first_node(hosts)
        stack.enter_context(other_server(hosts))
        hosts.call(0, "ACL", "SETUSER", "default", "-client|list")
        assert address_warnings(hosts) == []
        hosts.call(0, "ACL", "SETUSER", "default", "+client|list")
        assert len(address_warnings(hosts)) == 1

        monkeypatch.setattr("clusterboot.core.control.other_run._MANY_CLIENTS", 10)
        monkeypatch.setenv("PW", PASSWORD)
        with hosts.inside():
            for _ in range(11):
                stack.enter_context(Connection(hosts.addresses[0])).call("AUTH", PASSWORD)
            hosts.call(0, "CONFIG", "RESETSTAT")
            assert clusterboot.status(hosts.file(auth=AUTH)).warnings == ()
        assert "client|list" not in hosts.call(0, "INFO", "commandstats")


@pytest.mark.parametrize("kind", ["redis70", "valkey91"])
def test_the_meets_of_up_do_not_hide_that_a_moved_node_has_lost_its_keys(kind):
    with Hosts(need(kind), 3, node_timeout=5000) as hosts:
        up(hosts)
        for index, tag in enumerate("bca"):
            assert hosts.call(index, "SET", f"{{{tag}}}key", "x") == "OK"
        for index in (0, 2):
            hosts.call(index, "SAVE")
        move_all(hosts)
        up(hosts)
        checked = hosts.clusterboot("status", hosts.file(), "--check", "-o", "json", exit=1)
        assert checked.named("warnings") == [("shard-emptied", "b", None)]
