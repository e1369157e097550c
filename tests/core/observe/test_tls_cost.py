"""The cost of a TLS link is the time of a handshake, without the distance."""

from __future__ import annotations

import pytest

from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.tls_cost import tls_link_seconds
from tests.core.up.model import Fleet
from tests.models.scripted import Act


@pytest.mark.parametrize(
    ("tls_cluster", "round_trips", "connecting", "cost"),
    [
        ("no", (0.001, 0.001, 0.001), 0.045, 0.0),
        ("yes", (0.001, 0.001, 0.001), 0.045, 0.04),
        ("yes", (0.03, 0.001, 0.02), 0.045, 0.04),
        ("yes", (0.001, 0.001, 0.001), 0.002, 0.01),
        ("yes", (0.3, 0.3, 0.3), 1.22, 0.01),
        ("yes", (0.001, 0.001, 0.001), 2.0, 0.1),
        ("yes", (0.001, 0.001, 0.001), 60.0, 0.01),
    ],
    ids=["plain bus", "idle host", "busy host", "plain client", "far away", "a stall", "no answer"],
)
async def test_one_handshake_is_timed(tls_cluster, round_trips, connecting, cost) -> None:
    fleet = Fleet("a")
    fleet.distance = max(round_trips)
    views = (await look_at(fleet, "a")).views
    views["a"].config["tls-cluster"] = tls_cluster
    fleet.then("a", *(Act(after=seconds) for seconds in (*round_trips, connecting)))
    assert await tls_link_seconds(fleet, views) == pytest.approx(cost, abs=0.002)
