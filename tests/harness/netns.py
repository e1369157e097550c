"""Separate hosts for tests: network namespaces on a bridge, with real servers in them.

    with Hosts("redis70", 3) as hosts:
        hosts.drop(1, "tcp dport 16379")
        outcome = hosts.clusterboot("up", file)

Everything, including the bridge, is inside namespaces. This machine's network gets no device, address or
rule, so any number of test processes can use the same addresses at the same time. Needs root on Linux with
iproute2 and nftables.

There is no delay or loss on links (tc netem), because many kernels have no sch_netem.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.harness import resp
from tests.harness.cli import Outcome, run
from tests.harness.ready import why_not_ready
from tests.harness.servers import Servers

_NEWNET = 0x40000000
_NETNS = Path("/run/netns")
_GATEWAY = "10.213.0.253"
_number = itertools.count()


class Unavailable(Exception):
    """This machine cannot create namespaces. The message says why."""


def check() -> None:
    """Raise `Unavailable` with the reason if hosts cannot be created on this machine."""
    if sys.platform != "linux":
        raise Unavailable("only Linux has network namespaces")
    if os.geteuid() != 0:
        raise Unavailable("network namespaces need root")
    for program, package in (("ip", "iproute2"), ("nft", "nftables")):
        if shutil.which(program) is None:
            raise Unavailable(f"there is no {program} here; install {package}")
    try:
        with Hosts("", 0):
            pass
    except RuntimeError as refused:
        raise Unavailable(f"this machine refuses to make a network namespace: {refused}") from refused


class Hosts(Servers):
    """`count` hosts with one server each, and the console: one more host, on which clusterboot runs.

    Host i has the address 10.213.0.(i+1), and its server listens on 6379, unless `ports` are given. `extra`
    holds additional server arguments for some hosts, by index. The context manager always removes everything.
    """

    def __init__(
        self,
        kind: str,
        count: int,
        *,
        node_timeout: int = 15000,
        ports: Sequence[int] | None = None,
        extra: Mapping[int, Sequence[str]] | None = None,
        password: str | None = None,
    ) -> None:
        self.options = dict(extra or {})
        super().__init__(
            kind,
            count,
            node_timeout=node_timeout,
            ports=ports or [6379] * count,
            extra=lambda index: self.options.get(index, ()),
            host="0.0.0.0",
            password=password,
        )
        # Unique to this process and this object. The limit of 15 characters is for devices only.
        self._prefix = f"clusterboot-{os.getpid()}-{next(_number)}"
        self._made: list[str] = []
        self.ips = [f"10.213.0.{index + 1}" for index in range(count)]

    @property
    def addresses(self) -> list[str]:
        """`ip:port` of every server, in order."""
        return [f"{ip}:{port}" for ip, port in zip(self.ips, self.ports, strict=False)]

    def __exit__(self, *exc: object) -> None:
        super().__exit__(*exc)
        for name in reversed(self._made):
            subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)

    def _start_all(self) -> None:
        self._namespace("bridge")
        self.ip("bridge", "link add br0 type bridge", "link set br0 up")
        for index, host in enumerate([*range(len(self.ips)), "console"]):
            self._namespace(host)
            self.ip(host, f"link add eth0 type veth peer name v{index} netns {self._name('bridge')}")
            self.ip("bridge", f"link set v{index} master br0 up")
            self.ip(host, "link set eth0 up")
            self.move(host, "10.213.0.254" if host == "console" else self.ips[index])
        super()._start_all()

    def move(self, host: int | str, ip: str) -> None:
        """Give a host this address and no other."""
        self.ip(
            host,
            "addr flush dev eth0",
            f"addr add {ip}/24 dev eth0",
            # A default route, so that unknown addresses stay silent, as on a real network.
            f"route replace default via {_GATEWAY}",
            f"neigh replace {_GATEWAY} lladdr 02:00:00:00:00:fd dev eth0",
        )

    def forget_neighbours(self) -> None:
        """Flush every host's neighbor cache. The gateway's entry is permanent."""
        for host in (*range(len(self.ips)), "console"):
            self.ip(host, "neigh flush dev eth0")

    def ip(self, host: int | str, *commands: str) -> None:
        """Run commands of `ip` on a host."""
        _run("ip", "-n", self._name(host), "-batch", "-", text="\n".join(commands))

    def _namespace(self, host: int | str) -> None:
        _run("ip", "netns", "add", self._name(host))
        self._made.append(self._name(host))
        self.ip(host, "link set lo up")

    def _name(self, host: int | str) -> str:
        return f"{self._prefix}-{host}"

    @contextlib.contextmanager
    def inside(self, host: int | str = "console") -> Iterator[None]:
        """Within the block, this thread opens sockets and starts processes on `host`."""
        libc = ctypes.CDLL(None, use_errno=True)

        def enter(descriptor: int) -> None:
            if libc.setns(descriptor, _NEWNET) != 0:
                raise OSError(ctypes.get_errno(), "setns")

        with Path("/proc/thread-self/ns/net").open() as home, (_NETNS / self._name(host)).open() as target:
            enter(target.fileno())
            try:
                yield
            finally:
                enter(home.fileno())

    def home(self, index: int) -> Path:
        """Return the data directory of the server on host `index`."""
        return self.folder / str(index)

    def _start(self, index: int) -> subprocess.Popen[bytes]:
        with self.inside(index):
            return super()._start(index)

    def call(self, index: int, *command: object, timeout: float = 5.0) -> Any:
        """Send one command to the server of host `index`, on that host, where no rule applies."""
        with self.inside(index):
            address = f"127.0.0.1:{self.ports[index]}"
            return resp.call(address, *command, timeout=timeout, password=self.password)

    def drop(self, index: int, match: str, *, verdict: str = "drop", out: bool = False) -> None:
        """Make host `index` drop incoming packets (outgoing with `out`) that match the nftables `match`.

        `verdict` may be `reject with tcp reset` instead. Existing connections are also affected.
        """
        hook, device = ("output", "oifname") if out else ("input", "iifname")
        self.nft(
            index,
            "add table inet test",
            f"add chain inet test {hook} {{ type filter hook {hook} priority 0; }}",
            f'add rule inet test {hook} {device} "eth0" {match} {verdict}',
        )

    def nft(self, index: int, *rules: str) -> None:
        """Add nftables rules to host `index`."""
        _run("ip", "netns", "exec", self._name(index), "nft", "-f", "-", text="\n".join(rules))

    def mend(self, index: int) -> None:
        """Remove all rules from host `index`."""
        self.nft(index, "flush ruleset")

    def cut(self, index: int) -> None:
        """Cut host `index` off from all hosts except the console. No bus packet gets in or out."""
        for out, field in ((False, "ip saddr"), (True, "ip daddr")):
            self.drop(index, f"{field} 10.213.0.1-10.213.0.200", out=out)

    def clusterboot(self, *args: str | Path, host: int | str = "console", **options: Any) -> Outcome:
        """Run clusterboot on the console, or on a host, and check its exit status: `exit=0`, or another."""
        with self.inside(host):
            return run(*args, **options)

    def why_not_ready(self, addresses: Sequence[str] = ()) -> str | None:
        """Return None if the nodes are Ready as seen from the console, or the first reason why not."""
        with self.inside():
            return why_not_ready(addresses or self.addresses)

    def file(self, **keys: object) -> Path:
        """Write a topology of all hosts, by name (a, b, c …), and return its path; `keys` are added to it."""
        path = self.folder / f"topology-{next(_number)}.yaml"
        path.write_text(self.topology(**{"nodes": self.entries(), **keys}))
        return path


def _run(*command: str, text: str = "") -> None:
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} {text}: {done.stderr.strip()}")
