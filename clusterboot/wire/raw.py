"""A connection that carries raw bytes, for transferring whole keys and RDB files.

It does not use redis-py, which costs about 25 times as much per command, and cannot tell the offsets in a
replication stream.
"""

from __future__ import annotations

import asyncio
import fcntl
import sys
import termios
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from io import BytesIO
from itertools import chain, groupby, repeat
from operator import add
from typing import TypeAlias, cast

from clusterboot.base.deadline import note_progress, progress_counter
from clusterboot.base.wording import count_of
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.nested import MAX_LINE_BYTES, MIN_VALUE_BYTES, Nested, ReplyParser
from clusterboot.wire.replies import Rejected, raise_errors
from clusterboot.wire.reply_limit import FreeMemory, ReplyLimit
from clusterboot.wire.socket_options import drop_detection, turn_on
from clusterboot.wire.traffic import Exchange, OnExchange

RawReply: TypeAlias = bytes | int | Rejected | None
# A command with a big value stays in pieces, because joining them would copy the value.
Pieces: TypeAlias = tuple[bytes | memoryview, ...]
# This callback runs before a reply of more than a megabyte is read. It gets the reply's index and its size.
OnBigReply: TypeAlias = Callable[[int, int], Awaitable[None]]

# Seconds between two checks of the send queue.
_SEND_POLL_SECONDS = 0.5
# The send queue is watched only for a request that is bigger than this, because it may take long to send.
_SMALL_REQUEST_BYTES = 2**15
# To recognize a repeated request, `RawConnection.ask` samples the start of the request's first few pieces.
_SAMPLE_BYTES = 256
_SAMPLED_PIECES = 3
_CHUNK_BYTES = 2**20
_CACHED_SIZES = 1000
_OK = b"+OK\r\n"
_SIZE_BY_HEADER = {b"$%d" % size: size for size in range(_CACHED_SIZES)}
_COMMON_REPLIES: dict[bytes, RawReply] = {b":-1": -1, b"$-1": None}
# `_parse` returns this when it has parsed all the data. No bytes remain, the next reply needs at least 1
# byte, and no extra replies are expected.
_ALL_PARSED = (b"", 1, 0)


class _Headers(dict[int, bytes]):
    """The RESP header of a string, by its size. Sizes that are not stored are formatted on demand."""

    def __missing__(self, size: int) -> bytes:
        return b"$%d\r\n" % size


_HEADERS = _Headers({size: line + b"\r\n" for line, size in _SIZE_BY_HEADER.items()})


def bulk_headers(strings: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the RESP length header for each string. Looking a header up is faster than formatting it."""
    sizes = map(len, strings)
    return map(_HEADERS.__getitem__, sizes)


def encode_command(*words: bytes) -> bytes:
    """Encode a command as RESP."""
    strings = [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
    return b"*%d\r\n%b" % (len(words), b"".join(strings))


def encode_per_key(names: Iterable[str], keys: Sequence[bytes]) -> list[bytes]:
    """Return one encoded request per key. It runs each command in `names` on that key.

    A name may have several words, as in "MEMORY USAGE".
    """
    # A request consists of these parts, with the key between every two of them.
    parts = [b""]
    for name in names:
        parts[-1] += _start_of_command(name)
        parts.append(b"\r\n")  # the next part starts with the line end that follows the key
    # This is `(header + key).join(parts)` for each key, without running Python code per key.
    keys_with_headers = map(add, bulk_headers(keys), keys)
    return list(map(bytes.join, keys_with_headers, repeat(parts)))


def encode_words(words: Sequence[bytes]) -> list[bytes]:
    """Return each word with its length header, for `command_per_word`."""
    return list(map(add, bulk_headers(words), words))


def command_per_word(name: str, encoded_words: Sequence[bytes]) -> bytes:
    """Return a pipeline that runs a command on each word. There must be at least one.

    If the same keys get several commands, this is much faster than `encode_per_key`.
    """
    start = _start_of_command(name)
    return start + (b"\r\n" + start).join(encoded_words) + b"\r\n"


def _start_of_command(name: str) -> bytes:
    """Encode a command that takes one key, up to that key."""
    with_empty_key = encode_command(*name.encode().split(), b"")
    return with_empty_key.removesuffix(b"$0\r\n\r\n")


def pipeline(commands: Sequence[bytes | Pieces]) -> Pieces:
    """Join encoded commands into a few pieces to send. A command that is already in pieces stays that way."""
    with suppress(TypeError):  # joining fails if a command is in pieces, but such big values are rare
        return (b"".join(cast("Sequence[bytes]", commands)),)
    pieces: list[bytes | memoryview] = []
    # Each group has either only whole commands or only commands in pieces.
    for kind, group in groupby(commands, key=type):
        if kind is bytes:
            pieces.append(b"".join(cast("Iterable[bytes]", group)))
        else:
            pieces += chain.from_iterable(cast("Iterable[Pieces]", group))
    return tuple(pieces)


def any_rejected(replies: Iterable[Nested]) -> bool:
    """Return whether any of the replies is an error."""
    return Rejected in set(map(type, replies))  # no Python code per reply


async def _write_chunks(
    writer: asyncio.StreamWriter, data: bytes | memoryview, on_progress: Callable[[], object]
) -> None:
    """Write `data`, and call `on_progress` after each megabyte, because big values outlast any timeout."""
    start = 0
    while len(data) - start > _CHUNK_BYTES:
        writer.write(data[start : start + _CHUNK_BYTES])
        start += _CHUNK_BYTES
        await writer.drain()
        on_progress()
    writer.write(data[start:])


def _has_only_integers(data: bytes) -> bool:
    """Return whether `data` consists of complete integer replies. A pattern would take ten times as long."""
    if not data.startswith(b":") or not data.endswith(b"\r\n"):
        return False
    without_numbers = data.translate(None, delete=b"-0123456789")
    return without_numbers == b":\r\n" * (len(without_numbers) // 3)


def _take_string_lines(size: int, lines: Iterable[bytes]) -> list[bytes]:
    """Take the lines of one string from `lines`. The string has `size` bytes, including its line breaks.

    If `lines` ends too early, the result is only the start of the string.
    """
    taken = []
    taken_size = -2  # the loop adds 2 for the \r\n before each line, but the first line has none before it
    for line in lines:
        taken.append(line)
        taken_size += 2 + len(line)
        if taken_size >= size:
            break
    if taken_size > size:
        raise ValueError("string is longer than its declared length")
    return taken


class RawConnection:
    """An open connection to a node. Every failure raises NodeFailed. The caller sets the time limit.

    `failure` says why the connection broke during a request. It cannot be used after that.
    """

    def __init__(
        self,
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        node: str,
        user: str,
        explain: Callable[[Exception], Awaitable[Problem]],
        on_exchange: OnExchange | None,
    ) -> None:
        """Take the streams of a connection logged in as `user`. `explain` turns an error into a problem."""
        self._reader, self._writer = streams
        self.node = node
        self._user = user
        self._explain = explain
        self._on_exchange = on_exchange
        self.failure: Problem | None = None

    @property
    def closed(self) -> bool:
        """Whether the connection has failed, the node has closed it, or something in between has reset it."""
        return self.failure is not None or self._reader.at_eof() or self._reader.exception() is not None

    def notice_drops(self) -> None:
        """Let the connection fail if its packets are dropped for a while, instead of waiting for minutes."""
        turn_on(self._writer, drop_detection())

    async def ask(
        self,
        label: str,
        commands: bytes | Pieces,
        count: int,
        free_memory: FreeMemory | None = None,
        on_big_reply: OnBigReply | None = None,
    ) -> list[RawReply]:
        """Send `count` encoded commands and return the replies. `label` names the commands in messages.

        A reply may be a list only if `label` is SCAN or EXEC. The items of the list are then returned as
        separate replies. Error replies are `Rejected` values. Pass `free_memory` if the replies have user
        data (see `ReplyLimit`).

        The bytes that are sent and received count as progress for the run's deadline, because a single key
        can take minutes on a slow network.
        """
        start = asyncio.get_running_loop().time()
        pieces = (commands,) if isinstance(commands, bytes) else commands
        size = sum(map(len, pieces))
        # A repeated request must not count as progress. So identify each request by its size and by samples
        # of its first bytes.
        samples = [bytes(piece[:_SAMPLE_BYTES]) for piece in pieces[:_SAMPLED_PIECES]]
        on_sent = progress_counter("send", self.node, size, *samples)
        on_received = progress_counter("receive", self.node, size, *samples)
        limit = ReplyLimit(self.node, label, count, free_memory)
        is_big_request = size > _SMALL_REQUEST_BYTES
        send_queue_watch = self._watch_send_queue(on_sent) if is_big_request else nullcontext()
        async with self._translate_errors():
            with send_queue_watch:
                for piece in pieces:
                    await _write_chunks(self._writer, piece, on_sent)
                replies = await self._read_replies(label, count, limit, on_received, on_big_reply)
        self._log(label, size=size, count=count, replies=replies, start=start)
        return replies

    async def ask_nested(
        self, label: str, commands: bytes | Pieces, count: int, free_memory: FreeMemory | None = None
    ) -> list[Nested]:
        """Like `ask`, but slower, and for any commands. The replies may be nested lists."""
        start = asyncio.get_running_loop().time()
        parser = ReplyParser()
        replies: list[Nested] = []
        request = commands if isinstance(commands, bytes) else b"".join(commands)
        limit = ReplyLimit(self.node, label, count, free_memory)

        def on_received(size: int) -> None:
            limit.received += size
            note_progress()

        async with self._translate_errors():
            self._writer.write(request)
            while len(replies) < count:
                limit.check(parser.missing)
                replies += parser.feed(await self._read_more(b"", parser.missing, on_received))
        self._log(label, size=len(request), count=count, replies=replies, start=start)
        if not any_rejected(replies):  # quicker than the loop below
            return replies
        for index, reply in enumerate(replies):
            if isinstance(reply, Rejected):
                replies[index] = Rejected(reply, user=self._user, command=label)
        return replies

    def _log(self, label: str, size: int, count: int, replies: Sequence[Nested], start: float) -> None:
        if self._on_exchange is None:
            return
        # Show only the error codes, because the rest of an error may contain a key name.
        codes = [reply.partition(" ")[0] for reply in replies if isinstance(reply, Rejected)]
        answer = "OK"
        if codes:
            distinct_codes = ", ".join(sorted(set(codes)))
            answer = f"({count_of(len(codes), 'error')}: {distinct_codes})"
        exchange = Exchange(
            node=self.node,
            command=f"{label} ({count_of(count, 'command')}, {size:,} bytes)",
            reply=answer,
            failed=bool(codes),
            seconds=asyncio.get_running_loop().time() - start,
        )
        self._on_exchange(exchange)

    @contextmanager
    def _watch_send_queue(self, on_progress: Callable[[], object]) -> Iterator[None]:
        """Call `on_progress` whenever a poll finds that the number of unsent bytes has changed.

        This machine's buffers hold megabytes, so bytes may still be leaving long after they were written.
        """
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def poll(previously_unsent: int) -> None:
            nonlocal timer
            unsent = self._unsent_bytes()
            if unsent != previously_unsent:
                on_progress()
            timer = loop.call_later(_SEND_POLL_SECONDS, poll, unsent)  # schedule the next poll

        timer = loop.call_later(_SEND_POLL_SECONDS, poll, 0)  # the queue starts out empty
        try:
            yield
        finally:
            timer.cancel()

    def _unsent_bytes(self) -> int:
        if self._writer.is_closing():
            return 0
        buffered = self._writer.transport.get_write_buffer_size()
        queued = bytes(4)  # a C int that is 0
        with suppress(OSError, ValueError):  # only Linux reports the kernel's queue
            queued = fcntl.ioctl(self._writer.get_extra_info("socket"), termios.TIOCOUTQ, queued)
        return buffered + int.from_bytes(queued, sys.byteorder)

    async def select(self, database: int) -> None:
        """Select a database on a new connection."""
        if database:  # skip SELECT for database 0, because SELECT requires a permission
            command = encode_command(b"SELECT", b"%d" % database)
            replies = await self.ask("SELECT", command, count=1)
            raise_errors(self.node, *replies)

    async def _read_replies(
        self,
        label: str,
        count: int,
        limit: ReplyLimit,
        on_progress: Callable[[int], object],
        on_big_reply: OnBigReply | None,
    ) -> list[RawReply]:
        replies: list[RawReply] = []
        rest = b""  # received, but not parsed yet
        missing = 1  # the next reply needs at least this many more bytes
        expected_count = count  # changes if a reply is a list, whose items count as replies
        while len(replies) < expected_count:
            # If all the declared bytes of a string have arrived and the string still has not ended, it is
            # longer than its header says.
            if missing <= 0:
                raise ValueError("string is longer than its declared length")
            if missing > _CHUNK_BYTES:
                # Only a string can be this long. `rest` holds the string's header and its first bytes.
                _header, _, beginning = rest.partition(b"\r\n")
                if on_big_reply:
                    reply_index = len(replies)
                    size = len(beginning) + missing - 2  # without the final \r\n
                    await on_big_reply(reply_index, size)
                limit.check(missing)
                replies.append(await self._read_big_string(beginning, missing, on_progress))
                limit.received += missing
                rest = b""
                missing = 1
                continue
            later_replies = expected_count - len(replies) - 1
            limit.check(missing + later_replies * MIN_VALUE_BYTES)
            data = await self._read_more(rest, missing, on_progress)
            limit.received += len(data) - len(rest)
            rest, missing, extra_reply_count = self._parse(label, data, replies)
            expected_count += extra_reply_count
        has_surplus = len(replies) > expected_count
        if has_surplus or len(replies) < count:  # empty lists can lower `expected_count` below `count`
            raise ValueError("number of replies does not match number of commands")
        return replies

    async def _read_big_string(
        self, beginning: bytes, missing: int, on_progress: Callable[[int], object]
    ) -> bytes:
        """Read the rest of a big string, and return the whole string.

        `missing` is the number of bytes left to read, including the final line end. Using BytesIO avoids a
        copy of the string.
        """
        value = BytesIO()
        value.write(beginning)
        while missing:
            chunk = await self._reader.read(min(missing, _CHUNK_BYTES))
            size = value.write(chunk)
            if not size:
                raise ConnectionResetError("the stream ended in the middle of a reply")
            missing -= size
            on_progress(size)
        end = value.tell() - 2  # before the final \r\n
        value.seek(end)
        if value.read() != b"\r\n":
            raise ValueError("string is longer than its declared length")
        value.truncate(end)
        return value.getvalue()

    def _parse(self, label: str, data: bytes, replies: list[RawReply]) -> tuple[bytes, int, int]:
        """Add the complete replies in `data` to `replies`.

        Returns the unparsed data, the minimum number of bytes that the next reply still needs, and the number
        of extra replies to expect. Extra replies come from lists, because each item counts as a reply.

        If a string is longer than its declared length, the number of needed bytes is 0 or less.
        """
        # Two shortcuts: the data has only OKs, or only numbers.
        if data.startswith(_OK):
            ok_count = len(data) // len(_OK)
            if data == _OK * ok_count:
                replies += [b"OK"] * ok_count
                return _ALL_PARSED
        if _has_only_integers(data):
            replies += map(int, data[1:].split(b":"))  # `int` ignores the line ends
            return _ALL_PARSED
        # Split all the data at once, which is much faster than reading reply by reply. Copying keys spends
        # most of its time here.
        *complete_lines, partial_line = data.split(b"\r\n")
        lines = iter(complete_lines)
        size_of = _SIZE_BY_HEADER.get
        extra_reply_count = 0
        for line in lines:
            size = size_of(line)
            if size is None:  # anything but the header of a short string
                if line in _COMMON_REPLIES:
                    replies.append(_COMMON_REPLIES[line])
                    continue
                kind = line[:1]
                if kind == b":":
                    replies.append(int(line[1:]))
                    continue
                if kind == b"*" and label in ("SCAN", "EXEC"):
                    item_count = max(0, int(line[1:]))
                    extra_reply_count += item_count - 1  # the items take the place of the list
                    continue
                if kind != b"$":
                    replies.append(self._line_reply(label, line))
                    continue
                size = int(line[1:])
            # `line` is the header of a string. Usually the next line holds the whole string.
            value = next(lines, None)
            if value is None or len(value) != size:  # the string has line breaks or is incomplete
                lines_after_header = lines if value is None else chain((value,), lines)
                string_lines = _take_string_lines(size, lines_after_header)
                value = b"\r\n".join(string_lines)
                # Even an empty string has one line, so a string without any lines is incomplete too.
                if not string_lines or len(value) < size:
                    rest = b"\r\n".join([line, *string_lines, partial_line])
                    full_size = len(line) + 2 + size + 2  # the header and the string, each with its \r\n
                    return rest, full_size - len(rest), extra_reply_count
            replies.append(value)
        if len(partial_line) > MAX_LINE_BYTES:
            raise ValueError("line is too long")
        return partial_line, 1, extra_reply_count

    def _line_reply(self, label: str, line: bytes) -> RawReply:
        if line[:1] == b"+":
            return line[1:]
        if line[:1] == b"-":
            return Rejected(line[1:].decode(errors="replace"), user=self._user, command=label)
        raise ValueError("not a valid RESP2 reply")

    async def _read_more(
        self, data: bytes, missing: int, on_progress: Callable[[int], object] = lambda size: None
    ) -> bytes:
        """Return `data` extended by at least `missing` bytes. `on_progress` gets the size of each chunk."""
        parts = [data]
        while missing > 0:
            chunk = await self._reader.read(_CHUNK_BYTES)
            if not chunk:
                raise ConnectionResetError("the stream ended in the middle of a reply")
            parts.append(chunk)
            missing -= len(chunk)
            on_progress(len(chunk))
        return b"".join(parts)

    async def psync(self) -> tuple[bytes, int]:
        """Request an RDB file, and return its replication ID and offset once the server has forked."""
        async with self._translate_errors():
            answer = await self._send_psync(b"?", -1)
            self._expect(b"+FULLRESYNC", answer)
            _, replication_id, offset, *_ = answer.split()
            return replication_id, int(offset)

    async def resume_psync(self, replication_id: bytes, offset: int) -> bool:
        """Request the replication stream after `offset`, and return whether the server will send it."""
        async with self._translate_errors():
            answer = await self._send_psync(replication_id, offset + 1)
            self._expect(b"+", answer)
            return answer == b"+CONTINUE " + replication_id  # another ID means that it has failed over

    async def _send_psync(self, replication_id: bytes, offset: int) -> bytes:
        start = asyncio.get_running_loop().time()
        words = (b"PSYNC", replication_id, b"%d" % offset)
        self._writer.write(encode_command(*words))
        answer = await self._read_line()
        if self._on_exchange is not None:
            exchange = Exchange(
                node=self.node,
                command=b" ".join(words).decode(errors="replace"),
                reply=answer[1:].decode(errors="replace"),
                failed=answer.startswith(b"-"),
                seconds=asyncio.get_running_loop().time() - start,
            )
            self._on_exchange(exchange)
        return answer

    async def rdb_file(self) -> AsyncGenerator[bytes]:
        """Yield the file that `psync` requested, in chunks."""
        async with self._translate_errors():
            header = await self._read_line()
            self._expect(b"$", header)
            if header.startswith(b"$EOF:"):
                # With repl-diskless-sync, the length is unknown and a random delimiter ends the file.
                pieces = self._read_until(header.removeprefix(b"$EOF:"))
            else:
                pieces = self._read_exactly(int(header[1:]))
            async for piece in pieces:
                yield piece

    async def read_writes(self) -> bytes:
        """Return the next bytes of the replication stream that follows the file."""
        async with self._translate_errors():
            return await self._read_more(b"", missing=1)

    def acknowledge_nothing(self) -> None:
        """Tell a primary that this reader is alive.

        The acknowledged offset is 0, so that this reader never satisfies a client's WAIT.
        """
        if not self._writer.is_closing():
            self._writer.write(encode_command(b"REPLCONF", b"ACK", b"0"))

    def _expect(self, prefix: bytes, line: bytes) -> None:
        """Raise an error unless `line`, which is part of the reply to PSYNC, starts with `prefix`."""
        if line.startswith(b"-"):
            rejected = self._line_reply("PSYNC", line)
            raise_errors(self.node, rejected)
        if not line.startswith(prefix):
            raise ValueError("not a reply to PSYNC")

    async def _read_line(self) -> bytes:
        # Skip bare newlines. Until the file starts, the server sends one every second, even if its save is
        # stuck.
        line = await self._reader.readline()
        while line == b"\n":
            line = await self._reader.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionResetError("the stream ended before the file")
        return line.removesuffix(b"\r\n")

    async def _read_exactly(self, length: int) -> AsyncIterator[bytes]:
        while length > 0:
            # Do not read past the end of the file, because the replication stream may follow it.
            piece = await self._reader.read(min(length, _CHUNK_BYTES))
            if not piece:
                raise ConnectionResetError("the stream ended in the middle of a reply")
            length -= len(piece)
            yield piece

    async def _read_until(self, eof: bytes) -> AsyncIterator[bytes]:
        tail = b""  # the last bytes so far, which are held back because they may be the delimiter
        while tail != eof:
            wanted = len(eof) + 1  # a full tail, and at least one byte to yield
            missing = wanted - len(tail)
            data = await self._read_more(tail, missing)
            tail = data[-len(eof) :]
            yield data[: -len(eof)]

    @asynccontextmanager
    async def _translate_errors(self) -> AsyncIterator[None]:
        try:
            yield
        except (OSError, ValueError) as error:
            self.failure = await self._explain(error)
            raise NodeFailed(self.failure) from error
