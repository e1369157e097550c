"""Which two copies of a key count as equal, also while clients delete or change it.

tests/servers/rebalance/moves compares each type on real servers.
"""

from __future__ import annotations

import pytest

from clusterboot.core.keys.compare_values import has_same_value, small_equal_keys
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View
from clusterboot.errors import NodeFailed
from clusterboot.wire.replies import Rejected

LINE = f"{1:040x} 192.0.2.1:6379@16379 myself,master - 0 0 1 connected 0-9"
A, B = (View(name, "192.0.2.1", parse_nodes(LINE), {}) for name in "ab")
HASH = {"TYPE": "hash", "HLEN": 1, "HSCAN": ["0", ["f", "1"]], "HMGET": ["1"]}
TEXT = {"TYPE": "string", "GETRANGE": "HYLLAND street 1"}
LIST = {"TYPE": "list", "LRANGE": ["x"]}
SET = {"TYPE": "set", "SCARD": 1, "SSCAN": ["0", ["x"]], "SMISMEMBER": [1]}
MODULE = {"TYPE": "ReJSON-RL", "DUMP": "value" + "\x0a\x00checksum"}
NEWER_DUMP = {"DUMP": "value" + "\x0c\x00CHECKSUM"}


class Copies:
    """Two nodes that give fixed replies about one key. Those of b differ by `changes`."""

    def __init__(self, replies, changes):
        on_a = {"ASKING": "OK", "MEMORY": 100, "PTTL": -1, **replies}
        self.replies = {"a": on_a, "b": {**on_a, **changes}}

    async def ask_raw(self, name, *commands, **options):
        return await self.ask(name, *commands, **options)

    async def ask(self, name, *commands, **options):
        return [self.replies[name][command[0]] for command in commands]


CASES = {
    "a hash expires while it is read": (HASH, {"HLEN": 0, "HMGET": [None], "PTTL": -2}, True),
    "a list expires while it is read": (LIST, {"LRANGE": [], "PTTL": -2}, True),
    "it expires before it is measured": (LIST, {"MEMORY": None, "LRANGE": [], "PTTL": -2}, True),
    "it moves away while it is read": (LIST, {"LRANGE": Rejected("ASK 1 192.0.2.2:6379")}, True),
    "it is missing": (LIST, {"TYPE": "none"}, True),
    "only the TTL differs": (LIST, {"PTTL": 5000}, True),
    "only the dump's version differs": (MODULE, NEWER_DUMP, True),
    "an element differs": (LIST, {"LRANGE": ["y"]}, False),
    "the type differs": (LIST, SET, False),
    "a client replaces it": (LIST, {"LRANGE": Rejected("WRONGTYPE Operation against a key")}, False),
    "the server lacks the command": (SET, {"SMISMEMBER": Rejected("ERR unknown command")}, False),
    "the user may not read it": (SET, {"SMISMEMBER": Rejected("NOPERM no permissions")}, False),
    "it is too big to dump": (MODULE, {"MEMORY": 5_000_000}, False),
    "a text only begins like a HyperLogLog": (TEXT, {"GETRANGE": "HYLLAND street 2"}, False),
    "a member is added after the scan": ({**SET, "SCARD": 2}, {}, False),
    "HLEN counts an expired field": ({**HASH, "HLEN": 2}, {}, False),
}


@pytest.mark.parametrize(("replies", "changes", "same"), CASES.values(), ids=CASES)
async def test_copies_are_the_same_only_if_that_is_known_or_one_is_gone(replies, changes, same):
    assert await has_same_value(Copies(replies, changes), A, B, 0, "key") is same


async def test_a_node_that_loses_the_slot_ends_the_comparison():
    copies = Copies(LIST, {"LRANGE": Rejected("MOVED 1 192.0.2.2:6379")})
    with pytest.raises(NodeFailed):
        await has_same_value(copies, A, B, 0, "key")


async def test_small_values_are_equal_whatever_the_version_of_their_dumps():
    assert await small_equal_keys(Copies(MODULE, NEWER_DUMP), A, B, 0, ["key"]) == {"key"}
    assert (
        await small_equal_keys(Copies(MODULE, {"DUMP": "other\x0a\x00checksum"}), A, B, 0, ["key"]) == set()
    )
