"""Models of clusters after a disaster."""

from __future__ import annotations

from dataclasses import replace

from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.core.nodes.views import Views
from tests.models.world import Server, World

HOLD = "CONFIG SET repl-diskless-sync yes repl-diskless-sync-delay 3600 repl-diskless-sync-max-replicas 0"


def shards(dead: str = "", emptied: str = "") -> World:
    """Three primaries with a replica each: a and A, b and B, c and C; some are dead, or back without data."""
    world = World()
    for number, (name, part) in enumerate(zip("abc", split_by_weight(ALL_SLOTS, [1] * 3), strict=True), 1):
        cut = {"master_link_status": "down", "master_host": "10.0.0.1", "master_port": f"{7000 + number}"}
        for member, base in ((name, 7000), (name.upper(), 8000)):
            world.add(Server(member, port=base + number, keys=9))
            world[member].flags = frozenset({"fail"} if member in dead else {})
        world[name].slots, world[name.upper()].primary = part, name
        world[name.upper()].info = {"role": "slave", "slave_repl_offset": "70"}
        world[name.upper()].info |= cut if name in dead + emptied else {}
        world[name].keys = 0 if name in emptied else 9
        world[name].info |= {"rdb_changes_since_last_save": "0"} if name in emptied else {}
    world.join(*world.servers)
    return world


def living(world: World) -> Views:
    """The views of all nodes that are not dead; primaries wait before they begin a sync."""
    views = world.views(name for name, server in world.servers.items() if not server.flags)
    waits = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "7"}
    return Views({name: replace(view, config={**view.config, **waits}) for name, view in views.items()})


def held(views: Views) -> Views:
    """The same views, with all full syncs on hold."""
    hold = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "3600"}
    return Views({name: replace(view, config={**view.config, **hold}) for name, view in views.items()})


def ids(world: World, dead: str) -> dict[str, str]:
    return {name: world[name].id for name in dead}


def on(names: str, command: str) -> str:
    return f"clusterboot call TOPOLOGY {' '.join(f'--node {name}' for name in names)} -- {command}"
