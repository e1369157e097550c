"""Clients that know which writes have reached a replica, and so which ones may be lost when a server dies.

witness = Witness(addresses, slots)
with witness.writing():
    ...                    a server dies, slots move
witness.stale              answers that were too old
witness.errors             calls that failed
witness.lost()             keys that are wrong in the end
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from redis.crc import key_slot

from tests.clients.load import tag
from tests.clients.writer import KINDS, PAUSE, Call, Command, Key
from tests.harness.resp import Connection, Error
from tests.harness.threads import repeating

_CLIENTS = 2
_KEYS = 300
# As many as redis-py follows. Any more would be an endless loop.
_REDIRECTIONS = 16
# Long enough for a busy server, which could still run a command after its client has given up.
_TIMEOUT = 20.0


class _Refused(Exception):
    """An error reply."""


class Witness:
    """Some clients, and what went wrong for them; half of their keys are in `slots`.

    A write may be lost until `replicas` replicas have it.
    """

    def __init__(self, addresses: Sequence[str], slots: Sequence[int], *, replicas: int = 1) -> None:
        self.replicas = replicas
        self.stale: dict[bytes, tuple[float, str]] = {}
        self.errors: list[tuple[float, str]] = []
        self._clients = [_Client(self, addresses, slots, number) for number in range(_CLIENTS)]

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write every key, then keep writing and reading during the block."""
        for client in self._clients:
            for key in client.keys:
                client.work(key, key.write)
        with ExitStack() as stack:
            for client in self._clients:
                stack.callback(client.close)
                stack.enter_context(repeating(client.step, lambda: PAUSE))
            yield

    def lost(self) -> dict[bytes, str]:
        """Read every key once more, and return what is wrong."""
        return {key: problem for client in self._clients for key, problem in client.lost()}


class _Client:
    def __init__(self, witness: Witness, addresses: Sequence[str], slots: Sequence[int], number: int) -> None:
        self._witness = witness
        self._addresses = addresses
        self._random = random.Random(number)
        self._owners: dict[int, str] = {}
        self._connections: dict[str, Connection] = {}
        # Half of the keys are in the slots. Skip pairs, which get TRYAGAIN while a slot is open.
        kinds = [kind for kind in KINDS if kind != "pair"]
        self.keys = []
        for index in range(_KEYS):
            place = b"{%s}" % tag(slots[index // 2 % len(slots)]) if index % 2 else b""
            self.keys.append(Key(place + b"w:%d:%d" % (number, index), kinds[index // 2 % len(kinds)]))

    def step(self) -> None:
        key = self._random.choice(self.keys)
        try:
            self.work(key, self._random.choice((key.write, key.read)))
        except (OSError, _Refused) as error:
            self._witness.errors.append((time.monotonic(), str(error)))

    def work(self, key: Key, work: Callable[[Call], str | None]) -> None:
        if problem := work(partial(self._call, key_slot(key.name))):
            self._witness.stale.setdefault(key.name, (time.monotonic(), f"{key.name!r} {problem}"))

    def lost(self) -> Iterator[tuple[bytes, str]]:
        for key in self.keys:
            try:
                problem = key.lost or key.read(partial(self._call, key_slot(key.name)))
            except (OSError, _Refused) as error:
                problem = str(error)
            if problem:
                yield key.name, problem
        self.close()

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()
        self._owners.clear()  # a node that has left the cluster cannot name the new owners of its slots

    def _call(self, slot: int, command: Command) -> tuple[Any, bool]:
        """Return the reply to a command, and whether enough replicas have what was written.

        Raises OSError if there is no answer, and `_Refused` with an error reply.
        """
        address, asking = self._owners.get(slot) or self._random.choice(self._addresses), False
        redirections = []
        for _ in range(_REDIRECTIONS):
            sent = [*[("ASKING",)] * asking, command, ("WAIT", self._witness.replicas, 50)]
            try:
                reply, replicas = self._exchange(address, sent)[asking:]
            except ConnectionRefusedError:
                # Nothing was sent, and another node may know the new primary.
                redirections.append(f"{address} is dead")
                self._owners.pop(slot, None)
                address, asking = self._random.choice(self._addresses), False
                continue
            except OSError as error:
                self._owners.pop(slot, None)
                if connection := self._connections.pop(address, None):
                    connection.close()
                raise type(error)(f"{address}: {error}") from None
            if not isinstance(reply, Error):
                if not asking:
                    self._owners[slot] = address
                # A node that has become a replica refuses WAIT.
                return reply, isinstance(replicas, int) and replicas >= self._witness.replicas
            reason, *details = reply.split()
            if reason not in ("MOVED", "ASK"):
                self._owners.pop(slot, None)
                raise _Refused(f"{address}: {reply}")
            address, asking = details[-1], reason == "ASK"
            redirections.append(f"{reason} {address}")
        raise _Refused(f"no answer: {', '.join(redirections[-4:])}")

    def _exchange(self, address: str, commands: Sequence[Command]) -> list[Any]:
        connection = self._connections.get(address)
        if connection is None:
            connection = self._connections[address] = Connection(address, timeout=_TIMEOUT)
        return connection.call_all(commands)
