"""One connection: its use of redis-py, and parsing any bytes from a node as replies or errors.

If another redis-py version changes anything that clusterboot uses, these tests fail first.
"""

from __future__ import annotations

import asyncio
import os
import socket
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any, cast

import pytest
import redis
from hypothesis import given, settings
from hypothesis import strategies as st
from redis.asyncio.connection import AbstractConnection
from redis.exceptions import RedisError, ResponseError

from clusterboot.wire.connection import Connection
from clusterboot.wire.raw import encode_command
from clusterboot.wire.replies import Rejected, Reply
from clusterboot.wire.resp import ReplyReader, ReplyTooLong, encode
from tests.models.fake_node import Fake, bulk
from tests.models.world import examples

MIB = 2**20


def connection(port: int, username: str | None = "u", password: str | None = "secret") -> Connection:
    return Connection("127.0.0.1", port, username, password, {})


def test_redis_py_has_the_version_that_is_tested() -> None:
    """`make redis-py` runs these tests with the oldest version that pyproject.toml allows."""
    major, minor = map(int, redis.__version__.split(".")[:2])
    assert (6, 2) <= (major, minor) < (9, 0)
    assert redis.__version__.startswith(os.environ.get("CLUSTERBOOT_REDIS_PY", ""))


def test_redis_py_has_the_private_names_that_connection_overrides() -> None:
    """No other private names are used. If this fails, check again what redis-py uses them for."""
    for name in ("_connect", "_host_error", "repr_pieces"):
        assert getattr(vars(AbstractConnection)[name], "__isabstractmethod__", False), name
    assert {"_reader", "_writer"} <= set(AbstractConnection.__slots__)
    for name in ("connect", "disconnect", "read_response", "send_packed_command", "pack_commands"):
        assert callable(vars(AbstractConnection)[name]), name
    assert isinstance(vars(AbstractConnection)["is_connected"], property)


@pytest.mark.parametrize(
    ("username", "password", "sent"),
    [("u", "secret", [("AUTH", "u", "secret")]), (None, "secret", [("AUTH", "secret")]), ("u", None, [])],
)
def test_nothing_but_auth_is_sent_before_the_first_command(
    username: str | None, password: str | None, sent: list[tuple[str, ...]]
) -> None:
    async def use(made: Connection) -> None:
        await made.connect()  # type: ignore[no-untyped-call]
        assert made.is_connected
        await made.send([("GET", "a b"), ("SET", "é", "")], lambda: None, user_data=False)
        assert [*await made.receive(2), *await made.receive()] == ["ä", Rejected("LOADING really")]
        made.abort()
        assert not made.is_connected

    with Fake({("GET",): bulk("ä"), ("SET",): b"-LOADING really\r\n"}) as fake:
        made = connection(fake.port, username, password)
        assert "secret" not in repr(made)
        assert f"port={fake.port}" in repr(made)
        asyncio.run(use(made))
        assert fake.asked == [*sent, ("GET", "a b"), ("SET", "é", "")]


@pytest.mark.parametrize(
    ("answer", "error", "text"),
    [
        (b"-NOAUTH with its code\r\n", ResponseError, "NOAUTH with its code"),
        (b"-LOADING with its code\r\n", ResponseError, "LOADING with its code"),
        (b"-ERR wrong number of arguments for 'auth' command\r\n", ResponseError, "ERR wrong number"),
        (b"HTTP/1.1 400\r\n", ValueError, ""),
        (lambda client: client.shutdown(socket.SHUT_RDWR), OSError, ""),
    ],
)
def test_a_failed_auth_is_raised_unchanged_without_retry_and_without_waiting(
    answer: bytes | Callable[[socket.socket], None],
    error: type[Exception],
    text: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def close(_: object) -> None:
        raise AssertionError("close() leaves unsent data to be sent, to a node that may never read")

    async def use(made: Connection) -> None:
        with pytest.raises((error, RedisError)) as caught:
            await made.connect()  # type: ignore[no-untyped-call]
        assert str(caught.value).startswith(text)
        assert made.accepted
        await made.disconnect()
        assert not made.is_connected

    monkeypatch.setattr(asyncio.StreamWriter, "close", close)
    with Fake({("AUTH",): answer}) as fake:
        asyncio.run(use(connection(fake.port)))
        assert fake.asked == [("AUTH", "u", "secret")]


@pytest.fixture(scope="module")
def read() -> Iterator[Callable[..., Any]]:
    """Read a number of replies from pieces of a stream. Reuses one event loop, as creating one is slower."""

    class Stream:
        def __init__(self, pieces: tuple[bytes, ...]) -> None:
            self.pieces = [piece for piece in pieces if piece]

        async def read(self, most: int) -> bytes:
            return self.pieces.pop(0) if self.pieces else b""

    with asyncio.Runner() as runner:

        def read(*pieces: bytes, count: int = 1, wanted: str = "") -> list[Reply]:
            reader = ReplyReader(cast(asyncio.StreamReader, Stream(pieces)))

            async def replies() -> list[Reply]:
                return [await reader.read(wanted) for _ in range(count)]

            read_replies = runner.run(replies())
            # A thousand nodes would keep a thousand replies of 110 kB.
            assert len(reader._data) > reader._offset or not reader._data
            return read_replies

        yield read


LINES = st.one_of(
    st.binary(max_size=40),
    st.sampled_from([b"", b"OK", b"0", b"1", b"-1", b"-2", b"1_0", b"+5", b" 3", b"9" * 18, b"9" * 5000]),
)
FRAMES = st.builds(
    lambda kind, line, end: kind + line + end,
    st.sampled_from([bytes([kind]) for kind in b"+-:$*%~_(!=>|#"]),
    LINES,
    st.sampled_from([b"\r\n", b"\n", b"\r", b""]),
)
VALID = st.recursive(
    st.one_of(
        st.binary(max_size=30).map(bulk),
        st.integers(-(10**6), 10**6).map(lambda number: b":%d\r\n" % number),
        st.sampled_from([b"$-1\r\n", b"*-1\r\n", b"*0\r\n", b"+OK\r\n", b"-ERR no\r\n"]),
    ),
    lambda inner: st.lists(inner, max_size=4).map(lambda some: b"*%d\r\n%s" % (len(some), b"".join(some))),
    max_leaves=20,
)
STREAMS = st.lists(st.one_of(FRAMES, VALID, st.binary(max_size=20)), max_size=12).map(b"".join)


def _check_any(read: Callable[..., Any], data: bytes) -> None:
    with suppress(ValueError, ConnectionResetError):  # which `failures.explain_failure` knows
        read(data, count=2)


@examples(150)
@given(data=STREAMS)
@pytest.mark.slow
def test_any_bytes_are_replies_or_a_known_error(read: Callable[..., Any], data: bytes) -> None:
    _check_any(read, data)


@pytest.mark.soak
@settings(max_examples=20_000, database=None, deadline=None)
@given(data=STREAMS)
def test_any_bytes_for_longer(read: Callable[..., Any], data: bytes) -> None:
    _check_any(read, data)


@examples(200)
@given(
    keys=st.lists(
        st.lists(st.sampled_from([b"a", b"\r\n", b"$1", b"%s", b"\xff", b"\xc3\xbc"])).map(b"".join)
    )
)
def test_any_key_names_are_read_and_sent_back_unchanged(read, keys):
    listing = encode_command(*keys)
    names, following = read(listing + b"$1\r\na\r\n", count=2)
    assert (encode([names, names]), following) == (2 * listing, "a")


@examples(60)
@given(replies=st.lists(VALID, min_size=1, max_size=4), data=st.data())
def test_replies_in_any_pieces(read: Callable[..., Any], replies: list[bytes], data: st.DataObject) -> None:
    whole, count = b"".join(replies), len(replies)
    expected = read(whole, count=count)
    assert [isinstance(reply, Rejected) for reply in expected] == [sent.startswith(b"-") for sent in replies]
    cuts = sorted(data.draw(st.lists(st.integers(0, len(whole)), max_size=12)))
    pieces = [whole[start:end] for start, end in pairwise([0, *cuts, len(whole)])]
    assert read(*pieces, count=count) == expected
    single = [whole[place : place + 1] for place in range(len(whole))]
    assert read(*single, count=count) == expected
    with pytest.raises(ConnectionResetError):
        read(*single[:-1], count=count)


@pytest.mark.parametrize(
    "data",
    [
        b"$9000000\r\n",
        b"$99999999999999999999\r\n",
        b"*300000\r\n",
        b"*2147483647\r\n" + b"$-1\r\n" * 60_001,
        b"*2\r\n" * 100_000,
        b"*1\r\n" * 9 + b"+OK\r\n",
        b"*60000\r\n*1\r\n:1\r\n",
        b"+" + b"x" * 100_000,
        b"-" + b"x" * 10 * MIB,
        b"$" + b"9" * 100_000 + b"\r\n",
        b"$-5\r\n",
        b"*-7\r\n",
        b":1e9\r\n",
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"\x15\x03\x01\x00\x02\x02\x46",
        *(b"%1\r\n+a\r\n+b\r\n", b"=8\r\ntxt:some\r\n", b"_\r\n", b">1\r\n+x\r\n", b"#t\r\n"),  # RESP3
        b"$5000000\r\n" + b"x" * 5_000_000 + b"\r\n$5000000\r\n",  # all replies share one bound
    ],
    ids=lambda data: repr(data[:14]),
)
def test_data_that_no_server_sends_is_refused_in_little_memory(read: Callable[..., Any], data: bytes) -> None:
    pieces = in_pieces(data, 2**16)
    tracemalloc.start()
    try:
        with pytest.raises((ValueError, ConnectionResetError)) as caught:
            read(*pieces, count=2)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert isinstance(caught.value, ValueError) or data[:1] == b"\x15"
    assert peak < 8 * MIB + 2 * len(data)


def in_pieces(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]


@pytest.mark.slow
def test_only_the_wanted_lines_of_a_long_list_are_kept(
    read: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    own = ["id=1 name=me:ü idle=0", "id=5 name=me: idle=3"]
    few = "\n".join(["id=0 name=x", own[0], "", "id=2 name=x idle=0", own[1], ""])
    many = "id=7 name=production/orders-api idle=0\n" * 250_000  # 10 MB
    pieces = in_pieces(bulk(many + few + many) + b"+OK\r\n", 9_973)
    tracemalloc.start()
    try:
        assert read(*pieces, count=2, wanted=" name=me:") == ["\n".join([*own, ""]), "OK"]
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()
    for size in range(1, 30):  # each line is cut at every position
        monkeypatch.setattr("clusterboot.wire.resp._CHUNK_BYTES", size)
        assert read(bulk(few), wanted=" name=me:") == ["\n".join([*own, ""])]


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"x" * 9 * MIB, ReplyTooLong),
        (b"x" * 9 * MIB + b"\n", ReplyTooLong),
        (b" name=me:\n" * MIB, ReplyTooLong),
        (b"id=0 name=x\n" * MIB, ConnectionResetError),
    ],
    ids=["a line without end", "a line that is too long", "too many wanted lines", "a list without end"],
)
@pytest.mark.slow
def test_a_list_of_any_length_takes_little_memory(
    read: Callable[..., Any], data: bytes, error: type[Exception]
) -> None:
    pieces = in_pieces(b"$" + b"9" * 30 + b"\r\n" + data, 2**16)
    tracemalloc.start()
    try:
        with pytest.raises(error):
            read(*pieces, wanted=" name=me:")
        assert tracemalloc.get_traced_memory()[1] < 80 * MIB
    finally:
        tracemalloc.stop()
