"""Recognizes a cluster that clusterboot reaches only in part, through a tunnel or a published port. Pure.

That is the result of `kubectl port-forward`, `ssh -L` or `docker run -p` for a single node. The node answers,
and lists the other members at addresses that exist only inside the cluster's network.
"""

from __future__ import annotations

from clusterboot.base.causes import Cause
from clusterboot.base.wording import count_of
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import Problem

# Any other cause shows that something answers at the member's address.
_OUT_OF_REACH = Cause.TIMED_OUT | Cause.NO_ROUTE | Cause.UNRESOLVED
_HINT = (
    "run clusterboot inside the cluster's network, or forward a port to every node and list those ports in a "
    "topology file. If this machine is already in that network, check the firewalls"
)


def with_tunnel_advice(problem: Problem, views: Views) -> Problem:
    """Return the problem of a node that does not answer, reworded if it is only outside the tunnel."""
    if problem.cause not in _OUT_OF_REACH or not views:
        return problem
    if not all(_is_forwarded(view) for view in views.values()):
        return problem
    view = next(iter(views.values()))
    others = [line for line in view.peers if not line.myself]
    healthy_addresses = [line.address for line in others if line.healthy]
    # A member that was found through another node is named after the address at which that node lists it.
    if problem.node not in healthy_addresses:
        return problem
    state = "ok" if view.state_ok else "fail"
    message = (
        f"{problem.node} cannot be reached from this machine, and {view.name} looks like a tunnel or a "
        f"published port. The node behind it reports cluster_state:{state}, and sees "
        f"{len(healthy_addresses)} of {count_of(len(others), 'other node')}, including this one."
    )
    # That warning would advise replacing the only address that works.
    hides = problem.hides | {"topology-loopback-mixed"}
    return problem._replace(message=message, hides=hides).with_hint(_HINT)


def _is_forwarded(view: View) -> bool:
    """Whether clusterboot reached a node at an address other than the one that it has in its cluster."""
    return view.me.ip not in ("", view.ip) and view.name != view.me.address
