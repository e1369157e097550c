"""`status --check` agrees with what a client finds.

To repeat a failed seed, run the command at the top of its journal.
"""

from __future__ import annotations

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness import netns
from tests.servers.simulations.judge.play import kind_of, play
from tests.servers.simulations.judge.table import ROWS, WRONG

# One on each kind of server: lost files and a MEET, a crash with RDB files, one without, and an old address.
FEW_SEEDS = (34, 175, 136, 77)
ALWAYS_OK = ["sh", "-c", f"echo '{json.dumps({'errors': [], 'warnings': []})}'"]

pytestmark = pytest.mark.network


@pytest.fixture(autouse=True)
def _hosts_can_be_made():
    try:
        netns.check()
    except netns.Unavailable as reason:
        if os.environ.get("CLUSTERBOOT_REQUIRE_NETNS") == "1":
            raise
        pytest.skip(str(reason))


@pytest.mark.long
def test_the_check_passes_where_one_that_always_says_ok_fails(require):
    """The seeds run concurrently, because they spend most of their time waiting."""
    for seed in FEW_SEEDS:
        require(kind_of(seed))
    with ThreadPoolExecutor(len(FEW_SEEDS)) as pool:
        results = list(pool.map(lambda seed: play(seed, {"always OK": ALWAYS_OK}), FEW_SEEDS))
    journals = [result.journal for result in results if not result.is_good]
    assert not journals, "\n\n".join(journals)
    verdicts = [verdict for result in results for _, verdict in result.verdicts]
    assert {verdict.row for verdict in verdicts} == set(ROWS)
    outage, loss, lost_redundancy, *_ = ROWS
    assert {verdict.row for verdict in verdicts if verdict.outcome == WRONG} == {
        outage,
        loss,
        lost_redundancy,
    }


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(200))
def test_the_check_agrees_with_the_client(seed, require):
    require(kind_of(seed))
    result = play(seed)
    assert result.is_good, result.journal
