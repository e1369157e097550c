"""The rules of moving slots, on a model that notices when one is broken."""

from __future__ import annotations

import asyncio
import random
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.slots import NO_SLOTS, Slots, slot_of, union
from clusterboot.core.keys.big_keys import KeyCost, KeySizes
from clusterboot.core.nodes.views import View
from clusterboot.core.observe.running_jobs import Job
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove, SaveValue
from clusterboot.errors import NodeFailed, Problem
from clusterboot.events import Event, MoveProgress, Note, Warned
from clusterboot.resize.moves import move as module
from clusterboot.resize.moves import redis_jobs, valkey_jobs
from clusterboot.resize.moves.atomic import JobMover
from clusterboot.resize.moves.conflicting_values import outdated_keys
from clusterboot.resize.moves.job import JobPace
from clusterboot.resize.moves.move import Mover
from clusterboot.resize.moves.schedule import Schedule
from clusterboot.resize.moves.slot_owners import wait_for_agreement
from clusterboot.resize.moves.successors import Successors
from clusterboot.wire.replies import Rejected
from tests.clients.load import tag
from tests.harness import by_jobs
from tests.models.world import examples
from tests.resize.moves.copying_model import Model

Move = tuple[str, str, Iterable[int]]


def run(
    model: Model,
    *moves: Move,
    method: Any = "copy",
    cancel_at: int = 0,
    keep: SaveValue | None = None,
    on_ask: Callable[[int], object] = lambda asked: None,
) -> list[Event]:
    """Move slots. Cancels the move at the given command number, and calls `on_ask` with every number."""

    async def main() -> list[Event]:
        events: list[Event] = []
        steps = [
            MoveSlots(source, target, Slots.of((slot, slot) for slot in slots))
            for source, target, slots in moves
        ]
        mover = Mover(model, events.append, keep)
        task = asyncio.ensure_future(
            mover.run([PlannedMove(step, {}, method) for step in steps], model.views())
        )
        model.on_ask = lambda asked: task.cancel() if asked == cancel_at else on_ask(asked)
        try:
            await asyncio.wait_for(asyncio.shield(task), 20)
        except asyncio.CancelledError:
            assert task.cancelled()
        return events

    return asyncio.run(main())


def filled(*owned: Iterable[int], keys_per_slot: int = 2) -> tuple[Model, dict[str, str]]:
    """Return nodes with keys in every slot that they own, and all the keys."""
    model = Model(*owned)
    for node in model.nodes.values():
        for slot in node.slots:
            node.keys[slot] = {f"{slot}:{number}": f"value {slot}" for number in range(keys_per_slot)}
    return model, model.data()


def warnings(events: Iterable[Event]) -> list[Problem]:
    return [event.problem for event in events if isinstance(event, Warned)]


@pytest.mark.slow
@pytest.mark.parametrize("forbids_bumps", [False, True])
def test_several_sources_can_move_slots_to_an_empty_target(forbids_bumps: bool) -> None:
    model, keys = filled(range(100), range(100, 200), ())
    model.forbids_bumps = forbids_bumps
    events = run(model, ("n0", "n2", range(60, 100)), ("n1", "n2", range(160, 200)))
    assert model.data() == keys
    assert model.nodes["n2"].slots == {*range(60, 100), *range(160, 200)}
    assert model.marks == 0
    assert [event.slots for event in events if isinstance(event, MoveProgress)][:3] == [1, 2, 3]


async def test_a_failover_that_another_move_notices_is_not_forgotten() -> None:
    model, _ = filled(range(10), ())
    views = model.views()
    mover = Mover(model, lambda event: None)

    async def let_another_move_notice(primaries: Iterable[View]) -> bool:
        mover.failed_over = True
        return False

    mover._members = Successors(model, views, mover.report)
    mover._members.wait_if_dead = let_another_move_notice
    failed = NodeFailed(Problem("cluster-down", "the cluster is down."))
    await mover._has_recovered(views["n0"], views["n1"], failed)
    assert mover.failed_over


def test_a_replica_whose_promotion_went_unnoticed_is_scheduled_under_its_own_name() -> None:
    model, _ = filled(range(10), ())
    successors = Successors(model, model.views(), lambda event: None)
    assert successors.original("n0-replica") == "n0-replica"


async def test_a_slow_member_that_never_agrees_does_not_hold_up_the_move_forever() -> None:
    model, _ = filled(range(10), ())
    told = []

    async def tell_slowly(name: str) -> None:
        told.append(name)
        assert len(told) < 100, "the time limit was never checked"
        await asyncio.sleep(2)

    with pytest.raises(NodeFailed, match="n0 still does not list n1 as the owner"):
        await wait_for_agreement(model, ["n0"], model.views()["n1"], Slots(((5, 5),)), tell_slowly)


def test_all_keys_move_with_their_slots() -> None:
    """This covers keys created in an open slot, more keys than fit one listing, and the target's copies."""
    model, keys = filled(range(10), ())
    source, target = model.nodes.values()
    source.late = {5: {"late": "yes"}}
    source.keys[4] |= (many := {f"4:{number}": "value 4" for number in range(350)})
    target.keys[5]["5:0"] = "value 5"
    model.silent = {"6:0"}
    assert not warnings(run(model, ("n0", "n1", range(10))))
    assert model.data() == keys | many | {"late": "yes"}
    assert model.marks == 0


def test_progress_counts_the_keys_of_a_slot_that_is_still_moving(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a run without a deadline would stop in the middle of a slot with many keys."""
    monkeypatch.setattr(module, "_PROGRESS_SECONDS", 0)
    model, _ = filled([3], (), keys_per_slot=9000)
    moved = [event for event in run(model, ("n0", "n1", [3])) if isinstance(event, MoveProgress)]
    assert any(event.slots == 0 and 0 < event.keys < 9000 for event in moved)
    assert (moved[-1].slots, moved[-1].keys) == (1, 9000)


@pytest.mark.parametrize("full", [False, True], ids=["", "on a full node, which queues no commands"])
def test_of_two_values_the_served_one_stays_and_the_other_is_saved_in_a_file(full: bool) -> None:
    model, keys = filled(range(10), ())
    answer, queueing = model._answer, set[str]()

    def queue_nothing(name: str, command: tuple[Any, ...]) -> Any:
        if command == ("MULTI",):
            queueing.add(name)
        elif command == ("EXEC",):
            queueing.discard(name)
            return Rejected("EXECABORT Transaction discarded because of previous errors.")
        elif name in queueing:
            return Rejected("OOM command not allowed when used memory > 'maxmemory'.")
        return answer(name, command)

    if full:
        model._answer = queue_nothing
    kept: list[Mapping[str, object]] = []
    at_target = model.nodes["n1"].keys[5]
    at_target["5:0"] = "another one"

    def keep(value: Mapping[str, object]) -> str:
        assert at_target["5:0"] == "another one", "it is deleted before it is kept"
        kept.append(value)
        return "/kept/1"

    [warned] = warnings(run(model, ("n0", "n1", range(10)), keep=keep))
    assert model.data() == keys
    assert [(entry["key"], entry["slot"], entry["database"]) for entry in kept] == [
        ("5:0", slot_of("5:0"), 0)
    ]
    assert b64decode(str(kept[0]["dump"])) == b"another one"
    assert warned.code == "values-kept"
    assert "/kept/1" in warned.message


def test_a_slot_stays_open_if_a_second_value_cannot_be_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterboot.resize.moves.key_sender.slot_of", lambda key: int(key.partition(":")[0]))
    model, _ = filled(range(10), ())
    source, target = model.nodes.values()
    target.keys[5]["5:0"] = "another one"
    run(model, ("n0", "n1", range(10)))
    assert target.slots == {*range(10)} - {5}
    assert (source.migrating, target.importing) == ({5: target.id}, {5: source.id})
    assert (source.keys[5]["5:0"], target.keys[5]["5:0"]) == ("value 5", "another one")


def test_earlier_values_of_the_target_are_saved_after_a_migrate_without_an_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A killed run has moved the key, and a client has written to it; then a failover brought it back."""
    monkeypatch.setattr("clusterboot.resize.moves.key_sender.slot_of", lambda key: int(key.partition(":")[0]))
    model, _ = filled(range(10), ())
    target = model.nodes["n1"]
    target.keys[5]["5:0"] = "newer"
    model.slow = {"5:0"}
    kept: list[Mapping[str, object]] = []
    run(model, ("n0", "n1", range(10)), keep=lambda value: kept.append(value) or "/kept/1")
    assert [b64decode(str(value["dump"])) for value in kept] == [b"newer"]
    assert target.keys[5]["5:0"] == "value 5"


@pytest.mark.parametrize("replaced", [False, True])
def test_the_copy_of_a_key_that_is_too_big_is_deleted_only_if_the_source_has_the_key(
    monkeypatch: pytest.MonkeyPatch, replaced: bool
) -> None:
    monkeypatch.setattr("clusterboot.resize.moves.key_sender.slot_of", lambda key: int(key.partition(":")[0]))
    model, _ = filled(range(10), ())
    source, target = model.nodes.values()
    model.silent = {"5:0"}

    async def measure_key(fleet: object, name: str, database: int, key: str) -> KeyCost:
        if replaced:  # clients delete it, and recreate it where the source redirects them
            del source.keys[5][key]
            target.keys[5][key] = "newer"
        return KeyCost(key, 10**12)

    monkeypatch.setattr("clusterboot.resize.moves.key_sender.measure_key", measure_key)
    monkeypatch.setattr("clusterboot.resize.moves.key_sender._HARMLESS_BYTES", -1)
    run(model, ("n0", "n1", range(10)))
    assert target.slots == {*range(10)} - {5}
    assert target.keys[5].get("5:0") == ("newer" if replaced else None)
    assert source.keys[5].get("5:0") == (None if replaced else "value 5")


@pytest.mark.parametrize("written", [0, 1, 14, 45], ids=["nothing", "little", "a PING to replicas", "a key"])
def test_values_of_a_promoted_replica_are_outdated_until_its_first_write(written: int) -> None:
    model, _ = filled(range(10), ())
    old, late, new = (f"{{{tag(5).decode()}}}{number}" for number in range(3))
    model.nodes["n0"].keys[5] = {old: "older", late: "value"}
    model.nodes["n1"].keys[5] = {old: "newer", late: "a copy that came late", new: "value"}
    model.nodes["n0"].promoted_at, model.nodes["n0"].offset = 1, written
    views = model.views()
    outdated = asyncio.run(outdated_keys(model, views["n0"], views["n1"], Slots(((4, 6),)), {(0, late)}))
    assert outdated == ({} if written in (1, 45) else {(0, 5): [old]})


def test_a_warning_names_keys_that_clients_deleted_after_a_migrate_without_an_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    model, _ = filled(range(10), (), keys_per_slot=1)
    model.silent = {"6:0"}
    answer = model._answer

    def delete(name: str, command: tuple[Any, ...]) -> Any:
        reply = answer(name, command)
        if str(reply).startswith("IOERR"):
            del model.nodes["n0"].keys[6]["6:0"]  # a client deletes it
        return reply

    monkeypatch.setattr(model, "_answer", delete)
    [warned] = warnings(run(model, ("n0", "n1", range(10))))
    assert (warned.code, warned.node, warned.peer) == ("keys-may-be-back", "n0", "n1")
    assert '"6:0"' in warned.message


@pytest.mark.parametrize("at", [15, *range(30, 36), 60, 150])
def test_a_cancelled_move_finishes_its_open_window(at: int) -> None:
    model, keys = filled(range(100), range(100, 200), ())
    events = run(model, ("n0", "n2", range(100)), ("n1", "n2", range(100, 200)), cancel_at=at)
    assert Note("stopping: finishing the slot moves in progress first") in events
    assert model.marks == 0
    assert model.data() == keys
    assert 0 < len(model.nodes["n2"].slots) < 200


@pytest.mark.parametrize(
    ("lost", "at"), [*(("n1", at) for at in range(20, 70, 5)), ("n0", 25), ("n0", 40), ("n0", 57)]
)
def test_no_key_is_lost_if_an_end_of_a_move_fails_over(
    lost: str, at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A target that failed over is not told that it owns the slots. Taking them back would lose the keys.

    Nor are slots taken from such a source. Clients now write to its replica, and those keys would be lost.
    """
    monkeypatch.setattr("clusterboot.resize.moves.slot_owners._RESEND_SECONDS", 0.05)
    model, keys = filled(range(60), (), ())
    heir = model.nodes["n2"]

    def take_over(asked: int) -> None:
        end = model.nodes[lost]
        if asked == at:
            for slot in end.slots:
                heir.keys[slot] |= end.keys.pop(slot, {}) | {f"{slot}:new": "by a client"}
            heir.slots |= end.slots
            heir.epoch += 9 * (lost == "n0")
            end.slots.clear()
            end.migrating.clear()

    with suppress(NodeFailed) if lost == "n1" else pytest.raises(NodeFailed):
        run(model, ("n0", "n1", range(60)), on_ask=take_over)
    present = {key for node in model.nodes.values() for held in node.keys.values() for key in held}
    assert present >= keys.keys() | {f"{slot}:new" for slot in heir.slots}
    assert lost == "n1" or not model.nodes["n1"].slots & heir.slots


@pytest.mark.parametrize(
    ("refused", "why"),
    [("MIGRATE", "CLUSTERDOWN The cluster is down"), ("IMPORTING", "ERR Target node is not a master")],
    ids=["its slots are not served yet", "the target has not heard of its replica"],
)
def test_the_death_of_a_third_primary_only_delays_a_window(
    refused: str, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, keys = filled(range(10), ())
    answer, left = model._answer, 5

    def refuse(name: str, command: tuple[Any, ...]) -> Any:
        nonlocal left
        asks = command[:2] == ("CLUSTER", "INFO")
        left -= asks or refused == "IMPORTING" in command
        if left > 0 and refused in command:
            return Rejected(why)
        return f"cluster_state:{'fail' if left > 0 else 'ok'}" if asks else answer(name, command)

    monkeypatch.setattr(model, "_answer", refuse)
    run(model, ("n0", "n1", range(10)))
    assert left <= 0
    assert (model.data(), model.marks, model.nodes["n0"].slots) == (keys, 0, set())


def test_a_slot_without_an_owner_ends_the_move(monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes are healthy, so waiting for them would never end."""
    model, _ = filled(range(10), ())
    answer = model._answer

    def refuse(name: str, command: tuple[Any, ...]) -> Any:
        if command[:2] == ("CLUSTER", "INFO"):
            return "cluster_state:ok"
        return Rejected("CLUSTERDOWN Hash slot not served") if "MIGRATE" in command else answer(name, command)

    monkeypatch.setattr(model, "_answer", refuse)
    with pytest.raises(NodeFailed):
        run(model, ("n0", "n1", range(10)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ends", "most"), [(["01", "10"], 2), (["01", "12", "20"], 2), (["02", "13", "42"], 4)]
)
def test_by_copy_a_node_takes_part_in_one_window_at_a_time(ends: list[str], most: int) -> None:
    """Otherwise nodes that exchange slots would lose keys. Different pairs move at the same time."""
    model, keys = filled(*(range(100 * place, 100 * place + 50) for place in range(5)), keys_per_slot=12)
    together = set()

    def look(asked: int) -> None:
        pairs = {(node.id, source) for node in model.nodes.values() for source in node.importing.values()}
        busy = Counter(end for pair in pairs for end in pair)
        assert max(busy.values(), default=0) <= 1
        together.add(len(busy))

    moves = [(f"n{a}", f"n{b}", range(100 * int(a), 100 * int(a) + 30)) for a, b in ends]
    run(model, *moves, on_ask=look)
    assert model.data() == keys
    assert model.marks == 0
    assert all({*slots} <= model.nodes[target].slots for _, target, slots in moves)
    assert max(together) == most


class Jobs:
    """A stand-in for jobs that moves slots instantly. Logs their `sizes` and how many ran `together`."""

    def __init__(self, patch: pytest.MonkeyPatch, seed: random.Random, fails: float = 0.0) -> None:
        patch.setattr(JobMover, "_migrate", lambda mover, *window: self.migrate(mover.fleet, *window))
        self.seed, self.fails = seed, fails
        self.sends, self.takes = Counter[str](), Counter[str]()
        self.together: list[int] = []
        self.sizes: list[int] = []

    async def migrate(self, model: Model, source: Any, target: Any, slots: Slots, sent: object) -> None:
        self.sends[source.name] += 1
        self.takes[target.name] += 1
        self.together.append(self.sends.total())
        self.sizes.append(len(slots))
        for _ in range(self.seed.randint(1, 9)):
            assert not +self.sends & +self.takes, "a node sends and takes at the same time"
            await asyncio.sleep(0)
        self.sends[source.name] -= 1
        self.takes[target.name] -= 1
        if self.seed.random() < self.fails:
            raise NodeFailed.of("move-failed", "it failed")
        model.nodes[source.name].slots -= {*slots}
        model.nodes[target.name].slots |= {*slots}


@given(st.lists(st.permutations(range(5)), min_size=1, max_size=12), st.randoms(use_true_random=False))
@examples(50)
def test_no_node_sends_and_takes_slots_by_jobs_at_once(orders: list[list[int]], seed: random.Random) -> None:
    moves = [(f"n{source}", f"n{target}", [turn]) for turn, (source, target, *_) in enumerate(orders)]
    model = Model(*([turn for turn, order in enumerate(orders) if order[0] == place] for place in range(5)))
    with pytest.MonkeyPatch.context() as patch, suppress(NodeFailed):
        jobs = Jobs(patch, seed, fails=0.1)
        run(model, *moves, method="atomic")
        assert len(jobs.sizes) == len(moves)


@pytest.mark.parametrize(("pace", "most"), [(valkey_jobs.ValkeyPace, 3), (redis_jobs.RedisPace, 1)])
def test_the_first_job_to_an_empty_target_is_alone_and_has_one_slot(
    pace: Callable[[View], JobPace], most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only then would the target's replica be promoted if it died. A Redis node runs one job at a time."""
    monkeypatch.setattr(module, "pace_for", pace)
    jobs = Jobs(monkeypatch, random.Random(0))
    moves = [(f"n{place}", "n3", range(100 * place, 100 * place + 50)) for place in range(3)]
    run(Model(range(100), range(100, 200), range(200, 300), ()), *moves, method="atomic")
    assert jobs.together[:2] == [1, 1]
    assert jobs.sizes[0] == 1
    assert max(jobs.together) == most


def test_no_job_continues_with_slots_that_a_copy_left_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slots that jobs could not move are copied. If either end dies then, they must be settled first."""
    model, _ = filled(range(10), range(10, 20))
    answer, followed = model._answer, []

    async def fail(window: Any) -> Job:
        return Job("", "", True, "", "", "", "failed")

    async def nothing(*asked: object) -> list[Problem]:
        return []

    async def follow(*ends: object, reopen: bool) -> None:
        followed.append(ends)

    def die(name: str, command: tuple[Any, ...]) -> Any:
        if command[0] == "MIGRATE":
            raise NodeFailed.of("connection-refused", "it has died")
        return answer(name, command)

    monkeypatch.setattr(redis_jobs.TaskWindow, "run", fail)
    monkeypatch.setattr("clusterboot.resize.moves.atomic.measure_copy", AsyncMock(return_value=KeySizes()))
    for name in ("job_login_problem", "read_libraries"):
        monkeypatch.setattr(f"clusterboot.resize.moves.atomic.{name}", nothing)
    monkeypatch.setattr("clusterboot.resize.moves.atomic.library_refusals", lambda *libraries: [])
    monkeypatch.setattr("clusterboot.resize.moves.atomic._RETRY_SECONDS", [0])
    monkeypatch.setattr(Successors, "follow_failover", follow)
    monkeypatch.setattr(model, "_answer", die)
    with pytest.raises(NodeFailed):
        run(model, ("n0", "n1", range(10)), method="atomic")
    assert model.marks == 20
    assert not followed


def test_a_window_can_have_its_target_to_itself() -> None:
    schedule, inside, most = Schedule(), 0, 0

    async def window(source: int, alone: bool) -> None:
        nonlocal inside, most
        async with schedule.reserve(f"{source}", "target", exclusive=False):
            await asyncio.sleep(0.001)
            async with schedule.reserve_target("target") if alone else nullcontext():
                inside += 1
                for _ in range(5):
                    assert not alone or inside == 1
                    most = max(most, inside)
                    await asyncio.sleep(0.001)
                inside -= 1

    async def main() -> None:
        tasks = [asyncio.ensure_future(window(number, number % 3 == 0)) for number in range(9)]
        await asyncio.sleep(0.002)
        tasks[3].cancel()
        await asyncio.wait(tasks, timeout=10)
        assert [task.cancelled() or task.exception() for task in tasks] == [None] * 3 + [True] + [None] * 5
        await asyncio.wait_for(window(9, True), 1)

    asyncio.run(main())
    assert most > 1


def test_two_sources_continue_with_the_replica_of_their_dead_target(monkeypatch: pytest.MonkeyPatch) -> None:
    model = Model([0], [1], [2])
    views = model.views()
    members = Successors(model, views, lambda event: None)

    async def successor(dead: View, *marks: object) -> View:
        return views[f"{dead.name}-replica"]

    async def has_died(view: View) -> bool:
        return view.name == "n2"

    monkeypatch.setattr(members, "_has_died", has_died)
    monkeypatch.setattr(members, "_wait_for_successor", successor)
    for source in (views["n0"], views["n1"]):
        ends = asyncio.run(members.follow_failover(source, views["n2"], NO_SLOTS, (), reopen=False))
        assert ends == (source, views["n2-replica"])
    assert members.current("n2") is views["n2-replica"]


@pytest.mark.parametrize(
    ("source", "target", "most"),
    [("9.0.0", "9.0.0", 7), ("9.0.4", "9.1.0", 7), ("9.0.5", "9.0.4", 7), ("9.0.5", "9.1.0", 100)],
)
def test_a_job_has_no_more_ranges_than_both_ends_survive(
    source: str, target: str, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved: list[Slots] = []

    async def run_job(window: Any) -> Job:
        moved.append(window.slots)
        return Job("", "", True, "", "", "", "success", moved=True)

    monkeypatch.setattr(valkey_jobs.JobWindow, "run", run_job)
    node = Model([0]).views()["n0"]
    ends = [
        replace(node, info={"valkey_version": version}, config={"cluster-databases": "1"})
        for version in (source, target)
    ]
    slots = Slots.of((slot, slot + 1) for slot in range(0, 300, 3))
    asyncio.run(by_jobs.move(Model([0]), *ends, slots))
    assert max(len(window_slots.ranges) for window_slots in moved) == most
    assert union(moved) == slots
