"""The order of the steps of a run.

Nothing is sent until everything that could forbid it has been checked. Nothing is lowered until it can be
restored, and it is restored however the run ends. tests/mutants/rules.py removes these rules one by one.
"""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.core.control.revert import Reverter
from clusterboot.core.nodes.borrowed import BARRIER, NO_FAILOVER
from clusterboot.core.reset import reset
from clusterboot.core.up import form
from clusterboot.errors import Interrupted, NodeFailed, Problem, Refused
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.core.up.model import TOPOLOGY, Fleet, Helper, play, topology_of, up
from tests.harness.servers import PROBES
from tests.models.scripted import Act, FakeNode

_STRANGER = f"{'f' * 40} 192.0.2.99:6379@16379 master - 0 0 9 connected\n"
_ODD = "ERR something that nobody has ever seen"


def _refused(what: str) -> Fleet:
    """Return nodes that `up` refuses for this reason."""
    fleet = Fleet()
    a, b, *_ = fleet.nodes.values()
    if what == "keys-without-slots":
        fleet.keys = "c"
    elif what == "stranger":
        fleet.instead = lambda name, command: (
            fleet._line(a, a) + _STRANGER if (name, *command) == ("a", "CLUSTER", "NODES") else None
        )
    elif what == "no-permission":
        denied = Rejected("NOPERM this user has no permissions to run the command")
        changes = ("c", "REPLICATE"), ("c", "RESET")
        fleet.instead = lambda name, command: denied if (name, *command[1:2]) in changes else None
    elif what == "keys-elsewhere":
        fleet.keys = "ab"
        a.slots, b.slots = set(range(8191)), set(range(8192, 16384))
        a.knows = b.knows = {"a", "b"}
        fleet.instead = lambda name, command: 1 if command[1:2] == ("COUNTKEYSINSLOT",) else None
    else:
        assert what == "not-answering"
        fleet.then("d", *[Act("silence")] * 50)
    return fleet


@pytest.mark.parametrize(
    "what", ["keys-without-slots", "stranger", "no-permission", "keys-elsewhere", "not-answering"]
)
def test_a_refused_run_sends_nothing_and_starts_no_helper(what: str) -> None:
    fleet = _refused(what)
    helper = Helper(fleet)
    run = up(fleet, helper=helper)
    assert isinstance(run.ended, NodeFailed if what in ("no-permission", "not-answering") else Refused)
    assert set(run.codes) == {what}
    assert (fleet.changes, helper.started) == ([], [])


@pytest.mark.parametrize(
    ("what", "code"),
    [
        ("keys-without-slots", "has-keys"),
        *((what, what) for what in ("stranger", "no-permission", "not-answering")),
    ],
)
def test_a_refused_reset_changes_nothing(what: str, code: str) -> None:
    fleet = _refused(what)
    run = play(lambda report: reset(TOPOLOGY, fleet, report, None, flush=False, timeout=20.0))
    assert (run.codes, fleet.changes) == ([code], [])


@pytest.mark.parametrize("what", ["keys-without-slots", "no-permission"])
def test_a_refused_run_restores_the_settings_that_a_killed_run_has_left_lowered(what: str) -> None:
    fleet = _refused(what)
    fleet.low()
    run = up(fleet)
    assert run.codes == [what]
    assert fleet.lowered == []
    assert "lowered-timers-found" in run.warned
    assert {command[:2] for command in fleet.changes} == {("CONFIG", "SET")}


@pytest.mark.parametrize("low", [False, True])
@pytest.mark.parametrize("what", [None, "keys-without-slots"])
def test_a_dry_run_changes_nothing_and_warns_of_lowered_settings(low: bool, what: str | None) -> None:
    fleet = Fleet() if what is None else _refused(what)
    if low:
        fleet.low()
    helper = Helper(fleet)
    run = up(fleet, helper=helper, dry_run=True)
    assert run.codes == [what] * (what is not None)
    assert (fleet.changes, helper.started) == ([], [])
    assert ("lowered-timers-found" in run.warned) == low


def test_the_helper_is_ready_before_anything_is_lowered_and_dismissed_when_all_is_restored() -> None:
    fleet = Fleet()
    helper = Helper(fleet)
    boost = up(fleet, helper=helper).result.boost
    assert boost.used
    sets = [index for index, sent in enumerate(fleet.sent) if sent.command[:2] == ("CONFIG", "SET")]
    [started], [dismissed] = helper.started, helper.dismissed
    assert started <= min(sets) < max(sets) < dismissed
    assert fleet.lowered == []


@pytest.mark.parametrize(
    ("fails", "boost", "reason"),
    [
        (True, True, "cannot start the helper process: Resource temporarily unavailable"),
        (False, False, "turned off"),
    ],
)
def test_without_a_helper_or_a_boost_no_setting_is_changed(fails: bool, boost: bool, reason: str) -> None:
    fleet = Fleet()
    helper = Helper(fleet, fails)
    told = up(fleet, helper=helper, timeout=60.0, boost=boost).result.boost
    assert (told.used, told.reason, helper.started) == (False, reason, [])
    assert not [command for command in fleet.changes if command[0] == "CONFIG"]


def test_the_error_of_a_run_has_the_steps_that_were_done() -> None:
    fleet = Fleet()
    fleet.low()
    fleet.refuse("abcd", "CLUSTER", "MEET", text=_ODD)
    run = up(fleet)
    assert {done.step.kind for done in run.ended.partial_result.steps} == {"epoch", "slots"}
    assert not run.ended.partial_result.ready
    assert run.ended.warnings == run.ended.partial_result.warnings == tuple(run.warned.values())


def test_a_run_that_did_nothing_has_no_outcome() -> None:
    run = up(_refused("stranger"), warnings=(Problem("tls-unverified", "told before."),))
    assert run.ended.partial_result is None
    assert [*run.warned] == ["tls-unverified"]
    assert run.ended.warnings == tuple(run.warned.values())


@pytest.mark.slow
def test_a_run_that_is_cancelled_restores_and_dismisses_the_helper() -> None:
    for moment in range(1, 20):
        fleet = Fleet()
        helper = Helper(fleet)
        up(fleet, helper=helper, cancelled=moment / 1000)
        assert fleet.lowered == [], moment
        assert len(helper.started) == len(helper.dismissed), moment


def test_settings_that_stay_lowered_are_reported_and_left_to_the_helper() -> None:
    fleet = Fleet()
    helper = Helper(fleet)

    def refuse(name: str, command: Command) -> Reply:
        if command[:2] == ("CLUSTER", "MEET") and command not in PROBES:
            fleet.then("d", *[Act("silence")] * 99)
            return Rejected(_ODD)
        return None

    fleet.instead = refuse
    run = up(fleet, helper=helper)
    assert isinstance(run.ended, NodeFailed), "it does not go on until its deadline"
    assert fleet.lowered == ["d"]
    assert run.warned["not-given-back"].node == "d"
    assert helper.dismissed == []


def test_old_servers_get_several_settings_in_a_transaction_the_mark_first() -> None:
    fleet = Fleet(old=True)
    assert up(fleet).result
    assert fleet.lowered == []
    sent = [exchange.command for exchange in fleet.sent if exchange.node == "a"]
    sets = [index for index, command in enumerate(sent) if command[:2] == ("CONFIG", "SET")]
    assert sent[sets[0] - 1] == ("MULTI",)
    assert [sent[index][2] for index in sets[:2]] == [BARRIER, NO_FAILOVER]
    for index in sets:
        before = [command for command in sent[:index] if command[0] in ("MULTI", "EXEC")]
        assert before[-1] == ("MULTI",), sent[index]
    assert sent.count(("EXEC",)) == sent.count(("MULTI",))


@pytest.mark.slow
def test_a_large_cluster_is_ready_in_one_snapshot_only() -> None:
    """At first all views are complete but slots fail. Once slots are fine, some views are incomplete."""
    # More nodes than two samples can cover, the second being four times as large as the first.
    names = [f"n{number}" for number in range(130)]
    fleet = Fleet(names)
    fine, mended = 1000.8, 1001.8
    read: list[str] = []

    def cut(teller: FakeNode, node: FakeNode) -> str:
        line = fleet._line(teller, node)
        return line.replace(" connected", " disconnected") if node.name == "n6" else line

    def instead(name: str, command: Command) -> Reply:
        now = asyncio.get_running_loop().time()
        me = fleet.nodes[name]
        if command == ("CLUSTER", "INFO"):
            state = "fail" if now < fine else "ok"
            return f"cluster_state:{state}\r\ncluster_known_nodes:{len(me.knows)}\r\n"
        if fine <= now < mended and command == ("CLUSTER", "NODES"):
            read.append(name)
            # Only the nodes that are not read in the first round after that.
            if len(read) > len(names) // 2 + 5:
                return "".join(cut(me, fleet.nodes[other]) for other in sorted(me.knows))
        return None

    fleet.instead = instead
    assert up(fleet, topology_of(names), timeout=60.0).result.seconds >= mended - 1000
    reads = [sent.command for sent in fleet.sent].count(("CLUSTER", "NODES"))
    assert reads <= 12 * len(names), "not all of them in every round"


def test_a_signal_while_a_failed_run_restores_keeps_what_was_done(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Reverter.run

    async def slowly(self: Reverter, **options: float) -> None:
        await asyncio.sleep(1)
        await run(self, **options)

    async def refused(*args: object) -> None:
        raise NodeFailed.of("refused", "a refused a step.")

    monkeypatch.setattr(Reverter, "run", slowly)
    monkeypatch.setattr("clusterboot.core.up.form.follow_plan", refused)
    fleet = Fleet()
    ended = up(fleet, cancelled=0.9).ended
    assert isinstance(ended, Interrupted)
    assert ended.partial_result.steps
    assert fleet.lowered == []


def test_a_cluster_that_is_ready_too_late_is_reported_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    follow = form.follow_plan

    async def late(*args: object) -> None:
        await follow(*args)
        await asyncio.Event().wait()

    monkeypatch.setattr(form, "follow_plan", late)
    [problem] = up(Fleet()).ended.problems
    assert problem.message == "the cluster became Ready, but only after the 12 s timeout."
