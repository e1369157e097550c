"""Details that need a second query to the nodes: links, passwords and replicas."""

from __future__ import annotations

import pytest

from clusterboot.core.diagnosis.verdict import served_suffix
from clusterboot.core.observe.look import look_at
from clusterboot.core.status import status
from clusterboot.wire.ask import ANSWER_SECONDS, now
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.core.up.model import NAMES, TOPOLOGY, Fleet, play, up
from tests.models.scripted import Act


def formed() -> Fleet:
    """Return the model of a Ready cluster."""
    fleet = Fleet()
    assert up(fleet).result
    return fleet


NOT_SERVED = ", 8,192 slots not served"
# The last ping and pong, at 20,000 ms on the servers' clock.
NOT_PINGED, OVERDUE, ANSWERED = "0 8000", "9000 8000", "0 20000"


@pytest.mark.parametrize(
    ("times", "told"),
    [
        ([OVERDUE], NOT_SERVED),
        ([NOT_PINGED, NOT_PINGED, "19000 8000", OVERDUE], NOT_SERVED),
        ([ANSWERED, OVERDUE], ""),
        ([NOT_PINGED, ANSWERED, OVERDUE], ""),
        ([NOT_PINGED], ""),
    ],
    ids=["paused", "pinged late", "running", "heard late", "never pinged"],
)
def test_a_node_that_answers_neither_clusterboot_nor_pings_serves_no_slots(times, told) -> None:
    """The other nodes keep their links to it, and report it as failing only after cluster-node-timeout.

    `times` is what they report in each second after clusterboot has given up on it.
    """
    fleet = formed()
    look = fleet._do

    def with_times(name: str, command: Command) -> Reply:
        reply = look(name, command)
        if command != ("CLUSTER", "NODES") or not isinstance(reply, str):
            return reply
        current = times[min(max(0, int(now() - 1000 - ANSWER_SECONDS)), len(times) - 1)]
        return "\n".join(
            line.replace(" 0 0 ", f" {current if line.startswith(fleet.nodes['a'].id) else ANSWERED} ")
            for line in reply.splitlines()
        )

    fleet._do = with_times
    fleet.then("a", *[Act("silence")] * 9)
    verdict = play(lambda report: status(TOPOLOGY, fleet, 60.0)).ended.verdict
    assert [reason.code for reason in verdict.reasons] == ["not-answering"]
    assert served_suffix(verdict.served) == told


@pytest.mark.parametrize(
    ("flags", "asks"),
    [(["on", "nopass"], ""), (["on"], "set"), (["off", "nopass"], "set"), (None, "set")],
)
async def test_acls_say_whether_a_node_asks_for_a_password(flags: list[Reply] | None, asks: str) -> None:
    fleet = Fleet()
    for name, node in fleet.nodes.items():
        node.config |= {"requirepass": "secret", "masterauth": "" if name == "a" else "secret"}
    user: Reply = Rejected("NOPERM no") if flags is None else ["flags", flags, "passwords", []]
    fleet.instead = lambda name, command: user if command[0] == "ACL" else None
    views = (await look_at(fleet, NAMES)).views
    assert {view.config["requirepass"] for view in views.values()} == {asks}
    fleet.nodes["a"].config["masterauth"] = "secret"
    fleet.sent.clear()
    await look_at(fleet, NAMES)
    assert not [sent for sent in fleet.sent if sent.command[0] == "ACL"], "nobody would be refused"


@pytest.mark.parametrize(("after", "code"), [(0.9, "replica-waits"), (9.0, "replica-out-of-sync")])
def test_a_replica_without_link_has_time_to_ask_its_primary_again(after: float, code: str) -> None:
    """A replica asks its primary once a second."""
    fleet = formed()
    replica = next(name for name, node in fleet.nodes.items() if node.primary)
    primary = fleet.nodes[replica].primary
    line = f"slave0:ip={fleet.ip(replica)},port=6379,state=wait_bgsave,offset=0,lag=0\r\n"

    def instead(name: str, command: Command) -> Reply:
        if command[0] != "INFO" or name not in (replica, primary):
            return None
        if name == replica:
            return f"valkey_version:9.1.0\r\nrun_id:{name}\r\nrole:slave\r\nmaster_link_status:down\r\n"
        asked = command[1:] == ("replication",) and now() > 1000 + after
        return f"valkey_version:9.1.0\r\nrun_id:{name}\r\nrole:master\r\n{line if asked else ''}"

    fleet.instead = instead
    [reason] = play(lambda report: status(TOPOLOGY, fleet, 60.0)).ended.verdict.reasons
    assert (reason.code, reason.node, reason.peer) == (code, replica, primary)
