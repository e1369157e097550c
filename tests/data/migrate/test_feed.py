"""A replication stream gives the same commands and offsets however the network splits it."""

from __future__ import annotations

import asyncio
from itertools import accumulate
from types import SimpleNamespace

import pytest

from clusterboot.data.migrate.feed import Feed
from clusterboot.errors import NodeFailed
from clusterboot.wire.nested import parse_values
from tests.harness.resp import packed

COMMANDS = [
    [b"PING"],
    [b"SET", b"*1\r\n$", b""],
    [b"SET", b"k", b"x" * 600_000],
    [b"RPUSH", *[b"\r\n"] * 9000],
]


@pytest.mark.slow
@pytest.mark.parametrize("size", [997, 65_536, 10**7])
async def test_commands_and_offsets_do_not_depend_on_the_chunks(size):
    encoded, chunks = [packed(*words) for words in COMMANDS * 2], asyncio.Queue()
    data, feed, commands = b"".join(encoded), Feed(SimpleNamespace(node="a", read_writes=chunks.get), 100), []
    receiving = asyncio.ensure_future(feed.receive())
    for start in range(0, len(data), size):
        chunks.put_nowait(data[start : start + size])
        await feed.wait_for(100 + min(len(data), start + size))
        commands += [command for portion in feed.commands() for command in portion]
    receiving.cancel()
    offsets = [*accumulate(map(len, encoded), initial=100)]
    assert commands == [*zip(COMMANDS * 2, offsets, offsets[1:], strict=False)]


async def test_a_broken_stream_is_an_error_even_if_nothing_is_missing_yet():
    async def broken():
        raise NodeFailed

    feed = Feed(SimpleNamespace(node="a", read_writes=broken), 100)
    await feed.receive()
    with pytest.raises(NodeFailed, match="a stopped sending its writes"):
        await feed.wait_for(100)


def test_nested_replies_are_complete_only_with_their_last_byte():
    data = b"*4\r\n:-2\r\n*2\r\n$-1\r\n+OK\r\n-ERR no\r\n$2\r\n\r\n\r\n"
    assert parse_values(data) == ([[-2, [None, b"OK"], "ERR no", b"\r\n"]], [len(data)], 1)
    for end in range(len(data)):
        values, _, missing = parse_values(data[:end])
        assert (values, 0 < missing <= len(data) - end) == ([], True)


@pytest.mark.parametrize("data", [b"HTTP/1.1 400\r\n", b"$-5\r\n", b"*1\r\n" * 50, b"+" + b"x" * 70_000])
def test_anything_else_is_an_error(data):
    with pytest.raises(ValueError, match=r"RESP2|too long"):
        parse_values(data)
