"""Writers, readers and subscribers that use a real client library and check what it returns.

Each library runs in its own process, which reads one call per line, such as ["incr", 0, "key"], and prints
{"value": 1} or {"error": "…"}. The libraries keep their default routing and retries.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.clients.load import tag
from tests.harness.marked import wait_until
from tests.harness.resp import call
from tests.harness.shards import SLOTS, owners
from tests.servers.pool import Nodes

_HERE = Path(__file__).parent
_INSTALLED = Path(sys.prefix) / "clients"  # by the Makefile
COMMANDS = {
    "ioredis": ("node", _HERE / "node_client.js", "ioredis"),
    "node-redis": ("node", _HERE / "node_client.js", "node-redis"),
    "glide": (sys.executable, _HERE / "glide_client.py"),
}
# Only a failing test waits this many seconds. GLIDE rereads the slots once a minute.
PATIENCE = 90.0
# Every shard has some of these slots, and every rebalance moves some.
_SLOTS = range(500, SLOTS, SLOTS // 12)


class CallFailed(Exception):
    """The library passed an error to the application."""


class Library:
    """A library's process, as a context manager. It makes one call at a time."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._lock = threading.Lock()
        paths = {"NODE_PATH": str(_INSTALLED / "node_modules"), "PYTHONPATH": str(_INSTALLED / "python")}
        self._process = subprocess.Popen(
            COMMANDS[name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | paths
        )

    def __enter__(self) -> Library:
        return self

    def __exit__(self, *exc: object) -> None:
        self._process.kill()
        self._process.communicate()

    def call(self, *words: object) -> Any:
        with self._lock:
            print(json.dumps(words), file=self._process.stdin, flush=True)
            assert select.select([self._process.stdout], [], [], PATIENCE)[0], f"{self.name} hangs in {words}"
            line = self._process.stdout.readline()
        assert line, f"{self.name} has crashed"
        reply = json.loads(line)
        if "error" in reply:
            raise CallFailed(f"{self.name}: {words[0]}: {reply['error']}")
        return reply["value"]


class Client:
    """A connection to the cluster, with its own keys and its own map of the slots."""

    def __init__(self, library: Library, ports: Sequence[int], *, replicas: bool = False) -> None:
        self.library = library
        self.id = library.call("connect", ports, replicas)
        self.slots = {f"{{{tag(slot).decode()}}}{library.name}:{self.id}": slot for slot in _SLOTS}
        self.errors: list[str] = []
        self.rounds = 0

    def use(self, key: str) -> None:
        self.library.call("get", self.id, key)

    def is_idle(self) -> bool:
        return False

    def use_all_keys(self) -> bool:
        """Make one call for each key, and return whether all succeeded."""
        before = len(self.errors)
        for key in self.slots:
            try:
                self.use(key)
            except CallFailed as error:
                self.errors.append(str(error))
        self.rounds += 1
        return len(self.errors) == before

    def wait_working(self) -> None:
        try:
            wait_until(self.use_all_keys, "all calls succeed", PATIENCE)
        finally:
            for error, count in Counter(self.errors).items():
                print(f"{count} x {error}")


class Writer(Client):
    """Increments counters. Each acknowledged write must count exactly once, and a failed one at most once."""

    def __init__(self, library: Library, ports: Sequence[int]) -> None:
        super().__init__(library, ports)
        self._values: Counter[str] = Counter()
        self._failed: Counter[str] = Counter()  # since the last acknowledged write
        assert self.use_all_keys(), self.errors

    def use(self, key: str) -> None:
        try:
            value = self.library.call("incr", self.id, key)
        except CallFailed:
            self._failed[key] += 1
            raise
        least = self._values[key] + 1
        most = least + self._failed.pop(key, 0)
        assert least <= value <= most, f"{key} counts {value}, not {least} to {most}"
        self._values[key] = value

    def check_stored(self, address: str) -> None:
        """Compare the counters with what the slots' owners have, without using the library."""
        owner = owners(address)
        stored = {key: int(call(owner[slot], "GET", key) or 0) for key, slot in self.slots.items()}
        assert stored == self._values, f"the cluster has {stored}, not {self._values}"


class Reader(Client):
    """Reads keys that never change, from replicas where possible.

    It is idle until a replica syncs, which is after the slots have moved. While Redis copies a slot, the
    source's replicas answer nil for the keys that have left, because they do not know that the slot is open.
    """

    def __init__(self, library: Library, nodes: Nodes) -> None:
        super().__init__(library, nodes.ports, replicas=True)
        self._addresses, self._started = nodes.addresses, False
        owner = owners(nodes.addresses[0])
        for key, slot in self.slots.items():
            assert call(owner[slot], "SET", key, key) == "OK"
        for index in map(nodes.addresses.index, set(owner.values())):
            nodes.wait_replicated(index, int(nodes.info(index, "replication")["connected_slaves"]))

    def use(self, key: str) -> None:
        value = self.library.call("get", self.id, key)
        assert value == key, f"{key} exists, but was read as {value}"

    def is_idle(self) -> bool:
        states = (call(address, "INFO", "replication", timeout=PATIENCE) for address in self._addresses)
        self._started = self._started or any("master_link_status:down" in state for state in states)
        return not self._started


class Subscribers:
    """Subscribers of one library, of which at least one is connected to a node in `addresses`."""

    def __init__(self, library: Library, ports: Sequence[int], addresses: Sequence[str]) -> None:
        self._library = library
        self._channels: list[str] = []
        # Libraries choose the node at random, or by the channel's name.
        for number in range(100):
            channel = f"{library.name}:{number}"
            self._channels.append(channel)
            library.call("subscribe", ports, channel)
            self.wait_hearing(addresses[0], "before")
            if any(call(address, "PUBSUB", "NUMSUB", channel)[1] for address in addresses):
                return
        raise AssertionError(f"{library.name} never subscribes on {addresses}")

    def wait_hearing(self, address: str, text: str) -> None:
        """Publish on a node until all subscribers hear it. They miss messages while they reconnect."""

        def heard() -> bool:
            for channel in self._channels:
                call(address, "PUBLISH", channel, f"{channel} {text}")
            return {f"{channel} {text}" for channel in self._channels} <= {*self._library.call("heard")}

        wait_until(heard, f"all subscribers of {self._library.name} hear {text!r}", PATIENCE)


@contextmanager
def working(clients: Sequence[Client], address: str, pause: float = 0.1) -> Iterator[None]:
    """Let clients use all their keys every `pause` seconds during the block, then `check` them."""
    over = threading.Event()

    def work(client: Client) -> None:
        while not over.wait(pause):
            if not client.is_idle():
                client.use_all_keys()

    with ThreadPoolExecutor(len(clients)) as threads:
        tasks = [threads.submit(work, client) for client in clients]
        try:
            yield
        finally:
            over.set()
            for task in tasks:
                task.result()
    check(clients, address)


def check(clients: Sequence[Client], address: str) -> None:
    """Wait until all calls succeed, and check that the cluster at `address` has every acknowledged write."""
    for client in clients:
        client.wait_working()
        if isinstance(client, Writer):
            client.check_stored(address)


def errors(clients: Sequence[Client]) -> set[str]:
    return {error for client in clients for error in client.errors}
