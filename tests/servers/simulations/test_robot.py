"""After a disaster, following the first problem that `status` reports recovers every surviving key.

To repeat a failed scenario, run the command at the top of its journal.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.servers.simulations.disasters import CASES
from tests.servers.simulations.robot import GOOD, play

KINDS = ("redis70", "redis810", "valkey91")
# Each scenario has its kind of server.
SHORT = {
    "power-back-newer-replicas": "redis70",
    "primary-back-with-old-rdb": "valkey91",
    "primary-back-with-old-rdb-busy": "redis810",
    "start-with-its-data-is-older": "redis70",
    "start-the-replica-of-an-empty-primary": "valkey91",
    "appendonly-switched-on": "redis810",
    "call-names-a-retired-node": "valkey91",
    "delslots-on-two-primaries": "redis810",
    "machines-gone-during-a-hold": "redis70",
    "new-owner-restarts-empty": "valkey91",
    "power-back-with-clients": "redis70",
    "power-back-with-an-old-aof": "redis810",
}

pytestmark = pytest.mark.server


@pytest.mark.long
def test_the_advice_saves_every_key(require: Callable[[str], str]) -> None:
    """The scenarios run concurrently, because they spend most of their time waiting.

    Every other one is solved from the text output.
    """
    games = [(name, require(kind), bool(number % 2)) for number, (name, kind) in enumerate(SHORT.items())]
    with ThreadPoolExecutor(len(games)) as pool:
        results = list(pool.map(lambda game: play(*game[:2], (0.5, 1.5), screen=game[2]), games))
    journals = [result.journal for result in results if result.outcome not in GOOD]
    assert not journals, "\n\n".join(journals)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        *((str(seed), KINDS[seed % len(KINDS)]) for seed in range(200)),
        *((case, kind) for case in CASES for kind in KINDS),
    ],
)
def test_the_advice_saves_every_key_however_slowly_it_is_followed(
    name: str, kind: str, require: Callable[[str], str]
) -> None:
    result = play(name, require(kind), screen=kind == KINDS[-1])
    if result.outcome == "skipped":
        pytest.skip(result.journal)
    assert result.outcome in GOOD, result.journal
