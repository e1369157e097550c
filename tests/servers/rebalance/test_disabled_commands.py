"""Servers log and replicate a moved key as DEL or UNLINK, so a move needs that command in the shard."""

from __future__ import annotations

import pytest

from tests.harness.servers import AOF
from tests.servers.disks import QUICK, keys_after_crash
from tests.servers.pool import run
from tests.servers.trio import fill, layout

NO_DEL = ("--rename-command", "DEL", "")
KEYS = 40

pytestmark = pytest.mark.about("clusterboot")


def two_shards(start, *places, lacking, options=(), **more):
    """Return a cluster whose node 1 has keys in its only slots, 0 to 9. `places` are for more nodes."""

    def extra(index):
        return (*QUICK, *options, *(NO_DEL if index in lacking else ()))

    nodes = start(2 + len(places), extra=extra, **more)
    nodes.ready_up(layout(nodes, "10-16383", "0-9", *places))
    fill(nodes, 1, range(10), KEYS)
    return nodes


@pytest.mark.parametrize("kind", ["redis62", "redis810", "valkey91"])
@pytest.mark.parametrize(
    ("places", "lacking", "options"),
    [
        pytest.param((), 1, AOF, id="a source with an AOF"),
        pytest.param((1,), 1, (), id="a source with a replica"),
        pytest.param((1,), 2, (), id="only its replica"),
    ],
)
def test_no_key_moves_out_of_a_shard_without_del(start, kind, places, lacking, options):
    nodes = two_shards(start, *places, lacking=[lacking], options=options, kind=kind)
    file = layout(nodes, "5-16383", "0-4", *places)
    nodes.reset_slowlog()
    for flags in (("--dry-run",), ()):
        refused = nodes.up(file, "--rebalance", "-o", "json", *flags, exit=3)
        assert refused.named() == [("del-disabled", f"n{lacking}", None)]
    assert (nodes.ok(1, "DBSIZE"), nodes.sent("CLUSTER")) == (KEYS, [])


def test_nor_does_a_key_of_a_slot_that_another_tool_has_left_open(start):
    nodes = two_shards(start, lacking=[1], options=AOF)
    nodes.ok(0, "CLUSTER", "SETSLOT", 9, "IMPORTING", nodes.id(1))
    nodes.ok(1, "CLUSTER", "SETSLOT", 9, "MIGRATING", nodes.id(0))
    file = layout(nodes, "9-16383", "0-8")
    assert nodes.up(file, "--rebalance", "-o", "json", exit=3).codes() == ["del-disabled"]
    assert keys_after_crash(nodes) == [0, KEYS]


def test_nor_does_a_key_of_a_source_that_gets_its_first_replica_in_the_same_run(start):
    nodes = start(3, extra=(*QUICK, *NO_DEL))
    first_two = nodes.entries(2, slots=["10-16383", "0-9"])
    nodes.up(nodes.file(nodes=first_two))
    fill(nodes, 1, range(10), KEYS)
    grown = nodes.entries(slots=["5-16383", "0-4", None], replica_of=[None, None, "b"])
    for flags in (("--dry-run",), ()):
        refused = nodes.up(nodes.file(nodes=grown), "--rebalance", "-o", "json", *flags, exit=3)
        assert (refused.codes(), nodes.ok(1, "DBSIZE")) == (["del-disabled"], KEYS)


def test_a_lone_source_without_an_aof_needs_no_del(start):
    nodes = two_shards(start, lacking=[0, 1])
    nodes.up(layout(nodes, "5-16383", "0-4"), "--rebalance")
    assert [nodes.ok(index, "DBSIZE") for index in range(2)] == [KEYS // 2] * 2


def test_the_acl_rule_that_the_hint_advises_does_no_harm(start):
    nodes = two_shards(start, 1, lacking=[], options=AOF)
    auth = nodes.user("+@all", "~*", "&*")
    for index in range(3):
        nodes.ok(index, "ACL", "SETUSER", "default", "-del")
    run("up", layout(nodes, "5-16383", "0-4", 1, auth=auth), "--rebalance")
    nodes.wait_replicated(1)
    assert keys_after_crash(nodes) == [KEYS // 2] * 3


@pytest.mark.parametrize("lacking", [0, 1, 2], ids=["target", "source", "replica"])
def test_valkey_copies_slots_if_a_node_lacks_unlink(start, lacking):
    no_unlink = ("--rename-command", "UNLINK", "")
    nodes = start(3, kind="valkey91", extra=lambda index: (*QUICK, *AOF, *no_unlink * (index == lacking)))
    nodes.ready_up(layout(nodes, "10-16383", "0-9", 1))
    fill(nodes, 1, range(10), KEYS)
    file = layout(nodes, "5-16383", "0-4", 1)
    assert f"n{lacking} lacks UNLINK" in nodes.up(file, "--rebalance", "--dry-run").out
    nodes.up(file, "--rebalance")
    nodes.wait_replicated(1)
    assert keys_after_crash(nodes) == [KEYS // 2] * 3
