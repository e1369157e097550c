"""Manages the connections to all nodes in a topology: connects, sends commands, and explains failures.

A failed command is not resent: the main loop first checks the nodes and then decides what to do. The only
exception is a run that copies or compares keys, which asks for that (see `outages`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from copy import copy
from functools import partial
from itertools import chain
from math import inf
from ssl import SSLContext
from typing import Any

from redis.exceptions import RedisError, ResponseError

from clusterboot.base.addresses import is_ip_address, is_unix_socket
from clusterboot.base.causes import Cause
from clusterboot.base.x509 import Certificate
from clusterboot.errors import NodeFailed, Problem, UsageError
from clusterboot.topology import Credential, Node, Tls, Topology
from clusterboot.wire import failures
from clusterboot.wire.ask import ANSWER_SECONDS, PING, Pacing, now, with_distance
from clusterboot.wire.connection import Connection, exchange
from clusterboot.wire.open_files import raise_nofile_limit
from clusterboot.wire.outages import BUSY, OUTAGE_SECONDS, Outages, outlasting_deadline, raise_if_not_run
from clusterboot.wire.pauses import timeout_without_pauses
from clusterboot.wire.raw import RawConnection
from clusterboot.wire.replies import Command, Login, Rejected, Reply, hide_secrets, slow_reply_problem
from clusterboot.wire.resolve import probe_port, resolve
from clusterboot.wire.socket_options import DISCARD_UNSENT, SocketOption, drop_detection, turn_off, turn_on
from clusterboot.wire.tls import answers_without_tls, read_certificate, tls_context
from clusterboot.wire.traffic import OnExchange, Recorder

CONNECT_SECONDS = 3.0
# A server closes a connection as idle only after at least this many seconds (see `_drop_if_closed`).
_MIN_IDLE_SECONDS = 1.0
# The time limit for testing whether a node still listens after it has closed a connection.
_PROBE_SECONDS = 0.3
# The time limit for testing whether a node answers without TLS. It allows for a distant node.
_PLAINTEXT_PROBE_SECONDS = 1.0
# If even a node's fastest reply took longer than this, the node is busy rather than far away.
_MAX_DISTANCE_SECONDS = 0.5
# A node gets this long to answer even if the deadline has passed.
_MIN_TIMEOUT_SECONDS = 0.05
# `prefetch` waits at most this many seconds for its replies. That is long enough for nearby nodes.
_PREFETCH_SECONDS = 0.05
# The number of connections that `ask_parallel` uses.
_POOL_SIZE = 16
# Allow this many extra open files per node. They cover raw connections and the files that store their data.
_RAW_FILES_PER_NODE = 6


class _Link:
    """The connection to one node. Only one task uses it at a time."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.lock = asyncio.Lock()
        self.connection: Connection | None = None
        self.attempt: Connection | None = None  # the last attempt to connect, even if it was dropped
        self.ip = ""  # a numeric address or a Unix socket's path; empty until the first attempt to connect
        self.addresses: Sequence[str] = ()  # see `Fleet.addresses`
        self.password = ""  # empty if the node has no password
        self.answered = False  # whether the node has ever replied
        self.asked_at = 0.0  # the loop time of the last request
        self.longest_silence = 0.0  # see `Fleet.silent_seconds`
        self.fastest_reply = inf  # in seconds, without the time to connect
        self.parallel_lock = asyncio.Lock()  # held while `ask_parallel` uses the node's extra links

    @property
    def connected(self) -> bool:
        return self.connection is not None and not self.connection.closed

    @property
    def reached(self) -> bool:
        """Whether the node's host accepted the last attempt to connect."""
        return self.attempt is not None and (self.attempt.accepted or self.attempt.handshake_begun)

    def sibling(self) -> _Link:
        """Return another link to the same server."""
        link = _Link(self.node)
        link.ip = self.ip
        link.addresses = self.addresses
        link.answered = self.answered
        link.fastest_reply = self.fastest_reply
        return link

    def drop(self) -> None:
        connection = self.connection
        self.connection = None
        if connection is not None:
            connection.abort()


class Fleet:
    """The connections to a topology's nodes: one persistent connection each, plus more for `ask_parallel`."""

    def __init__(
        self,
        topology: Topology,
        credential: Callable[[Node], Credential],
        deadline: float | None = None,
        on_exchange: OnExchange | None = None,
    ) -> None:
        """Take the topology and a function that returns a node's username and password.

        A node must give its first reply by `deadline` (loop time). That way, even a run shorter than
        CONNECT_SECONDS can name the nodes that did not answer. `on_exchange` is called with each command and
        its reply.

        Raises UsageError if a `tls` file cannot be used. Raises NodeFailed if the open file limit is too low.
        """
        raise_nofile_limit(len(topology.all_nodes))
        self.tls = topology.tls
        # All connections share one context, because reading the certificates takes longer than a handshake.
        self.tls_context = None if topology.tls is None else tls_context(topology.tls)
        self._unverified_context: SSLContext | None = None  # made when it is first needed
        self._credential = credential
        self._deadline = deadline
        self._on_exchange = on_exchange
        self._links = {node.name: _Link(node) for node in topology.all_nodes}
        self._pools: dict[str, list[_Link]] = {}
        self._prefetched: dict[tuple[str, tuple[Command, ...]], asyncio.Task[list[Reply]]] = {}
        self.peer_cache: dict[tuple[str, ...], Any] = {}
        self.outages = Outages()

    @property
    def distance(self) -> float:
        """The round-trip time to the farthest node that has answered, in seconds."""
        round_trips = [link.fastest_reply for link in self._links.values() if link.answered]
        return min(max(round_trips, default=0.0), _MAX_DISTANCE_SECONDS)

    def add(self, node: Node) -> None:
        """Add a node that is not in the topology. The fleet's `credential` function also supplies its login.

        Does nothing if the name is already known. Raises NodeFailed if the open file limit is too low.
        """
        if node.name not in self._links:
            raise_nofile_limit(len(self._links) + 1)
            self._links[node.name] = _Link(node)

    @contextmanager
    def separate_connections(self) -> Iterator[Fleet]:
        """Yield a fleet with separate connections to the same nodes, and close them when the block ends."""
        fleet = copy(self)
        fleet._links = {name: link.sibling() for name, link in self._links.items()}
        fleet._pools = {}
        fleet._prefetched = {}
        try:
            yield fleet
        finally:
            fleet._drop_all_links()

    @contextmanager
    def without_login(self) -> Iterator[Fleet]:
        """Like `separate_connections`, but the connections do not log in."""
        with self.separate_connections() as fleet:
            fleet._credential = lambda node: (None, None)
            yield fleet

    @asynccontextmanager
    async def raw(self, name: str) -> AsyncIterator[RawConnection]:
        """Yield a separate connection to a node for raw bytes, and close it when the block ends."""
        raise_nofile_limit(len(self._links) * (1 + _RAW_FILES_PER_NODE))
        link = self._links[name].sibling()
        recorder = None
        if self._on_exchange is not None:
            # This recorder logs only the attempt to connect. `RawConnection` logs its own commands.
            recorder = Recorder(self._on_exchange, node=name, commands=(), clock=now)
        async with self._drop_on_failure(link, recorder):
            connection = await self._connect(link, recorder)
        try:
            yield RawConnection(
                streams=connection.streams,
                node=name,
                user=connection.user,
                explain=partial(self._explain, link=link),
                on_exchange=self._on_exchange,
            )
        finally:
            link.drop()

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the open connections, except the extra ones of `ask_parallel`."""
        connections = [link.connection for link in self._links.values() if link.connection]
        return [connection.descriptor for connection in connections if connection.is_open]

    def node(self, name: str) -> Node:
        """Return the node that has this name."""
        return self._links[name].node

    def ip(self, name: str) -> str:
        """Return the numeric address at which the node answered.

        If the last attempt to connect failed, this is the address that was tried last. Before the first
        attempt, it is "".
        """
        return self._links[name].ip

    def addresses(self, name: str) -> Sequence[str]:
        """Return all numeric addresses of the node's host from the last lookup that worked, if any."""
        return self._links[name].addresses

    def timeout_problem(self, name: str, seconds: float) -> Problem:
        """Return the problem for a node whose queries the caller has canceled after `seconds`."""
        link = self._links[name]
        if link.reached:
            return slow_reply_problem(name)
        return failures.connect_timeout_problem(link.node, link.ip, seconds)

    def silent_seconds(self, name: str) -> float:
        """Return the longest time that a request has gone unanswered since the node's last reply.

        The time to connect does not count, because connecting is also work for this machine.
        """
        return self._links[name].longest_silence

    def use_address(self, name: str, ip: str) -> None:
        """Close the connection to a node that has answered, and try `ip` first among its host's addresses."""
        link = self._links[name]
        link.drop()
        link.ip = ip

    def certificates(self, name: str) -> list[Certificate]:
        """Return the TLS certificates of a connected node: its own, then those of its CAs."""
        connection = self._links[name].connection
        return connection.certificates if connection else []

    async def prefetch(self, *commands: Command) -> None:
        """Send `commands` to all nodes in advance. The first `ask` for the same commands gets the replies.

        The nodes can then prepare their replies while this process imports the modules that will use those
        replies.
        """
        for name, link in self._links.items():
            task = asyncio.ensure_future(self._ask(link, commands, ANSWER_SECONDS, pacing=None))
            task.add_done_callback(_mark_error_as_seen)
            self._prefetched[name, commands] = task
        await asyncio.wait(self._prefetched.values(), timeout=_PREFETCH_SECONDS)

    async def ask(
        self, name: str, *commands: Command, timeout: float | None = None, pacing: Pacing | None = None
    ) -> list[Reply]:
        """Send `commands` to a node in one pipeline and return one reply per command.

        `timeout` is in seconds and applies to each reply, not to the whole pipeline. On a busy machine,
        reading thousands of replies can take longer than `timeout`. A caller that gives none leaves the limit
        to the run: ANSWER_SECONDS, or as long as `outages` waits for this node.

        Connects first if necessary, and each step of that may take CONNECT_SECONDS. A `Login` in a command
        becomes AUTH with the named node's credentials. Error replies are `Rejected` values. Raises NodeFailed
        if the node is unreachable, rejects the credentials or does not answer in time. The next `ask` then
        reconnects.
        """
        prefetched = self._prefetched.pop((name, commands), None)
        if prefetched is None:
            return await self._ask_node(name, commands, timeout, pacing)
        was_running = not prefetched.done()
        await asyncio.wait([prefetched], timeout=_PREFETCH_SECONDS)
        failed_just_now = was_running and prefetched.done() and prefetched.exception() is not None
        if failed_just_now:
            # Ask again. The prefetch may have timed out only because this process was busy importing modules.
            return await self._ask_node(name, commands, timeout, pacing)
        return await prefetched

    async def ask_raw(
        self, name: str, *commands: Command, timeout: float | None = None, pacing: Pacing | None = None
    ) -> list[Reply]:
        """Like `ask`, but faster, for commands or replies that name thousands of keys or slots.

        It uses the same socket, with `raw_codec` in place of redis-py's encoder and parser.
        """
        return await self._ask_node(name, commands, timeout, pacing, raw=True)

    async def _ask_node(
        self,
        name: str,
        commands: tuple[Command, ...],
        timeout: float | None,
        pacing: Pacing | None,
        *,
        raw: bool = False,
    ) -> list[Reply]:
        """Run commands over a node's main link. Without a `timeout`, an outage may be waited out."""
        ask = partial(self._ask, self._links[name], commands, pacing=pacing, raw=raw)
        if timeout is not None:
            return await ask(timeout)
        if not self.outages.waits_out(name, Cause.SILENT):
            return await ask(ANSWER_SECONDS)
        options = drop_detection() if self.outages.waits_out(name, Cause.HUNG_UP) else ()

        async def attempt() -> list[Reply]:
            replies = await ask(OUTAGE_SECONDS, options=options)
            raise_if_not_run(name, replies, BUSY)
            return replies

        with outlasting_deadline():
            return await self.outages.outlast(name, attempt)

    async def ask_or_withdraw(self, name: str, command: Command) -> Reply:
        """Like `ask`, but for a command that does harm if it arrives after the caller has given up.

        The kernel then stops resending it. It may still run, if the node or a proxy has already received it.
        """
        link = self._links[name]
        [reply] = await self._ask(link, (command,), ANSWER_SECONDS, pacing=None, options=DISCARD_UNSENT)
        return reply

    async def ask_parallel(
        self, name: str, *commands: Command, timeout: float = ANSWER_SECONDS
    ) -> list[Reply]:
        """Like `ask`, but over several connections in parallel, for commands that block their client.

        Valkey replies to some commands only after its replicas have acknowledged them. Commands that reach a
        replica together are acknowledged immediately. A command that arrives later waits 40 ms, until TCP has
        acknowledged the replica's previous reply. So this method writes to all connections in one go.
        """
        if name not in self._pools:
            pool_count = len(self._pools) + 1  # including the new pool
            raise_nofile_limit(len(self._links) + pool_count * _POOL_SIZE)
            self._pools[name] = [self._links[name].sibling() for _ in range(_POOL_SIZE)]
        # Deal the commands out to the links in turn, like cards.
        link_count = min(_POOL_SIZE, len(commands))
        links = self._pools[name][:link_count]
        parts = [commands[start::_POOL_SIZE] for start in range(link_count)]
        async with self._links[name].parallel_lock:
            all_connected = await self._connect_all(links, timeout)
            if not all_connected:  # fall back to the node's main connection
                return await self.ask(name, *commands, timeout=timeout)
            pairs = list(zip(links, parts, strict=True))
            try:
                await _send_together(pairs)
                requests = [self._ask(link, part, timeout, pacing=None, sent=True) for link, part in pairs]
                results = await asyncio.gather(*requests, return_exceptions=True)
            except asyncio.CancelledError:
                for link in links:
                    link.drop()  # or the next request would get the unread replies
                raise
        replies_by_link: list[list[Reply]] = []
        for result in results:
            if isinstance(result, BaseException):
                raise result
            replies_by_link.append(result)
        # Put the replies in the order of `commands`. The remainder of the division selects the link, and the
        # quotient selects the reply on that link.
        return [replies_by_link[index % _POOL_SIZE][index // _POOL_SIZE] for index in range(len(commands))]

    async def _connect_all(self, links: list[_Link], timeout: float) -> bool:
        """Send PING over each link that is not connected, and return whether all of them answer."""
        pings = [self._ask(link, (PING,), timeout, pacing=None) for link in links if not link.connected]
        answers = await asyncio.gather(*pings, return_exceptions=True)
        return all(answer == ["PONG"] for answer in answers)

    async def _ask(
        self,
        link: _Link,
        commands: tuple[Command, ...],
        timeout: float,
        pacing: Pacing | None,
        *,
        sent: bool = False,
        raw: bool = False,
        options: Sequence[SocketOption] = (),
    ) -> list[Reply]:
        """Run commands over one link. `sent` means that the caller has already written the commands.

        `options` apply until all replies have arrived. After a failure, the connection is closed with them.
        """
        name = link.node.name
        recorder = None
        if self._on_exchange is not None:
            recorder = Recorder(self._on_exchange, node=name, commands=commands, clock=now)
        async with link.lock, self._drop_on_failure(link, recorder):
            if not sent:
                await self._drop_if_closed(link)
            connection = link.connection
            # An open connection does not show that the host is still up, because a dead host closes nothing.
            explain_timeout = failures.stopped_answering_problem
            if connection is None:
                connection = await self._connect(link, recorder)
                explain_timeout = failures.no_reply_problem
            timeout = self._cap_timeout(timeout, link)
            # Record the time before the exchange, not after it. While this process is still reading thousands
            # of replies, the server may already close the connection as idle (see its `timeout` setting).
            link.asked_at = now()
            secrets = {link.password}
            words = chain.from_iterable(commands)
            # There may be millions of words, so this test runs no Python code per word.
            has_login = Login in map(type, words)
            if has_login:  # the passwords that are filled in are also added to `secrets`
                commands = tuple(self._fill_in_login(command, secrets) for command in commands)
            _, writer = connection.streams
            turn_on(writer, options)
            try:
                async with timeout_without_pauses(timeout, latest=self._deadline_of(link)) as limit:

                    def extend_timeout() -> None:
                        limit.reschedule(now() + timeout)

                    replies = await exchange(
                        connection,
                        node=name,
                        commands=commands,
                        secrets=secrets,
                        pacing=pacing,
                        on_progress=extend_timeout,
                        recorder=recorder,
                        sent=sent,
                        raw=raw,
                    )
            except TimeoutError as timed_out:
                if timed_out.errno:  # the kernel has given up on the connection, before `timeout`
                    raise
                raise NodeFailed(explain_timeout(link.node, timeout)) from timed_out
            finally:
                link.longest_silence = max(link.longest_silence, now() - link.asked_at)
            turn_off(writer, options)
            link.longest_silence = 0.0
            link.answered = True
            link.fastest_reply = min(link.fastest_reply, now() - link.asked_at)
            return replies

    async def _drop_if_closed(self, link: _Link) -> None:
        """Drop a connection that the server closed for being idle, so that the caller reconnects.

        A closed connection counts as idle only if the last request was at least 1 s ago (the shortest
        `timeout` that a server can have), and the port still accepts connections. Any other closed connection
        stays in `link` on purpose, so that the next command fails and `_explain` reports that the node went
        down.
        """
        if now() - link.asked_at < _MIN_IDLE_SECONDS:
            return
        if link.connected:
            # A busy event loop needs two iterations to notice that the connection is closed.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        closed_by_server = link.connection is not None and link.connection.closed
        if not closed_by_server:
            return
        port_state = await probe_port(link.ip, link.node.port, with_distance(self, _PROBE_SECONDS))
        if port_state == "open":
            link.drop()

    async def close(self) -> None:
        """Drop every connection. Never waits and never raises."""
        for prefetched in self._prefetched.values():
            prefetched.cancel()
        self._drop_all_links()

    def _drop_all_links(self) -> None:
        for link in self._links.values():
            link.drop()
        for pool in self._pools.values():
            for link in pool:
                link.drop()

    @asynccontextmanager
    async def _drop_on_failure(self, link: _Link, recorder: Recorder | None = None) -> AsyncIterator[None]:
        """Drop the connection on any failure, and turn redis-py and network errors into NodeFailed."""
        # The blocks are nested so that the outer handler also gets the NodeFailed that the inner one raises.
        try:
            try:
                yield
            except (RedisError, OSError, ValueError) as error:
                problem = await self._explain(error, link)
                raise NodeFailed(problem) from error
        except BaseException as failure:
            if recorder is not None:
                recorder.on_failure(failure)
            link.drop()
            raise

    async def _connect(self, link: _Link, recorder: Recorder | None) -> Connection:
        """Try each address of the node's host in turn. The addresses share CONNECT_SECONDS.

        If the node has answered before, the address that was used last comes first. The other addresses of
        the hostname may belong to other servers.
        """
        node = link.node
        link.attempt = None
        username, password = self._credential(node)
        link.password = password or ""
        if recorder is not None:
            log_words = self._connect_log_words(node, username=username, password=password)
            recorder.on_connect(*log_words)
        addresses = await self._addresses_of(link)
        link.addresses = addresses
        total_seconds = self._cap_timeout(CONNECT_SECONDS, link)
        if link.answered:
            last_used = [ip for ip in addresses if ip == link.ip]
            others = [ip for ip in addresses if ip != link.ip]
            addresses = last_used + others
        problem_by_ip: dict[str, Problem] = {}
        seconds_left = total_seconds
        for index, ip in enumerate(addresses):
            link.ip = ip
            start = now()
            untried_count = len(addresses) - index
            attempt_seconds = self._cap_timeout(seconds_left / untried_count, link)
            tls = self._tls_arguments(node)
            connection = Connection(ip=ip, port=node.port, username=username, password=password, tls=tls)
            try:
                # Pass no recorder here. The caller logs a failure only if all addresses have failed.
                async with self._drop_on_failure(link):
                    link.connection = connection
                    link.attempt = connection
                    await self._open(
                        connection, link, attempt_seconds=attempt_seconds, total_seconds=total_seconds
                    )
                if recorder is not None:
                    recorder.on_reply(ip)
                return connection
            except NodeFailed as error:
                problem_by_ip[ip] = error.problems[0]
            elapsed = now() - start
            # Subtract no more than the attempt's limit, because this process may have been suspended.
            seconds_left -= min(elapsed, attempt_seconds)
        raise NodeFailed(failures.all_addresses_problem(node, problem_by_ip))

    def _connect_log_words(self, node: Node, username: str | None, password: str | None) -> list[str]:
        """Return the words that describe a new connection in the log. The password is hidden."""
        words = [node.address]
        if self.tls:
            words.append("TLS")
        if password:
            words.append("AUTH")
            if username:
                words.append(username)
            words.append("(hidden)")
        return words

    async def _addresses_of(self, link: _Link) -> Sequence[str]:
        """Return the numeric addresses of the node's host, or the path of its Unix socket."""
        node = link.node
        try:
            seconds = self._cap_timeout(CONNECT_SECONDS, link)
            async with timeout_without_pauses(seconds, latest=self._deadline_of(link)):
                if is_ip_address(node.host) or is_unix_socket(node.host):
                    return (node.host,)
                return await resolve(node.host, node.port)
        except TimeoutError as timed_out:
            raise NodeFailed(failures.dns_timeout_problem(node)) from timed_out

    async def _open(
        self, connection: Connection, link: _Link, attempt_seconds: float, total_seconds: float
    ) -> None:
        """Connect to one address. TCP, TLS and the login each get `attempt_seconds`.

        The message for a timeout shows `total_seconds`, which is the limit for all addresses together.
        """
        node = link.node
        try:
            async with timeout_without_pauses(attempt_seconds, latest=self._deadline_of(link)) as limit:

                def extend_timeout() -> None:
                    limit.reschedule(now() + self._cap_timeout(attempt_seconds, link))

                await connection.open(on_step=extend_timeout)
        except TimeoutError as timed_out:
            # Even a suspended server seems to accept connections, because the kernel accepts them.
            if connection.accepted:
                raise NodeFailed(failures.no_reply_problem(node, total_seconds)) from timed_out
            if connection.handshake_begun:
                raise NodeFailed(await self._explain_no_handshake(link, total_seconds)) from timed_out
            raise NodeFailed(failures.connect_timeout_problem(node, link.ip, total_seconds)) from timed_out
        except ResponseError as error:
            # Do not chain the exception, because a server without AUTH echoes the password in its error.
            text = hide_secrets([link.password], str(error))
            reply = Rejected(text, command="AUTH")
            raise NodeFailed(failures.login_problem(reply, node, link.password)) from None

    async def _explain_no_handshake(self, link: _Link, seconds: float) -> Problem:
        """Explain a TLS handshake that got no answer within `seconds`.

        A server without TLS mistakes the handshake for the start of a command, and waits for the rest. So
        only a real command tells it from a slow or stopped server with TLS.
        """
        if not link.answered:
            probe_seconds = max(_PROBE_SECONDS, self._cap_timeout(_PLAINTEXT_PROBE_SECONDS, link))
            if await answers_without_tls(link.ip, link.node.port, probe_seconds):
                return failures.no_tls_problem(link.node)
        return failures.tls_timeout_problem(link.node, link.ip, seconds)

    def _fill_in_login(self, command: Command, secrets: set[str]) -> Command:
        """Return a command with its `Login` filled in, and add the password to `secrets`."""
        for index, word in enumerate(command):
            if isinstance(word, Login):
                target = self._links[word].node  # the text of a Login is a node's name
                username, password = self._credential(target)
                login: Command = ()
                if password:
                    secrets.add(password)
                    login = ("AUTH2", username, password) if username else ("AUTH", password)
                return command[:index] + login + command[index + 1 :]
        return command

    def _tls_arguments(self, node: Node) -> dict[str, Any]:
        if self.tls_context is None or self.tls is None:
            return {}
        # The connection goes to a numeric address, but the certificate is checked against the name.
        return {"ssl": self.tls_context, "server_hostname": self.tls.server_name or node.host}

    async def _explain(self, error: Exception, link: _Link) -> Problem:
        """Explain an error on `link`. For a wrong name or a hang-up, connect once more to learn more."""
        if self.tls and failures.is_wrong_name(error):
            certificate = await self._read_rejected_certificate(link, self.tls)
            return failures.wrong_name_problem(link.node, self.tls, certificate)
        problem = failures.explain_failure(error, link.node, link.ip, self.tls)
        if problem.cause is not Cause.HUNG_UP or is_unix_socket(link.ip):
            return problem
        port_state = await probe_port(link.ip, link.node.port, with_distance(self, _PROBE_SECONDS))
        if port_state == "refused":
            return failures.server_died_problem(link.node, link.ip)
        was_accepted = link.connection is not None and link.connection.accepted
        closed_before_first_reply = was_accepted and not link.answered
        if self.tls and closed_before_first_reply:
            return failures.hung_up_after_handshake_problem(link.node, self.tls.cert)
        return failures.hung_up_problem(link.node, link.ip, answered=link.answered)

    async def _read_rejected_certificate(self, link: _Link, tls: Tls) -> Certificate | None:
        """Return a node's certificate, or None. A failed handshake does not reveal it, so this makes another.

        That handshake verifies nothing. It is safe because nothing is sent after it, not even the password.
        """
        with suppress(TimeoutError, UsageError):  # the user may be replacing the TLS files right now
            if self._unverified_context is None:
                self._unverified_context = tls_context(tls._replace(verify=False))
            # A proxy may choose the certificate by the name that the client asks for.
            server_name = tls.server_name or link.node.host
            async with asyncio.timeout(self._cap_timeout(CONNECT_SECONDS, link)):
                return await read_certificate(self._unverified_context, link.ip, link.node.port, server_name)
        return None

    def _cap_timeout(self, seconds: float, link: _Link) -> float:
        """Return `seconds`, or less if the deadline for the node's first reply comes sooner."""
        until_deadline = max(_MIN_TIMEOUT_SECONDS, self._deadline_of(link) - now())
        return min(seconds, until_deadline)

    def _deadline_of(self, link: _Link) -> float:
        """Return the loop time by which a node must answer. The deadline applies only to its first reply."""
        if link.answered or self._deadline is None:
            return inf
        return self._deadline


async def _send_together(pairs: Sequence[tuple[_Link, Sequence[Command]]]) -> None:
    """Write each link's commands. They are all packed first, so that nothing delays the writes."""
    writes = [(link.connection, link.connection.pack(part)) for link, part in pairs if link.connection]
    for connection, packed in writes:
        with suppress(RedisError, OSError):  # reading the replies fails too, and explains why
            await connection.send(packed)


def _mark_error_as_seen(task: asyncio.Task[list[Reply]]) -> None:
    """Keep asyncio from logging the error of a prefetch that nobody awaits.

    If `ask` does await the prefetch, it handles the error.
    """
    if not task.cancelled():
        task.exception()
