"""Which nodes save after a move, and in what order, also after a killed run. The nodes are scripted."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import count
from unittest.mock import AsyncMock

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.control.save_flags import SaveFlag, add_flags, clear_flags, flags_for, read_flags
from clusterboot.core.observe.look import look_at
from clusterboot.core.results import PlannedMove
from clusterboot.core.up.earlier_moves import lost_key_problems
from clusterboot.errors import Interrupted
from clusterboot.resize.moves.move import Mover
from clusterboot.resize.rebalance import rebalance as stages
from clusterboot.topology import Node, Topology
from clusterboot.wire.replies import Rejected
from tests.core.up.model import Fleet, up
from tests.models import virtual_clock

NOW = 1_800_000_000
INFO = {
    "server_time_usec": NOW * 10**6,
    "uptime_in_seconds": 50,
    "aof_enabled": 0,
    "rdb_last_save_time": NOW - 60,
    "rdb_last_bgsave_status": "ok",
    "db0": "keys=7",
}
# Slots move from a to b, and c has no part in it. Their replicas are d, e and f.
PRIMARY_OF = {"d": "a", "e": "b", "f": "c"}
SOURCES = {"a", "d"}
TARGETS = {"b", "e"}


class Disks(Fleet):
    """Three shards with save points. Nodes last saved a minute ago, and a has run for the longest."""

    def __init__(self):
        super().__init__("abcdef")
        for node in self.nodes.values():
            node.knows, node.primary = set(self.nodes), PRIMARY_OF.get(node.name)
        self.stops_writes = "no"
        # CLUSTER NODES shows the range from a node's lowest slot to its highest.
        for epoch, (name, ends) in enumerate({"a": {0, 99}, "b": {100, 199}, "c": {200, 16383}}.items(), 1):
            self.nodes[name].slots, self.nodes[name].epoch = ends, epoch
        self.rejected = {name: Counter() for name in self.nodes}
        self.calls = {name: Counter(["cluster|set-config-epoch"]) for name in self.nodes}
        self.info = {name: dict(INFO) for name in self.nodes}
        self.info["a"]["uptime_in_seconds"] = 7200
        self.restarted = set()
        self.broken = set()
        self.saved = []

    def restart(self, name):
        self.nodes[name].restarts += 1
        self.restarted.add(name)
        self.info[name] |= {"uptime_in_seconds": 40, "rdb_last_save_time": NOW - 40}
        self.rejected[name], self.calls[name] = Counter(), Counter()

    def reset_stats(self, name):
        self.rejected[name], self.calls[name] = Counter(), Counter(["config|resetstat"])

    def _do(self, name, command):
        match command:
            case (counter, "x") if counter in ("PFSELFTEST", "LASTSAVE"):
                self.rejected[name][counter.lower()] += 1
                return Rejected("ERR wrong number of arguments")
            case ("INFO", "commandstats"):
                ran, rejected = self.calls[name], self.rejected[name]
                line = "cmdstat_{}:calls={},rejected_calls={}\r\n"
                return "".join(line.format(word, ran[word], rejected[word]) for word in ran | rejected)
            case ("INFO", *_):
                fields = self.info[name]
                return super()._do(name, command) + "".join(f"{key}:{fields[key]}\r\n" for key in fields)
            case ("CLUSTER", "INFO") if name not in self.restarted:
                return f"{super()._do(name, command)}cluster_stats_messages_meet_received:1\r\n"
            case ("CLUSTER", "COUNTKEYSINSLOT", _):
                return 7
            case ("CONFIG", "GET", "save"):
                return ["save", "3600 1"]
            case ("CONFIG", "GET", "stop-writes-on-bgsave-error" as setting):
                return [setting, self.stops_writes]
            case ("PING",):
                return "PONG"
            case ("BGSAVE",):
                return self._save(name)
        return super()._do(name, command)

    def _state(self):
        return "ok"

    def _save(self, name):
        self.saved.append(name)
        if name in self.broken:
            self.info[name]["rdb_last_bgsave_status"] = "err"
        else:
            self.info[name] |= {"rdb_last_save_time": NOW, "rdb_changes_since_last_save": 0}
        return "Background saving started"

    def send_keys(self):
        self.nodes["a"].slots, self.nodes["b"].slots = {0, 49}, {50, 199}
        self.calls["a"]["migrate"] += 1
        self.calls["b"]["restore-asking"] += 1
        self.info["a"]["rdb_changes_since_last_save"] = 3

    def rebalance(self, **options):
        """Run `up --rebalance`. Afterward, `saved` has the nodes that this run has told to save."""
        self.saved = []
        slots = {"a": "0-49", "b": "50-199", "c": "200-16383"}
        nodes = [Node(name, self.ip(name), 6379, slots=Slots.parse(text)) for name, text in slots.items()]
        nodes += [Node(name, self.ip(name), 6379, replica_of=PRIMARY_OF[name]) for name in PRIMARY_OF]
        return up(self, Topology(tuple(nodes)), rebalance=True, timeout=60, **options)


@pytest.fixture
def fleet(monkeypatch):
    """The nodes, on which a move takes ten seconds. Only the work around it is real."""
    fleet = Disks()

    async def move(mover, moves, views):
        mover._before_move(views["a"], views["b"])
        fleet.send_keys()
        await asyncio.sleep(10)

    async def measure(fleet, steps, *_):
        return tuple(PlannedMove(step, {}, "copy") for step in steps)

    monkeypatch.setattr(Mover, "run", move)
    monkeypatch.setattr(stages, "measure_moves", measure)
    monkeypatch.setattr(stages, "count_unserved_keys", AsyncMock(return_value={}))
    monkeypatch.setattr(stages, "copy_functions", AsyncMock())
    monkeypatch.setattr(stages, "settle_slots", AsyncMock(return_value=False))
    monkeypatch.setattr("clusterboot.core.control.lock.Lock.acquire", AsyncMock())
    monkeypatch.setattr("clusterboot.core.control.lock.Lock.keep_alive", AsyncMock())
    monkeypatch.setattr("clusterboot.core.control.durable_keys.wait_for_replicas", AsyncMock())
    return fleet


def kill_after_the_move(fleet):
    assert isinstance(fleet.rebalance(cancelled=5).ended, Interrupted)
    assert fleet.saved == []


def leave_former_flags(fleet):
    """Leave the nodes as a killed run of an earlier version does."""
    fleet.send_keys()
    for name in SOURCES | TARGETS:
        fleet.rejected[name]["lastsave"] = 1 if name in SOURCES else 2


def deny_lastsave(fleet, name):
    fleet.rejected[name]["lastsave"] += 1


def assert_all_save_once_and_the_sources_last(fleet):
    assert fleet.rebalance().result
    assert (sorted(fleet.saved[:4]), set(fleet.saved[4:])) == (list("bcef"), SOURCES)
    assert fleet.rebalance().result
    assert fleet.saved == []


each_kill = pytest.mark.parametrize("kill", [kill_after_the_move, leave_former_flags])


def test_the_targets_save_before_the_sources_and_a_rerun_saves_nothing(fleet):
    assert fleet.rebalance().result
    assert (set(fleet.saved[:2]), sorted(fleet.saved[2:])) == (TARGETS, sorted(SOURCES))
    assert fleet.rebalance().result
    assert fleet.saved == []


@each_kill
@pytest.mark.parametrize("denied", ["", "b", "c", "bb"])
def test_after_a_kill_all_nodes_save_although_they_started_after_the_sources_last_save(fleet, kill, denied):
    kill(fleet)
    for name in denied:
        deny_lastsave(fleet, name)
    assert_all_save_once_and_the_sources_last(fleet)


@each_kill
def test_a_restart_before_the_killed_run_stops_no_rerun(fleet, kill):
    fleet.restart("c")
    kill(fleet)
    assert_all_save_once_and_the_sources_last(fleet)


@pytest.mark.parametrize("stage", ["set", "cleared"])
def test_a_kill_while_the_flags_are_changed_looks_like_no_restart(stage):
    """Two sources send keys, and no node ever saves. The kill comes after each packet in turn."""

    async def problems_after(packets):
        fleet = Disks()
        for name in "ac":
            fleet.calls[name]["migrate"] += 1
        fleet.info["a"]["uptime_in_seconds"] = 50
        views = (await look_at(fleet, fleet.nodes)).views
        flags = flags_for([("a", "b"), ("c", "b")], views)
        if stage == "cleared":
            await add_flags(fleet, flags)
        ask, sent = fleet.ask, count(1)

        async def ask_until_killed(name, *commands):
            is_lost = commands[0][0] == "PFSELFTEST" and next(sent) > packets
            return [] if is_lost else await ask(name, *commands)

        fleet.ask = ask_until_killed
        await (add_flags(fleet, flags) if stage == "set" else clear_flags(fleet, views))
        return await lost_key_problems(fleet, await read_flags(fleet, views), views)

    assert [virtual_clock.run(problems_after(packets)) for packets in range(13)] == [[]] * 13


def test_a_target_saves_first_although_it_has_lost_its_flag(fleet):
    fleet.info["b"]["uptime_in_seconds"] = 7200
    kill_after_the_move(fleet)
    for name in TARGETS:
        fleet.reset_stats(name)
    assert_all_save_once_and_the_sources_last(fleet)


def test_a_flagged_target_saves_before_a_source_that_has_lost_its_flag(fleet):
    kill_after_the_move(fleet)
    for name in SOURCES:
        fleet.reset_stats(name)
    assert fleet.rebalance().result
    assert (set(fleet.saved[:2]), len(fleet.saved)) == (TARGETS, 6)


def test_a_flagged_source_saves_last_also_if_it_has_received_keys(fleet):
    kill_after_the_move(fleet)
    for name in SOURCES:
        fleet.rejected[name]["pfselftest"] += SaveFlag.RECEIVED_KEYS
    assert_all_save_once_and_the_sources_last(fleet)


@pytest.mark.parametrize("flagged", ["d", "e"])
def test_the_flag_of_one_replica_is_enough(fleet, flagged):
    kill_after_the_move(fleet)
    for name in fleet.nodes.keys() - {flagged}:
        fleet.reset_stats(name)
    assert fleet.rebalance().result
    assert sorted(fleet.saved) == sorted(fleet.nodes)


@each_kill
def test_a_rerun_stops_once_before_any_save_if_the_target_has_restarted(fleet, kill):
    kill(fleet)
    fleet.restart("b")
    assert fleet.rebalance(dry_run=True).warned["moved-keys-lost"].node == "b"
    stopped = fleet.rebalance()
    assert (stopped.codes, fleet.saved) == (["moved-keys-lost"], [])
    [problem] = stopped.ended.problems
    assert problem.node == "b"
    assert problem.server_steps == "copy any dump.rdb of a now, before a save overwrites it"
    assert_all_save_once_and_the_sources_last(fleet)


def test_a_rerun_stops_once_if_the_source_has_crashed_along_with_the_target(fleet):
    kill_after_the_move(fleet)
    for name in "ab":
        fleet.restart(name)
    stopped = fleet.rebalance()
    assert (set(stopped.codes), fleet.saved) == ({"moved-keys-lost"}, [])
    assert any("dump.rdb of a " in problem.server_steps for problem in stopped.ended.problems)
    assert fleet.rebalance().result


def test_a_restart_of_the_source_alone_stops_no_rerun(fleet):
    kill_after_the_move(fleet)
    fleet.restart("a")
    assert_all_save_once_and_the_sources_last(fleet)


def test_a_denied_lastsave_does_not_hide_a_restart(fleet):
    kill_after_the_move(fleet)
    fleet.restart("b")
    deny_lastsave(fleet, "b")
    assert fleet.rebalance().codes == ["moved-keys-lost"]


@pytest.mark.parametrize(("name", "fields"), [("b", {"aof_enabled": 1}), ("a", {"rdb_last_save_time": NOW})])
def test_a_restart_stops_no_rerun_if_no_file_can_help(fleet, name, fields):
    kill_after_the_move(fleet)
    fleet.restart("b")
    fleet.info[name] |= fields
    assert fleet.rebalance().result


def test_a_restart_stops_no_rerun_if_no_key_was_sent(fleet):
    kill_after_the_move(fleet)
    fleet.calls["a"].clear()
    fleet.restart("b")
    assert fleet.rebalance().result


def test_a_restart_in_the_run_does_not_stop_the_rerun_too(fleet, monkeypatch):
    move = Mover.run

    async def move_and_crash(*args):
        await move(*args)
        fleet.restart("b")

    monkeypatch.setattr(Mover, "run", move_and_crash)
    assert "moved-keys-lost" in fleet.rebalance().codes
    assert_all_save_once_and_the_sources_last(fleet)


@pytest.mark.parametrize("by_earlier_version", [False, True])
def test_a_denied_lastsave_after_a_finished_move_and_a_restart_only_causes_saves(fleet, by_earlier_version):
    if by_earlier_version:
        fleet.send_keys()
        fleet.rejected["a"]["lastsave"] = 3
    assert fleet.rebalance().result
    fleet.info["a"] |= {"rdb_last_save_time": NOW - 60, "rdb_changes_since_last_save": 9}
    fleet.restart("b")
    deny_lastsave(fleet, "a")
    assert_all_save_once_and_the_sources_last(fleet)


@pytest.mark.parametrize("known", [False, True], ids=["its save fails", "its last save has failed"])
def test_a_source_that_cannot_save_is_only_named(fleet, known):
    fleet.broken = {"a"}
    if known:
        fleet.info["a"]["rdb_last_bgsave_status"] = "err"
    run = fleet.rebalance()
    assert run.result
    assert run.warned["disk-outdated"].commands == ("clusterboot call TOPOLOGY --node a -- BGSAVE SCHEDULE",)
    assert sorted(fleet.saved) == (list("bde") if known else list("abde"))


def test_a_source_that_rejects_writes_after_its_save_fails_the_run(fleet):
    fleet.broken, fleet.stops_writes = {"a"}, "yes"
    assert "save-failed" in fleet.rebalance().codes


@pytest.mark.parametrize(("failing", "is_ready"), [("c", True), ("b", False)])
def test_a_rerun_needs_no_save_of_a_failing_node_that_has_received_nothing(fleet, failing, is_ready):
    kill_after_the_move(fleet)
    fleet.broken = {failing}
    fleet.info[failing]["rdb_last_bgsave_status"] = "err"
    assert ("save-failed" not in fleet.rebalance().codes, "a" in fleet.saved) == (is_ready, is_ready)


def test_in_a_rerun_a_sources_replica_that_cannot_save_is_only_named(fleet):
    kill_after_the_move(fleet)
    fleet.reset_stats("d")  # its primary's flag is enough
    fleet.broken = {"d"}
    run = fleet.rebalance()
    assert (run.result.ready, run.warned["disk-outdated"].node) == (True, "d")


def test_no_source_saves_if_a_target_cannot(fleet):
    fleet.broken = {"b"}
    assert "save-failed" in fleet.rebalance().codes
    assert SOURCES.isdisjoint(fleet.saved)
