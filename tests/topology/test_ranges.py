"""Ranges in other notations: following the hint word for word gives the nodes that were meant."""

from __future__ import annotations

import re

import pytest

from clusterboot.topology import load
from tests.topology.test_cases import problems_in

PORTS = ("{7001..7002}", "[7001:7002]", "7001..7002", "700{1..2}", "700[1-2]", "{7001,7002}", "{7001, 7002}")
HOSTS = ("r-{1..2}", "r-[1:2]", "r-[1-2]", "r-{1,2}")
ENTRIES = {
    **{
        entry: ("127.0.0.1:7001", "127.0.0.1:7002")
        for ports in PORTS
        for entry in (f"127.0.0.1:{ports}", f"{{host: 127.0.0.1, port: {ports}}}", ports)
    },
    **{
        entry: ("r-1:6379", "r-2:6379")
        for hosts in HOSTS
        for entry in (f"{hosts}:6379", f"{{host: {hosts}, port: 6379}}", hosts)
    },
    "r-1..2:1": ("r-1:1", "r-2:1"),
    "[::1]:{1..2}": ("[::1]:1", "[::1]:2"),
    "a:{1..2}, b:[1:2]": ("a:1", "a:2", "b:1", "b:2"),
}


def follow(hint: str, text: str, entry: str) -> str:
    """Return `text` with the edit that the hint about `entry` asks for."""
    if whole := re.search(r"(?s)(?:instead|with):\s(.*)", hint):
        if whole[1].startswith("nodes:"):
            return f"version: 1\n{whole[1]}"
        return text.replace(entry, whole[1].removeprefix("- "))
    for change in hint.partition("replace ")[2].split(" and "):
        old, new = change.split(" with ")
        text = text.replace(old, new)
    return text


@pytest.mark.parametrize("layout", ["[{}]", "\n- {}", "{}"])
def test_the_hint_about_a_range_gives_a_valid_file(layout: str) -> None:
    for entry, names in ENTRIES.items():
        text = f"version: 1\nnodes: {layout.format(entry)}\n"
        for problem in problems_in(text):
            assert problem.hint, text
            # Directly after 'nodes:', square brackets are the list itself.
            is_list = layout == "{}" and entry[0] + entry[-1] == "[]"
            text = follow(problem.hint, text, entry[1:-1] if is_list else entry)
        assert load(text, "t.yaml").names == names, text


@pytest.mark.parametrize(
    "line",
    [
        "auth: {password: hunter{1..2}:3}",
        "auth: {hunter{1..2}:3}",
        "auth: {password:\n  hunter{1..2}:3}",
        "auth:\n  [hunter{1..2}]",
        "servers: {config: {requirepass hunter[1-2]}}",
        "nodes: [hunter:12{1..2}@h:1]",
        "nodes: [h:1 -a hunter{1..2}]",
    ],
)
def test_a_password_that_looks_like_a_range_is_not_shown(line: str) -> None:
    assert "hunter" not in repr(problems_in(f"version: 1\n{line}\n"))
