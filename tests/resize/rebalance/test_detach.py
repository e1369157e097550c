"""A replica is emptied only while it is spare. Real servers are in these states only briefly."""

from __future__ import annotations

import pytest

from clusterboot.core.control.act import Actor
from clusterboot.core.plan.steps import Detach
from clusterboot.errors import NodeFailed
from clusterboot.resize.rebalance.detach import detach, was_interrupted
from tests.core.goal.live_clusters import running
from tests.models import virtual_clock

STEP = Detach("p1-1", "p1", "RESET HARD")
FAULTS = {
    "the link is down": ("p1-1", {"master_link_status": "down"}),
    "the primary has restarted": ("p1", {"master_replid": "new"}),
    "the replica has taken over": ("p1-1", {"role": "master"}),
    "the primary is a replica": ("p1", {"role": "slave"}),
}


class Members:
    """Nodes that answer INFO replication; `fault` appears after `after` other commands."""

    def __init__(self, fault=("", {}), after=0):
        self.sent, self.packets, self.info = [], [], ""
        self._fault, self._after = fault, after

    async def ask(self, name, *commands, timeout=None):
        if commands[0] == ("INFO",):
            return [self.info, "", [], []]
        if commands[0][0] != "INFO":
            self.sent += [(name, command[:2][-1]) for command in commands]
            self.packets.append([command[:2][-1] for command in commands])
            return ["OK"] * len(commands)
        fields = {
            "role": "master" if name == "p1" else "slave",
            "master_replid": "a",
            "master_link_status": "up",
        }
        if name == self._fault[0] and len(self.sent) >= self._after:
            fields |= self._fault[1]
        return ["".join(f"{field}:{value}\r\n" for field, value in fields.items())]


def run(members):
    virtual_clock.run(detach(members, Actor(members, lambda event: None), [STEP], running(1, 2).views()))


def test_all_members_forget_a_replica_before_it_gets_a_new_id():
    run(members := Members())
    assert members.sent == [("p1", "FORGET"), ("p1-2", "FORGET"), ("p1-1", "RESET")]


def test_the_disk_is_emptied_in_the_packet_of_the_reset():
    members = Members()
    members.info = "aof_enabled:1\r\ndb0:keys=5,expires=0\r\n"
    run(members)
    assert ["RESET", "SAVE", "BGREWRITEAOF"] in members.packets


@pytest.mark.parametrize("after", [0, 2], ids=["at first", "after the FORGETs"])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_replica_that_may_be_needed_keeps_its_keys(fault, after):
    with pytest.raises(NodeFailed) as failed:
        run(members := Members(FAULTS[fault], after))
    assert failed.value.problems[0].code == "replica-not-spare"
    assert [command for _, command in members.sent] == ["FORGET"] * after


def test_a_replica_that_a_member_has_forgotten_was_being_detached():
    world = running(1, 2)
    assert not was_interrupted(STEP, world.views())
    world["p1-2"].knows.remove("p1-1")
    assert was_interrupted(STEP, world.views())
