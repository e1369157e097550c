"""A node that is outside a tunnel is told apart from one that is down. tests/network has real tunnels."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.nodes.tunnels import with_tunnel_advice
from clusterboot.core.nodes.views import Views
from clusterboot.errors import node_problem
from tests.core.diagnosis.broken_meshes import views

B = "10.0.0.2:6379"


def only_a(name="localhost:6379", ip="127.0.0.1", **lists):
    """The view of the node at 10.0.0.1:6379, which was reached under `name`, at `ip`."""
    view = views(3, a=lists)["a"]
    return Views({name: replace(view, name=name, ip=ip, cluster={"cluster_state": "ok"})})


def test_the_message_says_what_the_forwarded_node_sees():
    problem = with_tunnel_advice(node_problem("unreachable", "no route.", B), only_a(c="fail"))
    assert (problem.code, problem.node) == ("unreachable", B)
    assert problem.message == (
        "10.0.0.2:6379 cannot be reached from this machine, and localhost:6379 looks like a tunnel or a "
        "published port. The node behind it reports cluster_state:ok, and sees 1 of 2 other nodes, including "
        "this one."
    )
    assert problem.hint == (
        "run clusterboot inside the cluster's network, or forward a port to every node and list those ports "
        "in a topology file. If this machine is already in that network, check the firewalls"
    )


@pytest.mark.parametrize(
    ("code", "node", "answering"),
    [
        pytest.param("unreachable", B, only_a(b="fail?"), id="the cluster misses it too"),
        pytest.param("unreachable", B, only_a("redis-1:6379", "10.0.0.1"), id="no tunnel"),
        pytest.param("unreachable", B, Views({}), id="no node answers"),
        pytest.param("unreachable", "localhost:6380", only_a(), id="it has its own tunnel"),
        pytest.param("connection-refused", B, only_a(), id="its host answers"),
        pytest.param("wrong-password", B, only_a(), id="it answers"),
    ],
)
def test_other_failures_keep_their_advice(code, node, answering):
    problem = node_problem(code, "it has failed.", node, hint="look at it")
    assert with_tunnel_advice(problem, answering) == problem
