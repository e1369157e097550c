"""One file from `init --from` lives through failovers, growing, a roll, a dead primary and shrinking."""

from __future__ import annotations

import re
import shlex
import subprocess

import pytest

from tests.clients.load import Data
from tests.harness.ready import why_not_ready
from tests.harness.servers import AOF
from tests.harness.shards import owners, shards
from tests.servers.pool import run
from tests.servers.roll.service_manager import Unit

SETTINGS = (*AOF, "--repl-diskless-sync-delay", "0", "--cluster-allow-replica-migration", "no")
# Servers limit how often a shard can hold an election, to once in four of these timeouts.
NODE_TIMEOUT = 3000


class Operator:
    """Keeps one topology file, and edits it only as clusterboot says."""

    def __init__(self, nodes, redis_cli):
        self.nodes = nodes
        self.redis_cli = redis_cli
        self.file = nodes.folder / "orders.yaml"
        self.data = Data(1000)
        self.members = set()

    @property
    def seed(self):
        return self.nodes.addresses[min(self.members)]

    def cluster_cli(self, *words):
        command = [self.redis_cli, "--cluster", *words, "--cluster-yes"]
        subprocess.run(command, check=True, capture_output=True, timeout=120)
        self.wait_until_ready()

    def wait_until_ready(self):
        addresses = [self.nodes.addresses[index] for index in self.members]
        self.nodes.until(lambda: why_not_ready(addresses) is None, "the cluster is Ready", 90)

    def create(self, *, uneven):
        addresses = self.nodes.addresses
        self.members = set(range(6))
        self.cluster_cli("create", *addresses[:6], "--cluster-replicas", "1")
        if uneven:
            first, second, _ = self.layout()
            for index in (9, 10):
                self.members.add(index)
                as_replica = ("--cluster-slave", "--cluster-master-id", first.id)
                self.cluster_cli("add-node", addresses[index], self.seed, *as_replica)
            between = ("--cluster-from", first.id, "--cluster-to", second.id)
            self.cluster_cli("reshard", self.seed, *between, "--cluster-slots", "300")
        self.data.fill(self.seed)

    def layout(self):
        return sorted(shards(self.seed), key=lambda shard: max(shard.slots))

    def index(self, address):
        return self.nodes.addresses.index(address)

    def lose_primary(self, shard):
        """Kill a shard's primary, wait for its successor, and return the primary's index."""
        index = self.index(shard.address)
        self.nodes.wait_replicated(index, len(shard.replicas))
        self.nodes.servers.crash(index)
        self.members.remove(index)

        def has_successor():
            document = run("status", self.file, "-o", "json", exit=None).json()
            return document["health"] == "warning" and document["reasons"][0]["retire"]

        self.nodes.until(has_successor, "a replica has taken over", 90)
        return index

    def fail_over(self, shard):
        index = self.lose_primary(shard)
        self.nodes.servers.restart(index)
        self.members.add(index)
        self.wait_until_ready()

    def edit(self, pattern, replacement):
        text, count = re.subn(pattern, replacement, self.file.read_text(), flags=re.MULTILINE)
        assert count, f"{pattern} is not in {text}"
        self.file.write_text(text)

    def retire(self, entries):
        self.file.write_text(f"{self.file.read_text()}retire: {entries}\n")

    def replace_as_status_says(self, dead, new):
        """Follow the hint for a dead node word for word. Return the document of its command."""
        hint = " ".join(run("status", self.file, exit=5).out.split())
        step = "address throughout the topology, add 'retire: (.*?)' to the topology, "
        entries, command = re.search(f"{step}then run 'clusterboot (.*?)'", hint).groups()
        self.edit(rf"\b{self.nodes.ports[dead]}\b", str(self.nodes.ports[new]))
        self.retire(entries)
        self.members.add(new)
        document = run(*shlex.split(command), "-o", "json").json()
        self.edit(r"^retire: .*\n", "")
        return document

    def rebalance(self):
        """Return the document of a run. It must have sent the FORGETs that its dry run announced."""
        planned = run("up", self.file, "--rebalance", "--dry-run", "-o", "json").json()["plan"]["steps"]
        document = run("up", self.file, "--rebalance", "-o", "json").json()
        assert len(steps_of("forget", document["steps"])) == len(steps_of("forget", planned))
        return document

    def assert_no_drift(self):
        self.wait_until_ready()
        document = run("up", self.file, "--rebalance", "--dry-run", "--exit-code", "-o", "json").json()
        assert (document["plan"]["steps"], document["warnings"]) == ([], [])
        assert run("status", self.file, "--check", "--wait", "10").out == "OK: all slots served\n"
        assert self.data.compare(self.seed) == []


def steps_of(kind, steps):
    return [step for step in steps if step["kind"] == kind]


def failovers_and_slots(document):
    return len(steps_of("failover", document["steps"])), document["moved"]["slots"]


@pytest.mark.long
@pytest.mark.about("growing")
@pytest.mark.parametrize("uneven", [False, True], ids=["even", "uneven"])
def test_an_adopted_file_survives_the_life_of_its_cluster(start, server_kind, redis_cli, uneven):
    nodes = start(11 if uneven else 9, kind=server_kind, node_timeout=NODE_TIMEOUT, extra=SETTINGS)
    operator = Operator(nodes, redis_cli)
    operator.create(uneven=uneven)
    run("init", operator.file, "--from", operator.seed)
    text = operator.file.read_text()
    assert not re.search("role:|replica_of:", text)
    assert ("shard:" in text) == uneven
    operator.assert_no_drift()

    operator.fail_over(operator.layout()[1])
    operator.assert_no_drift()

    new_entries = "".join(f"  - {address}\n" for address in nodes.addresses[6:8])
    operator.edit("^nodes:\n", f"nodes:\n{new_entries}")
    if uneven:
        assert "remove every 'slots' for an even distribution" in run("validate", operator.file, exit=2).err
        operator.edit(r", slots: [^}]*", "")
    operator.members |= {6, 7}
    assert failovers_and_slots(operator.rebalance()) == (0, 4096)
    operator.assert_no_drift()

    unit = Unit(nodes)
    with unit.working():
        run("roll", operator.file, *unit.command, timeout=400)
    assert len(unit.restarted) == len(operator.members)
    operator.assert_no_drift()

    added = {*nodes.addresses[6:8]}
    shard = next(
        shard for shard in operator.layout() if shard.address not in added and len(shard.replicas) == 1
    )
    dead = operator.lose_primary(shard)
    assert failovers_and_slots(operator.replace_as_status_says(dead, new=8)) == (0, 0)
    assert nodes.ok(8, "ROLE")[2] == nodes.ports[operator.index(shard.replicas[0])]
    operator.assert_no_drift()

    for address in added:
        operator.edit(f"^  - {address}\n", "")
    operator.retire(sorted(added))
    operator.members -= {6, 7}
    assert failovers_and_slots(operator.rebalance()) == (0, 4096)
    operator.assert_no_drift()
    sizes = sorted(len(shard.replicas) for shard in operator.layout())
    assert sizes == ([1, 1, 3] if uneven else [1, 1, 1])


def pinned_file(operator):
    """Write the file as `init --from` of earlier versions did, with each replica's primary."""
    lines = ["version: 1", "nodes:"]
    for shard in operator.layout():
        lines.append(f"  - {{host: 127.0.0.1, port: {shard.address.partition(':')[2]}}}")
        for replica in shard.replicas:
            lines.append(
                f"  - {{host: 127.0.0.1, port: {replica.partition(':')[2]}, replica_of: {shard.address}}}"
            )
    operator.file.write_text("\n".join([*lines, "replicas: 1", ""]))


@pytest.mark.about("moving")
def test_a_file_with_pinned_roles_moves_no_slot_for_a_dead_primary(start, server_kind, redis_cli):
    nodes = start(7, kind=server_kind, node_timeout=NODE_TIMEOUT, extra=SETTINGS)
    operator = Operator(nodes, redis_cli)
    operator.create(uneven=False)
    pinned_file(operator)
    first, second, _ = operator.layout()
    dead = operator.lose_primary(first)
    assert failovers_and_slots(operator.replace_as_status_says(dead, new=6)) == (1, 0)
    assert owners(operator.seed)[0] == nodes.addresses[6]
    operator.assert_no_drift()

    operator.fail_over(second)
    dry_run = run("up", operator.file, "--rebalance", "--dry-run", "--exit-code", exit=6)
    assert "undoes 1 failover, only because the topology pins the roles" in dry_run.err
    shard, *addresses = re.search(r"'(shard: \w+)' to (\S+) and (\S+)", dry_run.err).groups()
    for address in addresses:
        port = address.partition(":")[2]
        operator.edit(rf"port: {port}\b.*", f"port: {port}, {shard}}}")
    operator.assert_no_drift()
