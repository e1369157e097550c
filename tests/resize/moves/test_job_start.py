"""How a Valkey job starts when another job for the same slots is running or has just finished."""

from __future__ import annotations

from typing import Any

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View
from clusterboot.core.observe.running_jobs import Job
from clusterboot.errors import Refused
from clusterboot.resize.moves.valkey_jobs import JobWindow
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.models import virtual_clock

_NODE = "{} 192.0.2.1:7001@17001 myself,master - 0 0 1 connected"
RUNNING = Rejected("ERR I am already migrating slot 0.")
MOVED = Rejected("ERR Slots are not served by this node.")


class Fleet:
    def __init__(self, *replies: Reply) -> None:
        self.replies = list(replies)

    async def ask(self, name: str, *commands: Command) -> list[Reply]:
        return [self.replies.pop(0)]


def start(monkeypatch: pytest.MonkeyPatch, *replies: Reply) -> list[Reply]:
    """Start a job just after another one for the same slots has finished. Returns the unused replies."""

    async def jobs(self: JobWindow) -> tuple[Job, list[Job]]:
        return Job("", "", True, "", "", "", "success", ended=True, moved=True), []

    monkeypatch.setattr(JobWindow, "_read_jobs", jobs)
    fleet: Any = Fleet(*replies)
    source, target = (View(name, "", parse_nodes(_NODE.format(name * 40))) for name in "ab")
    virtual_clock.run(JobWindow(fleet, source, target, Slots.parse("0-9"), Acceptance()).start())
    return fleet.replies


def test_a_job_may_end_just_after_another_was_refused_because_of_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert start(monkeypatch, RUNNING, MOVED) == []
    assert start(monkeypatch, RUNNING, "OK", "more") == ["more"]
    with pytest.raises(Refused):
        start(monkeypatch, RUNNING, RUNNING)
