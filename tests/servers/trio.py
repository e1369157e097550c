"""Three live primaries shared by many tests. Two own half of the slots each, and the third owns none.

They start once per kind of server. Before each test they are emptied, and slots that an earlier test moved
are moved back. That takes 0.1 s, compared with 2 s to form a cluster.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.clients.load import tag
from tests.conftest import in_soak_on_all
from tests.harness import shards
from tests.harness.resp import Connection, Error
from tests.harness.servers import Servers
from tests.servers.pool import TIMERS, Nodes

HALVES = [(0, 8191), (8192, 16383)]

_SETTINGS = {
    **TIMERS,
    # Nodes learn about changes from pings, which are sent within half of this timeout.
    "cluster-node-timeout": "3000",
    # Otherwise a primary without slots would become a replica.
    "cluster-allow-replica-migration": "no",
    "maxmemory": "0",
    "slowlog-log-slower-than": "0",
    "slowlog-max-len": "100000",
}


@pytest.fixture(scope="session")
def trios() -> Iterator[Callable[[str, int], Servers]]:
    """Return the servers of a kind."""
    with ExitStack() as stack:

        @functools.cache
        def start(kind: str, databases: int) -> Servers:
            options = ["--cluster-databases", str(databases)] if databases > 1 else []
            servers = stack.enter_context(Servers(kind, 3, extra=options))
            nodes = Nodes(servers, 3, servers.folder)
            nodes.configure(_SETTINGS)
            nodes.join(range(3), HALVES)
            nodes.wait_serving()
            return servers

        yield start


@pytest.fixture
def trio(
    server_kind: str, trios: Callable[[str, int], Servers], tmp_path: Path, request: pytest.FixtureRequest
) -> Nodes:
    """Three primaries of each kind of server in turn, without keys."""
    databases = getattr(request, "param", 1) if server_kind == "valkey91" else 1
    nodes = Nodes(trios(server_kind, databases), 3, tmp_path)
    _freshen(nodes)
    return nodes


# Gives a `trio` of Valkey 9 four databases. Its slots are then copied (`known_bugs.WRONG_DATABASE`).
with_databases = pytest.mark.parametrize("trio", [4], indirect=True, ids=["databases"])


def on(*kinds: str) -> pytest.MarkDecorator:
    """Run a test on these kinds of server, and on all kinds in the soak."""
    return pytest.mark.parametrize("server_kind", in_soak_on_all(kinds), indirect=True)


def _freshen(nodes: Nodes) -> None:
    for index in range(3):
        nodes.ok(index, "FLUSHALL")
        for line in nodes.ok(index, "CLUSTER", "NODES").splitlines():
            for mark in line.split()[8:]:
                if mark.startswith("["):
                    nodes.ok(index, "CLUSTER", "SETSLOT", mark[1:].split("-")[0], "STABLE")
    views = [shards.owners(address) for address in nodes.addresses]
    for owner, (low, high) in enumerate(HALVES):
        address = nodes.addresses[owner]
        lost = [slot for slot in range(low, high + 1) if any(view.get(slot) != address for view in views)]
        give(nodes, owner, lost)
    nodes.configure(_SETTINGS)
    for index in range(3):
        nodes.call(index, "ACL", "DELUSER", "ops")
        nodes.call(index, "FUNCTION", "FLUSH")
        nodes.ok(index, "CONFIG", "RESETSTAT")
        nodes.ok(index, "SLOWLOG", "RESET")

    def is_saving(index: int) -> bool:
        return nodes.info(index, "persistence")["rdb_bgsave_in_progress"] == "1"

    # FLUSHALL kills a child that an earlier test left saving, but the server notices only at its next tick.
    nodes.until(lambda: not any(map(is_saving, range(3))), "no save runs")
    nodes.until(lambda: nodes.why_not_ready() is None, "they are Ready")


def give(nodes: Nodes, owner: int, slots: Sequence[int]) -> None:
    """Assign empty slots to a node, and wait until all nodes know the new owner."""
    if not slots:
        return
    expected = dict.fromkeys(slots, nodes.addresses[owner])
    commands = [("CLUSTER", "SETSLOT", slot, "NODE", nodes.id(owner)) for slot in slots]

    def all_agree() -> bool:
        return all(expected.items() <= shards.owners(address).items() for address in nodes.addresses)

    def give_again() -> bool:
        # The other nodes only accept the claim if this node has the highest epoch.
        nodes.ok(owner, "CLUSTER", "BUMPEPOCH")
        for index in (owner, *(index for index in range(nodes.count) if index != owner)):
            with Connection(nodes.addresses[index]) as connection:
                assert {*connection.call_all(commands)} == {"OK"}
        end = time.monotonic() + 3
        while not all_agree() and time.monotonic() < end:
            time.sleep(0.01)
        return all_agree()

    def epochs_agree() -> bool:
        lists = [str(nodes.ok(index, "CLUSTER", "NODES")).splitlines() for index in range(nodes.count)]
        return len({frozenset(tuple(line.split()[0:7:6]) for line in lines) for lines in lists}) == 1

    # Redis 7.0 may lose slots that it has just taken over (`known_bugs.LOSES_NEW_SLOTS`), so assign them
    # again.
    nodes.until(give_again, "all know the owner")
    # If two nodes have the same epoch, one of them gets a new epoch and reclaims slots from the other.
    nodes.until(epochs_agree, "all know the epochs")


def layout(nodes: Nodes, *places: str | int, **keys: object) -> Path:
    """Write a topology. A string is a primary's slots (or "none"), and a number is a replica's primary."""
    listed = [
        {"name": f"n{index}", "host": "127.0.0.1", "port": port}
        | ({"replica_of": f"n{place}"} if isinstance(place, int) else {"role": "primary", "slots": place})
        for index, (port, place) in enumerate(zip(nodes.ports, places, strict=False))
    ]
    return nodes.file("layout.yaml", nodes=listed, **keys)


def keys_in(slots: range, number: int) -> list[str]:
    """Return `number` distinct keys, cycling through these slots."""
    return [f"{{{tag(slots[index % len(slots)]).decode()}}}{index}" for index in range(number)]


def fill(nodes: Nodes, index: int, slots: range, number: int) -> list[str]:
    """Set `number` keys in these slots on a node, and return them."""
    keys = keys_in(slots, number)
    for key in keys:
        nodes.ok(index, "SET", key, f"value of {key}")
    return keys


def marks(nodes: Nodes, indexes: Iterable[int]) -> int:
    """Return the number of importing and migrating marks on the nodes."""
    return sum(nodes.ok(index, "CLUSTER", "NODES").count("[") for index in indexes)


def begin_moves(nodes: Nodes, source: int, target: int, slots: range) -> None:
    """Begin to move slots by hand."""
    for slot in slots:
        nodes.ok(target, "CLUSTER", "SETSLOT", slot, "IMPORTING", nodes.id(source))
        nodes.ok(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", nodes.id(target))


def migrate(nodes: Nodes, source: int, target: int, keys: Iterable[str]) -> None:
    """Move keys in open slots with MIGRATE."""
    for key in keys:
        assert nodes.ok(source, "MIGRATE", "127.0.0.1", nodes.ports[target], key, 0, 1000) == "OK"


def send_asking(nodes: Nodes, index: int, *commands: Sequence[object]) -> None:
    """Send commands with ASKING to a node that is importing their slot."""
    with Connection(nodes.addresses[index]) as connection:
        for command in commands:
            assert connection.call("ASKING") == "OK"
            assert not isinstance(connection.call(*command), Error), command
