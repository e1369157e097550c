"""The dry run names what the real run does beyond its steps: temporary settings, and extra MEETs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.servers.conftest import Take
from tests.servers.pool import Nodes

pytestmark = pytest.mark.about("moving")
_SETTING = r"\b(?:cluster|repl|replica)-[a-z-]+"


def announced(nodes: Nodes, file: Path, *flags: str) -> tuple[set[str], set[str]]:
    """Return the settings that the dry run names: all of them, and those that --no-boost leaves."""
    lines = [line for line in nodes.up(file, "--dry-run", *flags).out.splitlines() if "temporarily" in line]
    if not lines:
        return set(), set()
    [line] = lines
    before, _, after = line.partition("with --no-boost")
    settings = set(re.findall(_SETTING, before))
    return settings, settings if before.endswith("even ") else set(re.findall(_SETTING, after))


def changed(nodes: Nodes, file: Path, *flags: str) -> set[str]:
    nodes.reset_slowlog()
    nodes.up(file, *flags)
    return {setting for command in nodes.sent("CONFIG", "SET") for setting in command[2::2]}


def test_forming_and_adding_a_replica_change_exactly_what_the_dry_run_says(nodes: Take) -> None:
    four = nodes(4)
    file = four.file(nodes=four.addresses[:3])
    assert announced(four, file, "--no-boost") == (set(), set())
    settings, without_boost = announced(four, file)
    assert "cluster-node-timeout" in settings
    assert (settings, without_boost) == (changed(four, file), set())
    assert announced(four, file) == (set(), set())

    four.ok(0, "SET", "b", "in slot 3300")
    file = four.file(nodes=four.entries(replica_of=[None, None, None, "a"]))
    settings, without_boost = announced(four, file)
    assert "replica-serve-stale-data" in settings
    assert (settings, without_boost) == (changed(four, file), set())


@pytest.mark.about("clusterboot")
def test_extra_meets_are_announced_only_if_nodes_join_a_live_cluster(nodes: Take) -> None:
    four = nodes(4)

    def announces(*flags: str, **keys: object) -> bool:
        return "extra MEETs" in four.up(four.file(**keys), "--dry-run", *flags).out

    assert not announces()
    four.up(four.file(nodes=four.addresses[:3]))
    assert not announces(nodes=four.addresses[:3])
    assert not announces("--rebalance", nodes=four.entries(3, weight=[2, 1, 1]))
    assert announces("--rebalance")
    assert announces(nodes=four.entries(replica_of=[None, None, None, "a"]))
    assert not announces("--rebalance", plan={"extra_meets": False})


@pytest.mark.parametrize("flags", [(), ("--no-boost",)])
def test_a_rebalance_changes_no_more_than_the_dry_run_says(nodes: Take, flags: tuple[str, ...]) -> None:
    four = nodes(4)
    four.up(four.file(nodes=four.addresses[:3]))
    four.ok(0, "SET", "b", "in slot 3300")
    four.configure({"cluster-node-timeout": "3000"})  # without the boost, new nodes wait for that
    small_fourth = four.entries(weight=[50, 50, 50, 1])
    all_changed = set()
    for keys in ({"nodes": small_fourth}, {"nodes": four.entries(), "primaries": 3}):
        file = four.file(**keys)
        settings, without_boost = announced(four, file, "--rebalance")
        settings_changed = changed(four, file, "--rebalance", *flags)
        assert settings_changed <= (without_boost if flags else settings)
        all_changed |= settings_changed
    assert "cluster-allow-replica-migration" in all_changed
