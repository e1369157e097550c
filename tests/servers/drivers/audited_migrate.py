"""Like `held_migrate`, with a slow initial copy whose values are outdated when they arrive.

The run crashes if a key has two writes in flight, or if a replay starts during that copy.
"""

from __future__ import annotations

import asyncio
import sys

from clusterboot.data.migrate.backlog import Backlog
from clusterboot.data.migrate.follower import Follower
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.restore.restore import Restore
from clusterboot.data.sources.batches import Batch
from tests.servers.drivers import held_migrate

_in_flight = set()
_state = {"is_copying": False, "applied": 0}


def _wrap(owner, name):
    """Replace a method with the decorated function, which gets the original first."""
    original = getattr(owner, name)
    return lambda wrapper: setattr(owner, name, lambda *args: wrapper(original, *args))


async def _alone(keys, write):
    assert _in_flight.isdisjoint(keys), "a key has two writes in flight"
    _in_flight.update(keys)
    await write
    _in_flight.difference_update(keys)


def _audit():
    @_wrap(Batch, "values")
    async def read_slowly(values, batch):
        read = await values(batch)
        await asyncio.sleep(0.1)
        return read

    @_wrap(KeyWriter, "_write_part")
    async def write_first(write_part, writer, batch, target):
        await _alone(batch.keys, write_part(writer, batch, target))

    @_wrap(Follower, "_copy")
    async def write_again(copy, follower, keys):
        _state["applied"] += len(keys)
        await _alone(keys, copy(follower, keys))

    @_wrap(Backlog, "start_replay")
    def start_replay(start, *args):
        assert not _state["is_copying"], "a replay starts during the copy"
        start(*args)

    @_wrap(Restore, "copy")
    async def copy_all(copy, *args):
        _state["is_copying"] = True
        writer = await copy(*args)
        _state["is_copying"] = False
        print(f"applied during the copy: {_state['applied']}", file=sys.stderr)
        return writer


if __name__ == "__main__":
    _audit()
    held_migrate.run()
