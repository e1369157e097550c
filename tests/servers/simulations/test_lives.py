"""Whatever happens in a cluster's life, its data equals the client's model, also after a restart.

To repeat a failed life, run the command at the top of its journal.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.servers.simulations.lives import live

KINDS = ("redis70", "redis810", "valkey91")

pytestmark = pytest.mark.server


@pytest.mark.parametrize(
    ("seed", "kind", "operations"),
    [
        (0, "valkey91", "primaries replace killed"),
        (1, "redis810", "retire disturbed crash"),
        (2, "redis70", "weights roll primaries"),
    ],
)
@pytest.mark.long
def test_a_short_life(seed: int, kind: str, operations: str, require: Callable[[str], str]) -> None:
    result = live(seed, require(kind), operations.split())
    assert not result.failure, result.failure
    assert result.counts["restarts from disk"] > 0
    assert result.counts["power cuts"] > 0


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(60))
def test_a_random_life(seed: int, kind: str, require: Callable[[str], str]) -> None:
    result = live(seed, require(kind))
    assert not result.failure, result.failure
