"""Replies and RDB files as bytes, however the network cuts them into pieces."""

from __future__ import annotations

import asyncio
import tracemalloc
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.deadline import Deadline
from clusterboot.errors import NodeFailed, node_problem
from clusterboot.wire.raw import RawConnection, encode_command

MARK = b"0123456789" * 4


def received(data, size, read):
    """Return the result of `read` on a connection where `data` arrives in pieces of `size` bytes."""

    async def explain(error):
        return node_problem(type(error).__name__, str(error))

    async def main():
        reader = asyncio.StreamReader()

        async def feed():
            for start in range(0, len(data), size):
                reader.feed_data(data[start : start + size])
                await asyncio.sleep(0)
            reader.feed_eof()

        connection = RawConnection((reader, Mock()), "a", "default", explain, None)
        return (await asyncio.gather(read(connection), feed()))[0]

    return asyncio.run(main())


async def whole_file(connection):
    assert await connection.psync() == (b"id", 0)
    return b"".join([piece async for piece in connection.rdb_file()])


@pytest.mark.parametrize("size", [1, 2, 3, 7, 41, 1000])
def test_replies_and_files_are_the_same_in_pieces_of_any_size(size):
    replies = (
        b"*2\r\n$1\r\n7\r\n*2\r\n$4\r\n\r\n$\xff\r\n$0\r\n\r\n:-2\r\n$-1\r\n+OK\r\n-BUSYKEY no\r\n*0\r\n"
    )
    expected = [b"7", b"\r\n$\xff", b"", -2, None, b"OK", "BUSYKEY no"]
    assert received(replies, size, lambda connection: connection.ask("SCAN", b"", 6)) == expected
    file = b"REDIS0010\n\r\n" + MARK[:-1]
    for body in (b"$EOF:%b\r\n%b%b" % (MARK, file, MARK), b"$%d\r\n%b*1\r\n" % (len(file), file)):
        assert received(b"\n\n+FULLRESYNC id 0\r\n\n" + body, size, whole_file) == file


@pytest.mark.parametrize(
    "data",
    [b"", b"+FULLRESYNC id 0\r\n$EOF:%b\r\nREDIS%b" % (MARK, MARK[:-1]), b"+FULLRESYNC id 0\r\n$9\r\nREDIS"],
)
def test_a_file_that_ends_early_is_an_error(data):
    with pytest.raises(NodeFailed, match="the stream ended"):
        received(data, 5, whole_file)


@pytest.mark.parametrize(
    "data",
    [
        b"+" + b"x" * 70_000,
        b"$1\r\nxyz\r\n",
        b"HTTP\r\n",
        b"*0\r\n",
        b"+OK\r\n" * 2,
    ],
)
def test_odd_replies_are_errors(data):
    with pytest.raises(NodeFailed) as raised:
        received(data, 100, lambda connection: connection.ask("SCAN", b"", 1))
    assert raised.value.problems[0].code == "ValueError"


@given(
    st.lists(
        st.lists(st.sampled_from([b"\r", b"\n", b"\r\n", b"$1", b"+OK\r\n", b"x" * 999])).map(b"".join),
        min_size=1,
    ),
    st.integers(5, 2000),
)
@pytest.mark.slow
def test_strings_that_look_like_replies_stay_strings(strings, size):
    assert (
        received(encode_command(*strings), size, lambda connection: connection.ask("SCAN", b"", 1)) == strings
    )


def test_only_scan_may_answer_with_a_list():
    with pytest.raises(NodeFailed):
        received(encode_command(b"a", b"b"), 100, lambda connection: connection.ask("DUMP", b"", 1))


def test_a_big_value_is_in_memory_only_once():
    value = b"line\r\n" * 4_000_000
    data, announced = b":1\r\n$%d\r\n%b\r\n:2\r\n" % (len(value), value), AsyncMock()

    async def read(connection):
        tracemalloc.start()
        try:
            replies = await connection.ask("DUMP", b"", 3, lambda: 2**30, announced)
            return replies, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    replies, peak = received(data, 2**16, read)
    assert replies == [1, value, 2]
    assert peak < 1.5 * len(value)
    announced.assert_awaited_once_with(1, len(value))


@pytest.mark.parametrize("ending", [b"", b"xx"])
def test_a_big_value_with_the_wrong_length_is_an_error(ending):
    with pytest.raises(NodeFailed):
        received(
            b"$2000000\r\n" + bytes(2_000_000) + ending,
            2**16,
            lambda connection: connection.ask("DUMP", b"", 1),
        )


@pytest.mark.parametrize("bytes_per_second", [0, 1])
async def test_bytes_that_leave_the_send_buffer_count_as_progress(bytes_per_second):
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
    writer, start = Mock(is_closing=lambda: False, get_extra_info=lambda name: -1), loop.time()
    writer.transport.get_write_buffer_size = lambda: 100 - int(bytes_per_second * (loop.time() - start))
    connection, replies = RawConnection((reader, writer), "a", "default", AsyncMock(), None), []
    with suppress(TimeoutError):
        async with Deadline(3, bounded=False).enforced():
            for command in (b"RESTORE", b"RESTORE REPLACE"):
                loop.call_later(20, reader.feed_data, b"+OK\r\n")
                replies += await connection.ask("RESTORE", command + bytes(2**16), 1)
    assert len(replies) == 2 * bytes_per_second


@pytest.mark.parametrize("method", [RawConnection.ask, RawConnection.ask_nested])
@pytest.mark.parametrize("free_memory", [None, lambda: 2**23])
@pytest.mark.parametrize("kind", ["string", "list", "pieces"])
def test_an_endless_reply_is_refused_early(method, free_memory, kind):
    data = {"string": b"$100000000000\r\n", "list": b"*100000000000\r\n"}.get(kind)
    if kind == "pieces":
        data = b"*200\r\n" + b"$500000\r\n%b\r\n" % bytes(500_000) * 20
    with pytest.raises(NodeFailed, match="a sent a reply to SCAN that is too long"):
        received(data, 2**20, lambda connection: method(connection, "SCAN", b"", 1, free_memory))


def test_big_elements_arrive_if_there_is_memory_for_them():
    elements = [bytes(9 * 2**20), b"x"]

    async def read(connection):
        return await connection.ask_nested("read", b"", 1, lambda: 2**25)

    assert received(encode_command(*elements), 2**20, read) == [elements]


def test_further_words_do_not_change_the_replication_offset():
    assert received(b"+FULLRESYNC id 5000 1\r\n", 100, RawConnection.psync) == (b"id", 5000)
