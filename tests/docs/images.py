"""Simulates the Redis and Valkey images without a container engine, to run the manifests' command lines."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.harness.cli import program
from tests.harness.servers import Servers, binary, parts


def image(kind: str, tools: Path) -> None:
    """Fill a new directory with the programs that an image has on its PATH besides the usual tools."""
    name, runs = parts(kind)[0], Path(binary(kind))
    # The real script also drops root privileges.
    program(tools / "docker-entrypoint.sh", f'case $1 in -*) set -- {name}-server "$@" ;; esac\nexec "$@"')
    # In an image the server is one searchable file. Here a wrapper script may run it, so merge the two.
    server = Path(shutil.copy(runs, tools / f"{name}-server"))
    if (real := runs.parent / f"files/{kind}/{name}-server").exists():
        server.write_bytes(runs.read_bytes() + real.read_bytes())
    if name == "valkey":
        (tools / "redis-server").symlink_to(server.name)


def container(kind: str, entrypoint: Sequence[str], tools: Path) -> Path:
    """Return a program that starts like a container with this entry point and receives its arguments.

    It can find only the programs in `tools`, a new directory.
    """
    image(kind, tools)
    for tool in ("sh", "grep"):
        (tools / tool).symlink_to(str(shutil.which(tool)))
    program(tools / "container", f'PATH={tools} exec {shlex.join(entrypoint)} "$@"')
    return tools / "container"


class Containers(Servers):
    """Servers that start like containers. `arguments` returns the manifest's arguments for a node's index."""

    def __init__(
        self,
        kind: str,
        count: int,
        entrypoint: Sequence[str],
        arguments: Callable[[int], Sequence[str]],
        tools: Path,
    ) -> None:
        super().__init__(kind, count, extra=arguments)
        self.binary = str(container(kind, entrypoint, tools))
        self._common = ["--bind", self.host]

    def terminate(self, index: int) -> int:
        """Stop a container as engines do, and return the exit status of its server."""
        self.processes[index].terminate()
        return self.processes[index].wait(20)
