"""When primaries are permanently lost, `--take-over` recovers every key that a replica has."""

from __future__ import annotations

import asyncio

import pytest
from _pytest.mark import ParameterSet

from clusterboot.errors import Interrupted
from clusterboot.events import Event, Phase
from tests.harness import resp, shards
from tests.harness.asking import failing_rebalance
from tests.harness.cli import run
from tests.harness.servers import AOF
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, problems
from tests.servers.trio import fill

pytestmark = pytest.mark.about("clusterboot")

# Replicas get their data without delay.
NO_DELAY = ["--repl-diskless-sync-delay", "0"]
THIRDS = (range(5461), range(5461, 10923), range(10923, 16384))


def form_shards(nodes: Nodes) -> list[str]:
    """Form three shards, with nodes 3 to 5 as replicas of 0 to 2. Fill them, and return the keys."""
    nodes.up(nodes.file("first.yaml", nodes=nodes.addresses[:6], replicas=1))
    keys = [key for index, slots in enumerate(THIRDS) for key in fill(nodes, index, slots, 50)]
    for index in range(3):
        nodes.wait_replicated(index)
    return keys


def lost(nodes: Nodes, teller: int, keys: list[str]) -> list[str]:
    """The keys that a client cannot find if it gets its slot map from `teller`."""
    owners = shards.owners(nodes.addresses[teller])
    slots = {key: nodes.ok(teller, "CLUSTER", "KEYSLOT", key) for key in keys}
    return [key for key in keys if resp.call(owners[slots[key]], "GET", key) != f"value of {key}"]


def take_over(nodes: Nodes, *indexes: int) -> list[str]:
    """The options that name these nodes."""
    return [word for index in indexes for word in ("--take-over", nodes.addresses[index])]


def soak(kind: str) -> ParameterSet:
    return pytest.param(kind, marks=pytest.mark.soak)


@pytest.mark.every_version
def test_replicas_take_over_after_the_loss_of_most_primaries(start: Start, server_kind: str) -> None:
    seven = start(7, kind=server_kind, node_timeout=1000, extra=NO_DELAY)
    keys = form_shards(seven)
    file = seven.folder / "first.yaml"
    for index in (0, 1):
        seven.servers.kill(index)
    for index in range(2, 7):
        seven.ok(index, "SLOWLOG", "RESET")
    dry = seven.up(file, "--rebalance", "--dry-run", "-o", "json", *take_over(seven, 0, 1)).json()
    plan = dry["plan"]
    steps = [tuple(step[key] for key in ("kind", "node", "peer", "votes", "keys")) for step in plan["steps"]]
    a, b, _, heir_of_a, heir_of_b, *_ = seven.addresses
    assert steps == [("take-over", heir_of_a, a, False, 50), ("take-over", heir_of_b, b, True, 50)]
    assert not any(map(seven.servers.changing, range(2, 7)))
    ended = seven.up(file, "--rebalance", "-o", "json", *take_over(seven, 0, 1), exit=5)
    assert {step["node"] for step in ended.json()["steps"]} == {heir_of_a, heir_of_b}
    assert {error["node"] for error in problems(ended)} == {a, b}
    slots = {node["name"]: node["slots"] for node in ended.json()["nodes"] if node["id"]}
    assert {node["name"]: node["slots"] for node in dry["after"]} == slots
    assert lost(seven, 2, keys) == []
    # This topology omits the lost primaries and adds a new node.
    living = seven.file(nodes=seven.addresses[2:], replicas=1)
    seven.up(living, "--rebalance", *take_over(seven, 0, 1))
    assert lost(seven, 6, keys) == []
    assert "fail" not in seven.ok(2, "CLUSTER", "NODES")


def test_a_dry_run_includes_retiring_and_unlisted_members(start: Start) -> None:
    six = start(6, node_timeout=1000, extra=NO_DELAY)
    form_shards(six)
    for index in (0, 1):
        six.servers.kill(index)
    options = ("--rebalance", *take_over(six, 0, 1))
    _, _, c, heir_of_a, heir_of_b, heir_of_c = six.addresses
    shown = " ".join(six.up(six.file(nodes=[c, heir_of_b, heir_of_c]), *options, "--dry-run").out.split())
    assert f"{heir_of_a} replica primary" in shown
    assert f"stops, unless you list {heir_of_a}" in shown
    assert "removed" not in shown
    file = six.file(nodes=six.addresses[3:], retire=[six.id(2)], replicas=0)
    dry, ended = (six.up(file, *options, "-o", "json", *more).json() for more in (["--dry-run"], []))
    slots = {node["name"]: node["slots"] for node in ended["nodes"]}
    assert {node["name"]: node["slots"] for node in dry["after"]} == slots
    assert [warning["code"] for warning in dry["warnings"]] == ["replicas-given-up"]
    assert dry["warnings"][0] in ended["warnings"]


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_a_replica_takes_over_when_all_nodes_but_its_primary_return(start: Start, server_kind: str) -> None:
    six = start(6, kind=server_kind, node_timeout=1000, extra=[*NO_DELAY, *AOF])
    keys = form_shards(six)
    for index in range(6):
        six.servers.kill(index)
    for index in range(1, 6):
        six.servers.restart(index)
    living = six.file(nodes=six.addresses[1:], replicas=1)
    ended = six.up(living, "--rebalance", "-o", "json", *take_over(six, 0)).json()
    # The other primaries elect a replica that has not heard from its primary since it started.
    step = next(step for step in ended["steps"] if step["kind"] == "take-over")
    assert (step["node"], step["votes"], step["silence"]) == (six.addresses[3], True, None)
    assert lost(six, 1, keys) == []


@pytest.mark.parametrize("kind", ["valkey80-tls", soak("redis70")])
def test_replicas_take_over_from_empty_servers_at_the_addresses_of_their_primaries(
    start: Start, kind: str
) -> None:
    extra = [*NO_DELAY]
    six = start(6, kind=kind, node_timeout=1000, extra=lambda index: extra)
    keys = form_shards(six)
    extra[-1] = "3600"  # seconds until the replicas would sync from the empty servers
    for index in (0, 1):
        six.servers.kill(index)
    for index in (0, 1):
        six.servers.wipe(index)
    six.up(six.folder / "first.yaml", "--rebalance", *take_over(six, 0, 1))
    assert lost(six, 0, keys) == []
    assert six.why_not_ready() is None


def spare_of_another_shard(seven: Nodes) -> None:
    """Make node 6 a replica of node 0 while it still has another shard's keys."""
    seven.ok(0, "CONFIG", "SET", "repl-diskless-sync-delay", "3600")
    for primary in (2, 0):
        seven.ok(6, "CLUSTER", "REPLICATE", seven.id(primary))
        seven.until(lambda: seven.ok(6, "DBSIZE") == 50, "it has the keys of that shard")


def test_a_spare_of_another_shard_is_not_elected(start: Start) -> None:
    seven = start(7, node_timeout=1000, extra=[*NO_DELAY, "--cluster-allow-replica-migration", "no"])
    keys = form_shards(seven)
    seven.join(range(7))
    spare_of_another_shard(seven)
    for index in (0, 1):
        seven.servers.kill(index)
    seven.up(seven.file(replicas=1), "--rebalance", *take_over(seven, 0, 1), exit=5)
    assert lost(seven, 2, keys) == []
    seven.until(lambda: seven.ok(6, "DBSIZE") == 50, "it has the keys of its new shard")
    assert seven.timers(6)["cluster-replica-no-failover"] == "no"


@pytest.mark.soak
def test_slots_without_a_living_copy_wait_for_their_data(start: Start) -> None:
    extra = ["--cluster-allow-replica-migration", "no", "--cluster-require-full-coverage", "no"]
    seven = start(7, node_timeout=1000, extra=[*NO_DELAY, *extra, *AOF])
    keys = form_shards(seven)
    seven.join(range(7))
    spare_of_another_shard(seven)
    for index in (3, 0, 1):
        seven.servers.kill(index)
    ended = seven.up(seven.file(replicas=1), "--rebalance", "-o", "json", *take_over(seven, 0, 1), exit=5)
    assert "no surviving node has the keys in its slots 0-5460" in str(problems(ended))
    assert lost(seven, 2, keys[50:]) == []
    for index in (0, 3):
        seven.servers.restart(index)
    seven.until(lambda: not lost(seven, 2, keys), "it serves")


def test_an_interrupted_take_over_says_what_is_left_to_do(start: Start) -> None:
    six = start(6, node_timeout=1000, extra=NO_DELAY)
    form_shards(six)
    for index in (0, 1):
        six.servers.kill(index)
    moves = []

    def cancel(event: Event, task: asyncio.Task[object]) -> None:
        if isinstance(event, Phase) and event.name == "move":
            moves.append(event)
            if len(moves) == 2:
                task.cancel()

    file, lost_primaries = six.folder / "first.yaml", tuple(six.addresses[:2])
    ended = failing_rebalance(file, Interrupted, cancel, take_over=lost_primaries)
    assert ended.activity == "waiting until all members agree"
    [problem] = ended.problems
    assert problem.code == "not-rebalanced"
    assert f"{six.addresses[4]} takes over from" in problem.message


def test_primaries_that_may_be_alive_are_not_replaced(start: Start) -> None:
    six = start(6, node_timeout=1000, extra=NO_DELAY)
    form_shards(six)
    file = six.folder / "first.yaml"

    def refused(*flags: str, exit: int = 3) -> str:  # noqa: A002
        [error] = problems(six.up(file, "--rebalance", "-o", "json", *flags, exit=exit))
        return str(error["code"])

    assert refused(*take_over(six, 0)) == "not-dead"
    for index in (0, 1):
        six.servers.kill(index)
    # Until it is flagged, a dead node is listed as connected during each attempt to reconnect. Then node 1
    # counts as a voter, and the run asks for an election before it refuses.
    six.until(
        lambda: all(six.ok(index, "CLUSTER", "NODES").count("master,fail") == 2 for index in range(2, 6)),
        "all survivors have flagged both primaries",
    )
    for index in range(2, 6):
        six.ok(index, "SLOWLOG", "RESET")
    assert refused(*take_over(six, 0)) == "others-missing"
    assert refused(*take_over(six, 0, 1, 2)) == "not-dead"
    assert refused("--take-over", "10.0.0.1:1", *take_over(six, 0), exit=2) == "usage"
    assert refused(*take_over(six, 0)[:1], six.addresses[0] + "0", exit=2) == "usage"
    assert not any(map(six.servers.changing, range(2, 6)))


# Newer servers tell each other to forget a node for one minute.
@pytest.mark.parametrize("kind", ["redis70", pytest.param("redis810", marks=pytest.mark.soak)])
def test_a_replica_that_the_others_have_forgotten_takes_over(start, kind):
    """A primary dies just as its replica is about to become a separate primary."""
    six = start(6, kind=kind, node_timeout=1000, extra=NO_DELAY)
    keys, replica_id = form_shards(six), six.id(3)
    for index in (0, 1, 2, 4, 5):
        six.call(index, "CLUSTER", "FORGET", replica_id)
    six.servers.kill(0)
    file = six.file(replicas=1)

    def reasons():
        return problems(run("status", file, "-o", "json", exit=None), "reasons", "no-election")

    six.until(reasons, "status sees that no election will come")
    assert "other members have forgotten it" in reasons()[0]["message"]
    six.up(file, "--rebalance", *take_over(six, 0), "--timeout", "100", exit=5, timeout=120)
    assert lost(six, 1, keys) == []
