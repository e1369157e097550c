"""Two copies of a key are compared while clients may delete it or it may expire."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from clusterboot.core.keys.compare_values import has_same_value
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View
from clusterboot.wire.replies import Command, Reply

LINE = f"{1:040x} 192.0.2.1:6379@16379 myself,master - 0 0 1 connected 0-9"
HASH = {"TYPE": "hash", "HLEN": 0, "HSCAN": ["0", []]}
LIST = {"TYPE": "list", "LLEN": 0, "LRANGE": []}


class Expiring:
    """Two nodes on which a key expires after its type is queried."""

    def __init__(self, replies: dict[str, Any]) -> None:
        self.replies = replies

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        return [self.replies.get(command[0]) for command in commands]


@pytest.mark.parametrize("replies", [HASH, LIST], ids=["hash", "list"])
def test_a_key_that_expires_while_it_is_compared_is_the_same(replies: dict[str, Any]) -> None:
    a, b = (View(name, "192.0.2.1", parse_nodes(LINE), {}) for name in "ab")
    assert asyncio.run(has_same_value(Expiring(replies), a, b, 0, "key"))
