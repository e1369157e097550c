"""After a timeout, each node that does not answer is named once, along with its side."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.data.compare.compare import compare
from clusterboot.data.migrate.migrate import undo
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import WatchedSession
from clusterboot.wire.replies import Command, Reply
from tests.data.model import KeyWorld
from tests.data.outcomes import error_of


def silence(world: KeyWorld, silent: str, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = world.fleet.ask

    async def ask(name: str, *commands: Command, **options: object) -> list[Reply]:
        if name == silent:
            await asyncio.Event().wait()
        return await answer(name, *commands, **options)

    monkeypatch.setattr(world.fleet, "ask", ask)


def side_of(world: KeyWorld, run: Session, names: str, side: str) -> WatchedSession:
    session = WatchedSession(run, f"{side}.yaml", world.topology_of(names), world.fleet, has_file=True)
    session.side = side
    return session


@pytest.mark.parametrize(("names", "silent"), [("old", "old"), ("x y", "y")])
async def test_undo_names_a_silent_node_once(
    world: KeyWorld, monkeypatch: pytest.MonkeyPatch, names: str, silent: str
) -> None:
    silence(world, silent, monkeypatch)
    run = world.session(names)  # as on the command line, the run has the nodes of its last side
    error = await error_of(undo(run, side_of(world, run, names, "source")))
    timeout, *away = error.problems
    assert timeout.code == "out-of-time"
    assert [(problem.node, problem.source) for problem in away] == [(silent, "source.yaml")]


@pytest.mark.parametrize(("silent", "side"), [("y", "source.yaml"), ("b", "target.yaml")])
async def test_compare_names_a_silent_node_once(
    world: KeyWorld, monkeypatch: pytest.MonkeyPatch, silent: str, side: str
) -> None:
    silence(world, silent, monkeypatch)
    run = world.session("a b c")
    source = side_of(world, run, "x y", "source")
    target = side_of(world, run, "a b c", "target")
    error = await error_of(compare(run, source, target))
    timeout, *away = error.problems
    assert timeout.code == "out-of-time"
    assert [(problem.node, problem.source) for problem in away] == [(silent, side)]
