"""However nodes answer or fail to, `up` stops by its deadline and changes nothing after a refusal."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from clusterboot.core.nodes.borrowed import decode_mark
from clusterboot.errors import Exit
from clusterboot.wire.replies import Rejected
from tests.core.up.model import NAMES, Fleet, Run, settings_in, up
from tests.harness.servers import PROBES
from tests.models.scripted import DEFAULT_SETTINGS, Act, Sent
from tests.models.world import examples

TIMEOUT, GRACE = 12.0, 2.0
_CHANGES = {
    *("MEET", "REPLICATE", "ADDSLOTS", "ADDSLOTSRANGE", "SET-CONFIG-EPOCH", "FORGET", "RESET", "FAILOVER")
}
ERRORS = (
    "ERR Unknown node 0000000000000000000000000000000000000002",
    "ERR Slot 5 is already busy",
    "ERR To set a master the node must be empty and without assigned slots.",
    "ERR This instance has cluster support disabled",
    "ERR unknown command 'CLUSTER'",
    "NOAUTH Authentication required.",
    "NOPERM this user has no permissions to run the 'cluster|meet' command",
    "LOADING Redis is loading the dataset in memory",
    "MISCONF Errors writing to the AOF file",
    "CLUSTERDOWN The cluster is down",
    "ERR something that nobody has ever seen",
    "",
)
REPLIES = st.one_of(
    st.none(),
    st.integers(),
    st.text(max_size=60),
    st.sampled_from(["OK", "cluster_state:ok", "0 1 2 3 4 5 6 7", "-", "role:slave\r\n"]),
    st.lists(st.text(max_size=10), max_size=3),
)
ACTS = st.one_of(
    st.builds(Act, after=st.floats(0.0005, 6.0)),
    st.sampled_from([Act(), Act("silence")]),
    st.builds(Act, kind=st.just("lost"), after=st.floats(0.0005, 1.0)),
    st.builds(Act, kind=st.just("reject"), index=st.integers(0, 9), text=st.sampled_from(ERRORS)),
    st.builds(Act, kind=st.just("nonsense"), index=st.integers(0, 9), reply=REPLIES),
)
# Nodes usually answer correctly at first, because an error in the first look stops the run immediately.
_SCRIPT = st.builds(lambda good, acts: [Act()] * good + acts, st.integers(0, 20), st.lists(ACTS, max_size=20))
_LATE = Act(after=0.5)
SCRIPTS = st.fixed_dictionaries({}, optional=dict.fromkeys(NAMES, _SCRIPT))


def changes(sent: Sent) -> bool:
    """Whether a command changes a node. Probes do not, because every server rejects them."""
    words = sent.command
    return words[0] == "CLUSTER" and words[1] in _CHANGES and words not in PROBES


def check(fleet: Fleet, run: Run) -> None:
    """Check what must hold after any run."""
    refusals = [
        sent.answered
        for sent in fleet.sent
        if isinstance(sent.reply, Rejected) and not sent.reply.may_be_harmless and changes(sent)
    ]
    moment = min(refusals, default=float("inf"))
    for sent in fleet.sent:
        if sent.time > moment:
            assert not changes(sent), f"{sent} after a refusal at {moment}"
            if sent.command[:2] == ("CONFIG", "SET"):
                own = settings_in(sent.command).items() <= DEFAULT_SETTINGS.items()
                assert own, f"{sent} lowers a timer after a refusal"
    if getattr(run.ended, "exit", None) is Exit.REFUSED:
        assert not list(filter(changes, fleet.sent)), "refused, and yet something was changed"
    for name in fleet.lowered:
        config = fleet.nodes[name].config
        own = {**config, **(decode_mark(config) or {})}
        assert own == DEFAULT_SETTINGS, f"{name} keeps {config}, and nobody knows what it had"
        assert run.codes or run.ended.warnings, f"{name} is left lowered and nobody says so"


@given(SCRIPTS)
@example({})
@example({name: [Act("silence")] * 9 for name in NAMES})
# A node is lowered again while it does not report what kind of server it is.
@example({"a": [*[Act()] * 5, _LATE, Act("silence"), Act(), Act(after=1.5), Act("nonsense")]})
# A node alternates between silent and slow at the deadline.
@example({"a": [*[Act()] * 5, _LATE, *[Act("silence")] * 2, _LATE, Act("nonsense"), *[Act(after=0.25)] * 9]})
@settings(examples(150), suppress_health_check=[HealthCheck.too_slow])
@pytest.mark.slow
def test_up_ends_in_time_and_changes_nothing_after_a_refusal(script: Mapping[str, list[Act]]) -> None:
    fleet = Fleet(NAMES, script)
    run = up(fleet, timeout=TIMEOUT)
    assert run.seconds <= TIMEOUT + GRACE
    check(fleet, run)


@given(SCRIPTS)
@settings(examples(40), suppress_health_check=[HealthCheck.too_slow])
@pytest.mark.slow
def test_the_next_up_is_ready_once_the_nodes_answer_again(script: Mapping[str, list[Act]]) -> None:
    fleet = Fleet(NAMES, script)
    up(fleet)
    fleet.forget_the_script()
    assert up(fleet, timeout=60).result
    assert fleet.lowered == []
