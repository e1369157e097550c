"""When a forming cluster's low timeouts are raised."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from clusterboot.core.nodes.borrowed import NODE_TIMEOUT
from clusterboot.wire.ask import now
from tests.core.up.model import Fleet, up
from tests.models.scripted import FakeNode

pytestmark = pytest.mark.slow


class Flagging(Fleet):
    """Node "a" is listed as failed while `is_flagged(seconds since the start, node timeout)` is true."""

    def __init__(self, is_flagged: Callable[[float, float], bool]) -> None:
        super().__init__()
        self._is_flagged = is_flagged

    def _line(self, teller: FakeNode, node: FakeNode) -> str:
        line = super()._line(teller, node)
        node_timeout = int(teller.config[NODE_TIMEOUT]) / 1000
        if node.name == "a" and teller is not node and self._is_flagged(now() - 1000, node_timeout):
            return line.replace(" master ", " master,fail ")
        return line

    @property
    def timeouts(self) -> list[str]:
        """The timeouts that were set on b, in order and without repeats."""
        values = [value for _, name, key, value in self.settings if (name, key) == ("b", NODE_TIMEOUT)]
        return list(dict.fromkeys(values))


def test_a_fail_flag_from_one_stall_gets_time_to_clear() -> None:
    """A server clears the flag after two timeouts, at the next ping. The stall ends after one second."""
    fleet = Flagging(lambda seconds, node_timeout: seconds < 1.0 + 2.5 * node_timeout)
    run = up(fleet, timeout=60, wait=60)
    assert run.result.ready
    assert fleet.timeouts == ["337", "1237", "15000"]
    assert run.seconds < 5


def test_the_timeout_rises_again_if_the_flags_keep_coming() -> None:
    fleet = Flagging(lambda _, node_timeout: node_timeout < 4)
    assert up(fleet, timeout=60, wait=60).result.ready
    assert fleet.timeouts == ["337", "1237", "4837", "15000"]
