"""clusterboot, but a restore stands still after its first batch, until a line comes on stdin."""

from __future__ import annotations

import sys

from clusterboot.cli.main import main
from clusterboot.transfer.key_writer import KeyWriter

write = KeyWriter._write


async def write_and_wait(writer, batch):
    await write(writer, batch)
    if KeyWriter._write is not write:
        KeyWriter._write = write
        print("held", file=sys.stderr, flush=True)
        sys.stdin.readline()


if __name__ == "__main__":
    KeyWriter._write = write_and_wait
    main()
