"""A throwaway cluster skips the servers' delay after a start, and is otherwise like any other."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from contextlib import contextmanager
from dataclasses import replace

import pytest

from clusterboot.core.up import form
from clusterboot.local.binary import Binary, find_server
from clusterboot.testing import head_start
from clusterboot.testing.head_start import nodes_for_head_start
from clusterboot.testing.throwaway import ThrowawayCluster, new_topology
from clusterboot.topology import load
from clusterboot.wire.client import Fleet
from tests.harness.marked import wait_until
from tests.harness.ready import why_not_ready
from tests.harness.resp import call, pairs
from tests.harness.servers import binary, ports_in_a_row

# One key for each of three primaries.
KEYS = ("b", "c", "a")
RESET = "hard reset"


def new_cluster(kind, replicas=0, settings=None, **options):
    lines = tuple((settings or {}).items())
    return ThrowawayCluster(new_topology(3, replicas), find_server(binary(kind)), lines, **options)


@contextmanager
def formed(cluster):
    with cluster:
        cluster.wait()
        asyncio.run(cluster.form())
        yield cluster


def first_writes(cluster):
    return [call(address, "SET", key, "x") for address, key in zip(cluster.addresses, KEYS, strict=False)]


def was_reset(cluster):
    return [RESET in log.read_text() for log in cluster.logs]


def wait_until_down(address):
    wait_until(lambda: "cluster_state:fail" in call(address, "CLUSTER", "INFO"), f"{address} is down")


def flags_any_node(address):
    return bool(re.search(r",fail\b", call(address, "CLUSTER", "NODES")))


def describe(cluster):
    """Return what a user can learn from each node, with placeholders for its IDs, ports and directory."""
    names = {call(address, "CLUSTER", "MYID"): f"n{index}" for index, address in enumerate(cluster.addresses)}
    described = []
    for address, log in zip(cluster.addresses, cluster.logs, strict=True):
        # In any new cluster, this flag lasts until the next ping.
        nodes = call(address, "CLUSTER", "NODES").replace(",nofailover", "")
        lines = [line.split() for line in nodes.splitlines()]
        table = {
            (names[id_], flags, names.get(primary), *rest[2:]) for id_, _, flags, primary, *rest in lines
        }
        config = pairs(call(address, "CONFIG", "GET", "*"))
        for particular in ("port", "bind", "dir", "replicaof", "slaveof"):
            config.pop(particular, None)
        info = call(address, "INFO") + call(address, "CLUSTER", "INFO")
        fields = "second_repl_offset|cluster_state|cluster_known_nodes|cluster_size|cluster_\\w+_epoch"
        meets = re.findall(r"meet_sent:\d+", info)
        is_primary = "role:master" in info
        files = {file.name for file in log.parent.iterdir()} if is_primary else None
        saved_ids = re.findall(r"^\w{40}", (log.parent / "nodes.conf").read_text(), re.MULTILINE)
        assert set(saved_ids) <= names.keys()
        described.append((table, config, re.findall(f"(?:{fields}):.*", info), meets, files))
    return described


@pytest.mark.server
def test_the_usual_steps_form_the_cluster_and_only_its_primaries_are_reset(any_server):
    with formed(new_cluster(any_server, replicas=1)) as cluster:
        assert first_writes(cluster) == ["OK"] * 3
        assert why_not_ready(cluster.addresses) is None
        assert was_reset(cluster) == [True] * 3 + [False] * 3
        assert cluster.result.boost.used
        assert not any(step.extra for step in cluster.result.steps)


@pytest.mark.server
@pytest.mark.about("forming")
def test_a_primary_is_ok_before_it_has_met_any_node(server_kind):
    """The delay applies only to a primary whose state is "fail", so this state shows that it is skipped."""

    async def states_before_up(cluster):
        fleet = Fleet(cluster.real_topology, lambda node: (None, None))
        async with head_start.head_start(fleet, cluster.real_topology, cluster.binary, {0, 1, 2}):
            states = [call(address, "CLUSTER", "INFO").split()[0] for address in cluster.addresses]
        await fleet.close()
        return states

    with new_cluster(server_kind) as cluster:
        cluster.wait()
        assert asyncio.run(states_before_up(cluster)) == ["cluster_state:ok"] * 3
        assert not re.search("Connecting to|changed: fail", "".join(log.read_text() for log in cluster.logs))


@pytest.mark.slow
@pytest.mark.server
@pytest.mark.about("forming")
@pytest.mark.parametrize(
    "settings", [{}, {"cluster-require-full-coverage": "no", "save": "900 1 300 10", "hz": "40"}], ids=repr
)
def test_the_cluster_is_the_same_as_without_a_head_start(server_kind, settings):
    # Replicas would otherwise make their primaries write a file on Redis 6.2.
    settings = {"repl-diskless-sync": "yes", **settings}
    with formed(new_cluster(server_kind, 1, settings)) as cluster:
        assert any(was_reset(cluster))
        described = describe(cluster)
    with formed(new_cluster(server_kind, 1, settings, first_port=ports_in_a_row(6))) as cluster:
        assert not any(was_reset(cluster))
        assert described == describe(cluster)


@pytest.mark.slow
@pytest.mark.server
@pytest.mark.about("forming")
def test_a_small_maxmemory_has_as_much_room_for_keys_as_without_a_head_start(server_kind):
    def used_memory(**options):
        with formed(new_cluster(server_kind, **options)) as cluster:
            infos = [call(address, "INFO", "memory") for address in cluster.addresses]
        return min(int(re.search(r"used_memory:(\d+)", info)[1]) for info in infos)

    assert used_memory() < used_memory(first_port=ports_in_a_row(3)) + 25_000


@pytest.mark.server
def test_servers_on_ports_that_clients_may_know_start_as_usual(any_server):
    with new_cluster(any_server, first_port=ports_in_a_row(3)) as cluster:
        cluster.wait()
        for address in cluster.addresses:
            assert "cluster_state:fail" in call(address, "CLUSTER", "INFO")
            assert len(call(address, "CLUSTER", "NODES").splitlines()) == 1


@pytest.mark.slow
@pytest.mark.server
def test_servers_that_replace_those_of_earlier_tests_start_as_usual(any_server):
    with formed(new_cluster(any_server)) as cluster:
        cluster.start_over()
        assert all("cluster_state:fail" in call(address, "CLUSTER", "INFO") for address in cluster.addresses)
        asyncio.run(cluster.form())
        assert first_writes(cluster) == ["OK"] * 3


@pytest.mark.slow
@pytest.mark.server
def test_a_node_that_has_dropped_to_fail_waits_out_its_delay(any_server):
    with new_cluster(any_server, 1, {"cluster-node-timeout": "300"}) as cluster:
        cluster.wait()
        wait_until_down(cluster.addresses[0])
        asyncio.run(cluster.form())
        assert first_writes(cluster) == ["OK"] * 3


@pytest.mark.slow
@pytest.mark.server
@pytest.mark.parametrize("hidden", ["CONFIG", "MULTI"])
def test_a_wrapper_script_may_take_away_a_command(any_server, tmp_path, hidden):
    script = tmp_path / "server"
    script.write_text(
        f'#!/bin/sh\n[ "$1" = --version ] || echo \'rename-command {hidden} ""\' >>"$1"\n'
        f'exec {binary(any_server)} "$@"\n'
    )
    script.chmod(0o755)
    with formed(replace(new_cluster(any_server), binary=find_server(str(script)))) as cluster:
        assert first_writes(cluster) == ["OK"] * 3
        assert why_not_ready(cluster.addresses) is None


@pytest.mark.slow
@pytest.mark.server
def test_a_stall_just_after_ready_does_not_leave_a_primary_down(any_server, monkeypatch):
    """While timeouts are low, it puts the third primary in the minority. No flag shows that afterward."""
    wait_for_listing = form.wait_for_listing

    async def stall_once(run, *, boosted):
        monkeypatch.setattr(form, "wait_for_listing", wait_for_listing)
        pids = list(cluster.guardian.pids.values())[1:]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        wait_until_down(cluster.addresses[0])
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
        wait_until(lambda: not any(map(flags_any_node, cluster.addresses)), "all flags are cleared")
        return await wait_for_listing(run, boosted=boosted)

    cluster = new_cluster(any_server)
    monkeypatch.setattr(form, "wait_for_listing", stall_once)
    with formed(cluster):
        assert form.wait_for_listing is wait_for_listing, "the stall has happened"
        assert first_writes(cluster) == ["OK"] * 3


TESTED = Binary("server", "Redis", "7.0.15")
NODES = "version: 1\nnodes: [h:1, h:2, h:3, {host: h, port: 4, slots: none}]\n"


def test_only_nodes_that_get_slots_have_a_head_start():
    assert nodes_for_head_start(load(NODES, "t.yaml"), TESTED, [("maxmemory", "1gb")]) == {0, 1, 2}
    assert nodes_for_head_start(new_topology(2, 2), TESTED, ()) == {0, 1}


@pytest.mark.parametrize(("kind", "version"), [("Redis", "7.0.15"), ("Redis", "7.2.2"), ("Valkey", "7.2.5")])
def test_the_versions_next_to_those_that_crash_have_a_head_start(kind, version):
    assert nodes_for_head_start(new_topology(1, 0), Binary("server", kind, version), ()) == {0}


@pytest.mark.parametrize(
    ("text", "server", "settings"),
    [
        ("version: 1\nnodes: [h:1, h:2]\nslots: none\n", TESTED, ()),
        (NODES + "plan: {boost: false}\n", TESTED, ()),
        (NODES, Binary("fork"), ()),
        (NODES, Binary("server", "Redis", "6.0.16"), ()),
        (NODES, Binary("server", "Redis", "7.1.240"), ()),
        (NODES, Binary("server", "Redis", "7.2.0"), ()),
        (NODES, Binary("server", "Redis", "7.2.1"), ()),
        (NODES, Binary("server", "Redis", "99.0.0"), ()),
        (NODES, Binary("server", "Valkey", "99.0.0"), ()),
        (NODES, TESTED, [("rename-command", "CONFIG x")]),
        (NODES, TESTED, [("RENAME-COMMAND config", "x")]),
        (NODES, TESTED, [("include", "/etc/redis.conf")]),
    ],
)
def test_in_doubt_no_node_has_a_head_start(text, server, settings):
    assert nodes_for_head_start(load(text, "t.yaml"), server, settings) == set()
