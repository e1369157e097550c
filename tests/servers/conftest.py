"""Fresh nodes for end-to-end tests: `nodes(6)` for each kind of server, `any_nodes(6)` for one kind."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import need
from tests.harness.servers import Servers
from tests.servers.pool import Nodes, Pool
from tests.servers.trio import trio as trio
from tests.servers.trio import trios as trios

Take = Callable[[int], Nodes]
Start = Callable[..., Nodes]


@pytest.fixture(scope="session")
def pool() -> Iterator[Pool]:
    with Pool() as pool:
        yield pool


@pytest.fixture
def nodes(server_kind: str, pool: Pool, tmp_path: Path) -> Take:
    """Fresh nodes of each kind of server in turn: `nodes(6)`, once per test."""
    return lambda count: pool.take([server_kind], count, tmp_path)[0]


@pytest.fixture
def any_nodes(any_server: str, pool: Pool, tmp_path: Path) -> Take:
    """Fresh nodes of one kind, for behavior independent of the server: `any_nodes(6)`, once per test."""
    return lambda count: pool.take([any_server], count, tmp_path)[0]


@pytest.fixture
def start(any_server: str, servers: Callable[..., Servers], tmp_path: Path) -> Start:
    """New servers that a test may kill: `start(3, node_timeout=1000)`. Pass `kind` for another kind."""

    def started(count: int, *, kind: str = any_server, **options: Any) -> Nodes:
        return Nodes(servers(need(kind), count, **options), count, tmp_path)

    return started
