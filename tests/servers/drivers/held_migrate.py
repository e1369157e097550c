"""Runs clusterboot as if stdin were a terminal, so that a test decides when `migrate` cuts over.

With HOLD=before or HOLD=after, it also waits for a line just before or after the fence, and blocks like a
suspended process.
"""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace

from clusterboot.__main__ import main
from clusterboot.data.migrate.fence import Fence

_put_up = Fence.put_up


def _hold(moment):
    if os.environ.get("HOLD") == moment:
        print("held", file=sys.stderr, flush=True)
        os.read(0, 100)


async def _held_put_up(fence, views):
    _hold("before")
    await _put_up(fence, views)
    _hold("after")


if __name__ == "__main__":
    sys.stdin, Fence.put_up = SimpleNamespace(isatty=lambda: True), _held_put_up
    main()
