"""Run clusterboot, but pause the whole process after a restore's first batch until stdin has a line.

The line contains two numbers: the seconds by which the clock jumps forward, and the batch at which the
process pauses again (0 for never). At that pause, the batch has been listed but not yet read.

Only a few keys are in flight at a time, so that most keys are still to be restored.
"""

from __future__ import annotations

import asyncio
import sys
import time

from clusterboot.cli.main import main
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.sources import batches

write, monotonic = KeyWriter._write, time.monotonic
batches_left = None


async def pause():
    global batches_left
    print("held", file=sys.stderr, flush=True)
    seconds, batches_left = map(int, sys.stdin.readline().split())
    time.monotonic = lambda: monotonic() + seconds
    await asyncio.sleep(0.001)  # overdue timers run before this batch counts as progress


async def write_and_wait(writer, batch):
    global batches_left
    if batches_left and (batches_left := batches_left - 1) == 0:
        await pause()
    await write(writer, batch)
    if batches_left is None:
        await pause()


if __name__ == "__main__":
    KeyWriter._write = write_and_wait
    batches._MAX_KEYS, batches._BATCHES_IN_FLIGHT = 500, 3
    main()
