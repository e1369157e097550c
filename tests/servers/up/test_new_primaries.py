"""A new primary gets a low timeout for a second so that it is live sooner. This causes no failover."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness import shards
from tests.harness.cli import Outcome
from tests.servers.conftest import Take
from tests.servers.pool import OLD, Nodes, freshen, up_with_signal
from tests.servers.trio import layout

_SIX = ("0-5460", "5461-10922", "10923-16383", 0, 1, 2)
# The changing commands lower the new primary's timers, meet it, and lower its timeout.
_LOW = 3
_STOPPED_SECONDS = 1.5
_WAYS = ("killed", "killed with its helper", "primary stopped")


def _stop_primary(nodes: Nodes, file: Path) -> Outcome:
    """Pause a live primary while the newcomer's timeout is low, and resume it shortly afterward."""
    process = nodes.servers.processes[1]
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(up_with_signal, file, _LOW, str(process.pid), "--rebalance")
        status = Path(f"/proc/{process.pid}/stat")
        while not run.done() and status.read_text().rpartition(")")[2].split()[0] != "T":
            time.sleep(0.005)
        assert not run.done(), run.result()
        time.sleep(_STOPPED_SECONDS)
        nodes.servers.cont(1)
        return run.result()


def _join(nodes: Nodes, way: str) -> None:
    freshen(nodes.addresses)
    nodes.configure(OLD)
    six = Nodes(nodes.servers, 6, nodes.folder)
    six.ready_up(layout(six, *_SIX))
    slots = "5000-5460"
    file = layout(nodes, "0-4999", *_SIX[1:], slots, plan={"extra_meets": False})
    if way == "primary stopped":
        outcome = _stop_primary(nodes, file)
        assert outcome.exit == 0, outcome
    else:
        with_helper = way == "killed with its helper"
        outcome = up_with_signal(file, _LOW, "answered", "--rebalance", with_helper=with_helper)
        assert outcome.exit == -9, outcome
        if way == "killed":
            nodes.wait_restored()
        nodes.ready_up(file, "--rebalance")
    replicas = {shard.address: shard.replicas for shard in shards.shards(nodes.addresses[0])}
    pairs = {nodes.addresses[index]: (nodes.addresses[index + 3],) for index in range(3)}
    assert replicas == {**pairs, nodes.addresses[6]: ()}
    assert nodes.all_timers() == [OLD] * 7
    assert shards.owners(nodes.addresses[0])[5000] == nodes.addresses[6]


@pytest.mark.about("atomic")
@pytest.mark.parametrize("way", _WAYS)
def test_no_replica_takes_over_while_a_primary_joins(nodes: Take, way: str) -> None:
    _join(nodes(7), way)


@pytest.mark.soak
def test_no_replica_takes_over_while_fifty_primaries_join(nodes: Take) -> None:
    seven = nodes(7)
    for number in range(50):
        _join(seven, _WAYS[number % len(_WAYS)])
