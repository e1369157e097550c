"""A replica takes over without having learned that a key has moved. The target's newer value must win."""

from __future__ import annotations

from base64 import b64decode

import pytest

from clusterboot.base.slots import Slots, slot_of
from clusterboot.resize.moves.successors import Successors
from tests.harness.asking import with_views
from tests.harness.resp import Connection
from tests.servers.disks import QUICK
from tests.servers.rebalance.moves.leftovers import settled as settled
from tests.servers.trio import send_asking

pytestmark = [pytest.mark.server, pytest.mark.parametrize("database", [0, 2])]

KEY = "{b}key"
SLOT = slot_of(KEY)
SOURCE, TARGET, REPLICA = range(3)
# After four PINGs to its replicas, a new primary can no longer prove that nothing was written.
NO_PINGS = ("--repl-ping-replica-period", "50")


@pytest.fixture
def nodes(start, database):
    """The source and its replica have the old value, and the target has the new one."""
    nodes = start(3, kind="valkey91", extra=(*QUICK, *NO_PINGS, "--cluster-databases", "4"))
    entries = nodes.entries(slots=["0-8191", "8192-16383", None], replica_of=[None, None, "a"])
    nodes.up(nodes.file(nodes=entries))
    ask(nodes, SOURCE, database, "SET", KEY, "old")
    nodes.ok(TARGET, "CLUSTER", "SETSLOT", SLOT, "IMPORTING", nodes.id(SOURCE))
    nodes.ok(SOURCE, "CLUSTER", "SETSLOT", SLOT, "MIGRATING", nodes.id(TARGET))
    send_asking(nodes, TARGET, ("SELECT", database), ("SET", KEY, "new"))
    nodes.wait_replicated(SOURCE)
    return nodes


def ask(nodes, index, database, *command):
    with Connection(nodes.addresses[index]) as connection:
        assert connection.call("SELECT", database) == "OK"
        return connection.call(*command)


def test_the_next_run_keeps_the_newer_value(nodes, database, settled):
    nodes.ok(REPLICA, "CLUSTER", "FAILOVER")
    nodes.until(lambda: nodes.ok(SOURCE, "ROLE")[0] == "slave", "the roles have changed")
    importing = f"[{SLOT}-<-{nodes.id(REPLICA)}]"
    nodes.until(lambda: importing in nodes.ok(TARGET, "CLUSTER", "NODES"), "the target knows the new source")
    saved = []
    assert settled(nodes.addresses, saved)
    assert ask(nodes, TARGET, database, "GET", KEY) == "new"
    assert [(value["database"], b"old" in b64decode(value["dump"])) for value in saved] == [(database, True)]


def test_a_running_move_deletes_the_outdated_value(nodes, database):
    async def follow(fleet, views):
        source, target, _ = (views[address] for address in nodes.addresses)
        successors = Successors(fleet, views, lambda event: None)
        nodes.servers.kill(SOURCE)
        nodes.ok(REPLICA, "CLUSTER", "FAILOVER", "TAKEOVER")
        await successors.follow_failover(source, target, Slots.of([(SLOT, SLOT)]), copies=(), reopen=True)

    with_views(nodes.addresses, follow)
    assert ask(nodes, REPLICA, database, "DBSIZE") == 0
    assert ask(nodes, TARGET, database, "DBSIZE") == 1
