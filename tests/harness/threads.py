"""Work that runs in another thread while a test does something else."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def repeating(work: Callable[[], object], pause: Callable[[], float] = lambda: 0.0) -> Iterator[None]:
    """Call `work` repeatedly during the block, `pause()` seconds apart."""
    ended = threading.Event()

    def run() -> None:
        while not ended.wait(pause()):
            work()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
