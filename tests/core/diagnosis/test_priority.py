"""Which problems are shown, and in which order: the most urgent first, without its consequences."""

from __future__ import annotations

from clusterboot.base.command_lines import UP
from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.errors import Exit, Urgency, node_problem, not_ready, refusal, warning

DOWN = node_problem("connection-refused", "a cannot be reached.", "a", hint="start it")
EMPTIED = refusal("primary-emptied", "b is empty.", "b", hint="hold", urgency=Urgency.KEYS_IN_DANGER)
MISSING = not_ready(
    "slots-missing", "no node serves 5.", hint="run up", commands=(UP,), urgency=Urgency.SYMPTOM
)
STATE = not_ready("state-fail", "c reports cluster_state:fail.", "c", urgency=Urgency.SYMPTOM)
UNSEEN = not_ready("not-seen", "c does not see a.", "c", "a", urgency=Urgency.SYMPTOM)


def test_the_most_urgent_problem_is_first_and_equal_ones_keep_their_order() -> None:
    clone = refusal("same-id", "d is there twice.", "d", urgency=Urgency.CLONE)
    other = refusal("ghost", "a knows e.", "a")
    told = warning("failed-over", "b is a replica now.", "b")
    assert prioritize([told, UNSEEN, DOWN, other, clone, MISSING]) == (
        *(clone, other, DOWN, UNSEEN),
        *(MISSING._replace(server_steps="correct the problems above first"), told),
    )
    assert prioritize([MISSING, UNSEEN, MISSING]) == (MISSING, UNSEEN)


def test_beside_keys_in_danger_nothing_else_is_advised() -> None:
    first, other = prioritize([DOWN, EMPTIED])
    assert first == EMPTIED
    assert other == DOWN._replace(hint=None)
    unless = DOWN._replace(commands=("x",), server_steps="look", retire=("id",))
    assert prioritize([EMPTIED, unless])[1] == DOWN._replace(hint=None)
    # Of two servers with the same ID, the one that gets stopped may be the one that still has the keys.
    clone = refusal("same-id", "d is there twice.", "d", hint="stop it", urgency=Urgency.CLONE)
    assert prioritize([clone, EMPTIED]) == (EMPTIED, clone._replace(hint=None))


def test_a_problem_replaces_only_less_urgent_ones_that_it_names() -> None:
    assert prioritize([STATE, DOWN, UNSEEN]) == (DOWN, UNSEEN)
    assert prioritize([STATE, UNSEEN]) == (STATE, UNSEEN)
    for names, shown in (
        ({"not-seen"}, [STATE]),
        ({("not-seen", "c"), ("state-fail", "x")}, [STATE]),
        ({("not-seen", "a")}, [STATE, UNSEEN]),  # a is only its peer
        ({Exit.NOT_READY}, []),
        ({"connection-refused"}, [STATE, UNSEEN]),  # the problem itself
    ):
        cause = DOWN._replace(hides=frozenset(names))
        assert prioritize([STATE, cause, UNSEEN]) == (cause, *shown)
