"""Run clusterboot with an injected fault, to test how a command exits.

    python -m tests.servers.drivers.failing_run defect|SIGINT|SIGTERM ARGUMENT…

The code that reads topology files, and the code that lists spawned clusters, either raises an unexpected
exception or gets a signal at that exact point.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from typing import NoReturn

import clusterboot.disk.topology_file
import clusterboot.local.spawned
from clusterboot.cli.main import main


def install(what: str) -> None:
    def end(*_: object) -> NoReturn:
        if what != "defect":
            os.kill(os.getpid(), signal.Signals[what])
            time.sleep(30)
        raise RuntimeError("a defect")

    clusterboot.disk.topology_file._read_in_time = end  # every read goes through this function
    clusterboot.local.spawned.spawned_clusters = end


if __name__ == "__main__":
    install(sys.argv[1])
    main(sys.argv[2:])
