"""A TLS link costs the servers fifty times as much as a plain one, so each must be opened only once."""

from __future__ import annotations

import pytest

from tests.conftest import need
from tests.harness.ready import why_not_ready
from tests.harness.tls_servers import TlsServers
from tests.servers.pool import problems, run

pytestmark = pytest.mark.server


@pytest.mark.parametrize(("kind", "count"), [("redis70", 24), ("valkey80", 24)])
@pytest.mark.long
def test_nodes_do_not_drop_and_redial_their_links(kind: str, count: int) -> None:
    with TlsServers(need(kind), count) as servers:
        servers.close_plain_ports()
        before = servers.connections()
        run("up", servers.file(replicas=1), "--timeout", "150")
        assert servers.connections() - before < 2 * count * (count - 1)
        assert why_not_ready(servers.tls_addresses, timeout=20, tls=servers.client_context()) is None


def test_a_node_that_is_too_slow_for_the_handshake_is_not_said_to_lack_tls() -> None:
    with TlsServers(need("redis70"), 3) as servers:
        servers.stop(1)
        [problem] = problems(run("up", servers.file(), "-o", "json", exit=5))
        assert (problem["code"], problem["node"]) == ("not-answering", servers.tls_addresses[1])
        assert "tls" not in problem["hint"].lower()
        servers.cont(1)
        run("up", servers.file())
