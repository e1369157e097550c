"""A job queue in every shard. It follows redirects, and uses none of clusterboot's code."""

from __future__ import annotations

import re
import time
from binascii import crc_hqx
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count
from typing import Any

from tests.harness.ready import why_not_ready
from tests.harness.resp import Connection, Error
from tests.harness.shards import SLOTS, shards
from tests.servers.simulations.judge.cluster import Cluster

_PATIENCE_SECONDS = 2.0
_MAX_REDIRECTS = 5
_SESSION_MILLISECONDS = 2000


@dataclass(frozen=True)
class Finding:
    """What the client finds. Shards are counted in the order of their slots, and nodes as in the cluster.

    A shard "works", is "unreachable", "refuses" writes or "refuses big values". It is "unclear" if only some
    redirects work.
    """

    states: tuple[str, ...]
    lost: frozenset[int]  # the shards that have lost acknowledged writes
    primaries: frozenset[int]  # the nodes that say so of themselves
    down: frozenset[int]
    out_of_sync: frozenset[int]
    is_settled: bool  # all nodes agree, and all replicas are in sync

    @property
    def all_work(self) -> bool:
        return set(self.states) == {"works"}

    def __str__(self) -> str:
        facts = [", ".join(self.states)]
        for name in ("lost", "primaries", "down", "out_of_sync"):
            if numbers := getattr(self, name):
                facts.append(f"{name} {sorted(numbers)}")
        if self.is_settled:
            facts.append("settled")
        return "; ".join(facts)


class Queue:
    """The jobs of one shard. `jobs` says whether each must exist, unless its write got no reply."""

    def __init__(self, slots: frozenset[int], members: Sequence[int], address: str) -> None:
        tags = (str(number) for number in count())
        self.tag = "{" + next(tag for tag in tags if crc_hqx(tag.encode(), 0) % SLOTS in slots) + "}"
        self.members = members
        self.address = address
        self.big_value = ""  # what the client writes besides its jobs
        self.jobs: dict[str, bool] = {}
        self.vanished = 0  # jobs that were already gone when they were finished
        self.wrong = 0  # jobs that were missing or back when they were last read
        self._numbers = count()

    @property
    def length(self) -> int:
        return sum(self.jobs.values())

    def add(self, how_many: int) -> None:
        keys = [f"{self.tag}job:{next(self._numbers)}" for _ in range(how_many)]
        replies = self.send([("SET", key, "x") for key in keys])
        for key, reply in zip(keys, replies, strict=True):
            if reply == "OK":
                self.jobs[key] = True

    def turn_over(self, how_many: int) -> None:
        """Add jobs, and finish the oldest ones, so that the queue keeps its length."""
        length = self.length
        self.add(min(how_many, length))
        waiting = [key for key, exists in self.jobs.items() if exists]
        oldest = waiting[: len(waiting) - length]
        for key, reply in zip(oldest, self.send([("DEL", key) for key in oldest]), strict=True):
            if reply is None:
                del self.jobs[key]
            elif not isinstance(reply, Error):
                self.jobs[key] = False
                self.vanished += reply == 0

    def open_sessions(self, how_many: int) -> None:
        """Add keys that soon expire, and that nobody misses. An empty shard stays empty."""
        if not self.length:
            return
        keys = [f"{self.tag}session:{number:0300}" for number in range(how_many)]
        for start in range(0, how_many, 500):
            self.send([("SET", key, "x", "PX", _SESSION_MILLISECONDS) for key in keys[start : start + 500]])

    def state_at(self, address: str) -> str:
        """Write to the shard through `address`. This leaves no key, so an empty shard stays empty."""
        self.address = address
        key = f"{self.tag}probe"
        written, _ = self.send([("SET", key, "x"), ("DEL", key)])
        if written == "OK" and self.big_value:
            written, _ = self.send([("SET", key, self.big_value), ("DEL", key)])
            return "works" if written == "OK" else "refuses big values"
        if written == "OK":
            return "works"
        if written is None or written.startswith(("MOVED", "CLUSTERDOWN", "LOADING")):
            return "unreachable"
        return "refuses"

    def read_back(self) -> None:
        if not self.jobs:
            return
        [values] = self.send([("MGET", *self.jobs)])
        if isinstance(values, list):
            found = [value is not None for value in values]
            self.wrong = sum(
                exists != is_found for exists, is_found in zip(self.jobs.values(), found, strict=True)
            )

    def send(self, commands: Sequence[Sequence[object]]) -> list[Any]:
        replies = []
        for _ in range(_MAX_REDIRECTS):
            replies = _ask(self.address, commands)
            targets = {_redirect_in(reply) for reply in replies}
            if len(targets) != 1 or None in targets:
                break
            [self.address] = targets
        return replies


class Client:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.queues = []
        addresses = cluster.addresses
        for shard in sorted(shards(addresses[0]), key=lambda shard: min(shard.slots)):
            nodes = (shard.address, *shard.replicas)
            # A node that has never had a peer does not know its own IP address.
            members = [addresses.index(node) for node in nodes] if len(addresses) > 1 else [0]
            self.queues.append(Queue(shard.slots, members, addresses[members[0]]))

    def turn_over(self, how_many: int) -> None:
        for queue in self.queues:
            queue.turn_over(how_many)

    def find(self) -> Finding:
        addresses = self._cluster.addresses
        questions = [("INFO", "replication"), *(("EXISTS", queue.tag) for queue in self.queues)]
        with ThreadPoolExecutor(len(addresses)) as pool:
            answers = list(pool.map(lambda address: _ask(address, questions), addresses))
        info = {}
        for node, (text, *_) in enumerate(answers):
            if text is not None:
                info[node] = dict(re.findall(r"(\w+):(.*)\r", text))
        states = []
        for number, queue in enumerate(self.queues, start=1):
            replies = {addresses[node]: answers[node][number] for node in info}
            states.append(_state_of(queue, replies))
            if states[-1].startswith(("works", "refuses")):
                queue.read_back()
        down = frozenset(range(len(addresses))) - info.keys()
        primaries = frozenset(node for node in info if info[node].get("role") == "master")
        histories = {info[node]["master_replid"] for node in primaries}
        out_of_sync = set()
        for node in info.keys() - primaries:
            if info[node].get("master_link_status") != "up" or info[node]["master_replid"] not in histories:
                out_of_sync.add(node)
        # After a failover, a second replica may be left following the former primary, and cannot take over.
        has_chain = any(info[node].get("connected_slaves") != "0" for node in info.keys() - primaries)
        return Finding(
            states=tuple(states),
            lost=frozenset(shard for shard, queue in enumerate(self.queues) if queue.wrong or queue.vanished),
            primaries=primaries,
            down=frozenset(down),
            out_of_sync=frozenset(out_of_sync),
            is_settled=not (down or out_of_sync or has_chain) and _has_working_mesh(addresses),
        )


def _has_working_mesh(addresses: Sequence[str]) -> bool:
    """A node lists a link as connected while it still dials a host that was silent. Its ping is then old."""
    if why_not_ready(addresses):
        return False
    for address in addresses:
        [nodes] = _ask(address, [("CLUSTER", "NODES")])
        sent_at = [int(line.split()[4]) / 1000 for line in (nodes or "").splitlines()]
        if any(0 < seconds < time.time() - _PATIENCE_SECONDS for seconds in sent_at):
            return False
    return True


def _state_of(queue: Queue, replies: dict[str, Any]) -> str:
    """Go where the nodes send clients. Only if none redirects, go to the node that has served the request."""
    targets = {target for reply in replies.values() if (target := _redirect_in(reply))}
    if not targets:
        targets = {address for address, reply in replies.items() if isinstance(reply, int)}
    states = {queue.state_at(target) for target in sorted(targets)}
    if len(states) > 1:
        return "unclear"
    return states.pop() if states else "unreachable"


def _redirect_in(reply: Any) -> str | None:
    is_redirect = isinstance(reply, Error) and reply.startswith("MOVED")
    return reply.split()[2] if is_redirect else None


def _ask(address: str, commands: Sequence[Sequence[object]]) -> list[Any]:
    """Return the replies, each of them None if the node does not answer."""
    try:
        with Connection(address, timeout=_PATIENCE_SECONDS) as connection:
            return connection.call_all(commands)
    except OSError:
        return [None] * len(commands)
