"""Runs clusterboot as if stdin were a terminal, so that a test decides when `migrate` cuts over.

With HOLD=before or HOLD=after, it also waits for a line just before or after the fence, and blocks like a
suspended process. LIMITS is a JSON object with new values for constants in `data`, `runner` or `wire`.
"""

from __future__ import annotations

import json
import os
import sys
from importlib import import_module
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


def run():
    for path, value in json.loads(os.environ.get("LIMITS", "{}")).items():
        module_name, _, name = path.rpartition(".")
        package = "clusterboot" if module_name.startswith(("runner.", "wire.")) else "clusterboot.data"
        module = import_module(f"{package}.{module_name}")
        assert hasattr(module, name), path
        setattr(module, name, value)
    sys.stdin = SimpleNamespace(isatty=lambda: True)
    Fence.put_up = _held_put_up
    main()


if __name__ == "__main__":
    run()
