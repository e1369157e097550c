"""From a topology file to connections: nodes, passwords, and one time limit for all of it."""

from __future__ import annotations

import contextlib
import math
import os
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from clusterboot.commands.process import limit_output
from clusterboot.deadline import Deadline
from clusterboot.errors import Problem, usage_error
from clusterboot.render import words

if TYPE_CHECKING:
    from clusterboot.topology import Credential, Node, Strategy, Topology
    from clusterboot.wire.client import Fleet
    from clusterboot.wire.traffic import OnExchange

T = TypeVar("T")
# What `init` writes, and commands read that get no file.
DEFAULT_FILE = Path("topology.yaml")
# A port at the end, an IP address that lacks one, a URL, of which a Path keeps one slash, or an address of
# CLUSTER NODES with its host name. Anything else with a / is a file.
# Each part ends where the next begins, which keeps the search linear.
_PORT = r"(?:[^/]*[A-Za-z])?[^A-Za-z/:：]*[:：][^A-Za-z/\d]*\d[^A-Za-z/]*"
_ADDRESS = rf"{_PORT}|(\d+\.){{3}}[^A-Za-z/]+|\w{{2,}}:/.*|[^/]*:\d+@\d+,.*"
# Seconds that a helper process runs longer than its command: it also acts if that is stopped (SIGSTOP).
OVERTIME = 10.0
# Seconds for connecting if starting clusterboot took all the time.
_MIN_SECONDS = 0.25
# The connections end before the run: by this share of its time, but not by more seconds than these.
_EARLIER_SHARE, _MAX_EARLIER_SECONDS = 0.1, 3.0


def is_address(word: str) -> bool:
    """Return whether an argument is meant as the address of a node, not as a file."""
    return re.fullmatch(_ADDRESS, word, re.DOTALL) is not None


def names_node(file: Path) -> bool:
    """Return whether the argument for a file is the address of a node."""
    return is_address(str(file)) and not os.path.exists(file)  # noqa: PTH110 - which raises for long names


def name_file(file: Path) -> None:
    """Let hints name the topology file; raises UsageError for an address, which may have a password in it."""
    words.name_file(file)
    if names_node(file):
        message = "this command needs a topology file, and was given the address of a node."
        raise usage_error(message, "name the file; 'clusterboot init' writes one")


def default_file(hint: str = "name the file; 'clusterboot init' writes one") -> Path:
    """Return the file for a command that got none; raises UsageError with `hint` if it is not there."""
    if not DEFAULT_FILE.exists():
        message = f"no topology file is named, and there is no {DEFAULT_FILE} in this folder."
        raise usage_error(message, hint)
    return DEFAULT_FILE


class ConnectOptions(NamedTuple):
    """The flags of all commands that connect to nodes; `timeout` and `wait` are in seconds."""

    timeout: float | None = None
    ask_pass: bool = False
    wait: float = 0.0

    def seconds(self, topology: Topology) -> float:
        """Return the time limit: the one given, else one second per node and at least 60, and `wait`."""
        return self.timeout if self.timeout is not None else max(60.0, len(topology.reached)) + self.wait


class Access(NamedTuple):
    """What a command connects with; `warnings` are about passwords that others can read, and certificates."""

    topology: Topology
    credentials: Mapping[str, Credential]
    deadline: Deadline
    warnings: tuple[Problem, ...] = ()

    def credential(self, node: Node) -> Credential:
        """Return the credential of a node; a node that is known only by its id has that of most nodes."""
        if node.name in self.credentials:
            return self.credentials[node.name]
        names = (member.name for member in self.topology.nodes if member.name in self.credentials)
        return Counter(self.credentials[name] for name in names).most_common(1)[0][0]

    async def ask(self, work: Callable[[Fleet], Awaitable[T]], *, tap: OnExchange | None) -> T:
        """Connect, do `work` in the time that is left, and return its result."""
        async with connected(self, self.deadline.left(), tap=tap) as fleet:
            return await work(fleet)


def read_access(
    file: Path,
    options: ConnectOptions,
    strategy: Strategy | None = None,
    check: Callable[[Topology], object] = lambda topology: None,
) -> Access:
    """Read a topology file and the passwords of its nodes; a `strategy` overrides that of the file.

    `check` raises UsageError for flags that do not fit the topology, before the user is asked for a password.
    """
    from clusterboot.disk.topology_file import read_passwords, security_warnings

    topology, deadline = read_in_time(file, options)
    topology = topology.with_strategy(strategy)
    check(topology)
    typed = _prompt(options, deadline, "set password_env or password_file in the topology")
    credentials = read_passwords(topology, typed, deadline.left)
    return Access(topology, credentials, deadline, security_warnings(topology, file))


def limit_only_standstill(deadline: Deadline) -> None:
    """Let a deadline limit only the time without progress: moving or copying keys may take hours."""
    deadline.bounded = False
    limit_output(lambda: deadline.seconds, results=False)


def access_to(member: Topology, username: str | None, options: ConnectOptions) -> Access:
    """Read the password of the only node of a topology, which options describe."""
    from clusterboot.disk.topology_file import read_passwords

    deadline = Deadline(options.seconds(member))
    limit_output(deadline.left, results=options.timeout is not None)
    typed = _prompt(options, deadline, "use --password-env")
    [(name, (_, password))] = read_passwords(member, typed, deadline.left).items()
    return Access(member, {name: (username, password)}, deadline)


def read_in_time(file: Path, options: ConnectOptions) -> tuple[Topology, Deadline]:
    """Read a topology; return it with the deadline of the command, which also bounds its output.

    Without --timeout it begins after reading: the program that writes the topology may take its time.
    """
    from clusterboot.disk.topology_file import STDIN, read

    name_file(file)
    deadline = Deadline(math.inf if options.timeout is None else options.timeout)
    limit_output(deadline.left, results=options.timeout is not None)
    somebody_types = str(file) == STDIN and sys.stdin.isatty()
    topology = read(file, None if somebody_types else deadline.left())
    deadline.seconds = options.seconds(topology)
    if options.timeout is None or somebody_types:
        deadline.restart()
    return topology, deadline


@contextlib.asynccontextmanager
async def connected(access: Access, seconds: float | None, *, tap: OnExchange | None) -> AsyncIterator[Fleet]:
    """Yield a fleet and close it; `seconds` limit its connects and requests to nodes that do not answer."""
    import asyncio

    # The clock runs while redis-py is imported, which takes seconds on a busy machine.
    clock = asyncio.get_running_loop().time
    start = clock()
    from clusterboot.wire.client import Fleet

    deadline = None
    if seconds is not None:
        # Before the deadline of the run, which can then still name the nodes that did not answer.
        connecting = seconds - min(_EARLIER_SHARE * seconds, _MAX_EARLIER_SECONDS)
        deadline = max(start + connecting, clock() + min(connecting, _MIN_SECONDS))
    fleet = Fleet(access.topology, access.credential, deadline, tap)
    try:
        yield fleet
    finally:
        await fleet.close()


def _prompt(options: ConnectOptions, deadline: Deadline, instead: str) -> str | None:
    """Return the password that --ask-pass lets a user type, and restart the deadline afterwards."""
    if not options.ask_pass:
        return None
    try:
        # Stdin may be the topology, so it is the terminal that counts.
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        raise usage_error("--ask-pass needs a terminal.", f"{instead} instead") from None
    import getpass

    try:
        password = getpass.getpass("Password: ", stream=sys.stderr)
        sys.stderr.flush()  # the end of the line, before stdout has more
    except EOFError:
        password = ""
    if not password:
        raise usage_error("no password was entered.", "enter it at the prompt, or leave out --ask-pass")
    deadline.restart()
    return password
