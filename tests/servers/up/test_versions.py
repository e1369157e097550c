"""Mixed versions on real servers: newer nodes replicate older ones, and impossible setups are refused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path

import pytest

from tests.conftest import need
from tests.harness.cli import Outcome, clusterboot
from tests.harness.ready import why_not_ready
from tests.harness.servers import KINDS, Servers, module, parts
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, Pool, freshen, run

pytestmark = pytest.mark.server


_ORDERS = (("redis70", "redis62"), ("redis70", "valkey91"), ("redis62", "redis70"), ("redis810", "redis82"))


@pytest.mark.parametrize(
    "kinds", [*_ORDERS[:2], *(pytest.param(kinds, marks=pytest.mark.soak) for kinds in _ORDERS[2:])]
)
def test_nodes_of_two_versions_form_a_cluster_in_any_order(
    kinds: tuple[str, str], pool: Pool, tmp_path: Path
) -> None:
    first, last = pool.take([need(kind) for kind in kinds], 2, tmp_path)
    old, new = sorted((first, last), key=lambda nodes: parts(nodes.kind))
    file = first.file(nodes=[*first.addresses, *last.addresses], replicas=1)
    steps = run("up", file, "--dry-run", "-o", "json").json()["plan"]["steps"]
    outcome = run("up", file, "-o", "json")
    assert why_not_ready([*old.addresses, *new.addresses]) is None
    primaries = {node["name"]: node["primary"] for node in outcome.json()["nodes"]}
    assert [primaries[name] for name in old.addresses] == [None, None]
    assert sorted(primaries[name] for name in new.addresses) == sorted(old.addresses)
    planned = {step["node"]: step["primary"] for step in steps if step["kind"] == "replicate"}
    assert planned == {name: primaries[name] for name in new.addresses}
    assert "failover-not-followed" in outcome.codes("warnings")


def test_slots_are_copied_where_a_module_does_not_know_jobs(start: Start) -> None:
    """One node with such a module is enough, and the dry run detects it."""
    need("redis70")
    loads = ["--loadmodule", module()]
    three = start(3, kind="valkey91", node_timeout=3000, extra=lambda index: loads if index == 2 else [])
    three.up(three.file(nodes=three.entries(slots=("0-8191", "8192-16383", "none"))))
    keys = [f"{{{tag}}}{number}" for tag in ("a", "foo") for number in range(50)]  # slots 15495 and 12182
    for key in keys:
        three.ok(1, "SET", key, "1")
    file = three.file(nodes=three.entries(slots=("0-8191", "8192-15399,15500-16383", "15400-15499")))
    transfers = three.up(file, "--rebalance", "--dry-run", "-o", "json").json()["transfers"]
    assert {(transfer["peer"], transfer["method"]) for transfer in transfers} == {("c", "copy")}
    three.ready_up(file, "--rebalance")
    assert [three.ok(index, "DBSIZE") for index in range(3)] == [0, 50, 50]
    # A search index creates a key on its node, even in a slot that another node owns.
    three.ok(2, "FT.CREATE", "a", "SCHEMA", "field", "TEXT")
    three.ready_up(file, "--rebalance")
    assert three.ok(2, "FT.INFO", "a")[1] == "a"


# A key of each type. Their slots are above 8191, so they move to the second of two primaries.
WRITES = [
    command.split()
    for command in (
        *("SET text:1 v", "SET number:1 12", "RPUSH list:1 a b", "SADD set:2 a b", "SADD numbers:1 1 2"),
        *("ZADD sorted:1 1 a", "HSET hash:2 f v", "XADD stream:1 1-1 f v"),
    )
]


@pytest.fixture(scope="module")
def one_of_each() -> Iterator[dict[str, Servers]]:
    with ExitStack() as stack:
        yield {kind: stack.enter_context(Servers(need(kind), 1)) for kind in KINDS}


@pytest.fixture(params=permutations(KINDS, 2), ids="-".join)
def pair(request: pytest.FixtureRequest, one_of_each: dict[str, Servers], tmp_path: Path) -> list[Nodes]:
    """Two fresh nodes of different kinds."""
    # Reset the others too, because one of them may still be a replica of these.
    freshen(servers.addresses[0] for servers in one_of_each.values())
    return [Nodes(one_of_each[kind], 1, tmp_path) for kind in request.param]


def _fails(outcome: Outcome, code: str) -> bool:
    """Whether a run failed. It may only fail with this code, or because the versions cannot meet."""
    assert outcome.exit == 0 or {*outcome.codes()} <= {code, "versions-cannot-meet"}, outcome
    return outcome.exit != 0


@pytest.mark.soak
def test_a_replica_of_another_version_follows_or_is_refused(pair: list[Nodes]) -> None:
    primary, replica = pair
    head = primary.addresses[0]
    follower = {"host": "127.0.0.1", "port": replica.ports[0], "replica_of": head}
    outcome = clusterboot("up", primary.file(nodes=[head, follower]), "-o", "json")
    assert _fails(outcome, "versions-cannot-replicate") or why_not_ready([head, *replica.addresses]) is None


@pytest.mark.soak
def test_keys_move_between_versions_or_the_run_is_refused(pair: list[Nodes]) -> None:
    source, target = pair
    clusterboot("up", source.file())
    for write in WRITES:
        source.ok(0, *write)
    file = source.file(nodes=[*source.addresses, *target.addresses])
    dry = clusterboot("up", file, "--rebalance", "--dry-run", "-o", "json")
    outcome = clusterboot("up", file, "--rebalance", "-o", "json")
    assert dry.exit == outcome.exit
    if _fails(outcome, "versions-cannot-move"):
        assert source.sent("CLUSTER", "SETSLOT") == target.sent("CLUSTER", "SETSLOT") == []
        return
    assert why_not_ready([*source.addresses, *target.addresses]) is None
    assert (outcome.json()["moved"]["slots"], target.ok(0, "DBSIZE")) == (8192, len(WRITES))
