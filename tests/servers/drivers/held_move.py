"""Run clusterboot, but pause the whole process before its first slots move, until stdin has a line."""

from __future__ import annotations

import sys

from clusterboot.cli.main import main
from clusterboot.resize.moves.move import Mover

run = Mover.run


async def wait_and_run(mover, moves, views):
    Mover.run = run
    print("held", file=sys.stderr, flush=True)
    sys.stdin.readline()
    await run(mover, moves, views)


if __name__ == "__main__":
    Mover.run = wait_and_run
    main()
