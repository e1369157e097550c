"""Lets the primaries of a throwaway cluster skip the two seconds in which a new primary rejects clients.

That delay protects a primary that has rebooted. It applies only to a primary whose state is "fail"
(CLUSTER_WRITABLE_DELAY in clusterUpdateState). So each future primary starts as the replica of an imaginary
cluster, and its state is "ok" at once. One transaction then resets the node and gives it its slots, before
the server checks its state again. The node stays "ok" while it meets the others, because it does not require
all slots to be covered until the cluster is Ready.

If a node drops to "fail" anyway, it waits out the delay like any other. All this is only for servers that no
client can know of yet, because they claim to be "ok" too early.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager

from clusterboot.core.control.act import command_for
from clusterboot.core.nodes.untested import is_untested
from clusterboot.core.nodes.views import view_of_version
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import AddSlots, Plan, SetEpoch, plan_steps
from clusterboot.local.binary import Binary
from clusterboot.local.server import NODES_CONF, Server
from clusterboot.local.settings import Setting
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, ask_atomically, ask_or_raise
from clusterboot.wire.replies import Command, Rejected, parse_config

# No node has an address, so the server connects to nothing. Its primary has the flag noaddr, which keeps it
# from starting to replicate. Valkey counts such a node as failed, so the slots belong to a third node.
_IMAGINARY_CLUSTER = f"""\
{"1" * 40} :0@0 myself,slave {"2" * 40} 0 0 0 connected
{"2" * 40} :0@0 master,noaddr - 0 0 0 disconnected
{"3" * 40} :0@0 master - 0 0 0 disconnected 0-16383
vars currentEpoch 0 lastVoteEpoch 0
"""
_RESET: Command = ("CLUSTER", "RESET", "HARD")
# The settings of all nodes until the cluster is Ready.
_SETTINGS = {
    "cluster-require-full-coverage": "no",
    "save": "",  # otherwise Valkey 9 writes an RDB file in the reset
    "latency-tracking": "no",  # otherwise each of the commands here takes 25 kB of maxmemory permanently
    "hz": "19",  # clusterCron then runs every 52 ms, because its period of 100 ms is rounded down to ticks
}
# These may take away a command that is needed here.
_RISKY_SETTINGS = {"rename-command", "include"}


def nodes_for_head_start(topology: Topology, binary: Binary, settings: Iterable[Setting]) -> set[int]:
    """Return the positions in `topology` of the nodes that get slots. If in doubt, return none."""
    if topology.slots == "none" or not topology.boost:
        return set()
    if not binary.version or binary.is_redis_before(6, 2):
        return set()
    # Redis 7.2.0 and 7.2.1 crash in the reset, because they assert that the imaginary owner of the slots has
    # a shard (clusterDelSlot). So do the previews of 7.2, whose versions begin with 7.1.
    if binary.is_redis_before(7, 2, 2) and not binary.is_redis_before(7, 1):
        return set()
    if is_untested(view_of_version(binary.kind, binary.version)):
        return set()
    # With --set, a name may contain a space. The server reads its first word.
    if any(name.partition(" ")[0].lower() in _RISKY_SETTINGS for name, _ in settings):
        return set()
    places = place_nodes(topology).places
    return {index for index, node in enumerate(topology.nodes) if places[node.name].slots}


def start_as_replica(server: Server) -> None:
    """Write the nodes.conf with which a server is to start. Raises OSError."""
    (server.directory / NODES_CONF).write_text(_IMAGINARY_CLUSTER)


@asynccontextmanager
async def head_start(
    fleet: Asker, topology: Topology, binary: Binary, positions: Collection[int]
) -> AsyncIterator[None]:
    """Turn the nodes at `positions` into primaries, and restore all settings after the block has run `up`.

    Raises NodeFailed. After an error, nothing is restored, because the servers are about to be removed.
    """
    names = topology.names
    originals = await asyncio.gather(*(_change_settings(fleet, name) for name in names))
    plan = plan_steps(topology, place_nodes(topology))
    await asyncio.gather(*(_make_primary(fleet, names[index], plan, binary) for index in positions))
    yield
    restoring = zip(names, originals, strict=True)
    await asyncio.gather(*(ask_or_raise(fleet, name, *_config_sets(values)) for name, values in restoring))


async def _change_settings(fleet: Asker, name: str) -> dict[str, str]:
    """Give a node the `_SETTINGS`. Return the original values of those that it has accepted."""
    original = parse_config(*await fleet.ask(name, *(("CONFIG", "GET", setting) for setting in _SETTINGS)))
    wanted = {setting: _SETTINGS[setting] for setting in original}
    replies = await fleet.ask(name, *_config_sets(wanted))
    return {
        setting: original[setting] for setting, reply in zip(wanted, replies, strict=True) if reply == "OK"
    }


def _config_sets(values: dict[str, str]) -> list[Command]:
    return [("CONFIG", "SET", setting, value) for setting, value in values.items()]


async def _make_primary(fleet: Asker, name: str, plan: Plan, binary: Binary) -> None:
    """Reset a node, and give it the epoch and the slots that `up` would give it."""
    views = {name: view_of_version(binary.kind, binary.version)}
    steps = [step for step in plan.steps if isinstance(step, SetEpoch | AddSlots) and step.node == name]
    replies = await ask_atomically(fleet, name, _RESET, *(command_for(step, views) for step in steps))
    if any(isinstance(reply, Rejected) for reply in replies):
        await fleet.ask(name, _RESET)  # `up` then finds a fresh node, and explains any error that remains
