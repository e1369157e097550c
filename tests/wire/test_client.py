"""Querying nodes: what is sent and returned, and how every failure becomes a problem of its node."""

from __future__ import annotations

import asyncio
import inspect
import resource
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import redis.exceptions
from redis.exceptions import RedisError

from clusterboot.base.addresses import BUS_OFFSET
from clusterboot.base.x509 import Certificate
from clusterboot.core.observe.look import look_at
from clusterboot.errors import Exit, Kind, NodeFailed
from clusterboot.topology import Announce, Auth, Credential, Node, RetireEntry, Secret, Tls, Topology
from clusterboot.wire import resolve
from clusterboot.wire.ask import Pacing, now, poll_while
from clusterboot.wire.client import Fleet
from clusterboot.wire.connection import Connection, exchange
from clusterboot.wire.failures import (
    explain_failure,
    hung_up_after_handshake_problem,
    login_problem,
    wrong_name_problem,
)
from clusterboot.wire.open_files import raise_nofile_limit
from clusterboot.wire.outages import STALLS_AND_RESETS
from clusterboot.wire.replies import Login, Rejected, Reply
from clusterboot.wire.replies import explain_reply as explain_reply
from tests.harness.servers import Servers
from tests.models import virtual_clock
from tests.models.fake_node import Fake, bulk
from tests.models.world import node
from tests.wire.echo import Echo, ask, at, use

PING = ("PING",)
FOREIGN = [
    *(
        kind
        for _, kind in inspect.getmembers(redis.exceptions, inspect.isclass)
        if issubclass(kind, RedisError)
    ),
    *(OSError, ConnectionRefusedError, ConnectionResetError, BrokenPipeError, TimeoutError, socket.gaierror),
    *(ssl.SSLError, ssl.SSLCertVerificationError, UnicodeDecodeError, ValueError),
]


@pytest.mark.parametrize("kind", FOREIGN, ids=lambda kind: kind.__name__)
def test_every_error_of_redis_py_and_of_the_network_is_a_problem_of_the_node(kind: type[Exception]) -> None:
    error = kind.__new__(kind, "gone")  # whatever arguments its constructor takes
    if isinstance(error, ssl.SSLError):  # as the ssl module itself fills it in
        error.reason = "CERTIFICATE_VERIFY_FAILED"
    if isinstance(error, ssl.SSLCertVerificationError):
        error.verify_code, error.verify_message = 18, "self-signed certificate"
    problem = explain_failure(error, node("a"), "10.0.0.1", None)
    assert (problem.exit, problem.node) == (Exit.NODE, "a")
    assert problem.message[:2] + problem.message[-1] == "a ."
    assert problem.hint


@pytest.mark.parametrize(
    ("error", "cause", "code"),
    [
        (
            redis.exceptions.ConnectionError("111"),
            ConnectionRefusedError(111, "refused"),
            "connection-refused",
        ),
        # asyncio puts it in the context of an error raised while it waits for the rest of a handshake.
        (ConnectionResetError(104, "reset"), ssl.SSLWantReadError(2, "not complete"), "connection-lost"),
    ],
)
def test_causes_that_form_a_circle_are_explained(error: Exception, cause: Exception, code: str) -> None:
    error.__context__, cause.__context__ = cause, error
    assert explain_failure(error, node("a"), "10.0.0.1", Tls()).code == code


@pytest.mark.parametrize(("host", "kind"), [("127.0.0.1", Kind.SPAWNABLE), ("10.0.0.1", Kind.OTHER)])
def test_only_a_server_on_this_machine_can_be_spawned(host: str, kind: Kind) -> None:
    assert explain_failure(ConnectionRefusedError(), node("a", host=host), "", None).kind is kind


@pytest.mark.parametrize(
    ("stays", "answers", "message", "hint"),
    [
        (
            False,
            0,
            "closed the connection and is no longer listening.",
            "check its log to see whether it crashed or was stopped, and start it",
        ),
        (
            True,
            0,
            "closed the connection.",
            "if the server requires TLS and the topology lacks it, add",
        ),
        # A node that has answered before has the right port.
        (
            True,
            1,
            "closed the connection.",
            "check its log, and that of any proxy or sidecar in front of the server",
        ),
    ],
)
def test_a_node_that_closes_the_connection(stays: bool, answers: int, message: str, hint: str) -> None:
    def serve(connection: socket.socket) -> None:
        if len(fake.asked) <= answers:
            connection.sendall(b"+PONG\r\n")
            return
        if not stays:
            fake.__exit__()
        connection.shutdown(socket.SHUT_RDWR)

    async def work(fleet: Fleet) -> None:
        for _ in range(answers + 1):
            await fleet.ask("a", PING)

    with Fake({PING: serve}) as fake, pytest.raises(NodeFailed) as caught:
        use(work, at(fake.port))
    (problem,) = caught.value.problems
    assert (problem.code, problem.message) == ("connection-lost", f"a at {fake.address} {message}")
    assert (problem.hint or "").startswith(hint)
    assert (problem.hint == hint) == (answers > 0)
    assert ("proxy or sidecar" in (problem.hint or "")) == stays


@pytest.mark.parametrize("cert", [None, Path("client.pem")])
def test_a_hang_up_after_the_handshake_may_come_from_a_proxy(cert: Path | None) -> None:
    problem = hung_up_after_handshake_problem(node("a"), cert)
    assert problem.code == "tls-client-certificate"
    assert problem.advice.startswith("set tls.cert ")
    assert problem.advice.endswith(
        "if that is not the cause, check any proxy or sidecar in front of the server"
    )


def test_a_node_that_closes_idle_connections_is_asked_on_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Servers do that after `timeout` seconds."""
    monkeypatch.setattr("clusterboot.wire.client._MIN_IDLE_SECONDS", 0)

    def serve(connection: socket.socket) -> None:
        connection.sendall(b"+PONG\r\n")
        connection.shutdown(socket.SHUT_RDWR)

    async def work(fleet: Fleet) -> list[Reply]:
        first = await fleet.ask("a", PING)
        connection = fleet._links["a"].connection
        await connection.streams[0].read()  # until EOF
        return first + await fleet.ask("a", PING)

    with Fake({PING: serve}) as fake:
        assert use(work, at(fake.port)) == ["PONG", "PONG"]


@pytest.mark.about("clusterboot")
def test_a_bus_port_hangs_up_and_the_hint_says_so(server_kind: str, servers: Callable[..., Servers]) -> None:
    port = servers(server_kind, 1).ports[0] + BUS_OFFSET
    for tls in (None, Tls(verify=False)):
        with pytest.raises(NodeFailed) as caught:
            ask(port, ("INFO",), ("CLUSTER", "INFO"), tls=tls)
        (problem,) = caught.value.problems
        assert problem.code == "connection-lost"
        assert "A bus port closes client connections" in (problem.hint or "")


@pytest.mark.parametrize(
    ("name", "reply", "size"),
    [
        ("ACL LIST", b"$9999999\r\n", "8 MB"),
        ("ACL LIST", b"*60001\r\n", "60,000 elements"),
        ("CLIENT LIST", b"$104857601\r\n", "100 MB"),
        ("FUNCTION LIST", b"$1073741825\r\n", "1,024 MB"),
        ("FUNCTION LIST", b"*7680001\r\n", "7,680,000 elements"),
    ],
)
def test_the_problem_of_a_too_long_reply_names_its_command(name: str, reply: bytes, size: str) -> None:
    with Fake({(*name.split(),): reply}) as fake, pytest.raises(NodeFailed) as caught:
        ask(fake.port, ("INFO",), (*name.split(), "x"))
    (problem,) = caught.value.problems
    assert (problem.code, problem.node, problem.exit) == ("reply-too-long", "a", Exit.NODE)
    assert problem.message == f"a sent a reply to {name} that is too long for clusterboot: more than {size}."


@pytest.mark.parametrize(
    ("command", "mebibytes"),
    [(("DUMP", "k"), 3), (("ECHO", "x" * 2 * 2**20), 5)],
    ids=["a value arrives", "a value is sent and comes back"],
)
@pytest.mark.parametrize("raw", [False, True])
def test_each_mebibyte_restarts_the_timeout(command: tuple[str, ...], mebibytes: int, raw: bool) -> None:
    heard: list[None] = []

    async def work(fleet: Fleet) -> None:
        await fleet.ask("a", ("INFO",))
        await exchange(
            fleet._links["a"].connection, "a", (command,), (), None, lambda: heard.append(None), None, raw=raw
        )

    with Fake({command[:1]: bulk("x" * 3 * 2**20)}) as fake:
        use(work, at(fake.port))
    assert len(heard) == mebibytes + 1


def test_members_that_leave_have_connections_too() -> None:
    async def work(fleet: Fleet) -> None:
        with pytest.raises(NodeFailed, match=r"b at \S+ cannot be reached: nothing is listening"):
            await fleet.ask("b", PING)
        with pytest.raises(KeyError):
            fleet.ip("c")

    use(work, node("a"), retire=(RetireEntry("b", None, at(1, "b")), RetireEntry("c", "c" * 40)))


@pytest.mark.parametrize(
    ("error", "expected"), [(None, ["PONG"] * 10), (4, ["PONG"] * 3 + ["ERR no", "PONG"])], ids=str
)
def test_commands_sent_some_at_a_time_leave_room_for_others(error: int | None, expected: list[str]) -> None:
    """At most two packets are in flight, even when an error stops the sending."""
    waiting: list[int] = [0]

    class Scripted:
        user, answered = "default", 0

        incoming = Mock(received=0)
        pack = list

        async def send(self, packet: list[tuple[str, ...]], on_progress: object) -> None:
            waiting.append(waiting[-1] + len(packet))

        async def receive(self) -> Reply:
            waiting.append(waiting[-1] - 1)
            self.answered += 1
            return Rejected("ERR no") if self.answered == error else "PONG"

    connection: Any = Scripted()
    replies = asyncio.run(exchange(connection, "a", (PING,) * 10, (), Pacing(1), lambda: None, None))
    assert (replies, max(waiting), waiting[-1]) == (expected, 2, 0)


@pytest.mark.parametrize(
    ("soft", "hard", "connections", "raised"),
    [
        (256, 2048, 1000, [1100]),
        (512, 2048, 100, []),
        (resource.RLIM_INFINITY, -1, 1000, []),
        (256, 512, 1000, None),
    ],
)
def test_the_limit_on_open_files_is_raised_as_far_as_needed(
    soft: int, hard: int, connections: int, raised: list[int] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits_set: list[int] = []

    def change(_: int, limits: tuple[int, int]) -> None:
        if limits[0] > limits[1]:
            raise ValueError("not allowed to raise maximum limit")
        limits_set.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", change)
    if raised is not None:
        raise_nofile_limit(connections)
        assert limits_set == raised
        return
    with pytest.raises(
        NodeFailed, match=r"1000 connections need 1100 open files, .* limited to 512"
    ) as caught:
        raise_nofile_limit(connections)
    (problem,) = caught.value.problems
    assert (problem.code, problem.exit) == ("too-few-open-files", Exit.NODE)
    assert "'ulimit -n 1100'" in (problem.hint or "")


_WRONG = Rejected("WRONGPASS invalid username-password pair")


@pytest.mark.parametrize(
    ("username", "password", "flaws"),
    [
        (None, "hunter2", None),
        (None, 'it\'s "hunter2"!', None),
        (None, "\ufeffhunter2", "the password has a leading byte-order mark"),
        (None, "hunter2\r", "the password has an extra trailing line break"),
        (None, "\thunter2 ", "the password has a leading space and a trailing space"),
        (None, "hunter2\nhunter2", "the password has several lines"),
        (None, "'hunter2'", "the password has quotes around it"),
        (None, "${hunter2}", "the password has the form of an unexpanded variable"),
        ("“ops”", "hunter2 ", "the username has quotes around it and the password has a trailing space"),
    ],
)
def test_flaws_of_a_refused_password_are_told(username: str | None, password: str, flaws: str | None) -> None:
    plain, loading = explain_reply(_WRONG, "a"), Rejected("LOADING")
    for where, auth in (
        ("", Auth(username)),
        (" in the environment variable PW", Auth(username, password_env="PW")),
    ):
        login = node("a")._replace(auth=auth)
        problem = login_problem(_WRONG, login, password)
        assert "hunter2" not in repr(problem)
        assert f"check the password{where}" in problem.advice
        if flaws is None:
            assert problem.message == plain.message
        else:
            told = flaws.replace("the password", f"the password{where}")
            assert problem.message == f"{plain.message[:-1]}. Note that {told}."
        assert login_problem(loading, login, password) == explain_reply(loading, "a")


def test_the_hint_for_a_variable_as_a_password_is_password_env() -> None:
    login = node("a")._replace(auth=Auth(password=Secret("${REDIS}")))
    hint = "replace 'password' with 'password_env: REDIS' in the topology"
    assert login_problem(_WRONG, login, "${REDIS}").hint == hint


@pytest.mark.parametrize(
    ("credential", "sent"),
    [
        ((None, None), "ERR MIGRATE host KEYS secret-a"),
        (("user", None), "ERR MIGRATE host KEYS secret-a"),
        ((None, "abc"), "ERR MIGRATE host AUTH abc KEYS secret-a"),  # hidden only if it is longer
        (("user", "long password"), "ERR MIGRATE host AUTH2 user ***** KEYS secret-a"),
    ],
)
def test_a_login_is_the_one_of_the_node_that_it_names(credential: Credential, sent: str) -> None:
    async def work(fleet: Fleet) -> None:
        command = ("MIGRATE", "host", Login("b"), "KEYS", "secret-a")
        assert await fleet.ask("a", command, ("PING", "b")) == [sent, "ERR PING b"]
        # The node's own password is also hidden.
        assert await fleet.ask("b", ("PING", credential[1] or "")) == [f"ERR PING {hidden}"]

    password = credential[1] or ""
    hidden = "*****" if len(password) > 3 else password
    with Echo({}) as echo:
        use(work, at(echo.port), at(echo.port, "b"), logins={"b": credential})


def test_a_node_that_is_added_is_asked_like_the_others() -> None:
    async def work(fleet: Fleet) -> None:
        for _ in range(2):
            fleet.add(at(echo.port, "late"))
            assert await fleet.ask("late", ("ECHO", "x")) == ["x"]
        assert fleet.ip("late") == "127.0.0.1"
        assert await fleet.ask("a", ("PING", Login("late"))) == ["ERR PING AUTH *****"]
        assert len(echo._open) == 2, "one kept connection each"

    with Echo({}) as echo:
        use(work, at(echo.port), logins={"late": (None, "its-password")})


def test_a_key_comes_back_byte_by_byte() -> None:
    keys = [b"plain", "ü€".encode(), b"\xff\xfe", bytes(range(256)), b"\xed\xa0\x80"]
    with Echo({}) as echo:
        replies = ask(echo.port, *(("ECHO", key.decode(errors="surrogateescape")) for key in keys))
    assert [str(reply).encode(errors="surrogateescape") for reply in replies] == keys


@pytest.mark.parametrize(
    "blocked", [0.0, 0.4], ids=["in time", "its time was over while modules were imported"]
)
def test_a_greeting_answers_only_the_first_question(blocked: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterboot.wire.client.ANSWER_SECONDS", 0.3)
    importing = threading.Event()

    def late(connection: socket.socket) -> None:
        if blocked:
            importing.wait(20)
        connection.sendall(b"+PONG\r\n")

    async def work(fleet: Fleet) -> None:
        await fleet.prefetch(PING)
        importing.set()
        time.sleep(blocked)  # noqa: ASYNC251 (as imports do)
        assert await fleet.ask("a", PING) == ["PONG"]
        assert len(fake.asked) == 1 + (blocked > 0)
        assert await fleet.ask("a", PING) == ["PONG"]
        assert len(fake.asked) == 2 + (blocked > 0)

    with Fake({PING: late}) as fake:
        use(work, at(fake.port))


def test_a_node_that_is_away_is_not_greeted_twice() -> None:
    async def work(fleet: Fleet) -> None:
        await fleet.prefetch(PING)
        greeting = fleet._prefetched["a", (PING,)]
        with pytest.raises(NodeFailed) as failed:
            await fleet.ask("a", PING)
        assert failed.value is greeting.exception()

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    use(work, at(port))


@pytest.mark.parametrize(
    ("takes", "seconds", "looks"),
    [(0.0, 9.0, [0, 1, 2, 3]), (0.0, 1.5, [0, 1, 2]), (3.0, 10.0, [0, 6, 12])],
    ids=["until there is no reason", "until the time is over", "a long look, a long pause"],
)
def test_until_waits_while_there_is_a_reason(takes: float, seconds: float, looks: list[float]) -> None:
    reasons, seen = ["a", "b", "c", None], []

    async def why() -> str | None:
        seen.append(asyncio.get_running_loop().time() - 1000)
        await asyncio.sleep(takes)
        return reasons[len(seen) - 1]

    assert virtual_clock.run(poll_while(why, seconds, pause=1.0)) == reasons[len(looks) - 1]
    assert seen == looks


@pytest.mark.parametrize(
    ("ips", "answered", "announce", "expected"),
    [
        (["192.0.2.1"], "10.0.0.1", None, "192.0.2.1"),  # behind NAT
        (["::1", "127.0.0.1"], "127.0.0.1", None, "127.0.0.1"),  # it may not listen on IPv6
        (["127.0.1.1"], "10.0.0.1", None, "10.0.0.1"),  # the name of this machine in /etc/hosts
        (["127.0.1.1", "192.0.2.1"], "10.0.0.1", None, "192.0.2.1"),
        ([], "10.0.0.1", None, "10.0.0.1"),  # a name that only the nodes know
        (["192.0.2.1"], "10.0.0.1", Announce("redis-1", 7001), "192.0.2.1"),
        ([], "10.0.0.1", Announce("redis-1", 7001), "name-not-resolved"),  # the topology has it
    ],
)
def test_a_node_that_is_announced_under_a_name_is_met_at_an_address(
    monkeypatch: pytest.MonkeyPatch, ips: list[str], answered: str, announce: Announce | None, expected: str
) -> None:
    async def look_up(host: str, port: int) -> tuple[str, ...]:
        assert (host, port) == ("redis-1", 6379)
        if not ips:
            raise socket.gaierror
        return tuple(ips)

    monkeypatch.setattr(resolve, "resolve", look_up)
    topology = Topology((Node("a", "a.test", 6379, announce=announce),))
    resolving = resolve.resolve_announced(topology, {"a": ("redis-1", answered)})
    if expected == "name-not-resolved":
        with pytest.raises(NodeFailed, match="its announced name redis-1 does not"):
            asyncio.run(resolving)
        return
    announced = asyncio.run(resolving).nodes[0].announce
    assert announced.host == expected


REISSUE = "reissue the certificate with IP:10.0.0.1 in subjectAltName"


@pytest.mark.parametrize(
    ("certificate", "ending", "hint"),
    [
        (
            Certificate(b"ca", hostnames=("redis-1", "*.redis.svc"), addresses=frozenset({"10.0.0.9"})),
            ", only for redis-1, *.redis.svc and 10.0.0.9.",
            f"list the node by a name in its certificate, or {REISSUE}, or set tls.server_name to a name "
            "that all nodes' certificates have (your clients must then expect that name too)",
        ),
        pytest.param(Certificate(b"ca", hostnames=("10.0.0.1",)), ".", REISSUE, id="an IP as common name"),
        pytest.param(None, ".", REISSUE, id="not read"),
    ],
)
def test_a_certificate_with_the_wrong_name_shows_its_names(certificate, ending, hint) -> None:
    problem = wrong_name_problem(node("a", host="10.0.0.1"), Tls(), certificate)
    assert problem.message == f"a presents a certificate that is not valid for 10.0.0.1{ending}"
    assert problem.hint == hint


def test_a_wildcard_that_only_seems_to_match_is_explained() -> None:
    certificate = Certificate(b"ca", hostnames=("*.cache",))
    problem = wrong_name_problem(node("a", host="node-1.cache"), Tls(), certificate)
    assert problem.hint == (
        "reissue the certificate with DNS:node-1.cache in subjectAltName. A wildcard needs at least two "
        "labels after it, and matches no name with '_'"
    )


@pytest.mark.parametrize(("accepts", "code"), [(False, "connect-timeout"), (True, "answers-slowly")])
def test_a_node_that_misses_the_end_of_a_look_counts_as_running_only_if_it_has_accepted_a_connection(
    accepts: bool, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The end of the look comes before the connection's own time limit."""

    async def hang(connection: Connection) -> None:
        connection.accepted = accepts
        await asyncio.Event().wait()

    async def look() -> Any:
        fleet = Fleet(Topology(nodes=(at(1),)), lambda node: (None, None))
        return await look_at(fleet, ["a"], until=now() + 1)

    monkeypatch.setattr(Connection, "_connect", hang)
    assert virtual_clock.run(look()).away["a"].code == code


def test_silence_on_an_old_connection_does_not_show_that_a_node_accepts_connections() -> None:
    """A host that loses power closes no connection."""

    async def ask_twice(fleet: Fleet) -> None:
        await fleet.ask("a", PING)
        await fleet.ask("a", ("DBSIZE",), timeout=0.2)

    with Fake({PING: b"+PONG\r\n", ("DBSIZE",): b""}) as fake, pytest.raises(NodeFailed) as failed:
        use(ask_twice, at(fake.port))
    [problem] = failed.value.problems
    assert problem.message == "a answered earlier, but then did not answer within 0.2 s."
    assert "host" in str(problem.hint)


def test_a_callers_timeout_holds_even_while_outages_are_waited_out():
    async def work(fleet):
        fleet.outages.depend_on(["a"])
        with fleet.outages.waiting_out(STALLS_AND_RESETS, lambda problems: None):
            await fleet.ask("a", PING, timeout=0.05)

    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(NodeFailed, match="did not answer"):
        use(work, at(silent.getsockname()[1]))


@pytest.mark.parametrize("turns", range(5))
def test_a_canceled_parallel_request_leaves_no_reply_to_the_next(turns):
    async def work(fleet):
        await fleet.ask_parallel("a", PING)
        request = asyncio.ensure_future(fleet.ask_parallel("a", ("ECHO", "canceled")))
        for _ in range(turns):
            await asyncio.sleep(0)
        request.cancel()
        await asyncio.wait([request])
        return await fleet.ask_parallel("a", ("ECHO", "mine"))

    with Echo({PING: b"+PONG\r\n"}) as echo:
        assert use(work, at(echo.port)) == ["mine"]


def test_a_connection_has_a_descriptor_only_once_it_is_open():
    async def work(fleet):
        request = asyncio.ensure_future(fleet.ask("a", ("ECHO", "x")))
        counts = []
        while not request.done():
            counts.append(len(fleet.descriptors()))
            await asyncio.sleep(0)
        return counts

    with Echo({}) as echo:
        counts = use(work, at(echo.port))
    assert (counts[0], counts[-1]) == (0, 1)


def test_a_connection_that_was_reset_has_no_descriptor():
    def reset(connection):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.sendall(b"+OK\r\n")
        has_reply.wait()
        raise OSError  # the fake then closes the connection

    async def work(fleet):
        await fleet.ask("a", PING)
        [descriptor] = fleet.descriptors()
        has_reply.set()

        async def is_still_open():
            return fleet.descriptors() == [descriptor]

        await poll_while(is_still_open)
        return fleet.descriptors()

    has_reply = threading.Event()
    with Fake({PING: reset}) as fake:
        assert use(work, at(fake.port)) == []
