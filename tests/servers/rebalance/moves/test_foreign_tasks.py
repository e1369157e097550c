"""`up --rebalance` never competes with Redis atomic slot migrations that were started outside of it."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from clusterboot.errors import Refused
from clusterboot.events import Event, Phase
from tests.clients.load import Data
from tests.conftest import need
from tests.harness import shards
from tests.harness.asking import failing_rebalance
from tests.harness.servers import Servers
from tests.servers.grow_and_shrink import FilledCluster
from tests.servers.pool import Nodes
from tests.servers.trio import layout

pytestmark = pytest.mark.server


class Tasks(FilledCluster):
    """Four primaries with data, and a foreign task that moves slots from the first to the second."""

    last = 5000

    def file_for(self, last: int) -> Path:
        """Write a topology where the first node owns slots up to `last` and the fourth the next ones."""
        return layout(self.nodes, f"0-{last}", "5461-10922", "10923-16383", f"{last + 1}-5460")

    def next_file(self) -> Path:
        return self.file_for(self.last - 400)

    def start(self, delay: int = 1_000_000) -> str:
        """Move slots at `delay` microseconds per key. Return the task once both ends are working on it."""
        self.nodes.ok(0, "CONFIG", "SET", "rdb-key-save-delay", delay)
        task = self.nodes.ok(1, "CLUSTER", "MIGRATION", "IMPORT", self.last - 399, self.last - 300)
        if delay:
            self.until(0, "active_tasks:1")
        return str(task)

    def until(self, index: int, words: str) -> None:
        """Wait until a node's CLUSTER INFO contains `words`."""
        self.nodes.until(lambda: words in self.nodes.ok(index, "CLUSTER", "INFO"), words)

    def follow(self, hint: str | None) -> None:
        """Follow a hint verbatim, and rebalance."""
        match = re.search(r"'(CLUSTER [^']+)' on (.+?) \(", hint or "")
        assert match is not None, hint
        self.nodes.ok(0, "CONFIG", "SET", "rdb-key-save-delay", 0)
        for name in match[2].split(" and "):
            assert self.nodes.ok(int(name.removeprefix("n")), *match[1].split()) == 1
        self.rebalance(self.next_file())
        self.last -= 400


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tasks]:
    with Servers(need("redis810"), 4) as servers:
        cluster = Tasks(
            Nodes(servers, 4, tmp_path_factory.mktemp("tasks")),
            Data(2000, crowded=tuple(range(3420, 5020, 20))),
        )
        cluster.nodes.up(cluster.file_for(cluster.last))
        cluster.data.fill(cluster.addresses[0])
        yield cluster


def test_a_run_is_refused_while_a_foreign_task_moves_slots_and_the_hint_cancels_it(cluster: Tasks) -> None:
    file, task = cluster.next_file(), cluster.start()
    before = shards.views(cluster.addresses)
    for flags in (["--dry-run"], []):
        [problem] = cluster.rebalance(file, *flags, exit=3).json()["errors"]
        assert (problem["code"], problem["node"]) == ("slots-moving", "n1")
        slots = f"{cluster.last - 399}-{cluster.last - 300}"
        assert all(word in problem["message"] for word in ("from n0", slots, task))
    assert shards.views(cluster.addresses) == before
    cluster.follow(problem["hint"])
    assert cluster.data.compare(cluster.addresses[0]) == []


def test_a_foreign_task_that_begins_during_a_run_stops_it_without_half_moved_slots(cluster: Tasks) -> None:
    tasks = []

    def begin(event: Event, **_: object) -> None:
        if isinstance(event, Phase) and event.name == "move":
            tasks.append(cluster.start())

    [problem] = failing_rebalance(cluster.next_file(), Refused, begin).problems
    assert problem.code == "slots-moving"
    assert tasks[0] in problem.message
    assert shards.open_slots(cluster.addresses) == []
    cluster.follow(problem.hint)
    assert cluster.data.compare(cluster.addresses[0]) == []


def test_slots_return_to_a_node_after_it_has_deleted_their_old_keys(cluster: Tasks) -> None:
    """Until the old keys are deleted, the node refuses SETSLOT for these slots."""
    cluster.nodes.ok(0, "DEBUG", "ASM-TRIM-METHOD", "active", -1)
    cluster.start(0)
    cluster.until(0, "active_trim_running:1")
    timer = threading.Timer(1.5, cluster.nodes.ok, [0, "DEBUG", "ASM-TRIM-METHOD", "active", 0])
    timer.start()
    cluster.rebalance(cluster.file_for(cluster.last))
    timer.join()
    assert cluster.data.compare(cluster.addresses[0]) == []
