"""Sends a plan's steps to the nodes as commands: one pipeline per node, and all nodes concurrently.

A node that does not answer is not an error here, because the next look shows which steps the node has run.
An error reply stops the run, unless the error is transient.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.views import View, group_pairs
from clusterboot.core.plan import steps
from clusterboot.errors import NodeFailed, Problem
from clusterboot.events import Reporter, StepDone
from clusterboot.wire.ask import ANSWER_SECONDS, Asker
from clusterboot.wire.replies import Command, Rejected, explain_reply

# Max commands per pipeline. The node that sends all MEETs in a 1,000-node cluster needs ten pipelines.
_MAX_PIPELINED = 100
_FIXED_SUBCOMMANDS = {steps.BumpEpoch: "BUMPEPOCH", steps.Failover: "FAILOVER", steps.Reset: "RESET HARD"}


def command_for(step: steps.CommandStep, views: Mapping[str, View]) -> Command:
    """Return the command for a step; `views` provide IDs and versions."""
    match step:
        case steps.SetEpoch(epoch=epoch):
            words = ["SET-CONFIG-EPOCH", str(epoch)]
        case steps.AddSlots(node, slots):
            words = _add_slots_arguments(slots, views[node])
        case steps.DropSlots(slots=slots):
            words = ["DELSLOTS", *map(str, slots)]
        case steps.Meet(host=host, port=port, bus_port=bus_port):
            words = ["MEET", host, str(port)]
            if bus_port:
                words.append(str(bus_port))
        case steps.Replicate(primary=primary):
            words = ["REPLICATE", views[primary].id]
        case steps.Detach(by=by):
            words = by.split()  # `by` is the subcommand with its arguments
        case steps.TakeOver():
            # FORCE needs a majority vote, so unlike TAKEOVER it cannot split the cluster in two.
            words = ["FAILOVER", "FORCE" if step.votes else "TAKEOVER"]
        case steps.Forget(id=node_id):
            words = ["FORGET", node_id]
        case _:
            words = _FIXED_SUBCOMMANDS[type(step)].split()
    return ("CLUSTER", *words)


def _add_slots_arguments(slots: Slots, view: View) -> list[str]:
    accepts_ranges = view.kind == "valkey" or view.version.major >= 7
    if accepts_ranges:
        words = ["ADDSLOTSRANGE"]
        for first, last in slots.ranges:
            words += [str(first), str(last)]
        return words
    return ["ADDSLOTS", *map(str, slots)]


class Actor:
    """Sends steps to the nodes, and records the outcomes.

    `done` lists the successful steps, in order. `unreachable` has the nodes that did not answer the last
    request. `rejections` has the steps whose last try was rejected for a transient reason.
    """

    def __init__(self, fleet: Asker, report: Reporter) -> None:
        self._fleet = fleet
        self._report = report
        self.done: list[StepDone] = []
        self.unreachable: dict[str, Problem] = {}
        self.rejections: dict[steps.CommandStep, Problem] = {}

    async def send(
        self,
        plan: Iterable[steps.CommandStep],
        views: Mapping[str, View],
        *,
        again: bool = False,
        extra: bool = False,
        then: Sequence[Command] = (),
        timeout: float = ANSWER_SECONDS,
    ) -> set[steps.CommandStep]:
        """Send a plan's steps; return those that were rejected for a transient reason.

        `again` means that the steps are being resent. `extra` means that the steps are not part of the plan.
        Both flags are recorded in `done`. With either flag, a permission error counts as transient, because
        the permissions for such steps were not checked up front.

        An error that is not transient raises NodeFailed. Nodes that do not answer are skipped. The commands
        in `then` are appended to every pipeline of steps, in the same packet, and their replies are ignored.
        """
        by_node = group_pairs((step.node, step) for step in plan)
        # All calls of `send_to` add to `rejected_for_now` and `fatal`.
        rejected_for_now: set[steps.CommandStep] = set()
        fatal: list[Problem] = []
        permissions_unchecked = again or extra

        async def send_to(node: str, planned: Sequence[steps.CommandStep]) -> None:
            for start in range(0, len(planned), _MAX_PIPELINED):
                batch = planned[start : start + _MAX_PIPELINED]
                try:
                    commands = [command_for(step, views) for step in batch]
                    replies = await self._fleet.ask(node, *commands, *then, timeout=timeout)
                except NodeFailed as error:
                    self.unreachable[node] = error.problems[0]
                    return
                self.unreachable.pop(node, None)
                for step, reply in zip(batch, replies, strict=False):  # drops the replies to `then`
                    self.rejections.pop(step, None)
                    if not isinstance(reply, Rejected):
                        step_done = StepDone(step, resent=again, extra=extra)
                        self.done.append(step_done)
                        self._report(step_done)
                    elif reply.may_be_harmless or (permissions_unchecked and reply.denied_or_unknown):
                        rejected_for_now.add(step)
                        self.rejections[step] = explain_reply(reply, node)
                    else:
                        fatal.append(explain_reply(reply, node))

        await asyncio.gather(*(send_to(node, planned) for node, planned in by_node.items()))
        if fatal:
            raise NodeFailed(*fatal)
        return rejected_for_now
