"""Many or busy nodes, on the model: their high timeout, and how many are nudged at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from types import SimpleNamespace

import pytest

from clusterboot.core.diagnosis.verdict import NodeHealth
from clusterboot.core.nodes.borrowed import NODE_TIMEOUT, decode_mark
from clusterboot.core.nodes.timeouts import NUDGE_SECONDS
from clusterboot.core.up.nudges import Nudges
from clusterboot.errors import NodeFailed
from tests.core.control.boosts import boosted, new_boost, timeouts
from tests.core.up.model import Fleet, topology_of, up
from tests.models.scripted import Act

MANY = [f"n{number}" for number in range(100)]


@pytest.mark.slow
async def test_many_nodes_get_the_high_timeout_even_above_their_own_and_get_their_own_back() -> None:
    fleet = Fleet(MANY)
    fleet.nodes["n5"].config[NODE_TIMEOUT] = "2000"
    boost, views = await new_boost(fleet)
    assert (await boost.nudge(MANY)) is None, "before anything is lowered"
    assert (await boost.lower(views)) == 14.037
    assert await boost.nudge(["n4", "n5"]) == pytest.approx(NUDGE_SECONDS, abs=0.01)
    assert (await boost.relax_timeouts()) is None, "only low timeouts are eased"
    await boost.revert()
    assert timeouts(fleet, "n3")[:2] == ["14037", "15000"]
    assert timeouts(fleet, "n4")[:4] == ["14037", "1037", "14037", "15000"]
    assert timeouts(fleet, "n5")[:4] == ["14037", "1037", "14037", "2000"]
    assert boost.high_timeout_ms == 0, "a node that joins later in this run keeps its own timeout"


async def test_a_nudge_counts_as_slow_if_the_nodes_are_busy_while_they_are_lowered() -> None:
    """Otherwise batches grow until most nodes have the low timeout, and flag each other as failing."""
    fleet = Fleet(MANY)
    boost = await boosted(fleet)
    fleet.then("n2", Act(), Act(after=0.8))
    assert await boost.nudge(["n1", "n2"]) == pytest.approx(0.8 + NUDGE_SECONDS, abs=0.01)


async def test_a_node_that_misses_the_end_of_its_nudge_gets_the_high_timeout_when_it_answers_again() -> None:
    fleet = Fleet(MANY)
    boost = await boosted(fleet)
    fleet.then("n1", Act(), Act(), Act("silence"))
    await boost.nudge(["n1", "n2"])
    await boost.adapt_timeouts(0.01, away=["n1"])
    assert [fleet.nodes[name].config[NODE_TIMEOUT] for name in ("n1", "n2")] == ["1037", "14037"]
    await boost.adapt_timeouts(0.01, away=[])
    assert fleet.nodes["n1"].config[NODE_TIMEOUT] == "14037"
    fleet.sent.clear()
    await boost.adapt_timeouts(0.01, away=[])
    assert fleet.sent == []


async def test_few_nodes_get_the_high_timeout_once_they_are_busy_unless_another_run_restores_them() -> None:
    fleet = Fleet("abc")
    boost = await boosted(fleet)
    await boost.adapt_timeouts(0.9, away=[])
    assert (await boost.nudge(["a"])) is None, "a low timeout needs no nudge"
    fleet.nodes["c"].config[NODE_TIMEOUT] = "15000"
    await boost.adapt_timeouts(1.5, away=[])
    assert [node.config[NODE_TIMEOUT] for node in fleet.nodes.values()] == ["14037", "14037", "15000"]
    assert all(decode_mark(node.config) for node in fleet.nodes.values())
    assert boost.report().settings[NODE_TIMEOUT] == "14037"
    assert (await boost.nudge(["a"])) is not None


@pytest.mark.parametrize(("slow", "timeout"), [(60, 14.037), (20, 0.937)])
async def test_nodes_start_with_the_high_timeout_if_most_are_slow_to_lower(slow: int, timeout: float) -> None:
    fleet = Fleet(MANY[:60])
    boost, views = await new_boost(fleet)
    for name in MANY[:slow]:
        fleet.then(name, Act(after=0.1), Act(after=0.1))
    assert (await boost.lower(views)) == timeout


async def test_a_timeout_that_suits_tls_links_is_nudged_and_raised_if_links_stay_missing() -> None:
    fleet = Fleet(MANY[:12])
    boost, views = await new_boost(fleet)
    assert (await boost.lower(views, tls_link_seconds=0.016)) == 2.137
    await boost.nudge(["n1"])
    assert (await boost.relax_timeouts()) == 14.037
    assert (await boost.relax_timeouts()) is None
    assert timeouts(fleet, "n1") == ["2137", "1037", "2137", "14037"]


async def test_distant_nodes_get_a_longer_timeout_but_no_nudges_and_no_more_than_their_own() -> None:
    fleet = Fleet("ab")
    fleet.distance = 0.3
    fleet.nodes["b"].config[NODE_TIMEOUT] = "1000"
    boost, views = await new_boost(fleet)
    assert (await boost.lower(views)) == 1.537
    assert (await boost.nudge(["a"])) is None
    assert (timeouts(fleet, "a"), timeouts(fleet, "b")) == (["1537"], ["1000"])


async def test_a_busy_node_whose_own_timeout_is_low_gets_the_high_one_too() -> None:
    fleet = Fleet(MANY[:30])
    fleet.nodes["n1"].config[NODE_TIMEOUT] = "500"
    boost = await boosted(fleet)
    assert boost.handshake_seconds(1.3) == 1.3
    await boost.adapt_timeouts(1.5, away=[])
    assert timeouts(fleet, "n1") == ["500", "14037"]
    assert boost.handshake_seconds(1.3) == pytest.approx(14.337)


async def test_the_timeout_of_busy_nodes_grows_to_a_limit_and_is_then_not_set_again() -> None:
    fleet = Fleet("ab")
    boost = await boosted(fleet)
    for _ in range(4):
        await boost.adapt_timeouts(40.0, away=[])
    assert timeouts(fleet, "a") == ["337", "14037", "56037", "60037"]


async def test_a_node_that_opens_no_links_gets_a_low_timeout_however_slow_it_is() -> None:
    fleet = Fleet("a")
    boost, views = await new_boost(fleet)
    fleet.then("a", Act(after=4.5), Act(after=4.5))
    assert (await boost.lower(views, linking=False)) == 0.337


async def test_many_nodes_that_were_reset_get_a_low_timeout() -> None:
    boost, views = await new_boost(Fleet(MANY))
    assert (await boost.lower(views, linking=False)) == 0.337


async def test_a_held_node_that_was_away_is_no_problem_once_it_is_restored() -> None:
    fleet = Fleet("ab")
    boost, _ = await new_boost(fleet)
    await boost.borrow("a", elections=True)
    fleet.then("a", *[Act("silence")] * 999)
    with pytest.raises(NodeFailed):
        await boost.revert_borrowed("a")
    fleet.forget_the_script()
    await boost.revert()
    assert (boost.revert_problem, fleet.lowered) == (None, [])


def test_a_run_raises_the_timeouts_of_nodes_that_become_busy_and_restores_them() -> None:
    fleet = Fleet("abcdef")

    def slow_after_the_first_meet(name: str, command: tuple[str, ...]) -> None:
        if command[:3] == ("CLUSTER", "MEET", fleet.ip("b")):
            for node in fleet.nodes:
                fleet.then(node, Act(after=1.5))

    fleet.instead = slow_after_the_first_meet
    assert up(fleet, topology_of("abcdef")).result
    assert timeouts(fleet, "f")[:2] == ["337", "14037"]
    assert fleet.lowered == []


class Machine:
    """Stands in for the boost of nodes on a machine that answers this many pings per second."""

    def __init__(self, pings_per_second: float) -> None:
        self.batches: list[list[str]] = []
        self._rate = pings_per_second

    async def adapt_timeouts(self, answer_seconds: float, away: Collection[str]) -> None:
        """Change nothing."""

    async def nudge(self, names: list[str]) -> float | None:
        if not names:
            return None
        self.batches.append(names)
        seconds = max(NUDGE_SECONDS + 0.01, 300 * len(names) / self._rate)
        await asyncio.sleep(seconds)
        return seconds


def look(*, known: float = 1.0, answer_seconds: float = 0.02, ready: int = 0, away: Collection[str] = ()):
    """A look at 150 primaries and then 150 replicas, of which the first are `ready`."""
    views = {f"n{n}": SimpleNamespace(me=SimpleNamespace(is_replica=n >= 150)) for n in range(300)}
    verdict = SimpleNamespace(nodes={f"n{n}": NodeHealth(serves=n < ready) for n in range(300)})
    pairs = int(known * 300**2)
    return SimpleNamespace(
        views=views,
        verdict=verdict,
        is_small=False,
        known_total=pairs,
        answer_seconds=answer_seconds,
        away=away,
    )


@pytest.mark.parametrize(("rate", "size"), [(1_200, 2), (9_000, 14), (30_000, 48)])
async def test_a_batch_has_as_many_nodes_as_the_machine_can_serve_in_time(rate: int, size: int) -> None:
    machine = Machine(rate)
    nudges = Nudges(machine)
    for _ in range(5):
        assert await nudges.after_look(look())
    assert len(machine.batches[-1]) == size


async def test_even_on_a_fast_machine_only_a_quarter_of_the_nodes_is_nudged_at_once() -> None:
    machine = Machine(10**6)
    nudges = Nudges(machine)
    while await nudges.after_look(look()):
        pass
    assert max(len(batch) for batch in machine.batches) == 75


async def test_replicas_are_nudged_first_each_node_once_and_ready_nodes_never() -> None:
    machine = Machine(10**6)
    nudges = Nudges(machine)
    while await nudges.after_look(look(ready=100)):
        pass
    nudged = [name for batch in machine.batches for name in batch]
    assert nudged == [f"n{number}" for number in (*range(150, 300), *range(100, 150))]
    await asyncio.sleep(1.5)
    assert await nudges.after_look(look(ready=100))


async def test_no_node_is_nudged_while_links_are_made_or_nodes_are_busy_or_away() -> None:
    nudges = Nudges(Machine(9_000))
    assert not await nudges.after_look(look(known=0.5))
    assert not await nudges.after_look(look(answer_seconds=2.0))
    assert not await nudges.after_look(look(away=["n7"]))
    assert await nudges.after_look(look())


async def test_nodes_are_nudged_if_they_find_no_more_nodes_or_are_always_slow() -> None:
    nudges = Nudges(Machine(9_000))
    assert not await nudges.after_look(look(known=0.5))
    await asyncio.sleep(1.1)
    slow = [await nudges.after_look(look(known=0.5, answer_seconds=0.6)) for _ in range(5)]
    assert slow == [False, False, False, False, True]


async def test_no_node_is_nudged_while_nodes_that_know_each_other_are_still_opening_links() -> None:
    nudges = Nudges(Machine(9_000))
    for fraction, is_nudged in ((0.3, False), (0.6, False), (0.6, False), (1.0, True)):
        watch = look()
        watch.is_small = True
        watch.verdict.links = int(fraction * 300 * 299)
        assert await nudges.after_look(watch) == is_nudged
        await asyncio.sleep(2.0)
