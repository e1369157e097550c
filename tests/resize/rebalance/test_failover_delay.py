"""How long a failover waits for the replica's election timer, and for clients to reconnect to it."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.steps import Failover
from clusterboot.errors import Interrupted
from clusterboot.resize.rebalance.role_changes import fail_over
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.models import virtual_clock

VIEWS = Views(A=View("A", "192.0.2.1", ()))  # Redis, with the default node timeout of 15 s
APPLICATION, MONITORING = "flags=N cmd=get", "flags=N cmd=info"
ELECTED = "cluster_stats_messages_auth-req_sent:1"
RECONNECT, ELECTION = "for clients to connect to A", "until A can be elected again"


@pytest.mark.parametrize(
    ("link", "clients", "state", "seconds", "reason"),
    [
        ("id=1 age=0 ", APPLICATION, "", 5, RECONNECT),
        ("id=1 age=4 ", APPLICATION, "", 2, RECONNECT),
        ("id=1 age=6 ", APPLICATION, "", 0, None),
        ("id=1 age=0 ", MONITORING, "", 0, None),
        ("", APPLICATION, "", 5, RECONNECT),
        (Rejected("NOPERM"), Rejected("NOPERM"), ELECTED, 5, RECONNECT),
        ("id=1 age=1 ", APPLICATION, ELECTED, 60, ELECTION),
        ("id=1 age=31 ", MONITORING, ELECTED, 30, ELECTION),
        ("id=1 age=61 ", APPLICATION, ELECTED, 0, None),
    ],
    ids=str,
)
def test_a_failover_waits_for_the_longer_delay(link, clients, state, seconds, reason):
    replies = {
        ("A", "CLIENT", "LIST", "TYPE", "master"): link,
        ("A", "CLUSTER", "INFO"): state,
        ("a", "INFO", "clients"): "connected_clients:2",
        ("a", "CLIENT", "LIST"): clients,
        ("A", "INFO", "replication"): "master_link_status:up",
        ("a", "INFO", "replication"): "",
    }
    reported: list[str] = []

    async def ask(name: str, command: Command, **options: object) -> list[Reply]:
        return [replies[name, *command]]

    async def seconds_until_sent() -> int:
        start, actor = now(), Mock(send=Mock(side_effect=Interrupted()))
        with pytest.raises(Interrupted):
            await fail_over(SimpleNamespace(ask=ask), actor, Failover("A", "a"), VIEWS, reported.append)
        return round(now() - start)

    assert virtual_clock.run(seconds_until_sent()) == seconds
    assert reported == [f"waiting {seconds} s {reason}"] * seconds
