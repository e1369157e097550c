"""Adds to `runner/access` what a command line needs: a default file, a password prompt, output timeouts."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from clusterboot.base.deadline import Deadline
from clusterboot.cli.process import set_output_timeout
from clusterboot.errors import usage_error
from clusterboot.render import words
from clusterboot.runner import access as runner
from clusterboot.runner.access import Access, TimeLimits
from clusterboot.runner.file_or_address import refuse_address

if TYPE_CHECKING:
    from clusterboot.topology import Strategy, Topology

# When no file is given, `init` writes this file, and the other commands read it.
DEFAULT_FILE = Path("topology.yaml")


def set_hint_file(file: Path) -> None:
    """Set the topology file to show in hints. Raises UsageError if `file` is an address.

    The functions below call `words.set_hint_file` directly, because `runner` refuses an address for them.
    """
    words.set_hint_file(file)
    refuse_address(file)


def default_file(hint: str = "name a topology file; 'clusterboot init' writes one") -> Path:
    """Return the default topology file. Raises UsageError if it does not exist.

    The error has `hint`, except inside `clusterboot run`, where it points to that run's topology file.
    """
    if DEFAULT_FILE.exists():
        return DEFAULT_FILE
    message = f"no topology file was given, and there is no {DEFAULT_FILE} in this directory."
    if "CLUSTERBOOT_TOPOLOGY" in os.environ:
        raise usage_error(message, "for the cluster of 'run', add \"$CLUSTERBOOT_TOPOLOGY\"")
    raise usage_error(message, hint)


def note_default_file(note: Callable[[str], None], file: Path, topology: Topology) -> None:
    """If the user named no file, say which cluster the default file describes.

    In that case, only the working directory has decided which cluster the command acts on.
    """
    if file is not DEFAULT_FILE:  # compare by identity, because the user may have typed an equal path
        return
    first, *others = topology.nodes
    nodes = f"{first.address} and {len(others)} more" if others else first.address
    cluster = f"cluster {topology.name}" if topology.name else "the cluster"
    note(words.sanitize(f"using {file}: {cluster} at {nodes}", words.MAX_MESSAGE))


class ConnectOptions(NamedTuple):
    """The options shared by all commands that connect to nodes; `timeout` and `wait` are in seconds."""

    timeout: float | None = None
    ask_pass: bool = False
    wait: float = 0.0

    @property
    def limits(self) -> TimeLimits:
        """The options that limit the time."""
        return TimeLimits(timeout=self.timeout, wait=self.wait)

    def limit_output(self, deadline: Deadline) -> None:
        """Apply the command's deadline to writing its output too.

        The deadline applies to the final result only if --timeout was given.
        """
        has_timeout = self.timeout is not None
        set_output_timeout(deadline.remaining, results=has_timeout)


def load_access(
    file: Path,
    options: ConnectOptions,
    strategy: Strategy | None = None,
    check: Callable[[Topology], object] | None = None,
) -> Access:
    """Read a topology file and its nodes' passwords. A `strategy` overrides the one in the file.

    `check` runs before the password prompt, and raises UsageError if an option conflicts with the topology.
    """

    def ask_password() -> str:
        return _prompt_password(alternative="set password_env or password_file in the topology")

    words.set_hint_file(file)
    return runner.load_access(
        file,
        options.limits,
        strategy=strategy,
        check=check,
        on_start=options.limit_output,
        ask_password=ask_password if options.ask_pass else None,
    )


def read_with_deadline(file: Path, options: ConnectOptions) -> tuple[Topology, Deadline]:
    """Read a topology, and return it with the command's deadline, which also limits writing the output."""
    words.set_hint_file(file)
    return runner.read_with_deadline(file, options.limits, on_start=options.limit_output)


def read_node_access(member: Topology, username: str | None, options: ConnectOptions) -> Access:
    """Read the password for `member`, a single-node topology that was built from command-line options."""
    from clusterboot.disk.topology_file import read_passwords

    deadline = Deadline(options.limits.seconds_for(member))
    options.limit_output(deadline)
    typed_password = None
    if options.ask_pass:
        typed_password = _prompt_password(alternative="use --password-env")
        deadline.restart()  # the time spent typing does not count
    [node] = member.nodes
    credentials = read_passwords(member, typed_password, deadline.remaining)
    _topology_username, password = credentials[node.name]  # `username` takes its place
    return Access(member, credentials={node.name: (username, password)}, deadline=deadline)


def limit_only_stalls(deadline: Deadline) -> None:
    """Make a deadline limit only the time without progress, because moving or copying keys may take hours."""
    deadline.bounded = False
    limit_each_write(deadline)


def limit_each_write(deadline: Deadline) -> None:
    """Give each write of progress output the deadline's full duration. This is for an unbounded deadline."""
    set_output_timeout(lambda: deadline.seconds, results=False)


def _prompt_password(alternative: str) -> str:
    """Prompt for the password (--ask-pass). If there is no terminal, the error suggests `alternative`."""
    try:
        # Check /dev/tty rather than stdin, because the topology may be piped to stdin.
        terminal = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        os.close(terminal)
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
    return password
