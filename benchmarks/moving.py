"""Moving slots: redis-cli and clusterboot on the same data, while a client writes and reads.

Each run uses new servers: three primaries with 200,000 keys of all types and a 48 MB hash, and a fourth
primary that has joined but owns no slots. `grow` is the time from the start of `redis-cli --cluster rebalance
--cluster-use-empty-masters` or `up --rebalance` until the command has exited and an independent probe finds
the cluster Ready. `retire` is the same time for `rebalance` with weight 0 plus `del-node` for the fourth
primary and its replicas, or for `up --rebalance` with the node under `retire`. `exits` holds the times until
exit only. Both stages then run again while a redis-py client writes, reads and verifies. Its call times are
measured beforehand and during each stage. `moving` is the time that clusterboot reports for moving the slots
in this second round. After each stage every key is compared, outside all of these times. A missing or wrong
key fails the run.

`first` is the time from the start of `up --rebalance` until a node that was not in the cluster yet serves its
first slot.

`copying` is clusterboot as a user who may not start atomic tasks. On Valkey, `redis-cli` stands for what
valkey-cli 9.1 sends with --cluster-use-atomic-slot-migration: one job for each pair of nodes.
"""

from __future__ import annotations

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.targets import Result, Target
from clusterboot.base.slots import Slots
from tests.clients.load import Data
from tests.clients.writer import Phase, writing
from tests.harness import shards
from tests.harness.ready import wait_ready
from tests.harness.resp import Connection
from tests.harness.servers import Servers

TOOLS = ("redis-cli", "clusterboot")
MORE_TOOLS = {"redis86": ("copying",)}
STAGES = ("grow", "retire")
KEYS, MEGABYTES = 200_000, 50
# The maximum share of redis-cli's time, without and with replicas. Valkey has none: with so few keys,
# clusterboot takes longer than one job on purpose, so that clients notice less.
RATIOS = {"redis62": (0.5, 0.5), "redis70": (0.5, 0.5), "redis86": (0.1, 0.1)}
# The maximum share of the time that copying takes on the same servers.
COPYING = 0.1
# The highest p99 that a client may see on the copy path, as a multiple of the idle p99.
P99 = 3.0
# Milliseconds that a call may take on the atomic path.
SLOWEST = 100.0
# Seconds until a new primary serves its first slot.
FIRST = 1.5
_DEADLINE = 900.0
_IDLE = 3.0
# Seconds between the client's calls, to leave CPU for the servers.
_PAUSE = 0.002


@dataclass(frozen=True)
class Run:
    """One run: seconds of each stage, None for never, and the client's call times in milliseconds."""

    grow: float | None = None
    retire: float | None = None
    exits: Mapping[str, float] = field(default_factory=dict)
    moving: Mapping[str, float] = field(default_factory=dict)
    first: float | None = None
    idle: Phase | None = None
    growing: Phase | None = None
    retiring: Phase | None = None
    load: float = 0.0
    problem: str | None = None


@dataclass(frozen=True)
class Moved(Result):
    """All runs of one tool on one server kind with `replicas` replicas per primary."""

    server: str
    replicas: int
    tool: str
    runs: tuple[Run, ...]

    def call(self, what: str, phase: str) -> float | None:
        """Return the median of `p50`, `p99` or `slowest` in one phase, in milliseconds."""
        phases = [getattr(run, phase) for run in self.runs]
        values = [getattr(times, what) for times in phases if times is not None]
        return round(statistics.median(values), 1) if values else None

    @property
    def moving(self) -> float:
        """Return the median time spent moving slots in both stages, in seconds."""
        return round(statistics.median(sum(run.moving.values()) for run in self.runs), 3)

    def document(self) -> dict[str, object]:
        """Return the entry for the JSON file."""
        return {**super().document(), **{stage: self.median(stage) for stage in STAGES}}


def cli(kind: str) -> str:
    """Return the redis-cli that comes with a kind of server, falling back to the one on PATH."""
    own = Path(sys.prefix, "servers", f"{kind}-cli")
    binary = str(own) if own.exists() else shutil.which("redis-cli")
    if binary is None:
        raise SystemExit("redis-cli: command not found; it is in Debian's package redis-tools")
    return binary


def measure(
    kind: str, replicas: int, runs: int, keys: int = KEYS, megabytes: int = MEGABYTES
) -> Iterator[Moved]:
    """Run all tools `runs` times on fresh servers of `kind`, in turn."""
    by_tool: dict[str, list[Run]] = {tool: [] for tool in (*TOOLS, *MORE_TOOLS.get(kind, ()))}
    for _ in range(runs):
        for tool in by_tool:
            run = _once(kind, replicas, tool, Data(keys, megabytes))
            print(f"{kind}, {replicas} replicas, {tool}: {run}", file=sys.stderr, flush=True)
            by_tool[tool].append(run)
    for tool, done in by_tool.items():
        yield Moved(kind, replicas, tool, tuple(done))


def _once(kind: str, replicas: int, tool: str, data: Data) -> Run:
    # The default delay before a replica's first sync would only make the preparation longer.
    extra = ["--repl-diskless-sync-delay", "0"]
    with (
        Servers(kind, 4 * (1 + replicas), slowlog=False, extra=extra) as servers,
        tempfile.TemporaryDirectory() as folder,
    ):
        cluster = _Cluster(servers, replicas, Path(folder))
        try:
            return _measured(cluster, tool, data)
        except Exception as error:
            return Run(load=round(os.getloadavg()[0], 1), problem=f"{error!r}"[-600:])


def _measured(cluster: _Cluster, tool: str, data: Data) -> Run:
    """Grow and retire twice: once for timing, and once while a client writes."""
    cluster.up(3)
    data.fill(cluster.servers.addresses[0])
    for index in range(len(cluster.servers)) if tool == "copying" else ():
        cluster.servers.call(index, "ACL", "SETUSER", "default", "-cluster|migration")
    moving: dict[str, float] = {}
    load = round(os.getloadavg()[0], 1)
    seconds: dict[str, float] = {}
    exits: dict[str, float] = {}
    problem = None
    try:
        cluster.up(4)
        for stage in STAGES:
            exits[stage], seconds[stage] = cluster.change(stage, tool)
            cluster.compare(stage, data)
        cluster.renew()
        cluster.up(4)
        with writing(cluster.servers.addresses, ["redis"], pause=_PAUSE) as writers:
            time.sleep(_IDLE)
            for stage in STAGES:
                writers.phase(stage)
                cluster.change(stage, tool)
                moving[stage] = cluster.moving
                # Reading all keys takes longer than moving some, and blocks the servers.
                writers.phase("compare")
                cluster.compare(stage, data)
        cluster.renew()
        first = cluster.first_slot() if tool == "clusterboot" else None
    except (RuntimeError, AssertionError, subprocess.TimeoutExpired) as error:
        # Keep the measurements taken so far.
        problem = f"{error!r}"[-600:]
        return Run(**seconds, exits=exits, load=load, problem=problem)
    if problems := writers.problems():
        problem = f"the client: {problems}"[-600:]
        if tool == "clusterboot":
            raise RuntimeError(problem)
    phases = writers.reports[0].phases
    return Run(
        **seconds,
        exits=exits,
        moving=moving,
        first=first,
        idle=phases["idle"],
        growing=phases["grow"],
        retiring=phases["retire"],
        load=load,
        problem=problem,
    )


class _Cluster:
    """Servers in shards: the primaries are the first four, then their replicas."""

    def __init__(self, servers: Servers, replicas: int, folder: Path) -> None:
        self.servers = servers
        self._replicas = replicas
        self._folder = folder

    def _shard(self, number: int) -> list[int]:
        return [number, *(4 + number * self._replicas + copy for copy in range(self._replicas))]

    def file(self, count: int, retired: Sequence[int] = ()) -> Path:
        """Write the topology of the first `count` shards."""
        entries = []
        for number in range(count):
            primary, *replicas = self._shard(number)
            entries.append(self._entry(primary, role="primary"))
            entries += [self._entry(replica, replica_of=f"n{primary}") for replica in replicas]
        keys = {"retire": [self.servers.addresses[index] for index in retired]} if retired else {}
        path = self._folder / "topology.yaml"
        path.write_text(json.dumps({"version": 1, "nodes": entries, **keys}))
        return path

    def _entry(self, index: int, **keys: str) -> dict[str, object]:
        return {"name": f"n{index}", "host": "127.0.0.1", "port": self.servers.ports[index], **keys}

    def up(self, count: int) -> None:
        """Form or extend the cluster with the first `count` shards, and wait until it is Ready."""
        run_command([sys.executable, "-m", "clusterboot", "up", str(self.file(count))])
        wait_ready(self.members(count))

    def renew(self) -> None:
        """Give the fourth shard's nodes new IDs, because members ignore an ID that they just forgot."""
        for index in reversed(self._shard(3)):
            self.servers.call(index, "CLUSTER", "RESET", "HARD")

    def first_slot(self) -> float:
        """Add the fourth shard and return the seconds until its primary serves a slot."""
        command = self.clusterboot("grow")[0]
        began = time.perf_counter()
        with (
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as process,
            Connection(self.servers.addresses[3]) as new,
        ):
            while process.poll() is None:
                lines = str(new.call("CLUSTER", "NODES")).splitlines()
                if any("myself" in line and len(line.split()) > 8 for line in lines):
                    return round(time.perf_counter() - began, 2)
                time.sleep(0.01)
        raise RuntimeError(f"the new primary got no slot: exit status {process.returncode}")

    def members(self, count: int) -> list[str]:
        """Return the addresses of the nodes of the first `count` shards."""
        return [self.servers.addresses[index] for number in range(count) for index in self._shard(number)]

    def change(self, stage: str, tool: str) -> tuple[float, float]:
        """Run a stage and return the seconds until the tool exits and until the cluster is Ready."""
        commands = self.redis_cli(stage) if tool == "redis-cli" else self.clusterboot(stage)
        count = 4 if stage == "grow" else 3
        began = time.perf_counter()
        if tool == "redis-cli" and self.servers.kind == "valkey91":
            self.one_job(stage)
            del commands[0]
        told = [run_command(command) for command in commands]
        self.moving = json.loads(told[0])["moved"]["seconds"] if tool in ("clusterboot", "copying") else 0.0
        ended = time.perf_counter()
        wait_ready(self.members(count))
        ready = time.perf_counter()
        return round(ended - began, 2), round(ready - began, 2)

    def compare(self, stage: str, data: Data) -> None:
        """Raise RuntimeError if a key is missing or wrong, or the slots are not where they should be."""
        first = self.servers.addresses[0]
        weights = dict.fromkeys(self.servers.addresses[: 4 if stage == "grow" else 3], 1)
        if problems := shards.off_shares(first, weights) + data.compare(first):
            raise RuntimeError(f"after {stage}: {problems}")

    def clusterboot(self, stage: str) -> list[list[str]]:
        """Return the command of a stage."""
        file = self.file(4) if stage == "grow" else self.file(3, self._shard(3))
        return [[sys.executable, "-m", "clusterboot", "up", str(file), "--rebalance", "-o", "json"]]

    def one_job(self, stage: str) -> None:
        """Move the slots as valkey-cli does, in one job for each source and target."""
        owned = {shard.address: sorted(shard.slots) for shard in shards.shards(self.servers.addresses[0])}
        first, new = self.servers.addresses[:3], self.servers.addresses[3]
        for at, address in enumerate(first):
            share = len(owned[address]) // 4 if stage == "grow" else len(owned[new]) // 3 + 1
            slots = owned[address][-share:] if stage == "grow" else owned[new][at * share : (at + 1) * share]
            source, target = (at, 3) if stage == "grow" else (3, at)
            run_job(self.servers, source, target, slots)

    def redis_cli(self, stage: str) -> list[list[str]]:
        """Return the commands of a stage; a replica is deleted before its primary."""
        binary = cli(self.servers.kind)
        first = self.servers.addresses[0]
        if stage == "grow":
            return [[binary, "--cluster", "rebalance", first, "--cluster-use-empty-masters"]]
        ids = {shard.address: shard.id for shard in shards.shards(first)}
        fourth = self._shard(3)
        weight = f"{ids[self.servers.addresses[3]]}=0"
        deleted = [
            [binary, "--cluster", "del-node", first, str(self.servers.call(index, "CLUSTER", "MYID"))]
            for index in reversed(fourth)
        ]
        return [[binary, "--cluster", "rebalance", first, "--cluster-weight", weight], *deleted]


def run_job(servers: Servers, source: int, target: int, slots: Sequence[int]) -> None:
    """Move slots in one Valkey migration job, and poll every 100 ms until it finishes."""
    ends = [str(end) for pair in Slots.from_numbers(slots).ranges for end in pair]
    node = servers.call(target, "CLUSTER", "MYID")
    reply = servers.call(source, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *ends, "NODE", node)
    assert reply == "OK", reply
    while "success" not in (job := servers.call(source, "CLUSTER", "GETSLOTMIGRATIONS", timeout=60)[0]):
        assert "failed" not in job, job
        time.sleep(0.1)


def run_command(command: Sequence[str]) -> str:
    """Run a command with its own state directory and return its output. Raises RuntimeError on failure."""
    with tempfile.TemporaryDirectory() as folder:
        env = {**os.environ, "CLUSTERBOOT_STATE": folder}
        ended = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_DEADLINE, env=env
        )
    if ended.returncode:
        told = (ended.stderr or ended.stdout)[-400:]
        raise RuntimeError(f"{' '.join(command[:4])} ended with {ended.returncode}: {told}")
    return ended.stdout


def _of_tool(results: Sequence[Moved], tool: str) -> dict[tuple[str, int], Moved]:
    """Return the results of one tool, by server kind and number of replicas."""
    return {(moved.server, moved.replicas): moved for moved in results if moved.tool == tool}


def targets(results: Sequence[Moved]) -> Iterator[Target]:
    """Compare the results with their targets."""
    redis_cli, copied = _of_tool(results, "redis-cli"), _of_tool(results, "copying")
    for (server, replicas), ours in _of_tool(results, "clusterboot").items():
        other = redis_cli.get((server, replicas))
        if other is None:
            continue
        where = f"{server}, {replicas} replicas"
        if copying := copied.get((server, replicas)):
            share = ours.moving / copying.moving if copying.moving else None
            yield Target(f"moving slots, {where}: share of the time of copying", COPYING, share)
        if not replicas:
            yield Target(f"a new primary serves, {where}: seconds", FIRST, ours.median("first"))
        for stage in STAGES:
            seconds, other_seconds = ours.median(stage), other.median(stage)
            if other_seconds is not None and server in RATIOS:  # None: redis-cli has failed
                share = None if seconds is None else round(seconds / other_seconds, 3)
                what = f"{stage} by moving slots, {where}: share of redis-cli's time"
                yield Target(what, RATIOS[server][min(1, replicas)], share)
        for stage, phase in zip(STAGES, ("growing", "retiring"), strict=True):
            what = f"{stage} by moving slots, {where}"
            if server in ("valkey91", "redis86"):
                yield Target(f"{what}: slowest call in ms", SLOWEST, ours.call("slowest", phase))
            else:
                idle, p99 = ours.call("p99", "idle"), ours.call("p99", phase)
                times = round(p99 / idle, 2) if p99 is not None and idle else None
                yield Target(f"{what}: p99, times the idle one", P99, times)


HEADS = (
    *("server", "replicas", "tool", "grow s", "share", "retire s", "share"),
    *("p99 ms: idle", "grow", "retire", "slowest ms: grow", "retire"),
)


def rows(results: Sequence[Moved]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    redis_cli = _of_tool(results, "redis-cli")
    for moved in results:
        other = redis_cli[moved.server, moved.replicas]
        row: list[object] = [moved.server, moved.replicas, moved.tool]
        for stage in STAGES:
            seconds, other_seconds = moved.median(stage), other.median(stage)
            share = f"{seconds / other_seconds:.3f}" if seconds and other_seconds else "-"
            row += [seconds or "never", share]
        row += [moved.call("p99", phase) for phase in ("idle", "growing", "retiring")]
        row += [moved.call("slowest", phase) for phase in ("growing", "retiring")]
        yield tuple(row)
