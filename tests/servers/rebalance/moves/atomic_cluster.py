"""Real primaries with atomic slot migration, whose jobs a test can pause and cancel."""

from __future__ import annotations

import pytest

from clusterboot.core.observe.running_jobs import LIST_JOBS, LIST_TASKS, Job, parse_jobs, parse_tasks
from clusterboot.resize.moves import valkey_jobs
from tests.harness import shards
from tests.servers.pool import Nodes

on_both = pytest.mark.parametrize("server_kind", ["valkey91", "redis810"], indirect=True)
# The third node has no slots.
SOURCE, TARGET, THIRD = range(3)


class Cluster(Nodes):
    """Three primaries whose jobs can be held just before they finish."""

    @property
    def valkey(self) -> bool:
        return self.kind == "valkey91"

    def jobs(self, index: int) -> list[Job]:
        parse, command = (parse_jobs, LIST_JOBS) if self.valkey else (parse_tasks, LIST_TASKS)
        return parse("", self.ok(index, *command))

    def running(self, index: int) -> list[Job]:
        return [job for job in self.jobs(index) if not job.ended]

    def hold(self, *, on: bool) -> None:
        point = ("migrate-main-channel", "handoff-prep") if on else ("", "")
        arguments = ("SLOTMIGRATION", "PREVENT-PAUSE", int(on)) if self.valkey else ("ASM-FAILPOINT", *point)
        assert self.ok(SOURCE, "DEBUG", *arguments) == "OK"

    def start(self, target: int, *ends: int) -> None:
        """Start a job outside of clusterboot."""
        if self.valkey:
            self.ok(SOURCE, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *ends, "NODE", self.id(target))
            return
        task = self.ok(target, "CLUSTER", "MIGRATION", "IMPORT", *ends)
        if not self.running(SOURCE):  # a Redis node runs one task at a time
            self.until(lambda: task in [job.id for job in self.jobs(SOURCE)], "the source has begun")

    def cancel(self) -> None:
        if self.valkey:
            self.call(SOURCE, *valkey_jobs.CANCEL_JOBS)
            return
        for index in (TARGET, THIRD, SOURCE):
            self.call(index, "CLUSTER", "MIGRATION", "CANCEL", "ALL")

    def owner(self, slot: int) -> int:
        return self.addresses.index(shards.owners(self.addresses[SOURCE])[slot])
