"""One connection: its use of redis-py, and parsing any bytes from a node as replies or errors.

If another redis-py version changes anything that clusterboot uses, these tests fail first.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
import redis
from hypothesis import given, settings
from hypothesis import strategies as st
from redis.asyncio.connection import AbstractConnection
from redis.exceptions import RedisError, ResponseError
from redis.utils import HIREDIS_AVAILABLE

from clusterboot.errors import NodeFailed
from clusterboot.wire import nested
from clusterboot.wire.connection import Connection
from clusterboot.wire.limited_stream import limits_for
from clusterboot.wire.raw import encode_command
from clusterboot.wire.raw_codec import RawCodec, encode_commands
from clusterboot.wire.replies import Rejected
from tests.models.fake_node import Fake, bulk
from tests.models.world import examples
from tests.wire.echo import Echo, ask, at, use

MIB = 2**20
HUNG_UP = (ConnectionResetError, redis.ConnectionError)


def connection(port: int, username: str | None = "u", password: str | None = "secret") -> Connection:
    return Connection("127.0.0.1", port, username, password, {})


def test_redis_py_has_the_version_that_is_tested() -> None:
    """`make redis-py` runs these tests with the oldest allowed version, and with hiredis."""
    major, minor = map(int, redis.__version__.split(".")[:2])
    assert (6, 2) <= (major, minor) < (9, 0)
    assert redis.__version__.startswith(os.environ.get("CLUSTERBOOT_REDIS_PY", ""))
    assert HIREDIS_AVAILABLE or not os.environ.get("CLUSTERBOOT_HIREDIS")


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
    async def talk(made: Connection) -> None:
        await made.open(lambda: None)
        assert made.is_connected
        await made.send(made.pack([("SET", "é", ""), ("GET", "a b")]))
        error, value = await made.receive(), await made.receive()
        assert (type(error), error, value) == (Rejected, "LOADING really", "ä")
        made.abort()
        assert not made.is_connected

    with Fake({("GET",): bulk("ä"), ("SET",): b"-LOADING really\r\n"}) as fake:
        made = connection(fake.port, username, password)
        assert "secret" not in repr(made)
        assert f"port={fake.port}" in repr(made)
        asyncio.run(talk(made))
        assert fake.asked == [*sent, ("SET", "é", ""), ("GET", "a b")]


@pytest.mark.parametrize(
    ("answer", "error", "text"),
    [
        (b"-NOAUTH with its code\r\n", ResponseError, "NOAUTH with its code"),
        (b"-LOADING with its code\r\n", ResponseError, "LOADING with its code"),
        (b"-ERR wrong number of arguments for 'auth' command\r\n", ResponseError, "ERR wrong number"),
        (b"HTTP/1.1 400\r\n", ValueError, ""),
        (b"*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n", ValueError, "not a reply to AUTH"),  # an echo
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

    async def log_in(made: Connection) -> None:
        with pytest.raises((error, RedisError)) as caught:
            await made.open(lambda: None)
        assert str(caught.value).startswith(text)
        assert made.accepted
        await made.disconnect()
        assert not made.is_connected

    monkeypatch.setattr(asyncio.StreamWriter, "close", close)
    with Fake({("AUTH",): answer}) as fake:
        asyncio.run(log_in(connection(fake.port)))
        assert fake.asked == [("AUTH", "u", "secret")]


@pytest.mark.parametrize("word", ["FLUSHALL SYNC", " PING", "PING\r\nPING", "", "\udcff"])
def test_the_first_word_is_sent_as_it_is(word):
    words = (word, "a b")
    assert connection(1).pack([words]) == encode_command(word.encode(errors="surrogateescape"), b"a b")


def test_a_closed_connection_is_not_opened_again():
    async def send_after_closing(made):
        await made.open(lambda: None)
        made.abort()
        with pytest.raises((RedisError, OSError)):
            await made.send(made.pack([("FLUSHALL",)]))
        with pytest.raises(RedisError):  # as if `send` had not noticed yet
            await made.send_packed_command(made.pack([("FLUSHALL",)]))
        assert not made.is_connected

    with Fake({}) as fake:
        asyncio.run(send_after_closing(connection(fake.port, password=None)))
        assert fake.asked == []


def test_a_failure_is_explained_also_if_an_application_logs_everything(caplog):
    caplog.set_level(logging.DEBUG)  # redis-py then inspects the connection
    with Fake({("PING",): b"HTTP/1.1 400\r\n"}) as fake, pytest.raises(NodeFailed, match="not like a Redis"):
        ask(fake.port, ("PING",))


@pytest.mark.parametrize("method", ["ask", "ask_raw"])
def test_errors_keep_their_code_and_their_place_in_a_pipeline(method):
    errors = ["NOAUTH who", "LOADING wait", "ERR max number of clients reached", "MOVED 1 h:1"]
    commands = [command for number in range(4) for command in ((f"E{number}",), ("ECHO", f"\udcff{number}"))]
    answers = {(f"E{number}",): f"-{error}\r\n".encode() for number, error in enumerate(errors)}
    with Echo(answers) as fake:
        replies = use(lambda fleet: getattr(fleet, method)("a", *commands), at(fake.port))
    assert [(reply, reply.command) for reply in replies[::2]] == [(errors[n], f"E{n}") for n in range(4)]
    assert replies[1::2] == [f"\udcff{number}" for number in range(4)]


class Stream:
    """The reader of a connection on which these pieces arrive."""

    def __init__(self, pieces):
        self._pieces = [piece for piece in reversed(pieces) if piece]

    async def read(self, most):
        assert most > 0
        piece = self._pieces.pop() if self._pieces else b""
        if len(piece) > most:
            self._pieces.append(piece[most:])
        return piece[:most]


@pytest.fixture(scope="module", params=["redis-py", "raw"])
def read(request) -> Iterator[Callable[..., Any]]:
    """Read a number of replies from pieces of a stream. Reuses one event loop, as creating one is slower."""

    async def replies(pieces, count, command):
        made = connection(1, password=None)
        with patch("asyncio.open_connection", AsyncMock(return_value=(Stream(pieces), Mock()))):
            await made.open(lambda: None)
        made.incoming.begin_request(limits_for([command]), lambda: None)
        codec = RawCodec(made.incoming) if request.param == "raw" else made
        try:
            return [await codec.receive() for _ in range(count)]
        finally:
            made.abort()

    with asyncio.Runner() as runner:
        yield lambda *pieces, count=1, command=("PING",): runner.run(replies(pieces, count, command))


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
    with suppress(ValueError, *HUNG_UP):  # which `failures.explain_failure` knows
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
    assert following == "a"
    assert encode_commands([names, names]) == connection(1).pack([names, names]) == 2 * listing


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
    with pytest.raises(HUNG_UP):
        read(*single[:-1], count=count)


@pytest.mark.parametrize(
    "data",
    [
        b"$9000000\r\n",
        b"$99999999999999999999\r\n",
        b"*3000000\r\n",
        b"*2147483647\r\n" + b"$-1\r\n" * 60_001,
        b"*2\r\n" * 100_000,
        b"*1\r\n" * 17 + b"+OK\r\n",
        b"+OK\n",
        b"+" + b"x" * 100_000,
        b"-" + b"x" * 10 * MIB,
        b"$" + b"9" * 100_000 + b"\r\n",
        b"$-5\r\n",
        b"$-2\r\n",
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
        with pytest.raises((ValueError, *HUNG_UP)) as caught:
            read(*pieces, count=2)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert isinstance(caught.value, ValueError) or data[:1] == b"\x15"
    assert peak < 8 * MIB + 2 * len(data)


def in_pieces(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]


def test_lists_may_be_nested_as_deeply_as_in_the_reply_to_command(read):
    assert repr(read(b"*1\r\n" * 10 + b":1\r\n")) == "[" * 11 + "1" + "]" * 11


def test_a_list_of_long_key_names_is_parsed_only_a_few_times(read, monkeypatch):
    monkeypatch.setattr(nested, "parse_values", Mock(wraps=nested.parse_values))
    names = [b"k" * 5000] * 2000
    pieces = in_pieces(encode_command(*names), 2**16)
    assert read(*pieces, command=("SCAN",)) == [[name.decode() for name in names]]
    assert nested.parse_values.call_count < len(pieces) / 5


@pytest.mark.parametrize("method", ["ask", "ask_raw"])
def test_the_lists_of_all_replies_to_a_request_share_one_limit(method):
    half = b"*30001\r\n" + b":1\r\n" * 30_001
    with Fake({("ACL", "LIST"): half}) as fake, pytest.raises(NodeFailed, match="more than 60,000 elements"):
        use(lambda fleet: getattr(fleet, method)("a", ("ACL", "LIST"), ("ACL", "LIST")), at(fake.port))


def test_each_request_has_a_limit_of_its_own():
    async def ask_twice(fleet):
        return [len(reply) for _ in range(2) for reply in await fleet.ask("a", ("ACL", "LIST"))]

    with Fake({("ACL", "LIST"): b"*30001\r\n" + b":1\r\n" * 30001}) as fake:
        assert use(ask_twice, at(fake.port)) == [30001, 30001]


def test_a_request_has_the_highest_limits_of_its_commands_in_any_case():
    assert limits_for([("PING",), ("client", "list")]).size == 100 * MIB
    assert limits_for([("dump", "key"), ("CLIENT", "LIST")]).size == 1024 * MIB
