"""A slow robot that repairs clusters: it follows the advice for the first problem in `status`, and repeats.

    python -m tests.servers.simulations.robot SEED|FIRST-LAST|CASE|cases … [--server KIND,KIND…] [--jobs N]

It ignores problem codes and reads only the advice text, from the JSON or from the screen. In the end, the
cluster must be Ready, with every key that existed at the first check and every write confirmed since. The
exception is writes that a primary never replicated before its replica took over. No deleted key or older
value may come back, unless the advice has said so. The test also fails if the robot cannot follow the advice,
or gets the same advice twice.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
import traceback
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import NamedTuple

from tests.harness import netns
from tests.harness.cli import environment, program
from tests.harness.marked import wait_until
from tests.servers.simulations.disaster_cluster import Cluster, Versions, World, newest
from tests.servers.simulations.disasters import CASES, Scenario, scenario

ROUNDS = 14
# The minimum and maximum seconds that an operator needs for a step.
SLOW = (3.0, 8.0)
# Seconds to wait for a temporary problem to clear: an election, a full sync, the ban after a CLUSTER FORGET.
PATIENCE = 100.0
# The timeout in seconds for one command in the advice.
_LIMIT = 200.0
GOOD = ("ready", "true loss", "skipped")
_UNPLAYABLE = {
    ("appendonly-switched-on", "redis62"): "it does not report that it found no AOF",
    ("successor-dies-behind-a-cut", "redis8"): "it may hang forever when two nodes replicate each other",
}
_SERVER = re.compile(r"[\w.]+:\d{4,5}")
_COMMAND = re.compile(r"(clusterboot|redis-cli|REDISCLI_AUTH=)")
# Steps that need no action here: there is no backup, every node is in its cluster's topology, and servers
# always start with cluster-enabled yes.
_NOTHING_TO_DO = re.compile(
    r"(if|resume) .*skip the remaining steps|make sure that|copy the data"
    r"|set 'cluster-enabled yes'|correct the problems"
)
_ANNOUNCED = "may come back"
_URGENT = re.compile(r"in seconds|within \d+ s\.|now\.|once the hold is released")


class Advice(NamedTuple):
    """A problem and its advice: `steps` on servers, IDs to `retire` in the topology, and shell `commands`.

    Each step includes the lines that are printed below it.
    """

    message: str
    steps: tuple[str, ...]
    hint: str
    retire: tuple[str, ...]
    commands: tuple[str, ...]

    @property
    def actions(self) -> object:
        """The parts that identify repeated advice. The message is left out, because it may contain times."""
        return self.steps, self.retire, self.commands


def from_json(output: str) -> Advice | None:
    """Return the first problem as a script reads it."""
    document = json.loads(output)
    if document["ready"]:
        return None
    problem = (document["reasons"] or document["errors"])[0]
    steps = tuple(filter(None, re.split(r"\n(?! )", problem["unless"] or "")))
    hint = re.split(r"(?:^|\n)\d\. ", problem["hint"] or "")[-1]
    return Advice(problem["message"], steps, hint, tuple(problem["retire"]), tuple(problem["commands"]))


def from_screen(output: str) -> Advice | None:
    """Return the first problem as an operator reads it: the message, and the text after the first arrow."""
    if output.startswith("● Ready"):
        return None
    message, _, rest = output.partition("\n")[2].partition("    → ")
    text = re.split(r"\n(?! {6})", rest)[0]
    *steps, last = filter(None, re.split(r"(?:^|\n +)\d\. ", text)) if text else [""]
    if not steps and (
        "ever held" in last or not re.search(r"clusterboot|^(wait|look|check|gossip|a node)", last)
    ):
        steps, last = [last], ""
    hint, *below = (line.strip() for line in last.split("\n"))
    ids = re.search(r"retire: \[(.*?)\]|add '(.*?)' to 'retire'", hint)
    retire = re.findall(r'"(.*?)"', ids[1] or ids[2]) if ids else []
    quoted = [] if hint.startswith("wait") else re.findall(r"run '(clusterboot up .*?)'", hint)
    commands = [line for line in below if _COMMAND.match(line)] or quoted[:1]
    return Advice(message.strip().split("\n")[0], tuple(steps), hint, tuple(retire), tuple(commands))


class Result(NamedTuple):
    """A run's journal, and its outcome: one of `GOOD`, the `outcome` of a `BadAdvice`."""

    name: str
    outcome: str
    journal: str


class BadAdvice(Exception):
    """The advice cannot be followed or does not help; `outcome` is the label for the summary table."""

    def __init__(self, outcome: str, why: str) -> None:
        super().__init__(why)
        self.outcome = outcome


class Person:
    """A simulated operator who follows the advice word for word, without understanding it."""

    def __init__(self, world: World, scenario: Scenario, pace: tuple[float, float]) -> None:
        self.world, self.servers, self.scenario, self.pace = world, world.servers, scenario, pace
        self.began = time.monotonic()
        self.cluster = world.clusters[0]
        folder = self.servers.folder
        module = (
            f'tests.harness.host_names "$(cat {folder}/hosts.json)"' if world.setup.names else "clusterboot"
        )
        program(folder / "bin/clusterboot", f'exec {sys.executable} -m {module} "$@"')
        self.env = environment() | world.env | {"COLUMNS": "5000"}
        self.env["PATH"] = f"{folder / 'bin'}:{self.env['PATH']}"
        self.needed: Versions = {}
        self.complete = True
        self.warned = False  # whether advice that was followed has said that keys may come back
        self.options: list[str] = []  # the extra options from the last step that started servers
        self.tried: list[int] = []
        self.promoted: set[int] = set()
        self.started = False  # whether a server has started in this round

    def note(self, text: str) -> None:
        self.world.journal.append(f"{time.monotonic() - self.began:6.1f} s  {text}")

    def note_cluster(self) -> None:
        """Log the cluster's state after a failure, because the same seed may play out differently later."""
        for line in ("status {}", "call {} -- CLUSTER NODES", "call {} -- ROLE"):
            self.note(self.shell(f"clusterboot {line.format(self.cluster.file)}").stdout)

    def think(self) -> None:
        time.sleep(self.world.random.uniform(*self.pace))

    def shell(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["/bin/sh", "-c", line],
            env=self.env,
            cwd=self.servers.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_LIMIT,
            check=False,
            # Start a new session, because Linux gives each session an equal share of the CPU. On a busy
            # machine, ten robots in one session are too slow to act before a full sync (`SLOW_COPY`).
            start_new_session=True,
        )

    def look(self) -> Advice | None:
        """Return the first problem of the cluster that needs attention most, or None if all are Ready."""
        read, flags = (from_screen, "") if self.scenario.from_screen else (from_json, " -o json")
        problems: list[tuple[Cluster, Advice]] = []
        for cluster in self.world.clusters:
            done = self.shell(f"clusterboot status {cluster.file}{flags}")
            if done.returncode not in (0, 4, 5):
                raise BadAdvice("bad command", f"status: {done.stdout}{done.stderr}")
            if advice := read(done.stdout):
                problems.append((cluster, advice))
        urgent = (pair for pair in problems if _URGENT.search(pair[1].message))
        # Finish one cluster before turning to the other.
        problems.sort(key=lambda pair: pair[0] != self.cluster)
        self.cluster, advice = next(urgent, problems[0] if problems else (self.cluster, None))
        return advice

    def count_survivors(self) -> None:
        """Record which keys must be served in the end. Keys that are already lost do not count."""
        world = self.world
        with world.writing:
            self.needed = newest((world.existing(), world.overlooked))
            self.complete &= not missing(world.confirmed, self.needed)
            world.confirmed = dict(self.needed)
            world.deleted = world.surviving_deletions()
        self.note(f"{len(self.needed)} keys and {len(world.deleted)} deletions are left")

    def save(self) -> str:
        """Follow the advice until the cluster is Ready, and return the outcome."""
        time.sleep(2 * self.world.timeout / 1000 + 1)  # the time until an alert wakes the operator
        # In an `exact` scenario, a write to a restarted primary would make a merge unavoidable.
        untouched = self.scenario.exact and not self.scenario.ordinary
        if not (untouched or self.world.setup.second_cluster or self.world.setup.spares):
            with self.world.writing:  # the application has carried on where it could
                self.world.delete(30)
        self.count_survivors()
        followed: list[object] = []
        later, waiting_since = self.scenario.later, time.monotonic()
        while (advice := self.look()) is not None:
            self.think()
            if advice.actions in followed:
                self.tell(advice)
                raise BadAdvice("stuck", "the same advice was given twice")
            if not self.act(advice):
                if time.monotonic() > waiting_since + PATIENCE:
                    raise BadAdvice("stuck", "there is nothing to do, but the problem persists")
                continue
            followed.append(advice.actions)
            self.think()
            waiting_since = time.monotonic()
            if len(followed) > ROUNDS:
                raise BadAdvice("stuck", f"not Ready after {ROUNDS} rounds")
            if later:
                self.check()
                with self.world.writing:
                    self.note(f"during the repair: {later(self.world)}")
                self.count_survivors()
                later, followed = None, []
        return self.compare()

    def tell(self, advice: Advice) -> None:
        self.note(f"{advice.message[:400]}\n{' ' * 14}→ {advice.hint[:200]}")

    def act(self, advice: Advice) -> bool:
        """Follow a problem's advice; return whether there was anything to do."""
        self.tell(advice)
        self.started = False
        if "check the name" in advice.hint:
            self.world.resolve()
            return True
        former = [
            index for step in advice.steps if "unreplicated writes" in step for index in self.named(step)
        ]
        if former:
            self.give_up_late_writes(former)
        for step in filter(self.applies, advice.steps):
            self.note(f"    · {' '.join(step.split())[:130]}")
            self.warned |= _ANNOUNCED in step
            if self.follow_explanation(step) or self.on_servers(step):
                return True
        self.warned |= _ANNOUNCED in advice.message + advice.hint
        if re.match("if (it is|they are) gone, swap in ", advice.hint):
            self.start_empty(self.named(advice.steps[-1]))
        retire = self.world.retire[self.cluster]
        retire += [member for member in advice.retire if member not in retire]
        self.world.write_file(self.cluster)
        for line in advice.commands:
            self.think() if advice.steps or line != advice.commands[0] else None
            self.type(line)
        if re.search("open the bus port|firewalls that drop packets", advice.hint):
            self.world.heal()
            return True
        return bool(advice.steps or advice.commands)

    def applies(self, step: str) -> bool:
        """Check the condition of a step that depends on files or keys."""
        named = self.named(step)
        if re.match("if .* no dump.rdb", step):
            return not any((self.servers.home(index) / "dump.rdb").exists() for index in named)
        if step.startswith("if the cluster lacks no keys"):
            with self.world.writing:
                if self.world.lacks_keys_of(named):
                    return False
            self.give_up_late_writes(named)
        return True

    def give_up_late_writes(self, former: Sequence[int]) -> None:
        with self.world.writing:
            self.world.confirmed = self.world.without_late_writes(former)
            self.world.deleted = self.world.surviving_deletions()

    def named(self, sentence: str) -> list[int]:
        numbers = self.world.numbers
        return sorted({numbers[name] for name in _SERVER.findall(sentence) if name in numbers})

    def on_servers(self, step: str) -> bool:
        """Perform a step on the servers that it names; return whether to skip the rest of the advice."""
        world = self.world
        sentence, _, below = step.partition("\n")
        named = self.named(sentence)
        stop = "skip the remaining steps" in sentence
        if "started from its own latest AOF" in sentence:
            return self.release_intact(below.splitlines())
        if sentence.startswith("if you have just promoted"):
            return self.release_promoted(below.splitlines())
        if "repair the network" in sentence:
            cut = any(index in world.cut and world.runs(index) for index in named) or "between" in sentence
            world.heal() if cut else None
            if cut or not sentence.startswith("start "):
                return cut and stop
        if re.match(r"(if .* no keys, )?start .* with (its|their) data", sentence):
            older = "Redis 6.2, omit the last" in sentence and self.servers.kind == "redis62"
            self.options = below.split()[: -2 if older else None]
            self.start(index for index in named if index not in world.lost_disks)
            return stop and self.started
        if "exits right after it starts" in sentence:
            broken = [index for index in self.tried if index in world.repairs]
            for index in broken:
                world.repairs.pop(index)()
            self.start(broken)
        elif "start an empty server" in sentence:
            self.start_empty(named)
        elif sentence.startswith("if any of these servers is now running"):
            return self.started
        elif sentence.startswith("delete nodes.conf"):
            for index in (index for index in named if not world.runs(index)):
                world.lose(index, data=False)
        else:
            return self._other_step(sentence, below.strip(), named) and stop
        return False

    def release_intact(self, lines: Sequence[str]) -> bool:
        """Run the lines for the shards that have their latest AOFs; return whether there were any.

        The robot makes no copy of the replicas' data, so a key that the release loses counts as lost.
        """
        intact = [line.strip() for line in lines if not self.world.restored & {*self.named(line)}]
        for line in intact:
            self.type(line)
        return bool(intact)

    def release_promoted(self, lines: Sequence[str]) -> bool:
        """Run the lines for the shards in which the robot has promoted a replica; return whether any did."""
        advised = [line.strip() for line in lines if self.promoted & {*self.named(line)}]
        for line in advised:
            self.type(line)
        return bool(advised)

    def follow_explanation(self, step: str) -> bool:
        """Follow `explain` if a step refers to it for servers that once held data; return whether it does."""
        if not (explain := re.search(r"ever held cluster data, read '(.*?)' first", step)):
            return False
        indexes = self.named(step) or self.cluster.members
        text = " ".join(self.shell(explain[1]).stdout.split())
        hold, start = re.findall(r" 1\. (.*) 2\. (.*) 3\. ", text)[0]
        usable = 2 if self.servers.kind == "redis62" else 3
        [call] = re.findall(r"'(clusterboot call .*? SET) ", hold)
        for setting in re.findall(r"(repl-\S+ \w+)'", hold)[:usable]:
            self.type(f"{call.replace('FILE', str(self.cluster.file))} {setting}")
        self.options = re.findall(r"'(--.*?)'", start)[0].split()[: 2 * usable]
        self.start(index for index in indexes if index not in self.world.lost_disks)
        if not self.started:
            self.start_empty(indexes)
        return True

    def _other_step(self, sentence: str, command: str, named: Sequence[int]) -> bool:
        """Perform one of the rarer steps; return whether it applied."""
        if "with redis-cli on" in sentence:
            for index, line in product(filter(self.world.runs, named), command.splitlines()):
                assert self.servers.call(index, *line.split()) == "OK"
        elif _COMMAND.match(command):
            self.think()
            self.type(command)
            wait_until(lambda: "SHUTDOWN" not in command or not any(map(self.world.runs, named)), "stopped")
        elif re.match(r"(only if .* stuck, )?kill |make sure that .* (off|stopped)", sentence):
            for index in named:
                self.servers.kill(index)
        elif sentence == "wait a minute":
            time.sleep(60)
        elif sentence.startswith("move appendonlydir"):
            for index in named:
                shutil.rmtree(self.servers.home(index) / "appendonlydir")
        elif not _NOTHING_TO_DO.match(sentence):
            raise BadAdvice("bad command", f"cannot follow: {sentence}")
        return bool(command)

    def start_empty(self, indexes: Sequence[int]) -> None:
        for index in (dead := [index for index in indexes if not self.world.runs(index)]):
            self.world.lose(index)
        self.start(dead)

    def start(self, indexes) -> None:
        """Start the given servers one at a time, skipping any that are already running."""
        self.tried = [index for index in indexes if not self.world.runs(index)]
        self.think() if self.tried else None
        for index in self.tried:
            self.started |= self.world.start(index, self.options)
            time.sleep(self.pace[0] / 3)

    def type(self, line: str) -> None:
        """Run a command in a shell. Raise BadAdvice if it is invalid, loses keys or splits the cluster."""
        done = self.shell(line)
        if line.endswith("FAILOVER TAKEOVER"):
            self.promoted.update(self.named(line))
        errors = [text for text in done.stderr.splitlines() if text.startswith("error")]
        output = errors or (done.stderr.strip() or done.stdout.strip()).splitlines()
        short = re.sub(r"\S*/|--node ", "", line)[:200]
        self.note(f"    $ {short}  → exit {done.returncode}: {output[0][:300] if output else ''}")
        if done.returncode in (2, 126, 127) or "TOPOLOGY" in line or "NOAUTH" in done.stdout:
            raise BadAdvice("bad command", f"{line}: {' '.join(output)}")
        self.check()
        if self.world.cut and self.world.split():
            raise BadAdvice("split", f"two clusters are serving clients after {line}")

    def set_aside(self) -> set[str]:
        """Return the keys that had two values in a merge, one of which was saved to a file."""
        files = Path(self.world.env["CLUSTERBOOT_STATE"]).glob("kept/*")
        return {json.loads(line)["key"] for file in files for line in file.read_text().splitlines()}

    def lost(self, present: Versions) -> list[str]:
        # Redis 6.2 loses its replication history when it restarts, so the advice can only merge the keys.
        exact = self.scenario.exact and self.servers.kind != "redis62"
        excused = self.set_aside() & present.keys() if self.warned and not exact else set()
        return [key for key in missing(self.world.confirmed, present) if key not in excused]

    def check(self) -> None:
        """Fail if a key that survived the disaster no longer exists on any server or disk."""
        with self.world.writing:
            if lost := self.lost(newest((self.world.existing(), self.world.overlooked))):
                raise BadAdvice("lost keys", f"{len(lost)} keys no longer exist anywhere, such as {lost[:3]}")

    def compare(self) -> str:
        """Check that the Ready clusters serve every expected key, and return the outcome."""
        world, served = self.world, Versions()
        with world.writing:
            for cluster in world.clusters:
                keys = [key for key in world.confirmed if key.startswith(cluster.prefix)]
                values = world.ask_owners(cluster, [("GET", key) for key in keys]).items()
                served |= {key: len(value) for key, value in values if type(value) is str}
            self.note(f"Ready, with {len(served)} of {len(world.confirmed)} keys")
            if lost := self.lost(served):
                absent = sum(key not in served for key in lost)
                raise BadAdvice(
                    "lost keys", f"{absent} keys are gone and {len(lost) - absent} are outdated: {lost[:3]}"
                )
            replies = world.ask_owners(world.clusters[0], [("EXISTS", key) for key in world.deleted])
            back = sorted(key for key, exists in replies.items() if exists)
            self.note(f"{len(back)} of {len(replies)} deleted keys are back")
            if back and (self.scenario.ordinary or not self.warned):
                raise BadAdvice("keys came back", f"{len(back)} deleted keys exist again, such as {back[:3]}")
        return "ready" if self.complete else "true loss"


def missing(needed: Versions, present: Versions) -> list[str]:
    """Return the keys that are absent, or older than needed."""
    return [key for key, version in needed.items() if present.get(key, 0) < version]


def play(name: str, kind: str, pace: tuple[float, float] = SLOW, *, screen: bool = False) -> Result:
    """Simulate a named case or a seed's disasters, and let the robot repair the cluster."""
    chosen = CASES[name]._replace(from_screen=screen) if name in CASES else scenario(int(name), kind)
    for (case, server), why in _UNPLAYABLE.items():
        if kind.startswith(server) and chosen.disasters == CASES[case].disasters:
            return Result(name, "skipped", f"skipped: {name} on {kind}: {why}")
    world = World(kind, chosen.setup, int(name) if name.isdigit() else 0)
    world.journal.append(f"{chosen.setup}, from the {'screen' if chosen.from_screen else 'JSON'}")
    try:
        with world:
            world.journal += [disaster(world) for disaster in chosen.disasters]
            person = Person(world, chosen, pace)
            try:
                outcome = person.save()
            except BadAdvice:
                person.note_cluster()
                raise
    except BadAdvice as fault:
        outcome = fault.outcome
        world.journal.append(f"{outcome}: {fault}")
    except netns.Unavailable as reason:
        if os.environ.get("CLUSTERBOOT_REQUIRE_NETNS") == "1":
            raise
        outcome = "skipped"
        world.journal.append(str(reason))
    except Exception:
        outcome = "bug in the robot"
        world.journal.append(traceback.format_exc())
    command = f"python -m tests.servers.simulations.robot {name} --server {kind}"
    return Result(name, outcome, "\n  ".join([f"{outcome}: {command}", *world.journal]))


def seeds_or_cases(text: str) -> list[str]:
    """Expand a command-line argument."""
    if match := re.fullmatch(r"(\d+)-(\d+)", text):
        return [*map(str, range(int(match[1]), int(match[2]) + 1))]
    return [*CASES] if text == "cases" else [text]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.servers.simulations.robot", description=__doc__)
    parser.add_argument("names", nargs="+", type=seeds_or_cases, metavar="SEED|FIRST-LAST|CASE|cases")
    parser.add_argument(
        "--server", default="redis70,redis810,valkey91", help="server kinds; seeds rotate through them"
    )
    parser.add_argument("--jobs", type=int, default=8, help="how many simulations to run at a time")
    parser.add_argument("--journals", type=Path, help="a directory for each simulation's journal")
    options = parser.parse_args()
    kinds, names = options.server.split(","), [name for names in options.names for name in names]
    games = [(name, kinds[int(name) % len(kinds)]) for name in names if name.isdigit()]
    games += [(name, kind) for name in names if not name.isdigit() for kind in kinds]

    def report(game: tuple[str, str]) -> Result:
        result = play(*game, screen=game[1] == kinds[-1])
        if options.journals:
            (options.journals / "-".join(game)).write_text(result.journal + "\n")
        whole = result.outcome not in GOOD or len(games) == 1
        print(result.journal if whole else result.journal.partition("\n")[0], flush=True)
        return result

    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(report, games))
    for outcome in dict.fromkeys(result.outcome for result in results):
        ended = [result.name for result in results if result.outcome == outcome]
        print(f"{outcome:20} {len(ended):4}  {' '.join(ended)}")
    sys.exit(any(result.outcome not in GOOD for result in results))


if __name__ == "__main__":
    main()
