"""An ordinary week, in which the health check must wake nobody without a reason.

A job queue and a cache use the cluster all the time, and the check runs all the time. No key is ever at risk.
All slots take writes, except while the test itself has stopped a primary. So these rules hold:

- The check is CRITICAL or UNKNOWN only during such a stop, and it never says that keys are at risk.
- While a `roll` or `up --rebalance` is active, every line but OK names that run.
- After each step, the check is OK.

The test continues after a wrong line, and lists them all at the end. `pytest -rP` also shows the right ones.
"""

from __future__ import annotations

import re
import shlex
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf

import pytest

from tests.clients.exact_client import Entry, ExactClient
from tests.docs.pages import PAGES, blocks
from tests.harness.cli import run
from tests.harness.ready import wait_ready
from tests.harness.servers import AOF, RDB
from tests.harness.shards import shards
from tests.harness.threads import repeating
from tests.servers.conftest import Start
from tests.servers.pool import Nodes
from tests.servers.roll.service_manager import Unit

PERSISTENCE = {"aof": AOF, "rdb": RDB, "neither": ()}
MEMBERS, SPARES = [0, 1, 2, 3, 4, 5], [6, 7]
ZONES = "abcabcab"
NODE_TIMEOUT = "5000"
QUICK_SYNCS = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "0", "repl-backlog-size": "10mb"}
# As in a big and busy shard, whose full sync takes minutes. A delay of more than 600 s would be a hold.
SLOW_SYNCS = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "500", "repl-backlog-size": "16kb"}
QUEUE_LENGTH, CACHE_SECONDS = 100, 1
QUICK_CLIENTS = "tests.servers.drivers.quick_clients"
# The options of the documented check. Without --wait, it also sees states that are over in a moment.
CRON = shlex.split(blocks(PAGES["monitor"], "sh")[1])[3:]
GLANCE = ["--check", "--timeout", "20"]


@pytest.mark.long
@pytest.mark.about("restarting")
@pytest.mark.parametrize("persistence", PERSISTENCE)
def test_the_check_raises_no_false_alarm_in_an_ordinary_week(
    start: Start, server_kind: str, persistence: str
) -> None:
    week = Week(start, server_kind, persistence)
    steps = [restart_a_replica, reboot_a_replica, save, back_up, fail_over]
    if persistence != "neither":  # otherwise a primary's restart does lose keys
        steps += [restart_a_primary, reboot_a_primary]
    if (server_kind, persistence) == ("redis62", "rdb"):
        steps.remove(restart_a_primary)  # nothing tells it from a crash, as docs/monitor.md says
    steps += [roll, add_a_shard, remove_the_shard]

    with week.showing_logs(), week.application.working(), week.monitor.watching():
        for step in steps:
            with week.monitor.step(step.__name__):
                step(week)
        wrong_jobs = week.wrong_jobs()

    if wrong := wrong_jobs[:3] + week.monitor.wrong_lines():
        pytest.fail("\n".join(wrong), pytrace=False)


def restart_a_replica(week: Week) -> None:
    """A replica is back at once. With an RDB file, it needs no full sync."""
    _, replica = week.shard(0)
    week.restart(replica)
    week.wait_ready()


def reboot_a_replica(week: Week) -> None:
    """A replica returns with jobs that are all finished by now, and has to wait for its full sync."""
    primary, replica = week.shard(1)
    week.configure(primary, SLOW_SYNCS)
    week.nodes.shut_down(replica)
    week.monitor.expect("WARNING")
    week.wait_for_new_keys()
    week.start(replica)
    week.nodes.until(lambda: week.has_waiting_replica(primary), "the replica waits for a full sync")
    week.monitor.expect("WARNING", CRON)
    week.configure(primary, QUICK_SYNCS)
    week.wait_ready()


def save(week: Week) -> None:
    """All nodes save, or rewrite their AOF."""
    command = ["BGREWRITEAOF"] if week.persistence == "aof" else ["BGSAVE", "SCHEDULE"]
    week.wait_saved()
    week.configure_all({"rdb-key-save-delay": "20000"})  # microseconds, so that a save takes about a second
    for index in week.members:
        week.nodes.ok(index, *command)
    week.monitor.check(GLANCE)
    week.wait_saved()
    week.configure_all({"rdb-key-save-delay": "0"})


def back_up(week: Week) -> None:
    run("backup", week.file, week.nodes.folder / "backup")


def fail_over(week: Week) -> None:
    """A planned failover puts two primaries in one zone, and `up --rebalance` spreads them again."""
    _, replica = week.shard(2)
    week.nodes.ok(replica, "CLUSTER", "FAILOVER")
    # A server gives up on a failover after 5 s, which a busy machine may need.
    with repeating(lambda: week.nodes.call(replica, "CLUSTER", "FAILOVER"), pause=lambda: 6.0):
        week.nodes.until(lambda: week.is_primary(replica), "the replica has taken over", 90)
    week.wait_ready()
    week.monitor.check(GLANCE)
    week.rebalance()


def restart_a_primary(week: Week) -> None:
    """A primary restarts cleanly, and is back before any election. Its replica may need a full sync."""
    primary, replica = week.shard(0)
    week.configure_all({"cluster-node-timeout": "300000"})  # no election, however long a check takes
    with week.monitor.outage():
        week.nodes.shut_down(primary)
        week.monitor.expect("CRITICAL")
        week.start(primary, SLOW_SYNCS)
        week.wait_serving(week.members)
    week.watch_sync(primary, replica)
    week.configure_all({"cluster-node-timeout": NODE_TIMEOUT})


def reboot_a_primary(week: Week) -> None:
    """A primary stays down until its replica is elected, and returns with finished jobs."""
    primary, replica = week.shard(1)
    week.configure(replica, SLOW_SYNCS)
    with week.monitor.outage():
        with week.application.paused:  # Redis 6.2 does not wait for its replicas when it shuts down
            week.nodes.wait_replicated(primary)
            week.nodes.shut_down(primary)
        week.nodes.until(lambda: week.is_primary(replica), "the replica is elected", 90)
        week.wait_serving([index for index in week.members if index != primary])
    week.monitor.expect("WARNING")
    week.wait_for_new_keys()
    week.start(primary)
    week.watch_sync(replica, primary)
    week.rebalance()


def roll(week: Week) -> None:
    """`roll` restarts every node. Each stays down until the check has seen that."""

    def restart(index: int) -> None:
        week.nodes.shut_down(index)
        week.monitor.expect("WARNING")
        week.start(index)

    week.unit.restart = restart
    with week.unit.working():
        run("roll", week.file, *week.unit.command, timeout=400, module=QUICK_CLIENTS)


def add_a_shard(week: Week) -> None:
    week.edit_topology(MEMBERS + SPARES)
    week.rebalance()


def remove_the_shard(week: Week) -> None:
    """The spares are retired, and `up --rebalance` stops their servers."""
    week.edit_topology(MEMBERS, retire=SPARES)
    week.unit.restart = week.nodes.shut_down
    with week.unit.working():
        week.rebalance(*week.unit.command)


class Week:
    """Three shards in three zones, two spare servers, the application and the monitor."""

    def __init__(self, start: Start, kind: str, persistence: str) -> None:
        self.persistence = persistence
        self._settings = dict.fromkeys(MEMBERS + SPARES, QUICK_SYNCS)
        self.nodes = start(
            len(ZONES), kind=kind, node_timeout=int(NODE_TIMEOUT), extra=self._arguments, slowlog=False
        )
        self.unit = Unit(self.nodes)
        self.file = self.nodes.folder / "orders.yaml"
        self.members = MEMBERS
        self.application = Application(lambda: self.nodes.addresses[: len(MEMBERS)], seed=0)
        self.monitor = Monitor(self.nodes, str(self.file))
        self.edit_topology(MEMBERS)
        run("up", self.file)

    def _arguments(self, index: int) -> list[str]:
        settings = [word for name, value in self._settings[index].items() for word in (f"--{name}", value)]
        return [*PERSISTENCE[self.persistence], *settings]

    @contextmanager
    def showing_logs(self) -> Iterator[None]:
        """If a step cannot finish, print the end of each server's log before it is deleted."""
        try:
            yield
        except Exception:
            for index, address in enumerate(self.nodes.addresses):
                print(f"--- {address}\n{self.nodes.servers.log(index)[-3000:]}")
            raise

    def edit_topology(self, members: list[int], retire: Sequence[int] = ()) -> None:
        """Replace the file in one step, and wait for the checks that have read the old one."""
        nodes = self.nodes
        entries = [{"host": "127.0.0.1", "port": nodes.ports[i], "zone": ZONES[i]} for i in members]
        retired = [nodes.addresses[index] for index in retire]
        nodes.file("edited.yaml", nodes=entries, replicas=1, retire=retired).replace(self.file)
        self.members = members
        self.monitor.wait_for_running_checks()

    def rebalance(self, *stop_command: str) -> None:
        run("up", self.file, "--rebalance", *stop_command, module=QUICK_CLIENTS)

    def shard(self, number: int) -> tuple[int, int]:
        """Return the primary and the replica of a shard, counted in the order of their slots."""
        addresses = self.nodes.addresses
        shard = sorted(shards(addresses[0]), key=lambda shard: min(shard.slots))[number]
        return addresses.index(shard.address), addresses.index(shard.replicas[0])

    def start(self, index: int, settings: dict[str, str] = QUICK_SYNCS) -> None:
        self._settings[index] = settings
        self.nodes.servers.restart(index)

    def restart(self, index: int) -> None:
        self.nodes.shut_down(index)
        self.start(index)

    def configure(self, index: int, settings: dict[str, str]) -> None:
        for name, value in settings.items():
            self.nodes.ok(index, "CONFIG", "SET", name, value)

    def configure_all(self, settings: dict[str, str]) -> None:
        for index in self.members:
            self.configure(index, settings)

    def is_primary(self, index: int) -> bool:
        return self.nodes.info(index, "replication")["role"] == "master"

    def has_waiting_replica(self, primary: int) -> bool:
        return "state=wait_bgsave" in self.nodes.ok(primary, "INFO", "replication")

    def watch_sync(self, primary: int, replica: int) -> None:
        """If a replica needs a full sync, check before and after its jobs are finished. Then let it sync."""

        def is_connected() -> bool:
            is_linked = self.nodes.info(replica, "replication").get("master_link_status") == "up"
            return is_linked or self.has_waiting_replica(primary)

        self.nodes.until(is_connected, "the replica has connected")
        if self.has_waiting_replica(primary):
            self.monitor.expect("WARNING")
            self.wait_for_new_keys()
            self.monitor.expect("WARNING")
        self.configure(primary, QUICK_SYNCS)
        self.wait_ready()

    def wait_ready(self) -> None:
        wait_ready([self.nodes.addresses[index] for index in self.members])

    def wait_serving(self, running: list[int]) -> None:
        def all_serve() -> bool:
            return all("cluster_state:ok" in self.nodes.ok(index, "CLUSTER", "INFO") for index in running)

        self.nodes.until(all_serve, "all slots take writes", 60)

    def wait_saved(self) -> None:
        def is_saving(index: int) -> bool:
            info = self.nodes.ok(index, "INFO", "persistence")
            return bool(re.search(r"(bgsave_in_progress|rewrite_in_progress|rewrite_scheduled):1", info))

        self.nodes.until(lambda: not any(map(is_saving, self.members)), "all saves have ended", 60)

    def wait_for_new_keys(self) -> None:
        """Wait until all queued jobs are finished, and all cached results have expired."""
        last, expiry = self.application.jobs + QUEUE_LENGTH, time.monotonic() + CACHE_SECONDS
        self.nodes.until(
            lambda: self.application.jobs > last and time.monotonic() > expiry, "all keys are new", 120
        )

    def wrong_jobs(self) -> list[str]:
        """Return the jobs that are missing, changed or back, on any primary or replica."""
        with self.application.paused:
            self.wait_ready()
            for number in range(3):
                self.nodes.wait_replicated(self.shard(number)[0])
            return [text for text in self.application.differences() if " cache:" not in text]


class Application(ExactClient):
    """A job queue whose keys all change within seconds, and a cache whose keys expire."""

    jobs = 0

    def change_key(self, ended: threading.Event) -> None:
        """Queue a job, finish the oldest, and cache a result. The model wants strings to end in 0."""
        number, payload = self.jobs, f"{self.jobs:01000}"
        queued, finished = f"job:{number}0", f"job:{number - QUEUE_LENGTH}0"
        self._send(ended, "SET", queued, payload)
        self.keys[queued] = Entry(payload)
        self._send(ended, "DEL", finished)
        self.keys.pop(finished, None)
        self._send(ended, "SET", f"cache:{number}0", payload, "EX", CACHE_SECONDS)
        self.jobs += 1


@dataclass
class Check:
    """One run of the check. `expected` is the level that it must have, if the step knows that."""

    expected: str | None
    began: float
    ended: float = inf
    step: str = ""  # at its end, because it reports its last look
    line: str = ""
    during_run: bool = False

    @property
    def level(self) -> str:
        return self.line.partition(":")[0]


class Monitor:
    """Runs the check, and judges its lines by what the test knows."""

    def __init__(self, nodes: Nodes, file: str) -> None:
        self._nodes, self._file = nodes, file
        self._step = ""
        self._checks: list[Check] = []
        self._outages: list[tuple[float, float]] = []

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Run the check over and over during the block, with and without --wait. Then print all lines."""
        try:
            with (
                repeating(lambda: self.check(CRON), pause=lambda: 1.0),
                repeating(lambda: self.check(GLANCE), pause=lambda: 0.2),
            ):
                yield
        finally:
            print(*self._summary(lambda check: self._mistake(check) or "right"), sep="\n")

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Name the checks during the block. After it, the documented check must be OK."""
        self._step, began = name, time.monotonic()
        yield
        self.expect("OK", CRON)
        print(f"{name} took {time.monotonic() - began:.0f} s")

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Mark a block in which some slots take no writes."""
        began = time.monotonic()
        try:
            yield
        finally:
            self._outages.append((began, time.monotonic()))

    def expect(self, level: str, options: Sequence[str] = GLANCE) -> None:
        """Check a state that lasts until this returns."""
        # On a busy machine, a node may really be slow for a while.
        self._nodes.until(
            lambda: "[node-slow]" not in self.check(options, level).line, "no node is slow", 120
        )

    def check(self, options: Sequence[str], expected: str | None = None) -> Check:
        check = Check(expected, began=time.monotonic())
        self._checks.append(check)
        try:
            runs_before = self._active_runs()
            outcome = run("status", self._file, *options, exit=None)
            check.during_run = bool(runs_before & self._active_runs())
            check.line = outcome.out.strip()
        finally:
            check.step, check.ended = self._step, time.monotonic()
        assert check.level == ("OK", "WARNING", "CRITICAL", "UNKNOWN")[outcome.exit], outcome
        return check

    def wait_for_running_checks(self) -> None:
        checks = [*self._checks]
        self._nodes.until(lambda: all(check.ended < inf for check in checks), "the checks have ended", 60)

    def _active_runs(self) -> set[str]:
        """Return the runs that hold the cluster's lock. Before that, a process has only started."""
        runs = set()
        for index in MEMBERS:
            with suppress(OSError):  # it is restarting
                runs |= {
                    *re.findall(r"name=clusterboot:moves:\w+", self._nodes.call(index, "CLIENT", "LIST"))
                }
        return runs

    def wrong_lines(self) -> list[str]:
        return self._summary(self._mistake)

    def _mistake(self, check: Check) -> str | None:
        in_outage = any(check.began < end and began < check.ended for began, end in self._outages)
        if "keys at risk" in check.line:
            return "no key is at risk"
        if check.level in ("CRITICAL", "UNKNOWN") and not in_outage:
            return "all slots take writes"
        if check.during_run and check.level != "OK" and not re.search(r"\broll\b|-running", check.line):
            return "it hides the run"
        if check.expected not in (None, check.level) and "[node-slow]" not in check.line:
            return f"it must be {check.expected}"
        return None

    def _summary(self, judge: Callable[[Check], str | None]) -> list[str]:
        """Return one example of each kind of line that gets a verdict, per step, with its count."""
        counts: Counter[str] = Counter()
        examples: dict[str, str] = {}
        for check in self._checks:
            if verdict := judge(check):
                text = f"{check.step} ({verdict}): {check.line}"
                kind = re.sub(r"\d[\d,.]*", "N", text)
                counts[kind] += 1
                examples.setdefault(kind, text)
        return [f"{counts[kind]} x {text}" for kind, text in examples.items()]
