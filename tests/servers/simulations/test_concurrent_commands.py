"""No key is lost when clusterboot commands start at random times on one cluster while clients write.

The four primaries have no replicas and no persistence, so a server that restarts while it owns slots loses
their keys. A seed reproduces everything except how long servers and commands take.
"""

from __future__ import annotations

import os
import random
import subprocess
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.clients.load import Data
from tests.clients.witness import Witness
from tests.harness.cli import clusterboot, launch
from tests.harness.ready import why_not_ready
from tests.harness.servers import Servers
from tests.servers.pool import Nodes, finish
from tests.servers.roll.service_manager import Unit

_NODES = 4
# Timeout for one command, in seconds. A roll moves all slots off each node and back again.
_LIMIT = 180.0
# The slot distributions. With "three", the last node is not a member.
_SHAPES = ("even", "weights", "slots", "three")
_SLOTS = ("0-999", "1000-8191", "8192-8200", "8201-16383")
# The commands (without their topology), and how often each is chosen to run alongside the first command.
_COMMANDS = {
    "roll": ("roll",),
    "rebalance": ("up", "--rebalance"),
    "up": ("up",),
    "reset": ("down", "--reset", "--yes"),
    "call": ("call", "--", "DBSIZE"),
}
_OFTEN = (1, 5, 1, 1, 1)
# The number of attempts for the first command if it is refused or fails.
_TRIES = 3


class Round:
    """One cluster on which other commands start at random times while a first command runs.

    `story` records what happened, and `problems` records what is wrong. With CLUSTERBOOT_LOG=FILE, all
    commands log what they send to that file, which slows the round down.
    """

    def __init__(self, kind: str, seed: int, folder: Path) -> None:
        self._seed = seed
        self._random = random.Random(seed)
        self._folder = folder
        # Seconds until the servers close idle connections, or 0 for never.
        self._timeout = self._random.choice((0, 0, 2))
        self._servers = Servers(kind, _NODES, node_timeout=1500, extra=self._settings)
        self._restarting = threading.Lock()
        self._since: tuple[str, ...] = ()
        self.story = [f"{kind}, seed {seed}, timeout {self._timeout}"]
        self.problems: list[str] = []

    def _settings(self, index: int) -> Sequence[str]:
        return ("--repl-diskless-sync-delay", "0", "--timeout", str(self._timeout))

    def play(self) -> None:
        """Form a cluster, change its topology or restart its nodes while other commands run, and check it."""
        with self._servers:
            self._nodes = nodes = Nodes(self._servers, _NODES, self._folder)
            timers = nodes.all_timers()
            if self._random.random() < 0.5:
                self._spare_all_but_one()
            before = self._random.choice(_SHAPES)
            after = self._random.choice((before, before, self._random.choice(_SHAPES)))
            self.story.append(f"from {before} to {after}")
            self._old = nodes.file("before.yaml", nodes=self._entries(before))
            nodes.up(self._old)
            data = Data(2000)
            data.fill(nodes.addresses[0])
            leaving = nodes.addresses[3:] if after == "three" != before else []
            self._file = nodes.file("after.yaml", nodes=self._entries(after), retire=leaving)
            # The first three nodes are always members.
            witness = Witness(nodes.addresses[:3], [500, 5000, 8195, 16000], replicas=0)
            with witness.writing():
                # `roll` refuses a cluster that does not match its topology.
                self._run("roll" if after == before else "rebalance")
            self.story.append(f"{len(witness.errors)} failed calls of clients: {witness.errors[:2]}")
            self._timeout = 0
            nodes.configure({"timeout": "0"})
            self._judge(nodes.addresses[: 3 if after == "three" else _NODES])
            if timers != (timers_after := nodes.all_timers()):
                self.problems.append(f"settings are changed: {timers_after}")
            stale = {key: problem for key, (_, problem) in witness.stale.items()}
            for what, keys in ("lost", witness.lost()), ("stale", stale):
                if keys:
                    self.problems.append(f"{len(keys)} keys of clients are {what}: {[*keys.items()][:3]}")
            self.problems += data.compare(nodes.addresses[0])

    def _spare_all_but_one(self) -> None:
        """Make each `roll` restart only the first node, which shortens the round."""
        # Servers report their uptime in whole seconds, so it may be off by one.
        time.sleep(2.1)
        self._since = ("--since", (datetime.now(UTC) - timedelta(seconds=1)).isoformat())
        for index in range(1, _NODES):
            self._servers.restart(index)

    def _entries(self, shape: str) -> list[dict[str, Any]]:
        count = 3 if shape == "three" else _NODES
        keys: dict[str, Sequence[object]] = {"role": ["primary"] * count}
        if shape == "weights":
            keys["weight"] = [self._random.randint(1, 4) for _ in range(count)]
        if shape == "slots":
            keys["slots"] = _SLOTS
        return self._nodes.entries(count, **keys)

    def _run(self, first: str) -> None:
        lanes = self._random.choice((1, 1, 2))
        over = threading.Event()
        self._began = time.monotonic()
        with ThreadPoolExecutor(lanes) as pool:
            others = [pool.submit(self._beside, lane, over) for lane in range(lanes)]
            try:
                for again in range(_TRIES):
                    if self._command(first, self._file, self._random, f"first-{again}") == 0:
                        break
            finally:
                over.set()
        for future in others:
            future.result()

    def _beside(self, lane: int, over: threading.Event) -> None:
        chance = random.Random(f"{self._seed} {lane}")
        number = 0
        while not over.wait(chance.random() * chance.choice((0.1, 1, 3))):
            number += 1
            [name] = chance.choices([*_COMMANDS], _OFTEN)
            # Another user may still have the old topology file.
            file = chance.choice((self._file, self._file, self._file, self._old))
            self._command(name, file, chance, f"beside{lane}-{number}")

    def _command(self, name: str, file: Path, chance: random.Random, label: str) -> int:
        """Run a command to completion, and return its exit status."""
        verb, *flags = _COMMANDS[name]
        with ExitStack() as stack:
            if name == "roll":
                unit = self._unit(chance, label)
                stack.enter_context(unit.working())
                flags += (*self._since, *unit.command)
            began = time.monotonic() - self._began
            process = launch("-o", "json", verb, file, *flags)
            try:
                outcome = finish(process, _LIMIT)
            except subprocess.TimeoutExpired:
                process.kill()
                outcome = finish(process)
        ended = time.monotonic() - self._began
        summary = f"{began:5.2f} to {ended:5.2f} s {label}: {name} {file.stem} ({process.pid})"
        codes = outcome.codes() if outcome.exit in (3, 4, 5) else ""
        self.story.append(f"{summary}, exit {outcome.exit} {codes}")
        if outcome.exit not in (0, 3, 4, 5) or "Traceback" in outcome.err:
            self.problems.append(f"{name} ends oddly: {outcome!r}")
        return outcome.exit

    def _unit(self, chance: random.Random, label: str) -> Unit:
        """Return the unit that restarts servers for one `roll`.

        Some restarts take seconds, as in an upgrade.
        """
        folder = self._folder / label
        folder.mkdir()
        unit = Unit(Nodes(self._servers, _NODES, folder))
        before, between = chance.choice((0, 2, 5)), chance.choice((0, 0.5))

        def restart(index: int) -> None:
            with self._restarting:
                time.sleep(before)
                with suppress(OSError):  # the server closes the connection
                    self._nodes.call(index, "SHUTDOWN", "NOSAVE")
                self._servers.processes[index].wait(20)
                time.sleep(between)
                self._servers.restart(index)

        unit.restart = restart
        return unit

    def _judge(self, members: Sequence[str]) -> None:
        """Record what is wrong with the cluster after all commands have exited."""
        clients = "".join(self._nodes.call(index, "CLIENT", "LIST") for index in range(_NODES))
        self.problems += [line for line in clients.splitlines() if " name=clusterboot:" in line]
        again = clusterboot("-o", "json", "up", self._file, "--rebalance", timeout=_LIMIT)
        reason = why_not_ready(members)
        if again.exit or reason:
            self.problems.append(f"not Ready after one more run: {reason} {again!r}")
        if (status := clusterboot("status", self._file)).exit:
            self.problems.append(f"status: {status!r}")


def play(kind: str, seed: int, folder: Path) -> None:
    """Play a round. If there are problems, fail the test with the story and all of the problems."""
    folder.mkdir(exist_ok=True)
    played = Round(kind, seed, folder)
    played.play()
    assert not played.problems, "\n".join([*played.story, *played.problems])


# With these seeds, `roll` restarts one node while other commands try to move slots.
@pytest.mark.parametrize(
    ("server_kind", "seed"), [("redis810", 151), ("valkey91", 280)], indirect=["server_kind"]
)
def test_concurrent_commands_lose_no_key(server_kind: str, seed: int, tmp_path: Path) -> None:
    play(server_kind, seed, tmp_path)


@pytest.mark.soak
def test_many_rounds_of_concurrent_commands_lose_no_key(server_kind: str, tmp_path: Path) -> None:
    """CLUSTERBOOT_TEST_ROUNDS sets the number of rounds."""
    for _ in range(int(os.environ.get("CLUSTERBOOT_TEST_ROUNDS", "10"))):
        seed = random.randrange(10**6)
        print("seed", seed, flush=True)
        play(server_kind, seed, tmp_path / str(seed))
