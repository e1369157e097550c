"""A model of N cluster nodes, for tests and benchmarks that need many: no sockets, no clock of its own.

This is a model, not Redis. It tracks which nodes each node knows, roles, slots, epochs, and a few settings.
Knowledge spreads in ticks of 100 ms:

- a MEET takes two ticks, then both sides know each other; the model loses it if it was told to;
- in every tick each node picks one node it knows, and both learn about an eighth of what the other knows;
- when a node learns of another, both know each other from then on, because a new link informs both ends;
- a node sees its new role immediately; others see it with a new link, or with a 1 in 4 chance per tick;
- a replica is in sync three ticks after REPLICATE.

Nothing expires and no node fails. The surrounding fleet injects the faults (see `fleet.py`). Knowledge is one
integer per node with a bit for each other node, so a tick of 1,000 nodes costs only a few ms.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from itertools import compress

TICK = 0.1
_DEFAULTS = {
    "cluster-node-timeout": "15000",
    "repl-diskless-sync-delay": "5",
    "repl-diskless-load": "disabled",
    "cluster-replica-no-failover": "no",
    "cluster-migration-barrier": "1",
    "cluster-announce-ip": "",
}


class Refused(Exception):
    """The node answers with an error."""


class Model:
    """N nodes at `host`:`ports`; nodes are named by their index."""

    def __init__(self, host: str, ports: list[int]) -> None:
        self.host, self.ports = host, ports
        self.count = len(ports)
        self.now = 0
        self.lost: set[tuple[int, int]] = set()
        self.config = [dict(_DEFAULTS) for _ in ports]
        self.epoch = [0] * self.count
        self._random = random.Random(1)
        self.ids = [f"{self._random.getrandbits(160):040x}" for _ in ports]
        self._meets: list[tuple[int, int, int]] = []
        self._known = [1 << index for index in range(self.count)]
        self._peers: list[list[int]] = [[] for _ in ports]
        self._primary: list[int | None] = [None] * self.count
        self._attached = [0] * self.count
        self._slots: list[Sequence[tuple[int, int]]] = [()] * self.count
        # The current CLUSTER NODES lines, the lines before the last change, and who still has the old ones.
        self._lines, self._old = [b""] * self.count, [b""] * self.count
        self._stale = [0] * self.count
        for index in range(self.count):
            self._describe(index)

    def tick(self) -> None:
        """Let 100 ms pass."""
        self.now += 1
        bits = self._random.getrandbits
        for meet in [meet for meet in self._meets if meet[0] <= self.now]:
            self._meets.remove(meet)
            _, node, other = meet
            self._join(node, 1 << other)
            # The new link is one more chance to hear of a role.
            self._stale[node] &= ~(1 << other)
            self._stale[other] &= ~(1 << node)
        for node in range(self.count):
            if self._stale[node]:
                self._stale[node] &= bits(self.count) | bits(self.count)
            if 0 < len(self._peers[node]) < self.count - 1:
                peer = self._random.choice(self._peers[node])
                eighth = bits(self.count) & bits(self.count) & bits(self.count)
                known, known_to_peer = self._known[node], self._known[peer]
                self._join(node, known_to_peer & ~known & eighth)
                self._join(peer, known & ~known_to_peer & eighth)

    def _join(self, node: int, others: int) -> None:
        """Let `node` and every node of the mask `others` know each other."""
        for other in _indexes(others & ~self._known[node]):
            for knower, peer in ((node, other), (other, node)):
                self._known[knower] |= 1 << peer
                self._peers[knower].append(peer)

    # Queries

    def nodes(self, node: int) -> bytes:
        """CLUSTER NODES as `node` sees it. The last-pong times are the time of the query."""
        lines = list(self._lines)
        for other in _indexes(self._stale[node]):
            lines[other] = self._old[other]
        for role in (b" master ", b" slave "):
            lines[node] = lines[node].replace(role, b" myself," + role[1:])
        text = b"".join(compress(lines, map(int, reversed(f"{self._known[node]:b}"))))
        return text.replace(b"\0", b"%d" % (1_700_000_000_000 + self.now * 100 + node))

    def cluster_info(self, node: int) -> bytes:
        """Return the reply to CLUSTER INFO."""
        known = self._known[node]
        owners = [index for index in range(self.count) if self._slots[index]]
        served = sum(high - low + 1 for index in owners for low, high in self._slots[index])
        ok = served == 16384 and all(known >> owner & 1 for owner in owners)
        return (
            f"cluster_state:{'ok' if ok else 'fail'}\r\ncluster_slots_assigned:{served}\r\n"
            f"cluster_slots_ok:{served}\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\n"
            f"cluster_known_nodes:{known.bit_count()}\r\ncluster_size:{len(owners)}\r\n"
            f"cluster_current_epoch:{max(self.epoch)}\r\ncluster_my_epoch:{self.epoch[node]}\r\n"
        ).encode()

    def info(self, node: int, section: str) -> bytes:
        """Return the reply to INFO."""
        role = "role:master\r\n"
        if self._primary[node] is not None:
            up = "up" if self.now - self._attached[node] >= 3 else "down"
            role = f"role:slave\r\nmaster_link_status:{up}\r\nmaster_sync_in_progress:0\r\n"
        if section == "replication":
            return f"# Replication\r\n{role}".encode()
        server = (
            f"redis_version:7.0.15\r\nrun_id:{self.ids[node][::-1]}\r\nloading:0\r\ncluster_enabled:1\r\n"
        )
        return f"# Server\r\n{server}# Replication\r\n{role}# Keyspace\r\n".encode()

    # Commands that change nodes

    def set_epoch(self, node: int, epoch: int) -> None:
        """Give a node its first config epoch."""
        self.epoch[node] = epoch
        self._describe(node)

    def add_slots(self, node: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Assign slots to a node."""
        self._slots[node] = ranges
        self._describe(node)

    def meet(self, node: int, host: str, port: int) -> None:
        """Begin a handshake."""
        if host != self.host or port not in self.ports:
            return  # OK proves nothing, as on real servers
        other = self.ports.index(port)
        if (node, other) in self.lost:
            self.lost.remove((node, other))
        elif other != node:
            self._meets.append((self.now + 2, node, other))

    def replicate(self, node: int, node_id: str) -> None:
        """Make a node a replica. Raises `Refused` if it does not know its primary."""
        if node_id not in self.ids or not self._known[node] >> self.ids.index(node_id) & 1:
            raise Refused(f"ERR Unknown node {node_id}")
        self._primary[node] = self.ids.index(node_id)
        self._attached[node] = self.now
        self._old[node] = self._lines[node]
        self._describe(node)
        for peer in self._peers[node]:
            self._stale[peer] |= 1 << node

    def _describe(self, node: int) -> None:
        """Store a node's line as other nodes report it. NUL stands for the time of its last pong."""
        port, primary = self.ports[node], self._primary[node]
        role = "master -" if primary is None else f"slave {self.ids[primary]}"
        slots = "".join(f" {low}-{high}" for low, high in self._slots[node])
        who = f"{self.ids[node]} {self.host}:{port}@{port + 10000} {role}"
        self._lines[node] = f"{who} 0 \0 {self.epoch[node]} connected{slots}\n".encode()


def _indexes(mask: int) -> Iterator[int]:
    """Yield the position of each set bit in a mask."""
    while mask:
        bit = mask & -mask
        mask ^= bit
        yield bit.bit_length() - 1
