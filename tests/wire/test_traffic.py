"""Commands and replies are shown only as far as the table of commands allows."""

from __future__ import annotations

import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as some

from clusterboot.errors import NodeFailed
from clusterboot.wire.replies import Command, Login, Rejected, Reply
from clusterboot.wire.traffic import Exchange, Recorder, redact_command, redact_reply
from tests.harness.modules import ROOT
from tests.models.fake_node import Fake
from tests.models.world import examples
from tests.wire.echo import Echo, ask

TARGET = "ERR Target instance replied with error:"
KEYS = ("MIGRATE", "host", "7001", "", "0", "250", Login("b"), "KEYS")


@pytest.mark.parametrize(
    ("command", "reply", "shown"),
    [
        (("CLUSTER", "MEET", "10.0.0.2", "7001"), "OK", "CLUSTER MEET 10.0.0.2 7001 → OK"),
        (("CLUSTER", "MYID"), "ab12", "CLUSTER MYID → ab12"),
        (("ROLE",), ["master", 0, [], None], "ROLE → [master, 0, [], nil]"),
        (("CLUSTER", "GETKEYSINSLOT", "5", "10"), ["k"], "CLUSTER GETKEYSINSLOT 5 10 → (1 key)"),
        (("SCAN", "0", "COUNT", "500"), ["17", ["k"]], "SCAN 0 COUNT 500 → (2 items)"),
        ((*KEYS, "k", "l"), "OK", 'MIGRATE host 7001 "" 0 250 (login of b, if any) KEYS (2 keys) → OK'),
        (("MIGRATE", "x", "x", "k", "x", "x"), 0, "MIGRATE (5 items) → 0"),
        (("EXISTS", "key"), 1, "EXISTS (3 bytes) → 1"),
        (("GETRANGE", "key", "0", "9"), "ü", "GETRANGE (3 items) → (2 bytes)"),
        (("DUMP", "key"), "\udcff", "DUMP (3 bytes) → (1 byte)"),
        (("FUNCTION", "LOAD", "x" * 1234), "mylib", "FUNCTION LOAD (1,234 bytes) → (5 bytes)"),
        (("ACL", "LIST"), ["user default"], "ACL LIST → (1 item)"),
        (("CONFIG", "GET", "masterauth"), ["masterauth", "k"], "CONFIG GET masterauth → masterauth (hidden)"),
        (("CONFIG", "GET", "requirepass"), ["requirepass", ""], 'CONFIG GET requirepass → requirepass ""'),
        (("CONFIG", "GET", "port"), "odd", "CONFIG GET port → (3 bytes)"),
        (
            ("CONFIG", "SET", "port", "9", "masterauth", "k"),
            "OK",
            "CONFIG SET port 9 masterauth (hidden) → OK",
        ),
        (("EXEC",), ["OK", ["port", "7", "masterauth", "k"]], "EXEC → OK, port 7 masterauth (hidden)"),
    ],
)
def test_only_the_size_of_data_is_shown(command: Command, reply: Reply, shown: str) -> None:
    assert f"{redact_command(command)} → {redact_reply(command, reply)}" == shown


@pytest.mark.parametrize(
    ("command", "error", "shown"),
    [
        (("CLUSTER", "MEET", "x"), "ERR Invalid node address: 'x:0'", "ERR Invalid node address: 'x:0'"),
        (("EXISTS", "k"), "ERR unknown command `EXISTS`: k", "ERR unknown command … (11 more characters)"),
        (("FUNCTION", "LOAD", "k"), "ERR Error compiling: k", "ERR Error compiling… (3 more"),
        ((*KEYS, "k"), "IOERR error or timeout reading", "IOERR error or timeout reading"),
        ((*KEYS, "k"), f"{TARGET} NOPERM to the 'k' key", f"{TARGET} NOPERM to the … (7 more characters)"),
    ],
)
def test_an_error_is_shown_as_far_as_it_cannot_repeat_data(command: Command, error: str, shown: str) -> None:
    assert redact_reply(command, Rejected(error)).startswith(shown)


CANARY = "canary"
REPLIES = some.recursive(
    some.one_of(some.none(), some.integers(0, 9), some.just(CANARY), some.just("OK")), some.lists
)


@examples(50)
@given(
    some.sampled_from(["GET", "DUMP", "HSCAN", "FUNCTION", "ACL", "CLIENT", "CONFIG", "EXEC", "SET", "SCAN"]),
    some.lists(some.sampled_from(["LIST", "GET", "SET", CANARY]), max_size=4),
    REPLIES,
)
@pytest.mark.slow
def test_no_reply_of_a_command_that_reads_data_is_shown(name: str, words: list[str], reply: Reply) -> None:
    assert CANARY not in redact_reply((name, *words), reply).replace(f"{CANARY} ", "")


def test_a_new_connection_is_shown_with_its_user_but_without_the_password() -> None:
    told: list[Exchange] = []
    login = {"a": ("ops", CANARY)}
    with Echo({}) as echo:
        ask(
            echo.port,
            ("ECHO", CANARY),
            (*KEYS[:-2], Login("a"), "KEYS", CANARY),
            logins=login,
            on_exchange=told.append,
        )
    connecting, repeated, migrate = told
    assert (connecting.node, connecting.reply, connecting.failed) == ("a", "127.0.0.1", False)
    assert connecting.command == f"CONNECT {echo.address} AUTH ops (hidden)"
    assert (repeated.command, repeated.reply, repeated.failed) == ("ECHO (6 bytes)", "(6 bytes)", False)
    assert migrate.failed
    assert CANARY not in repr(told)


def test_a_failed_connection_is_shown_with_the_reason() -> None:
    told: list[Exchange] = []
    with pytest.raises(NodeFailed):
        ask(1, ("PING",), on_exchange=told.append)
    [only] = told
    assert (only.command, only.failed) == ("CONNECT 127.0.0.1:1", True)
    assert only.reply == "a at 127.0.0.1:1 cannot be reached: nothing is listening at that address."


def test_commands_without_a_reply_are_shown_with_the_reason() -> None:
    told: list[Exchange] = []
    silent = {("PING",): b"+PONG\r\n", ("DBSIZE",): b"", ("DUMP",): b""}
    with Fake(silent) as fake, pytest.raises(NodeFailed):
        ask(fake.port, ("PING",), ("DBSIZE",), ("DUMP", "k"), timeout=0.2, on_exchange=told.append)
    late = "a accepts connections but did not answer within 0.2 s."
    assert [(exchange.command, exchange.reply) for exchange in told[1:]] == [
        ("PING", "PONG"),
        ("DBSIZE", late),
        ("DUMP (1 byte)", late),
    ]


def test_a_slow_reader_of_replies_does_not_blame_the_node() -> None:
    """`--log` is such a reader, with thousands of commands on a busy machine."""
    with Fake({("DUMP",): b"$65536\r\n%s\r\n" % bytes(65536)}) as fake:
        replies = ask(fake.port, *[("DUMP", "k")] * 25, timeout=0.5, on_exchange=lambda _: time.sleep(0.03))
    assert len(replies) == 25


def test_every_cluster_command_that_is_sent_has_a_row_in_the_table() -> None:
    """Without a row only its size would be shown."""
    modules = "\n".join(path.read_text() for path in ROOT.rglob("*.py"))
    names = {f"CLUSTER {name}" for name in re.findall(r'\("CLUSTER", "([A-Z-]+)"', modules)}
    # CLUSTER CONFIG is not a command, and SYNCSLOTS is only probed for permission to run it.
    told = {name for name in names if redact_command((*name.split(), "5")) == f"{name} 5"}
    assert names - told == {"CLUSTER CONFIG", "CLUSTER SYNCSLOTS"}


def test_commands_that_differ_only_in_their_slot_share_a_line():
    counts = [("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in range(5)]
    closing = [("CLUSTER", "SETSLOT", slot, "STABLE") for slot in ("1", "2", "7", "99999")]
    exchanges = []
    recorder = Recorder(exchanges.append, "a", counts + closing, time.monotonic)
    recorder.on_send(9)
    for reply in (0, 0, 3, 0, 0, "OK"):
        recorder.on_reply(reply)
    recorder.on_failure(TimeoutError())
    assert [(exchange.command, exchange.reply, exchange.failed) for exchange in exchanges] == [
        ("CLUSTER COUNTKEYSINSLOT 0-4", "0 for 0-1,3-4; 3 for 2", False),
        ("CLUSTER SETSLOT 1-2,7 STABLE", "stopped waiting for 2,7; OK for 1", True),
        ("CLUSTER SETSLOT 99999 STABLE", "stopped waiting", True),
    ]
