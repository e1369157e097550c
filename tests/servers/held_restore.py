"""clusterboot, but the whole process pauses after the first batch of a restore, until a line comes on stdin.

The line has a number of seconds, by which the clock then jumps, and the number of the batch at which the
process pauses again (0: never). That batch is then listed, but not yet read.

Few keys are under way at once, so that most are still to come.
"""

from __future__ import annotations

import asyncio
import sys
import time

from clusterboot.cli.main import main
from clusterboot.transfer import batches
from clusterboot.transfer.key_writer import KeyWriter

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
    batches._MAX_KEYS, batches._AT_ONCE = 500, 3
    main()
