"""Restoring lowered settings, on a model with a virtual clock: what is restored when, and what waits.

tests/servers/up/test_boost.py shows on real servers why the order matters. Here a test controls all timing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

import pytest

from clusterboot.core.control.boost import Boost
from clusterboot.core.control.revert import STABLE_WAIT_SECONDS, Configurator, Reverter
from clusterboot.core.nodes.borrowed import (
    ALLOW_MIGRATION,
    BARRIER,
    DISKLESS_LOAD,
    NO_FAILOVER,
    NODE_TIMEOUT,
    SETTINGS,
    SYNC_DELAY,
    decode_mark,
    lowered_values,
    originals_to_pin,
    pinned_values,
)
from clusterboot.wire.ask import ANSWER_SECONDS, CLUSTER_INFO, now
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.core.up.model import Fleet
from tests.models import virtual_clock
from tests.models.scripted import Act, FakeNode

OWN = {NODE_TIMEOUT: "5000", SYNC_DELAY: "5", DISKLESS_LOAD: "disabled", NO_FAILOVER: "no", BARRIER: "1"}
LOW = lowered_values(OWN, 537) or {}
PRIMARIES = {"a": None, "b": None, "c": None, "d": "a", "e": "b", "f": "c"}
ALWAYS = (0.0, float("inf"))
# Twice the original timeout plus a second, counted from when timeouts are restored.
BOUND = STABLE_WAIT_SECONDS + 2 * 5 + 1

Spans = Mapping[str, tuple[float, float]]
"""By node, since when and until when something is so, in seconds since the start."""


class Cluster(Fleet):
    """Six nodes that a run left lowered, and when each is failing, silent, odd or syncing.

    `seen_by` are the nodes that report others as failing, with this `flag`.
    """

    def __init__(
        self, *, old: bool = False, seen_by: str = "abcdef", flag: str = "fail", **spans: Spans
    ) -> None:
        super().__init__(PRIMARIES, old=old)
        self.seen_by, self.flag, self.spans = seen_by, flag, spans
        self.ended = 0.0
        for name, node in self.nodes.items():
            node.config, node.primary, node.knows = {**OWN, **LOW}, PRIMARIES[name], {*PRIMARIES}

    def _is(self, what: str, name: str) -> bool:
        since, until = self.spans.get(what, {}).get(name, (0.0, 0.0))
        return since <= now() - 1000 < until

    async def ask(self, name: str, *commands: Command, **options: float | None) -> list[Reply]:
        """Answer as the model does, unless the node is currently silent or ignores what is set."""
        if self._is("silent", name) or (self._is("deaf", name) and commands[0][1] == "SET"):
            self.then(name, Act("silence"))
        return await super().ask(name, *commands, **options)

    def _do(self, name: str, command: Command) -> Reply:
        if command[0] == "CLUSTER" and self._is("odd", name):
            return Rejected("ERR something that nobody has ever seen")
        if command == ("CLUSTER", "INFO"):
            trouble = name in self.seen_by and any(self._is("failing", other) for other in PRIMARIES)
            what = "pfail" if self.flag == "fail?" else "fail"
            return f"cluster_state:ok\r\ncluster_slots_{what}:{5461 * trouble}\r\n"
        reply = super()._do(name, command)
        if self._is("receiving", name) and command[0] == "INFO":
            reply += "\r\nmaster_sync_in_progress:1\r\n"
        return (
            reply.replace("status:up", "status:down")
            if self._is("syncing", name) and command[0] == "INFO"
            else reply
        )

    def _line(self, teller: FakeNode, node: FakeNode) -> str:
        line = super()._line(teller, node)
        fails = node is not teller and teller.name in self.seen_by and self._is("failing", node.name)
        return line.replace(" master ", f" master,{self.flag} ") if fails else line

    @property
    def configs(self) -> dict[str, dict[str, str]]:
        return {name: node.config for name, node in self.nodes.items()}

    def when(self, name: str, key: str) -> float:
        """When a node's setting was last set to its original value."""
        return max(time for time, *setting in self.settings if setting == [name, key, OWN[key]])


def restore(
    fleet: Cluster,
    *,
    linger: float = 0.0,
    within: float = 200.0,
    calm: float = STABLE_WAIT_SECONDS,
    lowered: Mapping[str, Mapping[str, str]] | None = None,
    by_hand: tuple[float, Mapping[str, str]] = (0.0, {}),
) -> Reverter:
    """Run a `Reverter`, canceled after `within` seconds. A user sets something on d at some moment."""

    async def work() -> Reverter:
        asyncio.get_running_loop().call_later(by_hand[0], fleet.nodes["d"].config.update, by_hand[1])
        restoring = Reverter(fleet, PRIMARIES, lowered)
        with suppress(TimeoutError):
            async with asyncio.timeout(within):
                await restoring.run(stable_wait=calm, retry_seconds=linger)
        fleet.ended = now() - 1000
        return restoring

    return virtual_clock.run(work())


@pytest.mark.parametrize("old", [False, True])
def test_without_trouble_all_is_restored_at_once_and_elections_after_every_timeout(old: bool) -> None:
    fleet = Cluster(old=old)
    restoring = restore(fleet)
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN)
    assert (sorted(restoring.reverted), restoring.not_reverted, restoring.waited) == ([*PRIMARIES], {}, False)
    looks = [sent.command for sent in fleet.sent]
    assert ("CLUSTER", "NODES") not in looks, "a long reply, and of no use in calm"
    assert fleet.ended < 0.2
    first = {(name, key): time for time, name, key, _ in reversed(fleet.settings)}
    elections = [first[name, NO_FAILOVER] for name in PRIMARIES]
    assert max(first[name, NODE_TIMEOUT] for name in PRIMARIES) < min(elections)


@pytest.mark.parametrize(("trouble", "until"), [("failing", 0.7), ("odd", 0.7), ("silent", 1.05)])
def test_timeouts_wait_for_calm_for_a_moment(trouble: str, until: float) -> None:
    """A node that has just stopped is silent, but not yet flagged as failing."""
    fleet = Cluster(**{trouble: {"a": (0.0, until)}})
    assert restore(fleet).waited
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN)
    assert until <= fleet.settings[0][0] < until + 0.5


def test_a_run_that_does_not_wait_for_calm_still_restores_elections_last() -> None:
    fleet = Cluster(failing={"a": (0.0, 3.0)})
    assert restore(fleet, calm=0.0).waited
    assert fleet.when("a", NO_FAILOVER) < 0.1
    assert 3.0 <= fleet.when("d", NO_FAILOVER) < 3.3


def test_a_slow_answer_counts_and_restoring_ends_soon_when_no_node_answers() -> None:
    slow = Cluster()
    slow.then("a", *[Act(after=0.5)] * 99)
    assert restore(slow).not_reverted == {}
    nobody = Cluster(silent=dict.fromkeys(PRIMARIES, ALWAYS))
    assert sorted(restore(nobody).not_reverted) == list(PRIMARIES)
    assert nobody.ended < 2 + ANSWER_SECONDS


@pytest.mark.parametrize("slow", ["a", "ad", "abcdef"])
def test_a_node_that_is_always_slower_than_the_short_limits_is_restored(slow: str) -> None:
    fleet = Cluster()
    for name in slow:
        fleet.then(name, *[Act(after=1.5)] * 99)
    assert restore(fleet, linger=ANSWER_SECONDS).not_reverted == {}
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN)


def test_distant_nodes_are_restored_without_a_retry() -> None:
    fleet = Cluster()
    fleet.distance = 0.3
    for name in PRIMARIES:
        fleet.then(name, Act(after=1.5), *[Act(after=0.3)] * 99)  # the first request has to connect
    restoring = restore(fleet)
    assert (restoring.not_reverted, restoring.waited) == ({}, False)


def test_a_failing_primary_gets_its_time_although_no_node_answered_at_first() -> None:
    fleet = Cluster(silent=dict.fromkeys(PRIMARIES, (0.0, 4.0)), failing={"a": (0.0, 12.0)})
    restore(fleet, linger=60)
    assert 12.0 <= fleet.when("d", NO_FAILOVER) < 12.3


@pytest.mark.parametrize(
    ("seen_by", "flag"), [("abcdef", "fail"), ("b", "fail"), ("f", "fail"), ("f", "fail?")]
)
@pytest.mark.slow
def test_only_replicas_of_a_failing_primary_wait_until_no_node_finds_it_failing(
    seen_by: str, flag: str
) -> None:
    fleet = Cluster(failing={"a": (0.0, 8.0)}, seen_by=seen_by, flag=flag)
    restore(fleet)
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN)
    for name in "abcef":
        assert STABLE_WAIT_SECONDS <= fleet.when(name, NO_FAILOVER) < STABLE_WAIT_SECONDS + 0.3
    assert 8.0 <= fleet.when("d", NO_FAILOVER) < 8.3
    assert fleet.when("d", NODE_TIMEOUT) >= fleet.when("d", NO_FAILOVER), "in one step with the rest"


@pytest.mark.slow
@pytest.mark.parametrize(("odd", "other"), [("e", "f"), ("f", "e")])
def test_a_node_whose_primary_is_unknown_waits_as_long_as_any_node_fails(odd: str, other: str) -> None:
    """The other replica does not wait, whichever of the two answers first."""
    fleet = Cluster(failing={"a": (0.0, 6.0)}, odd={odd: (0.0, 5.0)})
    restore(fleet)
    assert 5.0 <= fleet.when(odd, NO_FAILOVER) < 5.3
    assert fleet.when(other, NO_FAILOVER) < STABLE_WAIT_SECONDS + 0.3


def test_a_node_that_fell_silent_is_read_again_before_it_is_restored() -> None:
    """It was restarted, or its values were set by hand, while it was silent."""
    own = {**OWN, NODE_TIMEOUT: "7000"}
    # It answers again right after a look that it has missed.
    fleet = Cluster(failing={"a": (0.0, 5.0)}, silent={"d": (1.45, 2.45)})
    restore(fleet, by_hand=(2.0, own))
    assert fleet.nodes["d"].config == own
    assert "d" not in {name for _, name, *_ in fleet.settings}


@pytest.mark.slow
def test_the_replica_of_a_dead_primary_waits_for_twice_the_timeout_and_no_longer() -> None:
    fleet = Cluster(failing={"a": ALWAYS})
    restore(fleet)
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN)
    assert BOUND <= fleet.when("d", NO_FAILOVER) < BOUND + 0.3


def test_a_node_that_answers_late_is_restored_if_the_caller_lingers() -> None:
    fleet = Cluster(silent={"a": (0.0, 40.0)})
    assert restore(fleet, linger=60).not_reverted == {}
    assert fleet.nodes["a"].config == OWN
    again = Cluster(silent={"a": (0.0, 40.0)})
    assert list(restore(again).not_reverted) == ["a"]
    assert again.ended < BOUND + 1 + ANSWER_SECONDS
    assert {name for name, config in again.configs.items() if config == OWN} == {*"bcdef"}


@pytest.mark.parametrize(("how", "most"), [("silent", STABLE_WAIT_SECONDS + 1.5), ("deaf", 1.5)])
def test_a_node_that_does_not_answer_delays_no_other_node(how: str, most: float) -> None:
    fleet = Cluster(**{how: {"a": ALWAYS}})
    assert list(restore(fleet).not_reverted) == ["a"]
    assert max(fleet.when(name, NO_FAILOVER) for name in "bcdef") < most


def test_once_only_a_silent_node_is_left_it_alone_is_asked_and_gets_more_time() -> None:
    fleet = Cluster(silent={"a": ALWAYS})
    restore(fleet, linger=20)
    asked = [sent.node for sent in fleet.sent if sent.command == CLUSTER_INFO and sent.time > 1010]
    assert set(asked) == {"a"}
    assert len(asked) == 2, "each request gets the usual time"


def test_a_timeout_that_a_user_sets_between_two_attempts_to_revert_it_stays() -> None:
    fleet = Cluster(deaf={"d": (0.0, 1.5)})
    restore(fleet, by_hand=(1.5, {NODE_TIMEOUT: "7000"}))
    assert fleet.nodes["d"].config == {**OWN, NODE_TIMEOUT: "7000"}


def test_a_node_without_a_mark_is_not_touched() -> None:
    fleet = Cluster()
    fleet.nodes["b"].config = own = {**OWN, NO_FAILOVER: "yes", NODE_TIMEOUT: "2037"}
    restore(fleet)
    assert fleet.nodes["b"].config == own
    assert "b" not in {name for _, name, *_ in fleet.settings}


@pytest.mark.slow
@pytest.mark.parametrize(("by_hand", "then"), [({SYNC_DELAY: "2"}, OWN | {SYNC_DELAY: "2"}), (LOW, OWN)])
def test_settings_that_a_user_changes_before_they_are_restored_stay(
    by_hand: Mapping[str, str], then: Mapping[str, str]
) -> None:
    fleet = Cluster(failing={"a": (0.0, 5.0)})
    restore(fleet, by_hand=(3.0, by_hand))
    assert fleet.nodes["d"].config == then


@pytest.mark.slow
@pytest.mark.parametrize(
    "by_hand",
    [
        {BARRIER: "3"},
        {BARRIER: "3", NODE_TIMEOUT: "8000"},
        {NO_FAILOVER: "no", NODE_TIMEOUT: "8000"},
        dict(OWN),
    ],
    ids=["mark", "mark and timeout", "all but the mark", "started again"],
)
def test_the_run_that_lowered_a_node_restores_it_without_its_mark(by_hand: dict[str, str]) -> None:
    """It knows the original values of what it lowered, and delays elections as it does for other nodes."""
    fleet = Cluster(failing={"a": (0.0, 8.0)})
    fleet.nodes["d"].config |= by_hand
    restoring = restore(fleet, lowered=dict.fromkeys(PRIMARIES, OWN))
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN) | {"d": {**OWN, **by_hand}}
    assert (sorted(restoring.reverted), restoring.not_reverted) == ([*PRIMARIES], {})
    assert NO_FAILOVER in by_hand or fleet.when("d", NO_FAILOVER) >= 8.0


@pytest.mark.parametrize("old", [False, True])
@pytest.mark.parametrize("key", [NODE_TIMEOUT, SYNC_DELAY, NO_FAILOVER, BARRIER])
@pytest.mark.slow
def test_a_node_that_refuses_is_named_and_stays_marked(old: bool, key: str) -> None:
    fleet = Cluster(old=old)
    fleet.instead = lambda name, command: (
        Rejected("ERR no") if (name, command[1]) == ("c", "SET") and key in command else None
    )
    restoring = restore(fleet)
    assert list(restoring.not_reverted) == ["c"]
    assert restoring.not_reverted["c"].startswith("c rejected CONFIG SET ")
    assert all(fleet.nodes[name].config == OWN for name in "abdef")
    assert decode_mark(fleet.nodes["c"].config) == OWN, "the next run can still restore it"


@pytest.mark.slow
def test_a_node_whose_mark_is_gone_and_that_refuses_is_named() -> None:
    fleet = Cluster()
    fleet.nodes["c"].config[BARRIER] = "3"
    fleet.refuse("c", "CONFIG", "SET")
    restoring = restore(fleet, lowered=dict.fromkeys(PRIMARIES, OWN))
    assert list(restoring.not_reverted) == ["c"]
    assert restoring.not_reverted["c"].startswith("c rejected CONFIG SET ")
    assert sorted(restoring.reverted) == list("abdef")


OWN_HELD = {**OWN, ALLOW_MIGRATION: "yes"}


def holding(names: str, *, only_migration: str = "", old: bool = False, **spans: Spans) -> Cluster:
    """Nodes with no lowered timer, of which only those in `names` are held."""
    fleet = Cluster(old=old, **spans)
    for name, node in fleet.nodes.items():
        node.config = dict(OWN_HELD)
        if name in names + only_migration:
            own = originals_to_pin(OWN_HELD, elections=name in names, migration=True, slot_stats=False)
            node.config |= pinned_values(own, OWN_HELD, "") or {}
    return fleet


@pytest.mark.parametrize("old", [False, True])
def test_held_settings_are_restored_at_once(old: bool) -> None:
    fleet = holding("ad", old=old)
    restoring = restore(fleet)
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN_HELD)
    assert (sorted(restoring.reverted), restoring.not_reverted, restoring.waited) == (["a", "d"], {}, False)
    assert {key for _, _, key, _ in fleet.settings} == {NO_FAILOVER, ALLOW_MIGRATION, BARRIER}
    assert fleet.ended < 0.2


def test_held_elections_wait_for_the_sync_of_their_own_node() -> None:
    fleet = holding("df", only_migration="e", syncing={"d": (0.0, 4.0), "e": (0.0, 4.0)})
    assert restore(fleet).waited
    assert fleet.configs == dict.fromkeys(PRIMARIES, OWN_HELD)
    assert 4.0 <= fleet.when("d", NO_FAILOVER) < 4.3
    assert fleet.when("f", NO_FAILOVER) < 0.2
    assert min(time for time, name, *_ in fleet.settings if name == "e") < 0.2, "migration waits for nothing"


@pytest.mark.slow
def test_held_elections_wait_for_a_sync_no_longer_than_for_a_failing_primary() -> None:
    fleet = holding("d", syncing={"d": ALWAYS})
    restore(fleet)
    assert 2 * 5 + 1 <= fleet.when("d", NO_FAILOVER) < 2 * 5 + 1.3
    reasons = restore(holding("d", syncing={"d": ALWAYS}), within=2.0).not_reverted
    assert reasons == {"d": "d has not finished its sync"}


@pytest.mark.slow
def test_a_sync_that_has_started_may_take_longer() -> None:
    fleet = holding("df", syncing={"d": (0.0, 30.0), "f": ALWAYS}, receiving={"d": (5.0, 30.0)})
    restore(fleet)
    assert fleet.when("f", NO_FAILOVER) < 12 < 30 <= fleet.when("d", NO_FAILOVER) < 30.3


def test_restoring_does_not_wait_for_the_sync_of_a_lowered_replica() -> None:
    assert not restore(Cluster(syncing={"d": ALWAYS})).waited


@pytest.mark.parametrize(("within", "lowered"), [(1.0, "abcdef"), (2.5, "d")])
def test_restoring_that_is_cancelled_names_the_nodes_that_are_still_lowered(
    within: float, lowered: str
) -> None:
    restoring = restore(Cluster(failing={"a": ALWAYS}), within=within)
    assert sorted(restoring.not_reverted) == [*lowered]
    assert "failing" in restoring.not_reverted["d"]
    assert sorted(restoring.reverted) == sorted({*PRIMARIES} - {*lowered})


class Redis6:
    """A node that accepts only one setting per command."""

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        if any(len(command) > 3 for command in commands):
            return [Rejected("ERR Unknown subcommand or wrong number of arguments for 'GET'")]
        asked = [command[2] for command in commands[1:-1]]
        return ["OK", *["QUEUED"] * len(asked), [[setting, "7"] for setting in asked]]


def test_servers_that_take_one_setting_in_a_command_tell_all_of_them() -> None:
    settings, more = asyncio.run(Configurator(Redis6()).read("a"))
    assert (settings, more) == (dict.fromkeys(SETTINGS, "7"), [])


@pytest.mark.slow
def test_a_sync_that_never_ends_does_not_keep_elections_off_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterboot.core.control.revert._MAX_SYNC_SECONDS", 20.0)
    fleet = holding("d", syncing={"d": ALWAYS}, receiving={"d": ALWAYS})
    restore(fleet, within=30.0)
    assert 20 <= fleet.when("d", NO_FAILOVER) < 20.3


@pytest.mark.parametrize(("options", "waits"), [({}, True), ({"after_sync": False}, False)])
async def test_a_run_waits_for_the_sync_unless_it_asks_not_to(options: dict[str, bool], waits: bool) -> None:
    fleet = holding("", syncing={"d": (0.0, 4.0)})
    boost = Boost(fleet, PRIMARIES, None)
    await boost.borrow("d", elections=True)
    start = now()
    await boost.revert_borrowed("d", **options)
    assert fleet.configs["d"] == OWN_HELD
    assert (now() - start > 3) == waits
