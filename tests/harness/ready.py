"""Checks whether a cluster is really Ready, over plain sockets and without any of clusterboot's code.

Ready means that, in one snapshot, every node lists exactly the IDs of all nodes, each connected and free of
handshake, noaddr, fail and fail?. All nodes agree on every role, primary and slot, and all 16384 slots are
covered. cluster_state is ok everywhere, and master_link_status is up on every replica.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from ssl import SSLContext

from tests.harness.resp import Connection, Error

# One node's view of all nodes. Maps each ID to its primary's ID ("-" for a primary) and its slots.
View = dict[str, tuple[str, list[str]]]

_BAD = {"handshake", "noaddr", "fail", "fail?"}
_QUESTIONS = (("CLUSTER", "MYID"), ("CLUSTER", "NODES"), ("CLUSTER", "INFO"), ("INFO", "replication"))


def why_not_ready(
    addresses: Sequence[str],
    *,
    mesh_only: bool = False,
    password: str | None = None,
    timeout: float = 2.0,
    away: str | None = None,
    tls: SSLContext | None = None,
) -> str | None:
    """Return None if the nodes are Ready (with `mesh_only`, a full mesh), or the first reason why not.

    `away` is the ID of a dead member, which is left out.
    """
    answers: dict[str, list[str]] = {}
    address = ""
    with ExitStack() as stack:
        try:
            connections = {}
            for address in addresses:
                connection = Connection(address, timeout=timeout, password=password, tls=tls)
                connections[address] = stack.enter_context(connection)
            # Send all queries before reading the first reply, so the replies show nearly the same moment.
            for address in connections:
                for question in _QUESTIONS:
                    connections[address].send(*question)
            for address, connection in connections.items():
                answers[address] = [connection.read() for _ in _QUESTIONS]
        except OSError as error:
            return f"{address}: {error}"
    for address, replies in answers.items():
        for reply in replies:
            if isinstance(reply, Error):
                return f"{address}: {reply}"
    views: dict[str, View] = {}
    reason = _why_no_mesh(answers, away or "-", views)
    return reason or (None if mesh_only else _why_not_serving(answers, next(iter(views.values()))))


def _why_no_mesh(answers: dict[str, list[str]], away: str, views: dict[str, View]) -> str | None:
    """Return why the nodes do not all see each other the same way. Adds each node's view to `views`."""
    ids = {replies[0]: address for address, replies in answers.items()}
    if len(ids) != len(answers):
        return "two nodes have the same id"
    for address, (_, nodes, *_) in answers.items():
        lines = [line.split(" ") for line in nodes.splitlines() if not line.startswith(away)]
        if sorted(line[0] for line in lines) != sorted(ids):
            return f"{address} lists {len(lines)} nodes, not exactly the {len(ids)} of the cluster"
        view = views[address] = {}
        for node, _, flags, primary, _, _, _, link, *slots in lines:
            if _BAD & {*flags.split(",")} or not (link == "connected" or "myself" in flags):
                return f"{address} sees {ids[node]} as {flags}, {link}"
            view[node] = (primary if "slave" in flags else "-", [part for part in slots if part[0] != "["])
        if view != views[first := next(iter(views))]:
            return f"{address} and {first} disagree on roles or slots"
    return None


def _why_not_serving(answers: dict[str, list[str]], view: View) -> str | None:
    """Return why nodes that agree on `view` do not serve all slots with replicas in sync."""
    ranges = [part.partition("-") for _, slots in view.values() for part in slots]
    covered = sum(int(high or low) - int(low) + 1 for low, _, high in ranges)
    if covered != 16384:
        return f"{covered} of 16384 slots are covered"
    for address, (node, _, state, replication) in answers.items():
        if "cluster_state:ok" not in state:
            return f"{address}: cluster_state is not ok"
        if view[node][0] != "-" and "master_link_status:up" not in replication:
            return f"{address}: master_link_status is not up"
    return None


def wait_ready(
    addresses: Sequence[str], *, mesh_only: bool = False, password: str | None = None, deadline: float = 60.0
) -> None:
    """Wait until the nodes are Ready; fails the test with the last reason after `deadline` seconds."""
    end = time.monotonic() + deadline
    while (reason := why_not_ready(addresses, mesh_only=mesh_only, password=password)) is not None:
        assert time.monotonic() < end, f"not Ready after {deadline:g} s: {reason}"
        time.sleep(0.05)
