"""ACL users with the documented rules."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tests.harness.cli import ROOT
from tests.servers.pool import Nodes

SECRET = "a-secret-of-ops"
OPS = {"username": "ops", "password": SECRET}
ACL_PAGE = (ROOT / "docs" / "acl.md").read_text()


def documented(kind: str) -> list[str]:
    """The minimal set of rules from docs/acl.md."""
    sets = re.findall(r"^ACL SETUSER clusterboot on >PASSWORD -@all (.+)$", ACL_PAGE, re.MULTILINE)
    assert len(sets) == 2
    return sets[kind == "redis62"].split()


def for_rebalance(kind: str) -> list[str]:
    """The documented rules for a user that also moves slots: for all servers, functions and atomic jobs."""
    every, functions, jobs = re.findall(r"^ACL SETUSER clusterboot ([~+].+)$", ACL_PAGE, re.MULTILINE)
    optional = {"redis62": "", "valkey91": f" {functions} {jobs}"}.get(kind, f" {functions}")
    return [*documented(kind), *f"{every}{optional}".split()]


def read_only(kind: str) -> list[str]:
    """The documented rules for dry runs."""
    [rules] = re.findall(r"^ACL SETUSER review on >PASSWORD -@all (.+)$", ACL_PAGE, re.MULTILINE)
    [too_new] = re.findall(r"On Redis 6,\somit `(.+?)`", ACL_PAGE)
    return [rule for rule in rules.split() if (kind, rule) != ("redis62", too_new)]


def allow(nodes: Nodes, rules: Sequence[str], *, without: str = "") -> None:
    allowed = [rule for rule in rules if rule != without]
    for index in range(nodes.count):
        nodes.ok(index, "ACL", "SETUSER", "ops", "reset", "on", f">{SECRET}", "-@all", *allowed)
    nodes.reset_slowlog()
