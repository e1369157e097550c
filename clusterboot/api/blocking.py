"""Runs a coroutine from blocking code, in any thread, even one that is running an event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Return the result of `work`, which runs in a thread of its own.

    If the caller is interrupted, as by Ctrl-C or pytest-timeout, `work` is canceled. The interruption is
    raised again once `work` has cleaned up.
    """
    runner = asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)
    loop = runner.get_loop()
    done = threading.Event()
    task = loop.create_task(work)

    async def wait_for_task() -> None:
        await asyncio.wait([task])  # does not raise the task's error, which is left for the caller's thread

    def run_loop() -> None:
        try:
            with runner:
                runner.run(wait_for_task())
        finally:
            done.set()

    thread = threading.Thread(target=run_loop, name="clusterboot", daemon=True)
    try:
        thread.start()
        done.wait()  # do not use `join` here: an interrupted `join` would mark the thread as finished
    except BaseException:
        with suppress(RuntimeError):  # raised if the loop has just been closed
            loop.call_soon_threadsafe(task.cancel)
        if thread in threading.enumerate():  # the thread may not have started
            done.wait()
        if task.done() and not task.cancelled():
            task.exception()  # retrieve the task's error, so that asyncio does not log it
        raise
    thread.join()  # leave no thread running, because tests may fork
    return task.result()
