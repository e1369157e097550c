"""One seed: forms a cluster, and runs the check whenever an event asks for it."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from random import Random

from tests.harness.cli import HANG_SECONDS
from tests.harness.marked import wait_until
from tests.servers.simulations.judge.client import Client, Finding
from tests.servers.simulations.judge.cluster import Cluster
from tests.servers.simulations.judge.table import SHAPE_CODES, Answer, Moment, Verdict, verdicts_on

# The commands whose check is judged, by a label for the counts.
Builds = Mapping[str, Sequence[str]]
THIS_BUILD = (sys.executable, "-m", "clusterboot")

_PAUSE_SECONDS = 0.05
# If nothing changes for this long, nothing will. It outlasts a sync's delay, and the time of an election.
_QUIET_SECONDS = 10.0
_TRIES = 3


class Story:
    """`is_routine` means that so far there was only routine work, or a clean restart."""

    def __init__(self, cluster: Cluster, random: Random, builds: Builds, journal: list[str]) -> None:
        self.cluster = cluster
        self.random = random
        self.is_routine = True
        self.cut_off: set[int] = set()  # the replicas that were kept from following their primary
        self.first_primaries: frozenset[int] = frozenset()  # the primaries when the event begins
        self.judged_count = 0
        self.unjudged_count = 0
        self.verdicts: list[tuple[str, Verdict]] = []
        self._builds = builds
        self._journal = journal
        self._began = time.monotonic()
        self._shape_codes: dict[str, set[str]] = {}
        self.file = cluster.folder / "topology.yaml"
        self.write_topology()
        self.clusterboot("up", self.file)
        self.client = Client(cluster)
        for queue, length in zip(self.client.queues, cluster.shape.keys, strict=True):
            queue.add(length)
        self.note(f"the shards have the nodes {[queue.members for queue in self.client.queues]}")
        # Uptimes are whole seconds, and must show which node is the older one.
        wait_until(lambda: cluster.uptime(len(cluster) - 1) > 2, "the nodes have aged", 30)

    def note(self, text: str) -> None:
        self._journal.append(f"{time.monotonic() - self._began:5.1f} {text}")

    def write_topology(self) -> None:
        self.file.write_text(self.cluster.topology(replicas=self.cluster.shape.replicas))

    def clusterboot(self, *arguments: object) -> None:
        self.cluster.clusterboot(*map(str, arguments))

    def try_up(self) -> None:
        """Run `up`, which may refuse, or fail to repair the cluster."""
        command = [*THIS_BUILD, "up", str(self.file), "--timeout", "30", "-o", "json"]
        done = subprocess.run(command, capture_output=True, timeout=HANG_SECONDS, check=False)
        codes = [problem["code"] for problem in json.loads(done.stdout)["errors"]]
        self.note(f"up exits with {done.returncode} {codes}")
        assert done.returncode in (0, 3, 4, 5), done.stderr

    def let_time_pass(self) -> None:
        """Let a moment pass, in which a busy client works."""
        if self.cluster.shape.is_busy:
            self.client.turn_over(1)
        time.sleep(_PAUSE_SECONDS)

    def wait_for(self, is_reached: Callable[[Finding], bool]) -> Finding:
        """Wait for a finding, or until the cluster has come to rest without it. Either state is judged."""
        finding = self.client.find()
        changed_at = time.monotonic()
        while not is_reached(finding) and time.monotonic() < changed_at + _QUIET_SECONDS:
            for _ in range(5):
                self.let_time_pass()
            previous, finding = finding, self.client.find()
            if finding != previous:
                changed_at = time.monotonic()
        return finding

    def check(self) -> None:
        """Run the check of each build. If the client's finding has changed in that time, try again."""
        for _ in range(_TRIES):
            before = self.client.find()
            began = time.monotonic()
            answers = self._run_checks()
            after = self.client.find()
            if before == after and "unclear" not in after.states:
                self._judge(after, answers, began)
                return
            self.unjudged_count += 1
            self.note(f"not judged: from {before} to {after}")

    def _run_checks(self) -> dict[str, Answer]:
        arguments = ["status", str(self.file), "--check", "--timeout", "20", "-o", "json"]
        processes = {}
        for label, command in self._builds.items():
            with (self.cluster.folder / f"{label}.json").open("w") as output:
                processes[label] = subprocess.Popen(
                    [*command, *arguments], stdout=output, stderr=subprocess.DEVNULL, cwd=self.cluster.folder
                )
        deadline = time.monotonic() + HANG_SECONDS
        while any(process.poll() is None for process in processes.values()):
            assert time.monotonic() < deadline, "the check hangs"
            self.let_time_pass()
        answers = {}
        for label, process in processes.items():
            document = json.loads((self.cluster.folder / f"{label}.json").read_text())
            answers[label] = Answer(process.returncode, document)
        return answers

    def _judge(self, finding: Finding, answers: Mapping[str, Answer], began: float) -> None:
        self.judged_count += 1
        self.note(f"the client finds: {finding}")
        for label, answer in answers.items():
            shape_codes = self._shape_codes.setdefault(label, answer.codes & SHAPE_CODES)
            moment = Moment(
                cluster=self.cluster,
                queues=self.client.queues,
                finding=finding,
                answer=answer,
                shape_codes=shape_codes,
                first_primaries=self.first_primaries,
                is_routine=self.is_routine,
                cut_off=self.cut_off,
                began=began,
            )
            self.note(f"  {label}: {answer}")
            for verdict in verdicts_on(moment):
                self.verdicts.append((label, verdict))
                if verdict.outcome != "right":
                    self.note(f"    {verdict.outcome}: {verdict.row}")
