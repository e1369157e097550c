"""Run the benchmarks, print tables, and write JSON and a chart.

    python -m benchmarks                                   everything: about two hours
    python -m benchmarks --sizes 6,30 --runs 1 forming     a quick run
    python -m benchmarks cost                              without real servers

Exits with status 1 if a target was missed.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import (
    chart,
    cost,
    following,
    forming,
    millions,
    moving,
    production,
    restoring,
    startup,
    throwaway,
    tls,
)
from benchmarks.targets import Target
from tests.harness.forks import ROOT
from tests.harness.servers import Missing, binary

SERVERS = ("valkey91", "redis62", "redis70")


def main() -> int:
    """Run the benchmarks given in the arguments and return the exit status."""
    given = _arguments()
    parts = {name: part for name, part in PARTS.items() if name in (given.parts or PARTS)}
    results = {name: list(part.measure(given)) for name, part in parts.items()}
    targets = {name: list(part.module.targets(results[name])) for name, part in parts.items()}
    compared = [target for some in targets.values() for target in some]
    for name, part in parts.items():
        _table(part.title.format(given), part.module.HEADS, part.module.rows(results[name]))
    _table("Targets", ("target", "at most", "measured", ""), map(_row, compared))
    if str(given.out) != "-":
        given.out.mkdir(parents=True, exist_ok=True)
        for name in parts:
            if results[name]:
                measured = [result.document() for result in results[name]]
                listed = [target.document() for target in targets[name]]
                document = {"commit": _commit(), "machine": _machine(), name: measured, "targets": listed}
                (given.out / f"{name}.json").write_text(json.dumps(document, indent=1) + "\n")
                if name == "forming":
                    chart.write(given.out)
    return 0 if all(target.met for target in compared) else 1


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description="Run the benchmarks.")
    parser.add_argument("parts", nargs="*", choices=[*PARTS, []], help="what to measure (default: all)")
    parser.add_argument("--servers", help="server kinds (default: all; forming: redis70,valkey91)")
    parser.add_argument("--sizes", default="6,30,60,150,200,300", help="cluster sizes for forming")
    parser.add_argument("--keys", type=int, default=moving.KEYS, help="number of keys for moving")
    parser.add_argument("--most-keys", type=int, default=20_000_000, help="the largest case of millions")
    parser.add_argument("--restored", type=int, default=restoring.KEYS, help="number of keys for restoring")
    parser.add_argument("--fleet", default="100,300,1000,2000", help="numbers of simulated nodes for cost")
    parser.add_argument("--runs", type=int, default=3, help="number of runs per median")
    parser.add_argument("--large-runs", type=int, default=1, help="number of runs above 100 nodes")
    parser.add_argument("--no-boost", action="store_true", help="also measure 'up --no-boost'")
    parser.add_argument(
        "--out", type=Path, default=chart.RESULTS, help="folder for the results; - writes none"
    )
    return parser.parse_args()


def _form(given: argparse.Namespace) -> list[forming.Formed]:
    tools = forming.TOOLS if given.no_boost else forming.TOOLS[:2]
    formed: list[forming.Formed] = []
    for kind in _kinds(given, ("redis70", "valkey91")):
        for count in _numbers(given.sizes):
            runs = given.runs if count <= 100 else given.large_runs
            formed += forming.measure(kind, count, tools, runs)
    return sorted(formed, key=lambda run: (run.server, run.nodes))


def _move(given: argparse.Namespace) -> Iterator[moving.Moved]:
    for kind in _kinds(given, (*SERVERS, "redis86")):
        for replicas in (0, 1):
            yield from moving.measure(kind, replicas, given.runs, given.keys)


def _move_millions(given: argparse.Namespace) -> Iterable[millions.Moved]:
    kinds = _kinds(given, ("valkey91", "redis810", *millions.COPYING))
    return millions.measure(kinds, given.most_keys, given.runs)


def _restore(given: argparse.Namespace) -> Iterable[restoring.Restored]:
    return restoring.measure(_kinds(given, ("redis70", "redis810", "valkey91")), given.restored, given.runs)


def _kinds(given: argparse.Namespace, default: Sequence[str]) -> list[str]:
    """Return the installed server kinds, and print the missing ones."""
    installed = []
    for kind in given.servers.split(",") if given.servers else default:
        try:
            binary(kind)
        except Missing as reason:
            print(f"skipped: {reason}", file=sys.stderr)
        else:
            installed.append(kind)
    return installed


def _numbers(text: str) -> list[int]:
    return [int(word) for word in text.split(",")]


def _commit() -> str:
    """Return the commit that was measured, which is stored beside the figures."""
    return subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, text=True).strip()


def _machine() -> dict[str, object]:
    return {
        "cpus": os.cpu_count(),
        "system": platform.system(),
        "python": platform.python_version(),
        "load": round(os.getloadavg()[0], 1),
    }


def _row(target: Target) -> tuple[object, ...]:
    measured = "never" if target.measured is None else target.measured
    return target.what, target.limit, measured, "met" if target.met else "MISSED"


def _table(title: str, heads: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a Markdown table."""
    lines = [list(map(str, row)) for row in rows]
    if not lines:
        return
    widths = [max(map(len, column)) for column in zip(heads, *lines, strict=True)]
    print(f"\n{title}\n")
    for line in (list(heads), ["-" * width for width in widths], *lines):
        print("| " + " | ".join(word.ljust(width) for word, width in zip(line, widths, strict=True)) + " |")


class Part(NamedTuple):
    """One benchmark. Its `module` defines the table's headings and rows, and the targets."""

    title: str
    module: Any
    measure: Callable[[argparse.Namespace], Iterable[Any]]


PARTS = {
    "forming": Part("Time to Ready", forming, _form),
    "tls": Part(
        "Time to Ready with TLS", tls, lambda given: tls.measure(_kinds(given, tls.KINDS), given.runs)
    ),
    "throwaway": Part(
        "Time to a test cluster",
        throwaway,
        lambda given: throwaway.measure(_kinds(given, throwaway.KINDS), max(9, given.runs)),
    ),
    "moving": Part("Moving slots", moving, _move),
    "millions": Part("Moving millions of keys", millions, _move_millions),
    "restoring": Part("Restoring {0.restored:,} keys from 3 shards into 5", restoring, _restore),
    "production": Part(
        "Migrating at the size of production",
        production,
        lambda given: production.measure(_kinds(given, production.KINDS), given.runs),
    ),
    "following": Part(
        "Following writes, by the size of the keys",
        following,
        lambda given: following.measure(_kinds(given, production.KINDS), given.runs),
    ),
    "cost": Part("Cost on the simulated fleet", cost, lambda given: map(cost.measure, _numbers(given.fleet))),
    "startup": Part("Start-up", startup, lambda given: startup.measure(max(5, given.runs))),
}

if __name__ == "__main__":
    sys.exit(main())
