"""Kill clusterboot at its k-th changing command, and rerun it.

The cluster must become Ready, with nothing lost or done twice. `test_killed_servers` kills servers instead.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from clusterboot.local.process import identify
from tests.clients.load import Data
from tests.clients.witness import Witness
from tests.harness.servers import KINDS
from tests.servers.conftest import Take
from tests.servers.grow_and_shrink import Entry, FilledCluster
from tests.servers.pool import OLD, Nodes, freshen, up_with_signal

pytestmark = pytest.mark.about("clusterboot")


@pytest.mark.parametrize(
    ("moment", "first", "step", "with_helper"),
    [
        pytest.param("answered", 1, 18, True, marks=pytest.mark.smoke("valkey91")),
        ("sent", 10, 18, False),
        *(
            pytest.param(moment, 1, 1, with_helper, marks=pytest.mark.soak)
            for moment in ("answered", "sent")
            for with_helper in (False, True)
        ),
    ],
)
def test_the_next_run_completes_a_killed_one(
    nodes: Take, moment: str, first: int, step: int, with_helper: bool
) -> None:
    six = nodes(6)
    file = six.file(replicas=1)
    last = first
    while _killed_at(six, file, last, moment, with_helper):
        last += step
    # 6 epochs, 3 slot ranges, 5 MEETs and 3 REPLICATEs. In addition, the settings are lowered, the timeouts
    # are restored, and then the other settings are restored.
    assert last > 6 + 3 + 5 + 3 + 3 * 6, f"a whole run has only {last - step} changing commands"


def _killed_at(six: Nodes, file: Path, k: int, moment: str, with_helper: bool) -> bool:
    """Kill a run at its k-th changing command, and rerun it. Return False if it had fewer than k."""
    freshen(six.addresses)
    six.configure(OLD)
    six.reset_slowlog()
    died = up_with_signal(file, k, moment, with_helper=with_helper)
    story = f"killed at changing command {k}, {moment}{', with its helper' if with_helper else ''}"
    assert died.exit in (0, -9), f"{story}: {died}"
    outcome = six.ready_up(file, "-o", "json")
    assert six.all_timers() == [OLD] * 6, f"{story}: {outcome!r}"
    _nothing_twice(six, outcome.json(), story)
    # Otherwise the helper would restore settings that the next run has lowered.
    helper = int(re.search(r"^helper (\d+)$", died.err, re.MULTILINE)[1])
    six.until(lambda: identify(helper, Path()) is None, "the helper has ended")
    return died.exit != 0


def _nothing_twice(six: Nodes, document: Any, story: str) -> None:
    meets = [step for step in document["steps"] if step["kind"] == "meet"]
    if any(step["extra"] for step in meets):
        # The three primaries were already live, either before this run or when it replanned after a lost
        # handshake. The other nodes are therefore newcomers, and a pair may get an extra MEET twice.
        served = "is already live" in (document["boost"]["reason"] or "")
        assert served or document["repaired"], f"{story}: {document}"
    # A MEET may be resent if its handshake had not finished, and resent again if that handshake was lost.
    planned = Counter((step["node"], step["peer"]) for step in meets if not step["extra"])
    assert sum(count - 1 for count in planned.values()) <= document["repaired"], f"{story}: {planned}"
    for index, commands in six.changes().items():
        done = Counter(command[1] for command in commands if command[0] == "CLUSTER")
        slots = done["ADDSLOTS"] + done["ADDSLOTSRANGE"]
        counts = (done["SET-CONFIG-EPOCH"], slots, done["REPLICATE"])
        assert counts == ((1, 1, 0) if index < 3 else (1, 0, 1)), f"{story}: {index}: {commands}"


# The slots that a new primary gets from two others. There are few slots with many keys, so that a run has few
# commands. The target starts with one empty slot, because its replica would not be promoted if it had none.
_MOVED = (*range(5455, 5460), *range(10917, 10922))
_SLOTS = {
    False: ("0-5460", "5461-10922", "10923-16383"),
    True: ("0-5454", "5461-10916", "10923-16383", "5455-5460,10917-10922"),
}
_SHARES = {False: (5461, 5462, 5461), True: (5455, 5456, 5461, 12)}


def _file(cluster: FilledCluster, grown: bool) -> tuple[Path, list[Entry]]:
    """Write a topology with three primaries, or with four primaries and a replica for the fourth."""
    entries = [cluster.entry(index, role="primary", slots=slots) for index, slots in enumerate(_SLOTS[grown])]
    if grown:
        return cluster.file(entries := [*entries, *cluster.replicas({4: 3})]), entries
    return cluster.file(entries, retire=cluster.addresses[3:]), entries


def _formed(nodes: Nodes, keys: int = 1000) -> FilledCluster:
    cluster = FilledCluster(nodes, Data(keys, crowded=_MOVED))
    cluster.form(_file(cluster, grown=False)[1])
    return cluster


def _goes_on(cluster: FilledCluster, grown: bool, story: str) -> None:
    """Rerun, and check everything."""
    file, entries = _file(cluster, grown)
    again = cluster.rebalance(file)
    cluster.settled(file, entries, dict(enumerate(_SHARES[grown])), f"{story}: {again}")
    if not grown:
        cluster.check_left(3, 4)


def _every(cluster: FilledCluster, moment: str, ks: Sequence[int], with_helper: bool) -> int:
    """Kill a run that adds a shard, and a run that retires it, at each of these changing commands.

    Return the last command number that a run reached. Clients write throughout.
    """
    last = 0
    witness = Witness(cluster.addresses[:3], _MOVED, replicas=0)
    for k in ks:
        ends = []
        for grown in (True, False):
            story = f"{'growth' if grown else 'retirement'} killed at command {k}, {moment}"
            with witness.writing():
                died = up_with_signal(
                    _file(cluster, grown)[0], k, moment, "--rebalance", with_helper=with_helper
                )
                assert died.exit in (0, -9), died
                _goes_on(cluster, grown, story)
            assert (witness.errors, witness.stale, witness.lost()) == ([], {}, {}), story
            ends.append(died.exit)
        if not any(ends):
            break
        last = k
    return last


@pytest.mark.about("moving")
@pytest.mark.every_version
def test_the_next_run_completes_a_killed_rebalance(nodes: Take) -> None:
    cluster = _formed(nodes(5))
    # Kill the run in the middle of the moves. Atomic moves need only a few commands.
    assert _every(cluster, "answered", (30 if cluster.nodes.kind == "redis70" else 12,), with_helper=True)


# On Valkey 8, one run takes longer than all runs on the other kinds of server.
@pytest.mark.soak
@pytest.mark.parametrize("server_kind", [kind for kind in KINDS if "valkey8" not in kind], indirect=True)
@pytest.mark.parametrize("moment", ["answered", "sent"])
@pytest.mark.parametrize("with_helper", [False, True], ids=["run", "run and helper"])
def test_a_rebalance_can_be_completed_after_a_kill_at_any_command(
    nodes: Take, moment: str, with_helper: bool
) -> None:
    last = _every(_formed(nodes(5)), moment, range(1, 10_000), with_helper)
    assert last > 10, f"a whole run has only {last} changing commands"
