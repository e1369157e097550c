"""Whole runs of `roll` on scripted nodes: where they stop, and which nodes are the primaries afterward."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.plan.steps import Failover
from clusterboot.core.results import RollResult
from clusterboot.resize.roll import failovers, restart_group
from clusterboot.resize.roll.durability import Durability
from clusterboot.resize.roll.request import RollRequest
from clusterboot.resize.roll.roll import roll
from tests.core.up.model import Fleet, play, topology_of

# The primaries are a and b. Their replicas are c and d.
TOPOLOGY = topology_of("abcd")
OPEN, CLOSED = "user default on nopass ~* +@all", "user default on #a1 ~* +@all"


class Shards(Fleet):
    """Two shards without keys. `on_restart` may change a node, and returns the command's exit status."""

    def __init__(self):
        super().__init__("abcd")
        for epoch, node in enumerate(self.nodes.values(), 1):
            node.knows, node.epoch = set(self.nodes), epoch
            node.config |= {"save": "", "masterauth": ""}
        self.nodes["a"].slots, self.nodes["b"].slots = {0, 8191}, {8192, 16383}  # the ends of their ranges
        self.nodes["c"].primary, self.nodes["d"].primary = "a", "b"
        self.with_aof = set()
        self.users = dict.fromkeys(self.nodes, CLOSED)
        self.versions = dict.fromkeys(self.nodes, "9.1.0")
        self.on_restart = lambda name: None
        self.restarted = []

    def _state(self):
        return "ok"

    def descriptors(self):
        return []

    def _do(self, name, command):
        match command:
            case ("INFO", *_):
                uptime = 40 + self.restarted[::-1].index(name) if name in self.restarted else 7200
                fields = f"aof_enabled:{int(name in self.with_aof)}\r\nuptime_in_seconds:{uptime}\r\n"
                fields += "rdb_last_bgsave_status:ok\r\ncmdstat_cluster|replicate:calls=1\r\n"
                return f"{super()._do(name, command)}{fields}valkey_version:{self.versions[name]}\r\n"
            case ("CLUSTER", "INFO") if name not in self.restarted:
                return f"{super()._do(name, command)}cluster_stats_messages_meet_received:1\r\n"
            case ("ACL", "LIST"):
                return [self.users[name]]
            case ("CLIENT" | "SUBSCRIBE" | "BGSAVE", *_):
                return ""
        return super()._do(name, command)

    def fail_over(self, name):
        new = self.nodes[name]
        old = self.nodes[new.primary]
        new.slots, new.primary, old.slots, old.primary = old.slots, None, set(), name
        for node in self.nodes.values():
            if node.primary and self.nodes[node.primary] is old:
                node.primary = name

    @property
    def primaries(self):
        return "".join(name for name, node in self.nodes.items() if node.slots)

    def roll(self, **options):
        async def restart(group, descriptors):
            [name] = group
            status = self.on_restart(name) or 0
            if not status:
                self.nodes[name].restarts += 1
                self.restarted.append(name)
            return status

        groups = tuple((name,) for name in self.nodes)

        def work(report):
            fixed = {"before_step": lambda: None, "restart": restart, "seconds": 60, "time": lambda: 10_000}
            return roll(RollRequest(TOPOLOGY, self, report, groups, **fixed, **options))

        return play(work)


@pytest.fixture
def shards(monkeypatch):
    shards = Shards()

    async def fail_over(fleet, actor, step, views, report_waiting):
        shards.fail_over(step.node)

    monkeypatch.setattr(failovers, "fail_over", fail_over)
    monkeypatch.setattr(restart_group, "wait_for_resync", AsyncMock())
    monkeypatch.setattr("clusterboot.core.control.durable_keys.wait_for_replicas", AsyncMock())
    monkeypatch.setattr("clusterboot.core.control.lock.Lock.keep_alive", AsyncMock())
    return shards


def finishes(run):
    assert isinstance(run.ended, RollResult), run.ended
    return run


def test_a_roll_stops_at_the_first_node_that_has_lost_its_password(shards):
    shards.on_restart = lambda name: shards.users.update({name: OPEN})
    [problem] = shards.roll().ended.problems
    assert (problem.code, problem.message[:20]) == ("user-open", "since its restart, c")
    assert (shards.restarted, shards.primaries) == (["c"], "ab")


def accepting(*codes):
    return {"acceptance": Acceptance(frozenset(codes))}


def test_each_loss_has_to_be_accepted_on_its_own(shards):
    def weaken(name):
        shards.users[name] = OPEN
        shards.with_aof.discard(name)

    shards.with_aof = set("abcd")
    shards.on_restart = weaken
    assert shards.roll(**accepting("weaker-after-restart")).codes == ["user-open"]
    assert shards.roll(since=9000, **accepting("user-open")).codes == ["weaker-after-restart"]
    for dry_run in (True, False):
        run = finishes(
            shards.roll(since=9000, dry_run=dry_run, **accepting("user-open", "weaker-after-restart"))
        )
        assert {"user-open", "weaker-after-restart"} <= {problem.code for problem in run.ended.warnings}
    assert sorted(shards.restarted) == list("abcd")


@pytest.mark.parametrize("is_repaired", [False, True], ids=["unfit from the start", "until its restart"])
def test_the_replica_that_fits_takes_over(shards, is_repaired):
    shards.nodes["d"].primary = "a"
    shards.users["c"] = OPEN
    assert finishes(shards.roll(nodes=("a",), dry_run=True)).ended.steps[0] == Failover("d", "a")
    if is_repaired:
        shards.on_restart = lambda name: shards.users.update({name: CLOSED})
    finishes(shards.roll(nodes=("a", "c")))
    assert shards.primaries == ("bc" if is_repaired else "bd")


@pytest.mark.parametrize(
    ("with_aof", "primaries"),
    [("ab", "ab"), ("cd", "ab"), ("ad", "ad"), ("abc", "bc"), ("abcd", "cd"), ("", "cd")],
    ids=["primaries", "replicas", "after a failover", "all but one", "all", "none"],
)
def test_the_primaries_persist_as_well_as_before_or_better(shards, with_aof, primaries):
    shards.with_aof = set(with_aof)
    assert "aof-given-up" not in finishes(shards.roll(dry_run=True)).warned
    assert "aof-given-up" not in finishes(shards.roll()).warned
    assert (sorted(shards.restarted), shards.primaries) == (list("abcd"), primaries)


def test_save_points_count_too(shards):
    for name in "ab":
        shards.nodes[name].config["save"] = "3600 1"
    finishes(shards.roll())
    assert shards.primaries == "ab"


def test_nodes_are_compared_as_they_are_after_their_restart(shards):
    shards.with_aof = set("ab")
    shards.on_restart = shards.with_aof.add
    finishes(shards.roll())
    assert shards.primaries == "cd"


def test_only_the_shard_of_a_restarted_primary_is_switched(shards):
    shards.with_aof = set("ad")
    assert "aof-given-up" not in finishes(shards.roll(nodes=("a",))).warned
    assert shards.primaries == "ab"


def bar(shards):
    shards.nodes["a"].config["cluster-replica-no-failover"] = "yes"


def leave_open(shards):
    shards.users["a"] = OPEN


def upgrade(shards):
    shards.on_restart = lambda name: shards.versions.update({name: "9.2.0"})


@pytest.mark.parametrize("obstacle", [bar, leave_open, upgrade])
def test_a_shard_that_cannot_switch_back_gets_a_warning(shards, obstacle):
    shards.with_aof = set("ab")
    obstacle(shards)
    warning = finishes(shards.roll(nodes=("a",))).warned["aof-given-up"]
    assert shards.primaries == "bc"
    assert warning.message.endswith(
        "a power cut loses more writes, because c persists less than its replicas."
    )


def test_a_dry_run_warns_of_a_barred_primary(shards):
    shards.with_aof = set("ab")
    bar(shards)
    assert finishes(shards.roll(dry_run=True)).warned["aof-given-up"].node == "c"


@pytest.mark.parametrize("with_aof", ["ab", "cd"], ids=["primaries", "replicas"])
@pytest.mark.parametrize("fails_at", "cadb")
def test_a_run_that_stops_early_warns_and_is_resumed_to_the_same_primaries(shards, with_aof, fails_at):
    shards.with_aof = set(with_aof)
    shards.on_restart = lambda name: int(name == fails_at)
    stopped = shards.roll()
    assert stopped.codes == ["restart-failed"]
    assert ("aof-given-up" in stopped.warned) == (with_aof == "ab" and fails_at != "c")
    shards.on_restart = lambda name: None
    assert "aof-given-up" not in finishes(shards.roll(since=9000)).warned
    assert (sorted(shards.restarted), shards.primaries) == (list("abcd"), "ab")


@pytest.mark.parametrize("with_aof", ["ab", "cd"], ids=["primaries", "replicas"])
def test_a_resumed_run_with_no_node_left_only_switches_back(shards, with_aof):
    shards.with_aof = set(with_aof)
    shards.on_restart = lambda name: int(name == "b")
    shards.roll()
    shards.restarted.append("b")  # by hand
    for failover_count in (2, 0):
        assert len(finishes(shards.roll(since=9000)).ended.steps) == failover_count
        assert shards.primaries == "ab"


def test_a_resumed_run_restores_durable_primaries_that_the_topology_does_not_name(shards):
    shards.with_aof = set("cd")
    for name in "cd":
        shards.fail_over(name)
    shards.on_restart = lambda name: int(name == "d")
    shards.roll()
    shards.on_restart = lambda name: None
    finishes(shards.roll(since=9000))
    assert shards.primaries == "cd"


def test_a_mesh_has_no_primary_to_learn_from():
    assert Durability({"a": 0}, models=()).ranks() == {"a": 0}
