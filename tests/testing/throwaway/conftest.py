"""Fixtures for tests of `clusterboot run` and the pytest plugin."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli import ROOT
from tests.testing.throwaway.plugin import LOAD
from tests.testing.throwaway.traced_run import Running


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("run")


@pytest.fixture(scope="module")
def start(place: Path) -> Iterator[Callable[..., Running]]:
    """Start a run. Anything still running at the end of the module is killed."""
    begun: list[Running] = []

    def start(*args: str | Path, **how: Any) -> Running:
        begun.append(Running(place, *args, **how))
        return begun[-1]

    yield start
    for run in begun:
        if run.process.poll() is None:
            run.kill()
        if run.process.stdout is not None and not run.process.stdout.closed:
            run.process.communicate()


@pytest.fixture
def run(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> Callable[..., pytest.RunResult]:
    """Run pytest in a separate process, as a user would, and treat every warning as an error."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))))
    folder = pytester.path / "tmp"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))

    def run(*args: str) -> pytest.RunResult:
        result = pytester.runpytest_subprocess(
            # Hypothesis takes longer to load than pytest.
            *("-W", "error", "-p", "no:hypothesispytest"),
            *LOAD,
            *args,
            timeout=1800,
        )
        assert not list(folder.glob("clusterboot-run-*")), "a cluster outlived its pytest"
        return result

    return run
