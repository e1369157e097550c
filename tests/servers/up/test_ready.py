"""After `up`, an independent probe finds the cluster Ready, and an application can use it immediately."""

from __future__ import annotations

import pytest
from redis.cluster import RedisCluster

from tests.clients.writer import Verifier, writing
from tests.servers.conftest import Start, Take
from tests.servers.pool import TIMERS, Nodes
from tests.servers.trio import layout

pytestmark = pytest.mark.about("clusterboot")


_REFUSALS = {"MOVED", "ASK", "TRYAGAIN", "CLUSTERDOWN", "READONLY"}


def write_and_read(nodes: Nodes) -> None:
    """Write and read keys in all shards.

    Even if the client hides a redirect, it shows up on the nodes, because they count their error replies.
    """
    for index in range(nodes.count):
        nodes.ok(index, "CONFIG", "RESETSTAT")
    client = RedisCluster(host="127.0.0.1", port=nodes.ports[0], decode_responses=True)
    verifier = Verifier(client, "w")
    for _ in range(300):
        verifier.step()
    verifier.finish()
    client.close()
    assert (verifier.problems, refused(nodes)) == ([], {})


def refused(nodes: Nodes) -> dict[str, str]:
    """The nodes' error replies since CONFIG RESETSTAT, such as MOVED and CLUSTERDOWN."""
    counts = {}
    for index in range(nodes.count):
        for line in str(nodes.ok(index, "INFO", "errorstats")).splitlines():
            name, _, count = line.partition(":")
            if name.removeprefix("errorstat_") in _REFUSALS:
                counts[f"{nodes.addresses[index]} {name}"] = count
    return counts


@pytest.mark.about("forming")
@pytest.mark.smoke("redis70", "valkey91")
def test_each_step_is_sent_once_and_clients_can_use_the_cluster_when_up_ends(nodes: Take) -> None:
    six = nodes(6)
    file = six.file(replicas=1)
    document = six.ready_up(file, "-o", "json").json()
    write_and_read(six)
    assert six.all_timers() == [TIMERS] * 6
    kinds = [step["kind"] for step in document["steps"]]
    # On a busy machine, a handshake may expire, and `up` restarts it.
    meets = 5 + document["repaired"]
    assert sorted(kinds) == ["epoch"] * 6 + ["meet"] * meets + ["replicate"] * 3 + ["slots"] * 3
    assert kinds[9:14] == ["meet"] * 5, "epochs can only be set while nobody is known"
    assert (document["ready"], document["extra_meets"]) == (True, 0)

    add = "ADDSLOTS" if six.kind == "redis62" else "ADDSLOTSRANGE"
    for index, commands in six.changes().items():
        subcommands = [command[1] for command in commands if command[0] == "CLUSTER"]
        primary = [add, *(["MEET"] * meets if index == 0 else [])]
        assert subcommands == ["SET-CONFIG-EPOCH", *(primary if index < 3 else ["REPLICATE"])]
    epochs = {line.split()[6] for line in six.ok(0, "CLUSTER", "NODES").splitlines() if "master" in line}
    assert epochs == {"4", "5", "6"}  # the replicas have the lower epochs

    six.reset_slowlog()
    assert six.ready_up(file).out.startswith("● Already Ready: ")
    assert six.changes() == {}


# With the defaults, it takes five seconds for a new node to be ok and for its first sync to start.
_TIMERS = {**TIMERS, "cluster-node-timeout": "2000", "repl-diskless-sync-delay": "0"}


# The slots of three primaries, followed by the primary of each replica.
_SIX = ("0-5460", "5461-10922", "10923-16383", 0, 1, 2)


@pytest.mark.parametrize(
    ("last", "keys", "planned"),
    [(1, {}, ["meet", "replicate"]), ("none", {"plan": {"extra_meets": False}}, ["meet"])],
    ids=["replica", "primary"],
)
@pytest.mark.every_version
def test_only_the_added_node_joins_while_a_client_writes(
    nodes: Take, last: str | int, keys: dict[str, object], planned: list[str]
) -> None:
    seven = nodes(7)
    six = Nodes(seven.servers, 6, seven.folder)
    seven.configure(_TIMERS)
    six.ready_up(layout(six, *_SIX))
    grown = layout(seven, *_SIX, last, **keys)
    for index in range(7):
        seven.ok(index, "CONFIG", "RESETSTAT")
    seven.reset_slowlog()
    with writing(six.addresses, ["redis"]) as writers:
        document = seven.ready_up(grown, "-o", "json").json()
    assert (writers.problems(), refused(seven)) == ([], {})
    # The timers of a live cluster, and of nodes that join it, are never changed.
    assert (six.sent("CONFIG"), document["boost"]["used"]) == ([], False)
    borrowed = {setting for command in seven.sent("CONFIG") for setting in command[2::2]}
    assert borrowed <= {"replica-serve-stale-data", "cluster-migration-barrier"}
    steps = [(step["kind"], step["extra"]) for step in document["steps"]]
    assert steps[0] == ("meet", False)
    assert [kind for kind, extra in steps if not extra] == planned
    assert {command[1].lower() for command in seven.sent("CLUSTER")} == {*planned}
    # Besides the planned MEET, the new node sends and gets extra ones, which are counted separately.
    meets = {index: [c for c in sent if c[1] == "MEET"] for index, sent in seven.changes().items()}
    own = meets.pop(6, [])
    others = [meet for sent in meets.values() for meet in sent]
    assert ["CLUSTER", "MEET", "127.0.0.1", str(seven.ports[6])] in meets[0]
    assert {meet[3] for meet in others} == {str(seven.ports[6])}
    assert len(own) + len(others) - 1 == document["extra_meets"]
    assert bool(document["extra_meets"]) == (not keys)


@pytest.mark.soak
@pytest.mark.parametrize("server_kind", ["redis80-tls"], indirect=True)
def test_a_new_replica_gets_its_first_sync_where_only_clients_use_tls(nodes: Take) -> None:
    """The primary waits before sending its data, and another CLUSTER REPLICATE would restart that wait."""
    four = nodes(4)
    four.configure({"cluster-node-timeout": "1000"})
    four.up(layout(four, *_SIX[:3]))
    four.ready_up(layout(four, *_SIX[:4]))


@pytest.mark.parametrize("kind", ["redis70", "redis810", "valkey91"])
def test_replicas_get_writes_and_are_listed_for_clients_when_up_ends(start: Start, kind: str) -> None:
    six = start(6, kind=kind, extra=["--repl-ping-replica-period", "50"])
    six.ready_up(six.file(replicas=1))
    for index in range(3, 6):
        # An offset of 1 may come with the snapshot. Only the stream takes it further.
        assert int(six.info(index, "replication")["slave_repl_offset"]) > 1
    for index in range(6):
        assert [len(entry[3:]) for entry in six.ok(index, "CLUSTER", "SLOTS")] == [1, 1, 1]
        assert "loading" not in str(six.ok(index, "CLUSTER", "SHARDS"))
        assert six.ok(index, "DBSIZE") == 0
