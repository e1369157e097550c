"""Background work: processes that clean up after this one, and threads that may never finish.

The cleanup processes must briefly outlive clusterboot. Their command line does not contain "clusterboot", so
'pkill -f clusterboot' spares them. Their environment lacks the variables that CI runners use to find a job's
processes, so they survive the end of the job. They start quickly, because `-I -S` keeps Python from importing
anything from the user's environment or from site-packages.
"""

from __future__ import annotations

import os
import sys
from _thread import TIMEOUT_MAX, start_new_thread
from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TypeVar

T = TypeVar("T")

# The real code is passed in the variable START, which keeps it off the command line.
_START_CODE = "import os; exec(os.environ.pop('START'))"
# GitHub and Azure runners (JobExtension.cs) and Jenkins (ProcessTree.java) use these environment variables to
# find a job's processes and kill them.
_CI_TRACKING_VARIABLES = {
    "RUNNER_TRACKING_ID",
    "VSTS_PROCESS_LOOKUP_ID",
    "JENKINS_NODE_COOKIE",
    "JENKINS_SERVER_COOKIE",
    "HUDSON_COOKIE",
}


def python_command(function: str, *arguments: object) -> tuple[list[str], dict[str, str]]:
    """Return the command and environment for a process that calls `function` ("package.module.name").

    `arguments` must be literals. They are passed in the environment, so they must not contain secrets.
    """
    module, _, name = function.rpartition(".")
    root = str(Path(__file__).parents[2].absolute())  # the directory that contains the package
    literals = ", ".join(map(repr, arguments))
    code = f"import sys; sys.path.append({root!r}); from {module} import {name}; {name}({literals})"
    # Avoid the virtual environment's Python, because its path may contain "clusterboot".
    executable = getattr(sys, "_base_executable", sys.executable)
    env = {key: value for key, value in os.environ.items() if key not in _CI_TRACKING_VARIABLES}
    env["START"] = code
    return [executable, "-I", "-S", "-c", _START_CODE], env


def call_with_timeout(seconds: float | None, work: Callable[[], T]) -> T:
    """Return the result of `work`, or raise TimeoutError after `seconds` (None means no limit).

    `work` runs in a thread that is abandoned on timeout, because no signal interrupts a read from a pipe that
    has no writer, or from a hung file system. The thread is a daemon thread, so it does not keep the process
    from exiting.
    """
    if seconds is None:
        return work()
    # The result is wrapped in a tuple, to tell it from an error.
    outcomes: SimpleQueue[tuple[T] | BaseException] = SimpleQueue()

    def run_work() -> None:
        try:
            outcomes.put((work(),))
        except BaseException as error:
            outcomes.put(error)

    # Do not use `Thread` or `Future`. They handle their locks in Python code, where the exception of a signal
    # handler can turn into a RuntimeError. The signal would then be lost.
    try:
        start_new_thread(run_work, ())
    except RuntimeError:  # the process limit allows no new thread, so run `work` without a timeout
        return work()
    try:
        outcome = outcomes.get(timeout=min(max(seconds, 0), TIMEOUT_MAX))
    except Empty:
        raise TimeoutError from None
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome[0]
