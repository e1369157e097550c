"""clusterboot, but the whole process pauses after the first batch of a restore, until a line comes on stdin.

The line has a number of seconds, by which the clock then jumps.
"""

from __future__ import annotations

import asyncio
import sys
import time

from clusterboot.cli.main import main
from clusterboot.transfer.key_writer import KeyWriter

write, monotonic = KeyWriter._write, time.monotonic


async def write_and_wait(writer, batch):
    await write(writer, batch)
    if KeyWriter._write is not write:
        KeyWriter._write = write
        print("held", file=sys.stderr, flush=True)
        seconds = float(sys.stdin.readline())
        time.monotonic = lambda: monotonic() + seconds
        await asyncio.sleep(0.001)  # overdue timers run before this batch counts as progress


if __name__ == "__main__":
    KeyWriter._write = write_and_wait
    main()
