"""Disconnects the clients of finished tests, so that a suite of any length needs few open files.

A client belongs to the test or the wider fixture during which it was made. Once that owner has finished, the
client is disconnected after each test that uses it. It is not closed, because the application may still hold
it, and a closed cluster client no longer works.

The pytest plugin imports this module in every run, so it imports next to nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


class Owner:
    """A test, or a fixture that outlives a test."""

    def __init__(self) -> None:
        self.has_finished = False
        self._earlier_threads = set(threading.enumerate())

    def finish(self) -> None:
        """Let `disconnect_finished` disconnect its clients."""
        self.has_finished = True

    @property
    def has_left_threads(self) -> bool:
        """Whether a thread is running that did not exist before this owner."""
        return not self._earlier_threads.issuperset(threading.enumerate())


class TrackedClient:
    """A redis-py cluster client, and its owner. Outside of pytest, it has no owner."""

    def __init__(self, create: Callable[..., Any], options: dict[str, Any]) -> None:
        """Make the client, by calling `create` with `options`."""
        self.owner = _owners[-1] if _owners else None
        self.thread = threading.current_thread()
        self.client: Any = None
        users_callback = options.get("redis_connect_func")

        def on_connect(connection: object) -> None:
            if self.client is not None:
                _connected.add(self)
            if users_callback:
                users_callback(connection)

        self.client = create(**{**options, "redis_connect_func": on_connect})
        _connected.add(self)

    def disconnect(self, *, only_idle: bool = False) -> None:
        """Close its connections. The client opens new ones when it is used again."""
        if not only_idle:
            _connected.discard(self)
        for node in self.client.get_nodes():
            if node.redis_connection:
                node.redis_connection.connection_pool.disconnect(inuse_connections=not only_idle)

    def close(self) -> None:
        """Close the client."""
        self.disconnect()
        self.client.close()


# The running test, followed by the fixtures that are being set up for it.
_owners: list[Owner] = []
# The clients that may have connections. The others are left to the garbage collector.
_connected: set[TrackedClient] = set()


@contextmanager
def owned_by(owner: Owner) -> Iterator[None]:
    """Give `owner` the clients that any thread makes during the block."""
    _owners.append(owner)
    try:
        yield
    finally:
        _owners.remove(owner)


def disconnect_finished() -> None:
    """Disconnect the clients whose owner has finished."""
    for tracked in _connected.copy():
        if tracked.owner and tracked.owner.has_finished:
            # A subscriber or a worker would crash if its connection were closed while it reads.
            is_from_worker = tracked.thread.is_alive() and tracked.thread is not threading.current_thread()
            tracked.disconnect(only_idle=is_from_worker or tracked.owner.has_left_threads)
