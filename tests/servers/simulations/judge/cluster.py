"""A random cluster on separate hosts, whose servers can crash, lose their files and move."""

from __future__ import annotations

import re
import shutil
import time
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from tests.harness import resp
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts
from tests.harness.servers import AOF, RDB, Servers

_PERSISTENCE = {"aof": AOF, "rdb": RDB, "neither": ()}
# The deletions of this many sessions overflow the default replication backlog.
MANY_SESSIONS = 6000


@dataclass(frozen=True)
class Shape:
    keys: tuple[int, ...]  # for each shard
    replicas: int
    hosts: int
    persistence: tuple[str, ...]  # for each node
    sync_delay: int
    is_busy: bool  # whether the client writes all the time, or only between the steps
    goes_silent: bool  # whether a host that is down drops packets, instead of refusing connections
    sessions: int  # how many keys with a short TTL a shard with jobs gets just before the event


def draw_shape(random: Random) -> Shape:
    primaries = random.choice([1, 2, 3, 3, 3, 4, 5])
    replicas = random.choice([0, 1, 1, 1, 2])
    count = primaries * (1 + replicas)
    sizes = random.choice([[300], [0, 3, 40, 1000]])
    kinds = random.choice([["aof"], ["rdb"], ["rdb"], ["neither"], list(_PERSISTENCE)])
    return Shape(
        keys=tuple(random.choices(sizes, k=primaries)),
        replicas=replicas,
        hosts=min(count, random.choice([2, 3, 3, 4])),
        persistence=tuple(random.choices(kinds, k=count)),
        sync_delay=random.choice([0, 5]),
        is_busy=random.random() < 0.5,
        goes_silent=random.random() < 0.3,
        sessions=random.choice([0, 0, 0, 50, MANY_SESSIONS]),
    )


class Cluster(Hosts):
    """The servers of a shape. `started_from` says what each restarted one has loaded: aof, rdb or nothing."""

    def __init__(self, kind: str, shape: Shape, *, node_timeout: int, announces_ip: bool) -> None:
        count = len(shape.persistence)
        ports = [6379 + index // shape.hosts for index in range(count)]
        super().__init__(kind, count, node_timeout=node_timeout, ports=ports)
        self.shape = shape
        self.node_timeout = node_timeout / 1000
        self.ips = self.ips[: shape.hosts]
        self.started_from: dict[int, str] = {}
        self.crashed: set[int] = set()
        self.moved_at: dict[int, float] = {}  # when a host got a new address
        for index, persistence in enumerate(shape.persistence):
            options = [*_PERSISTENCE[persistence], "--slowlog-log-slower-than", "-1"]
            options += ["--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", str(shape.sync_delay)]
            if announces_ip:
                options += ["--cluster-announce-ip", self.ips[self.host_of(index)]]
            self.options[index] = options

    def host_of(self, index: int) -> int:
        return index % self.shape.hosts

    def nodes_on(self, host: int) -> list[int]:
        return [index for index in range(len(self)) if self.host_of(index) == host]

    @property
    def addresses(self) -> list[str]:
        return [f"{self.ips[self.host_of(index)]}:{port}" for index, port in enumerate(self.ports)]

    def _start(self, index):
        with self.inside(self.host_of(index)):
            return Servers._start(self, index)

    def call(self, index, *command, timeout=30.0):
        with self.inside(self.host_of(index)):
            return resp.call(f"127.0.0.1:{self.ports[index]}", *command, timeout=timeout)

    def uptime(self, index: int) -> int:
        return int(re.findall(r"uptime_in_seconds:(\d+)", self.call(index, "INFO", "server"))[0])

    def is_nearly_full(self, index: int) -> bool:
        info = dict(re.findall(r"(\w+):(\d+)\r", self.call(index, "INFO", "memory")))
        return 0 < 0.97 * int(info["maxmemory"]) < int(info["used_memory"])

    def crash(self, index: int) -> None:
        super().crash(index)
        self.crashed.add(index)

    def shut_down(self, index: int) -> None:
        """Shut a server down cleanly. It refuses that while it writes the first AOF after a full sync."""

        def has_stopped() -> bool:
            with suppress(OSError):
                self.call(index, "SHUTDOWN")
            return self.processes[index].poll() is not None

        wait_until(has_stopped, "it has stopped", 60)

    def start(self, index: int) -> None:
        """Start a stopped server. With `appendonly yes`, it ignores any RDB file."""
        home = self.home(index)
        if self.shape.persistence[index] == "aof":
            self.started_from[index] = "aof" if any(home.glob("appendonly*")) else "nothing"
        else:
            self.started_from[index] = "rdb" if (home / "dump.rdb").exists() else "nothing"
        self.restart(index)

    def silence(self, host: int) -> None:
        """Let no packet in or out, until `mend`."""
        for out in (False, True):
            self.drop(host, "", out=out)

    def delete_files(self, index: int, *, keep_nodes_conf: bool) -> None:
        kept = ("log", "nodes.conf") if keep_nodes_conf else ("log",)
        for path in self.home(index).iterdir():
            if path.name in kept:
                continue
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    def forget_announced_ip(self, index: int) -> None:
        """From its next start on, let a server find out its own address."""
        self.options[index] += ["--cluster-announce-ip", ""]

    def give_new_address(self, host: int, *, old_one_refuses: bool) -> None:
        """Move a host whose servers are stopped. Packets to the old address are refused, or else dropped."""
        old = self.ips[host]
        self.ips[host] = f"10.213.0.{100 + host}"
        self.move(host, self.ips[host])
        self.moved_at[host] = time.monotonic()
        if old_one_refuses:
            self.ip("console", f"addr add {old}/24 dev eth0")
            self.forget_neighbours()
