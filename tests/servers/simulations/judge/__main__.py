"""Plays seeds, and counts the verdicts for each row of the table."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.servers.simulations.judge.play import NOW, Result, play
from tests.servers.simulations.judge.table import ROWS


def seeds_in(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def print_counts(results: Sequence[Result], label: str) -> None:
    print(f"\n{label}")
    for row in ROWS:
        seeds_by_outcome: dict[str, list[int]] = {}
        for result in results:
            for build, verdict in result.verdicts:
                if build == label and verdict.row == row:
                    seeds_by_outcome.setdefault(verdict.outcome, []).append(result.seed)
        print(f"  {row}")
        for outcome, seeds in sorted(seeds_by_outcome.items()):
            where = "" if outcome == "right" else f", in the seeds {sorted(set(seeds))}"
            print(f"    {len(seeds):4} {outcome}{where}")


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=seeds_in, metavar="SEED|FIRST-LAST")
    parser.add_argument("--jobs", type=int, default=6, help="how many seeds to play at a time")
    parser.add_argument(
        "--before", type=Path, help="an earlier clusterboot, which is judged at the same time"
    )
    parser.add_argument("--journals", type=Path, help="a directory for each seed's journal")
    options = parser.parse_args()
    seeds = [seed for seeds in options.seeds for seed in seeds]
    other_builds = {"before": [str(options.before.absolute())]} if options.before else {}

    def report(seed: int) -> Result:
        result = play(seed, other_builds)
        if options.journals:
            (options.journals / str(seed)).write_text(result.journal + "\n")
        if not result.is_good or len(seeds) == 1:
            print(result.journal, flush=True)
        return result

    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(report, seeds))
    for label in (*other_builds, NOW):
        print_counts(results, label)
    unjudged_count = sum(result.unjudged_count for result in results)
    print(f"\n{unjudged_count} checks were not judged, because the client's finding changed or was unclear")
    failed = [result.seed for result in results if not result.is_good]
    sys.exit(f"\nfailed seeds: {failed}" if failed else 0)


if __name__ == "__main__":
    main()
