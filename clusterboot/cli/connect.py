"""Turns a topology file into connections: nodes, passwords, and one time limit that covers everything."""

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

from clusterboot.base.command_lines import HEAL
from clusterboot.base.deadline import Deadline
from clusterboot.cli.process import set_output_timeout
from clusterboot.errors import Exit, Problem, usage_error
from clusterboot.render import words

if TYPE_CHECKING:
    from clusterboot.core.control.helper_client import HelperClient
    from clusterboot.disk.log import LogFile
    from clusterboot.topology import Credential, Node, Strategy, Topology
    from clusterboot.wire.client import Fleet
    from clusterboot.wire.traffic import OnExchange

T = TypeVar("T")
# The file that `init` writes and other commands read when no file is given.
DEFAULT_FILE = Path("topology.yaml")
# These arguments count as addresses:
#   - anything that ends in a port
#   - an IP address without a port
#   - user:password@host
#   - a URL (Path keeps only one of its two slashes)
#   - an address from CLUSTER NODES that includes a hostname
#   - an address followed by a client's options, which may include a password
# Anything else that contains a / is a file. Adjacent parts of the pattern do not overlap, so matching takes
# linear time.
_PORT = r"(?:[^/]*[A-Za-z])?[^A-Za-z/:：]*[:：][^A-Za-z/\d]*\d[^A-Za-z/]*"
# An exception, because a password may contain a /.
_WITH_LOGIN = r".*@[\w.-]+:\d+|[^/:]*:[^@]*@.*(?<!\.yaml)(?<!\.yml)"
_ADDRESS = rf"{_PORT}|{_WITH_LOGIN}|(\d+\.){{3}}[^A-Za-z/]+|\w{{2,}}:/.*|[^/]*:\d+@\d+,.*|[^/]*:\d+[\s,?].*"
# The helper process (`control/helper`) reverts node settings if a command is killed. It also steps in this
# many seconds after the command's time limit, in case the command is suspended (SIGSTOP).
_HELPER_GRACE_SECONDS = 10.0
# Seconds allowed for connecting if clusterboot's startup used up all the time.
_MIN_CONNECT_SECONDS = 0.25
# Connections time out earlier than the run: by `_MARGIN_SHARE` of the run's time, but by no more than
# `_MAX_MARGIN_SECONDS`.
_MARGIN_SHARE, _MAX_MARGIN_SECONDS = 0.1, 3.0


def is_address(word: str) -> bool:
    """Return whether an argument is meant as a node address rather than a file."""
    return re.fullmatch(_ADDRESS, word, re.DOTALL) is not None


def is_node_address(file: Path) -> bool:
    """Return whether an argument that should be a file is a node address."""
    return is_address(str(file)) and not os.path.exists(file)  # noqa: PTH110 - Path raises for long names


def set_hint_file(file: Path) -> None:
    """Set the topology file to show in hints.

    Raises UsageError if `file` is an address. The error does not quote it, because it may contain a password.
    """
    words.set_hint_file(file)
    if is_node_address(file):
        message = "this command needs a topology file, not a node address."
        raise usage_error(message, "name a topology file; 'clusterboot init' writes one")


def default_file(hint: str = "name a topology file; 'clusterboot init' writes one") -> Path:
    """Return the default topology file. Raises UsageError with `hint` if it does not exist."""
    if not DEFAULT_FILE.exists():
        message = f"no topology file was given, and there is no {DEFAULT_FILE} in this directory."
        in_run = "CLUSTERBOOT_TOPOLOGY" in os.environ
        raise usage_error(
            message, "for the cluster of 'run', add \"$CLUSTERBOOT_TOPOLOGY\"" if in_run else hint
        )
    return DEFAULT_FILE


def note_default_file(note: Callable[[str], None], file: Path, topology: Topology) -> None:
    """Name the cluster if `file` came from `default_file`, because the working directory chose it."""
    if file is DEFAULT_FILE:  # a path that the user typed may be equal, but is another object
        first, *others = topology.nodes
        nodes = first.address + (f" and {len(others)} more" if others else "")
        cluster = f"cluster {topology.name}" if topology.name else "the cluster"
        note(words.sanitize(f"using {file}: {cluster} at {nodes}", words.MAX_MESSAGE))


class ConnectOptions(NamedTuple):
    """The options shared by all commands that connect to nodes; `timeout` and `wait` are in seconds."""

    timeout: float | None = None
    ask_pass: bool = False
    wait: float = 0.0

    def time_limit(self, topology: Topology) -> float:
        """Return the time limit: `timeout` if given, or one second per node (at least 60) plus `wait`."""
        return self.timeout if self.timeout is not None else max(60.0, len(topology.all_nodes)) + self.wait


class Access(NamedTuple):
    """Everything a command needs to connect. `warnings` concern exposed passwords and certificates."""

    topology: Topology
    credentials: Mapping[str, Credential]
    deadline: Deadline
    warnings: tuple[Problem, ...] = ()
    file: Path | None = None

    @property
    def needs_healing(self) -> bool:
        """Whether this is a test cluster with a server that only `fault heal` should bring back."""
        from clusterboot.local.own_servers import needs_healing

        return self.file is not None and needs_healing(self.file, self.topology, self.credentials)

    def with_heal_advice(self, problems: tuple[Problem, ...]) -> tuple[Problem, ...]:
        """Return `problems`. If a fault has caused them, their only advice is to heal the cluster."""
        if not any(problem.exit is Exit.NODE for problem in problems) or not self.needs_healing:
            return problems
        return tuple(problem.with_hint(f"run '{HEAL}'", commands=(HEAL,)) for problem in problems)

    def credential(self, node: Node) -> Credential:
        """Return a node's credential. A node known only by its ID gets the most common one."""
        if node.name in self.credentials:
            return self.credentials[node.name]
        names = (member.name for member in self.topology.nodes if member.name in self.credentials)
        return Counter(self.credentials[name] for name in names).most_common(1)[0][0]

    def helper(self, time_limit: float, log: LogFile | None, *, heartbeats: bool = False) -> HelperClient:
        """Return the client of the helper process for a command with this time limit."""
        from clusterboot.core.control.helper_client import HelperClient

        seconds = time_limit + _HELPER_GRACE_SECONDS
        return HelperClient(self.topology, self.credentials, seconds, heartbeats=heartbeats, on_exchange=log)

    async def with_fleet(self, work: Callable[[Fleet], Awaitable[T]], *, on_exchange: OnExchange | None) -> T:
        """Connect, run `work` in the remaining time, and return its result."""
        async with open_fleet(self, self.deadline.remaining(), on_exchange=on_exchange) as fleet:
            return await work(fleet)


def load_access(
    file: Path,
    options: ConnectOptions,
    strategy: Strategy | None = None,
    check: Callable[[Topology], object] = lambda topology: None,
) -> Access:
    """Read a topology file and its nodes' passwords. A `strategy` overrides the one in the file.

    `check` runs before the password prompt, and raises UsageError if an option conflicts with the topology.
    """
    from clusterboot.disk.topology_file import read_passwords, security_warnings

    topology, deadline = read_with_deadline(file, options)
    topology = topology.with_strategy(strategy)
    check(topology)
    typed = _prompt_password(options, deadline, "set password_env or password_file in the topology")
    credentials = read_passwords(topology, typed, deadline.remaining)
    return Access(topology, credentials, deadline, security_warnings(topology, file), file)


def limit_only_stalls(deadline: Deadline) -> None:
    """Make a deadline limit only the time without progress, because moving or copying keys may take hours."""
    deadline.bounded = False
    set_output_timeout(lambda: deadline.seconds, results=False)


def read_node_access(member: Topology, username: str | None, options: ConnectOptions) -> Access:
    """Read the password for a single-node topology that was built from command-line options."""
    from clusterboot.disk.topology_file import read_passwords

    deadline = Deadline(options.time_limit(member))
    set_output_timeout(deadline.remaining, results=options.timeout is not None)
    typed = _prompt_password(options, deadline, "use --password-env")
    [(name, (_, password))] = read_passwords(member, typed, deadline.remaining).items()
    return Access(member, {name: (username, password)}, deadline)


def read_with_deadline(file: Path, options: ConnectOptions) -> tuple[Topology, Deadline]:
    """Read a topology, and return it with the command's deadline, which also limits writing the output.

    Without --timeout, the clock starts after reading, because the topology may come from a slow program.
    """
    from clusterboot.disk.topology_file import STDIN, read

    set_hint_file(file)
    deadline = Deadline(math.inf if options.timeout is None else options.timeout)
    set_output_timeout(deadline.remaining, results=options.timeout is not None)
    interactive = str(file) == STDIN and sys.stdin.isatty()
    topology = read(file, None if interactive else deadline.remaining())
    deadline.seconds = options.time_limit(topology)
    if options.timeout is None or interactive:
        deadline.restart()
    return topology, deadline


@contextlib.asynccontextmanager
async def open_fleet(
    access: Access, seconds: float | None, on_exchange: OnExchange | None
) -> AsyncIterator[Fleet]:
    """Yield a `Fleet` (the connections to all nodes), then close it.

    `seconds` limits the time spent on connecting and on waiting for nodes that do not answer.
    """
    import asyncio

    # The clock runs while redis-py is imported, which takes seconds on a busy machine.
    clock = asyncio.get_running_loop().time
    start = clock()
    from clusterboot.wire.client import Fleet

    deadline = None
    if seconds is not None:
        # Expire before the run's deadline, so that the run can still name the nodes that did not answer.
        connecting = seconds - min(_MARGIN_SHARE * seconds, _MAX_MARGIN_SECONDS)
        deadline = max(start + connecting, clock() + min(connecting, _MIN_CONNECT_SECONDS))
    fleet = Fleet(access.topology, access.credential, deadline, on_exchange)
    try:
        yield fleet
    finally:
        await fleet.close()


def _prompt_password(options: ConnectOptions, deadline: Deadline, alternative: str) -> str | None:
    """Prompt for a password if --ask-pass was given, and restart the deadline afterward."""
    if not options.ask_pass:
        return None
    try:
        # Check /dev/tty rather than stdin, because the topology may be piped to stdin.
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        raise usage_error("--ask-pass needs a terminal.", f"{alternative} instead") from None
    import getpass

    try:
        password = getpass.getpass("Password: ", stream=sys.stderr)
        sys.stderr.flush()  # finish the line before anything is written to stdout
    except EOFError:
        password = ""
    if not password:
        raise usage_error("no password was entered.", "enter it at the prompt, or omit --ask-pass")
    deadline.restart()
    return password
