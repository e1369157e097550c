"""`status` sends few commands to a healthy node, and still finds keys that clients cannot reach."""

from __future__ import annotations

import signal
from contextlib import ExitStack

import pytest

import clusterboot
from tests.harness.cli import launch
from tests.harness.resp import Connection
from tests.harness.servers import DELETES_KEYS
from tests.servers.conftest import Start, Take
from tests.servers.pool import Nodes, finish, read_until, run
from tests.servers.rebalance.moves.leftovers import left_over
from tests.servers.trio import fill, keys_in

_SLOT = range(5, 6)


def with_keys(two: Nodes) -> Nodes:
    """Form a cluster in which each node has a key."""
    two.ready_up(two.file())
    fill(two, 0, _SLOT, 1)
    fill(two, 1, range(9000, 9001), 1)
    two.ok(0, "CONFIG", "RESETSTAT")
    return two


def commands_received(nodes: Nodes) -> int:
    return int(nodes.info(0, "stats")["total_commands_processed"])


@pytest.mark.about("hiding")
def test_a_check_counts_slot_by_slot_only_on_a_node_with_unserved_keys(nodes: Take) -> None:
    two = with_keys(nodes(2))
    assert "keys-unserved" not in run("status", two.file(), "-o", "json").codes("warnings")
    assert commands_received(two) < 1000  # a node that seems slow is sampled some hundred times
    two.ok(1, "CLUSTER", "BUMPEPOCH")
    left_over(two, 1, _SLOT, ("SET", keys_in(_SLOT, 2)[1], "x"))
    codes = run("status", two.file(), "-o", "json").codes("warnings")
    assert ("keys-unserved" in codes) == (two.kind in DELETES_KEYS)


def test_a_node_with_many_clients_lists_them_only_if_something_is_wrong(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    two = with_keys(start(2, kind="valkey91"))
    two.ok(1, "CONFIG", "RESETSTAT")
    monkeypatch.setattr("clusterboot.core.control.other_run._MANY_CLIENTS", 10)

    def have_listed() -> list[bool]:
        return ["client|list" in two.ok(index, "INFO", "commandstats") for index in range(2)]

    with ExitStack() as clients:
        for _ in range(11):
            clients.enter_context(Connection(two.addresses[0])).call("PING")
        assert "few-primaries" in [problem.code for problem in clusterboot.status(two.file()).warnings]
        assert have_listed() == [False, True]
        two.ok(1, "CONFIG", "SET", "min-replicas-to-write", "1")
        assert not clusterboot.status(two.file()).ready
        assert have_listed() == [True, True]


def test_the_statistics_of_all_slots_and_databases_fit_in_one_reply(start: Start) -> None:
    options = ["--cluster-slot-stats-enabled", "yes", "--cluster-databases", "2"]
    two = with_keys(start(2, kind="valkey91", extra=options))
    assert two.ok(0, "COPY", keys_in(_SLOT, 1)[0], keys_in(_SLOT, 2)[1], "DB", 1) == 1
    assert "keys-unchecked" not in run("status", two.file(), "-o", "json").codes("warnings")
    assert "countkeysinslot" not in two.ok(0, "INFO", "commandstats")


@pytest.mark.about("clusterboot")
def test_a_watch_does_not_count_keys_for_a_warning_that_it_does_not_show(nodes: Take) -> None:
    two = with_keys(nodes(2))
    with launch("status", two.file(), "--watch") as process:
        read_until(process, process.stdout, "Ready", seconds=60)
        process.send_signal(signal.SIGTERM)
        finish(process, 30)
    statistics = two.ok(0, "INFO", "commandstats")
    assert "countkeysinslot" not in statistics
    assert "slot-stats" not in statistics
