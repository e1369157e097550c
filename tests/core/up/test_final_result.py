"""The key counts in the result of `up` are read last, and only from nodes that have keys."""

from __future__ import annotations

from clusterboot.wire.replies import Rejected
from tests.core.up.model import Fleet, up


def test_an_empty_cluster_is_not_asked_for_its_keys_again() -> None:
    fleet = Fleet()
    assert up(fleet).result.ready
    assert sorted(sent.node for sent in fleet.sent if sent.command == ("INFO",)) == sorted(fleet.nodes)


def test_the_keys_are_those_after_the_first_look_and_unknown_if_a_node_does_not_tell_them() -> None:
    fleet = Fleet()
    up(fleet)
    fleet.keys, asked = "a", set()

    def instead(name: str, command: tuple[str, ...]) -> Rejected | None:
        if command != ("INFO",):
            return None
        if name not in asked:
            asked.add(name)
            return None
        fleet.keys = "ac"
        return Rejected("BUSY Redis is busy running a script") if name == "d" else None

    fleet.instead = instead
    result = up(fleet).result
    assert result.ready
    assert [row.keys for row in result.nodes] == [7, 0, 7, None]
