"""Pauses the writes of a migration's source, and puts up or lifts its fence (see `safety/fence`)."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from math import ceil

from clusterboot.core.nodes.views import Views, to_int
from clusterboot.core.safety.fence import FENCE, FENCE_SETTING
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.ask import Asker, ask_all, ask_each, ask_or_raise
from clusterboot.wire.replies import parse_config, raise_errors

# Wait only this long for the reply to CLIENT UNPAUSE, because the pause ends on its own anyway.
_UNPAUSE_SECONDS = 1.0


async def pause_writes(fleet: Asker, names: Iterable[str], seconds: float) -> None:
    """Make the nodes hold back writes for `seconds`. Raises NodeFailed."""
    milliseconds = ceil(1000 * seconds)
    replies = await ask_each(fleet, names, ("CLIENT", "PAUSE", str(milliseconds), "WRITE"))
    for name, reply in replies.items():
        raise_errors(name, reply)


async def resume_writes(fleet: Asker, names: Iterable[str]) -> None:
    """End the pause early. Never raises."""
    await ask_all(names, lambda name: fleet.ask(name, ("CLIENT", "UNPAUSE"), timeout=_UNPAUSE_SECONDS))


class Fence:
    """The fence of one source. `nodes` names the nodes that may currently be fenced."""

    def __init__(self, fleet: Asker, nodes: Collection[str] = ()) -> None:
        self._fleet = fleet
        self.nodes = list(nodes)
        self._unanswered: set[str] = set()  # the nodes to which the fence may still be on its way

    async def put_up(self, views: Views) -> None:
        """Fence all nodes. Each view must show the value of FENCE_SETTING from before the fence.

        Raises NodeFailed.
        """

        async def fence_node(name: str) -> None:
            original = to_int(views[name].config[FENCE_SETTING])
            value = FENCE + original
            self._unanswered.add(name)
            reply = await self._fleet.ask_or_withdraw(name, ("CONFIG", "SET", FENCE_SETTING, str(value)))
            self._unanswered.remove(name)
            raise_errors(name, reply)

        # Record all nodes first, because a node may be fenced even if its reply is lost.
        self.nodes = list(views)
        _, problems = await ask_all(views, fence_node)
        if problems:
            raise NodeFailed(*problems.values())

    async def lift(self) -> list[Problem]:
        """Set the original value back. Return a problem for each node on which that has failed."""

        async def unfence_node(name: str) -> None:
            [reply] = await ask_or_raise(self._fleet, name, ("CONFIG", "GET", FENCE_SETTING))
            value = to_int(parse_config(reply).get(FENCE_SETTING, ""))
            if value >= FENCE:
                original = value - FENCE
                await ask_or_raise(self._fleet, name, ("CONFIG", "SET", FENCE_SETTING, str(original)))
            elif name in self._unanswered:
                return  # a proxy may still deliver the fence
            self.nodes.remove(name)  # safe, because `ask_all` iterates over a copy

        _, problems = await ask_all(self.nodes, unfence_node)
        return list(problems.values())
