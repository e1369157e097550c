"""A call with a timeout returns, fails or gives up, and a signal at any moment stops the wait."""

import sys
import threading
from itertools import count

import pytest

from clusterboot.base.background import call_with_timeout


class Signaled(Exception):
    pass


def test_the_result_or_the_error_of_the_work_reaches_the_caller():
    assert call_with_timeout(60, lambda: 7) == 7
    assert call_with_timeout(float("inf"), lambda: None) is None
    with pytest.raises(ZeroDivisionError):
        call_with_timeout(60, lambda: 1 / 0)


@pytest.mark.parametrize("seconds", [0.01, 0, -1])
def test_work_that_hangs_is_abandoned(seconds):
    released = threading.Event()
    with pytest.raises(TimeoutError):
        call_with_timeout(seconds, released.wait)
    released.set()


def _is_signaled_at(moment):
    """Raise, as a signal handler does, when the caller enters its nth function. False if it enters fewer."""
    moments = count()
    raised = []

    def trace(*_):
        if next(moments) == moment:
            raised.append(moment)
            raise Signaled

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call_with_timeout(60, lambda: None)
    except Signaled:
        return True
    finally:
        sys.settrace(previous)
    assert not raised, "the signal was lost"
    return False


def test_a_signal_is_not_lost_at_any_moment():
    assert _is_signaled_at(0)
    for moment in count(1):
        if not _is_signaled_at(moment):
            break
