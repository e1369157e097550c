"""The mutation run (mutmut): mutates every module that decides or reverts settings, one place at a time.

    python -m tests.mutants [--folder FOLDER] [--children N] [MODULE ...]

A change survives if no fast test notices it. survivors.txt lists the changes that may survive, and why. Any
other survivor fails the run, and so does an entry without a survivor. The run works on a copy, in `--folder`
or in a temporary directory. mutmut changes functions and methods, but not module constants or properties.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

from tests.mutants import tree
from tests.mutants.survivors import Survivor, accepted, explained, read

# Modules that only write messages are left out: wording, results and most of `diagnosis`. So is topology,
# which either reads or rejects a file and has hundreds of tests.
REVERTING = (
    "core/nodes/borrowed",
    "core/nodes/leftover_settings",
    "core/control/revert",
    "core/control/boost",
    "core/control/grace",
)
DECIDING = (
    *("core/safety/preflight", "core/goal/refusals", "core/goal/situation", "core/diagnosis/verdict"),
    *("core/nodes/versions", "core/nodes/addressing", "core/up/extra_meets", "wire/replies"),
)
# Only on request, because the survivors in these modules have not been reviewed yet.
PLACING = (
    *("core/plan/spread", "core/plan/distance", "core/plan/replica_swaps", "core/plan/version_fit"),
    *("core/nodes/views", "core/plan/placement", "core/plan/steps", "base/slots"),
)
_DECISIONS = (
    *("tests/core/nodes", "tests/core/plan", "tests/core/safety", "tests/core/goal", "tests/core/diagnosis"),
    *("tests/core/up/test_extra_meets.py", "tests/wire/test_replies.py"),
)
# The fast tests of each part; none needs a server.
PARTS = {
    REVERTING: (
        *(
            "tests/core/nodes/test_borrowed.py",
            "tests/core/control/test_revert.py",
            "tests/core/control/test_boost.py",
        ),
        *("tests/core/up/test_order.py", "tests/core/up/test_nudges.py"),
    ),
    DECIDING: _DECISIONS,
    PLACING: _DECISIONS,
}
# This test is slow and covers other modules.
_NOT = "tests/core/up/test_order.py::test_a_large_cluster_is_ready_in_one_snapshot_only"

# The exit statuses of a surviving mutant: the tests passed, no test runs the function, or pytest crashed.
_SURVIVED = {0, 33, 35}
# The exit status that mutmut counts as "skipped".
_SKIPPED = 34


def main() -> int:
    """Run the mutations and print the survivors. Return 0 if all of them are allowed."""
    options = argparse.ArgumentParser(prog="python -m tests.mutants")
    options.add_argument("--folder", type=Path, help="work in here and keep it (default: a temporary folder)")
    options.add_argument("--children", type=int, default=2, help="processes at once (default: 2)")
    options.add_argument("modules", nargs="*", default=[*REVERTING, *DECIDING], metavar="MODULE")
    arguments = options.parse_args()
    with ExitStack() as stack:
        folder = arguments.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mutants-")))
        fine = True
        for number, (modules, tests) in enumerate(PARTS.items(), 1):
            if chosen := [module for module in modules if module in arguments.modules]:
                part = folder / f"part-{number}"
                fine &= _mutate(part, chosen, tests, arguments.children) and _judge(part, chosen)
    return 0 if fine else 1


def pytest_cmdline_main() -> int | None:
    """Skip a change that may survive without an entry. mutmut's pytest loads this module as a plugin.

    Survivors take the longest, because all their tests run, and most of them only change wording.
    """
    name = os.environ.get("MUTANT_UNDER_TEST", "")
    if "__mutmut_" not in name:
        return None
    module = "/".join(name.split(".")[1:-1])
    change = Survivor.of(name, _difference(Path.cwd().parent, module, name))
    return _SKIPPED if explained(change) else None


def pytest_configure(config: pytest.Config) -> None:
    """Give each pytest its own temporary directory. In the shared one, they race to delete old files."""
    directory = tempfile.TemporaryDirectory(prefix="mutant-")
    config.option.basetemp = directory.name
    config.add_cleanup(directory.cleanup)


def _mutate(folder: Path, modules: list[str], tests: Iterable[str], children: int) -> bool:
    """Try all changes to `modules`, or resume in this directory. Return whether mutmut succeeded."""
    if not (folder / "clusterboot").exists():
        _configure(tree.copy(folder), modules, tests)
    log = folder / "mutmut.log"
    print(f"changing {', '.join(modules)}: this takes a while, see {log}", flush=True)
    with log.open("wb") as output:
        command = [sys.executable, "-m", "mutmut", "run", "--max-children", str(children)]
        env = tree.environment(folder)
        status = subprocess.run(command, cwd=folder, env=env, stdout=output, stderr=output).returncode
    if status:
        print(log.read_text(errors="replace")[-3000:])
    return status == 0


def _judge(folder: Path, modules: list[str]) -> bool:
    """Print survivors without a reason, and entries without a survivor; return whether there are none."""
    entries = [entry for entry in read() if entry.of(modules)]
    unused = dict.fromkeys(entries)
    total, unexplained = 0, []
    for module in modules:
        results = json.loads((folder / "mutants" / "clusterboot" / f"{module}.py.meta").read_text())
        total += len(results["exit_code_by_key"])
        for name, status in results["exit_code_by_key"].items():
            if status not in _SURVIVED:
                continue
            survivor = Survivor.of(name, _difference(folder, module, name))
            entry = accepted(survivor, entries)
            unused.pop(entry, None)
            if entry is None and explained(survivor) is None:
                unexplained.append(survivor)
    for survivor in unexplained:
        print(f"\nsurvived: {survivor.function}\n{survivor.difference}")
    for entry in unused:
        print(f"\nsurvivors.txt, nothing survives that this entry is for: {entry.line}")
    print(f"\n{total} changes to {', '.join(modules)}: {len(unexplained)} survived without a reason")
    return not unexplained and not unused


def _configure(folder: Path, modules: list[str], tests: Iterable[str]) -> None:
    keys = {
        "source_paths": ["clusterboot"],
        "only_mutate": [f"clusterboot/{module}.py" for module in modules],
        "also_copy": ["topologies", "docs", "README.md"],
        "pytest_add_cli_args": [
            *("-p", "no:cacheprovider", "-p", "tests.mutants.__main__"),
            *("-m", "not server", "--deselect", _NOT),
        ],
        # `make check` catches some changes. The code around the changed functions leaves its ignores unused.
        "type_check_command": [sys.executable, "-m", "mypy", "--output", "json", "--no-warn-unused-ignores"],
        "pytest_add_cli_args_test_selection": list(tests),
        "use_git_change_detection": False,
        # A changed loop may never end. A test that takes this many times longer than usual has caught it.
        "timeout_multiplier": 5.0,
    }
    lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
    with (folder / "pyproject.toml").open("a") as file:
        file.write("\n[tool.mutmut]\n" + "\n".join(lines) + "\n")


def _difference(folder: Path, module: str, name: str) -> str:
    from mutmut.mutation.diff_apply import get_diff_for_mutant  # from the dependency group `mutants`

    with chdir(folder):
        return str(get_diff_for_mutant(name, path=Path("clusterboot", f"{module}.py")))


if __name__ == "__main__":
    sys.exit(main())
