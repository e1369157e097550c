"""Steps, failovers and progress within a run, and how many commands it sends."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.base.slots import Slots
from clusterboot.core.control.act import Actor
from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.keys.unserved_keys import keys_elsewhere_problems
from clusterboot.core.observe.look import look_at
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import AddSlots, Meet, Replicate
from clusterboot.core.up.request import UpRequest
from clusterboot.core.up.run import Run
from clusterboot.events import Event, Looked, MoveProgress, Note, Phase, StepDone
from clusterboot.wire.replies import Command, Reply
from tests.core.up.model import NAMES, Fleet, topology_of, up
from tests.harness.servers import PROBES
from tests.models.scripted import ScriptedFleet
from tests.models.world import fresh, topology

STEPS = [AddSlots("b", Slots.of([(100, 101)])), AddSlots("a", Slots.of([(102, 102)]))]


async def test_a_refusal_that_may_pass_is_kept_until_it_has_passed() -> None:
    fleet = Fleet("a")
    views = (await look_at(fleet, "a")).views
    actor = Actor(fleet, lambda event: None)
    step = STEPS[1]
    fleet.refuse("a", "CLUSTER", "ADDSLOTSRANGE", text="ERR Slot 102 is already busy")
    assert await actor.send([step], views) == {step}
    [problem] = actor.rejections.values()
    assert problem.message == "a refused CLUSTER ADDSLOTSRANGE: ERR Slot 102 is already busy"
    fleet.refuse("")
    assert await actor.send([step], views) == set()
    assert actor.rejections == {}
    assert [done.step for done in actor.done] == [step]


@pytest.mark.parametrize(
    ("keys", "steps", "count", "hidden", "lost"),
    [
        ("a", STEPS, 0, {}, False),
        ("a", STEPS, 2, {}, True),
        ("a", STEPS, 0, {"a": 5}, True),
        ("", STEPS, 2, {}, False),
        ("a", [], 2, {"a": 5}, False),
    ],
    ids=["elsewhere", "in the slots", "maybe there, but hidden", "no keys", "no slots"],
)
async def test_keys_in_a_slot_that_another_node_is_to_get(
    keys: str, steps: list[AddSlots], count: int, hidden: dict[str, int], lost: bool
) -> None:
    fleet = Fleet("ab")
    fleet.keys = keys
    fleet.sent.clear()
    fleet.instead = lambda name, command: count
    problems = await keys_elsewhere_problems(fleet, steps, keys, hidden)
    keys_of_a = ["keys-elsewhere", "a", "b"]
    assert [[problem.code, problem.node, problem.peer] for problem in problems] == [keys_of_a] * lost
    assert not (lost and hidden) or "--rebalance" in str(problems[0].hint)
    # Only nodes with keys are asked, and only about slots that another node would get.
    asked = [(sent.node, *sent.command) for sent in fleet.sent]
    wanted = [("a", "CLUSTER", "COUNTKEYSINSLOT", slot) for slot in ("100", "101")]
    assert asked == (wanted if keys and steps else [])


def serving() -> Fleet:
    """Nodes a and b serve slots, c replicates a, and d is new."""
    fleet = Fleet()
    a, b, c, _ = fleet.nodes.values()
    a.slots, b.slots, c.primary = set(range(8192)), set(range(8192, 16384)), "a"
    a.epoch, b.epoch = 1, 2
    a.knows = b.knows = c.knows = {"a", "b", "c"}
    return fleet


def test_a_failover_while_a_cluster_grows_leads_to_a_new_plan_at_once() -> None:
    """A run that waits for a node timeout without progress would reach its deadline here."""
    fleet = serving()
    a, _, c, _ = fleet.nodes.values()

    def fail_over(name: str, command: Command) -> None:
        """Make c take over from a once d has received its REPLICATE."""
        if command[:2] == ("CLUSTER", "REPLICATE") and command not in PROBES and c.primary == "a":
            a.primary, a.slots, c.primary, c.slots = "c", set(), None, a.slots

    fleet.instead = fail_over
    assert "failed-over" in {problem.code for problem in up(fleet).result.warnings}
    assert [node.primary for node in fleet.nodes.values()] == ["c", None, None, "b"]


@pytest.mark.slow
@pytest.mark.parametrize("server", ["redis", "valkey"])
def test_a_newcomer_to_redis_sends_extra_meets_while_it_joins(server: str) -> None:
    """On Valkey they would cut the links that are being established."""
    fleet = serving()

    def lose_meet(name: str, command: Command) -> Reply:
        if command[0] == "INFO" and server == "redis":
            return str(ScriptedFleet._do(fleet, name, command)).replace("valkey_version:9.1.0\r\n", "")
        return "OK" if command[:2] == ("CLUSTER", "MEET") and name == "a" else None

    fleet.instead = lose_meet
    up(fleet, timeout=1.0)
    senders = {sent.node for sent in fleet.sent if sent.command[:2] == ("CLUSTER", "MEET")}
    assert senders == ({"a", "d"} if server == "redis" else {"a"})


@pytest.mark.slow
def test_slots_that_others_move_do_not_lead_to_a_new_plan_each() -> None:
    fleet = serving()
    a, b, *_ = fleet.nodes.values()
    left = iter(range(40))

    def reshard(name: str, command: Command) -> None:
        """Move one more slot from a to b with every look at b."""
        if (name, *command) == ("b", "CLUSTER", "NODES") and next(left, None) is not None:
            b.slots.add(max(a.slots))
            a.slots.remove(max(a.slots))

    fleet.instead = reshard
    assert up(fleet, timeout=60).result
    assert [command[1] for command in fleet.changes].count("MEET") == 1
    # A full look at all nodes is only needed for a plan: at the start, and after a long time without change.
    assert [sent.command for sent in fleet.sent].count(("INFO",)) <= 5 * len(NAMES)


def test_a_slot_that_changes_its_owner_between_two_looks_is_not_refused() -> None:
    """It moves between the looks at a and at b, so that at first neither node seems to serve it."""
    fleet = serving()
    fleet.nodes["a"].slots.remove(8191)
    fleet.nodes["b"].slots.add(8191)
    first = iter([True])

    def tear(name: str, command: Command) -> Reply:
        if (name, *command) == ("b", "CLUSTER", "NODES") and next(first, False):
            return str(ScriptedFleet._do(fleet, name, command)).replace("8191-", "8192-")
        return None

    fleet.instead = tear
    assert up(fleet).result
    assert next(first, None) is None
    assert "ADDSLOTSRANGE" not in {command[1] for command in fleet.changes}


MEET, OTHER = Meet("a", "b", "10.0.0.1", 7002), Meet("a", "c", "10.0.0.1", 7003)
ATTACH = Replicate("b", "a")


@pytest.mark.parametrize(
    ("events", "nearer"),
    [
        ([StepDone(MEET), StepDone(OTHER)], [True, True]),
        ([StepDone(MEET), StepDone(MEET), StepDone(MEET, resent=True)], [True, False, False]),
        ([StepDone(MEET, extra=True), StepDone(OTHER, resent=True)], [False, False]),
        ([StepDone(ATTACH), StepDone(ATTACH)], [True, False]),
        (
            [MoveProgress(1, 9, 0, 0, 1), MoveProgress(1, 9, 0, 0, 2), MoveProgress(1, 9, 5, 9, 3)],
            [True, False, True],
        ),
        ([100, 100, 200, 0, 150, 201], [True, False, True, False, False, True]),
        ([Phase("meet"), Note("waiting")], [False, False]),
    ],
    ids=["new steps", "a repeated MEET", "extra ones", "a repeated REPLICATE", "slots", "a sync", "news"],
)
async def test_events_that_count_as_progress(events: Sequence[Event | int], nearer: Sequence[bool]) -> None:
    """A number stands for a look at a replica that has received that many bytes of its sync."""
    top = topology("a", "b", "c")
    world = fresh(top)
    judge = Judge(place_nodes(top), world.views().id_by_name)

    run = Run(UpRequest(top, Fleet("abc"), lambda event: None, Deadline(60, bounded=False)))
    progress = []
    for event in events:
        if isinstance(event, int):
            view = replace(world.view("b"), info={"master_sync_read_bytes": str(event)})
            run.record_look(world.views().with_views({"b": view}), {})
            event = Looked(judge.verdict(run.views))
        await asyncio.sleep(1)
        run.report(event)
        progress.append(run.deadline.idle_seconds == 0)
    assert progress == nearer


@pytest.mark.slow
def test_a_hundred_nodes_cost_no_more_commands_than_they_must() -> None:
    names = [f"n{number}" for number in range(100)]
    fleet, topology = Fleet(names), topology_of(names)
    assert up(fleet, topology, timeout=60.0).result
    sent = Counter(sent.command[1] for sent in fleet.sent if len(sent.command) > 1)
    # One of each is sent, after a permission probe on every node that gets the command.
    assert (sent["MEET"], sent["REPLICATE"]) == (99 + 1, 2 * 50)
    assert (sent["ADDSLOTSRANGE"], sent["SET-CONFIG-EPOCH"]) == (2 * 50, 2 * 100)
    # Lowered, nudged twice, and restored in two steps. Full views at the start and end, samples otherwise.
    assert sent["SET"] <= 5 * 100
    assert sent["NODES"] <= 3 * 100
    fleet.sent.clear()
    assert up(fleet, topology).result.steps == ()
    assert fleet.changes == []
    assert len(fleet.sent) <= 10 * 100 + 3 * 2  # three nodes are also asked how long their links last


@pytest.mark.slow
def test_only_lost_meets_are_sent_again() -> None:
    fleet = Fleet("abcdef")
    lost = {fleet.ip("c"): "c", fleet.ip("e"): "e"}
    fleet.instead = lambda name, command: (
        "OK" if command[:2] == ("CLUSTER", "MEET") and lost.pop(command[2], None) else None
    )
    steps = up(fleet, topology_of("abcdef"), timeout=60.0).result.steps
    assert [(done.step.node, done.step.peer) for done in steps if done.resent] == [("a", "c"), ("a", "e")]
