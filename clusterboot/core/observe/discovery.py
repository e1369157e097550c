"""Discovers all members of a running cluster, starting from one node. Changes nothing."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Container, Iterable, Sequence

from clusterboot.base.addresses import Endpoint, is_loopback_address
from clusterboot.base.command_lines import UP
from clusterboot.core.goal.describe import Answers
from clusterboot.core.nodes.views import Peer, View
from clusterboot.core.observe.local_addresses import reached_directly, read_local_addresses
from clusterboot.core.observe.look import end_of_waiting, look_at
from clusterboot.errors import NodeFailed, Problem
from clusterboot.events import Note, Reporter
from clusterboot.topology import Node
from clusterboot.wire.ask import Asker, now

# The time between two looks at a seed that has yet to become part of a cluster.
_POLL_SECONDS = 0.2


async def discover(
    seed: Node, fleet: Asker, seconds: float, *, wait: float = 0.0, report: Reporter = lambda event: None
) -> Answers:
    """Return the members of `seed`'s cluster that answer within `seconds`.

    Waits up to `wait` seconds for `seed` to be usable and to list any slots. Raises NodeFailed if it is
    then still unusable, or not in a cluster. `fleet` must already contain `seed`.
    """
    until = now() + seconds
    seed_view = await _wait_for_slots(seed.name, fleet, until, wait, report)
    is_alone = len(seed_view.peers) == 1  # it lists only itself
    if is_alone and not seed_view.me.slots:
        message = f"{seed.name} is not part of a cluster: it knows no other nodes and has no slots."
        hint = f"to form one, write a topology file with 'clusterboot init {shlex.quote(seed.address)}', "
        hint += f"then run '{UP}'"
        raise NodeFailed.of("no-cluster", message, node=seed.name, hint=hint)
    if await _may_list_former_address(seed, seed_view, fleet):
        answers = await _reach_peers_first(seed, seed_view, fleet, until)
    else:
        answers, _silent = await reach_members(fleet, seed.host, [seed_view], until=until)
    # Include the seed itself, because it may be reachable only at the address that was given.
    return {seed_view.id: (Endpoint(seed.host, seed.port), seed_view), **answers}


async def _may_list_former_address(seed: Node, view: View, fleet: Asker) -> bool:
    """Whether the seed lists itself at another address than where it was reached, and NAT is not why."""
    if view.me.ip == view.ip:
        return False
    return seed.name in await reached_directly(fleet, {seed.name: Endpoint(view.ip, seed.port)})


async def _reach_peers_first(seed: Node, view: View, fleet: Asker, until: float) -> Answers:
    """Return the members that answer, and try the seed where its peers list it.

    If another server has the seed's former address, trying that address would give it the password.
    """
    peers, silent = await reach_members(fleet, seed.host, [view], skipped={view.id}, until=until)
    views = [view, *(peer_view for _, peer_view in peers.values())]  # a later view's lines take precedence
    tried = peers.keys() | silent.keys()
    rest, _silent = await reach_members(fleet, seed.host, views, skipped=tried, until=until)
    return {**peers, **rest}


async def _wait_for_slots(name: str, fleet: Asker, until: float, wait: float, report: Reporter) -> View:
    """Return the seed's view once it lists any slots, or once the wait is over.

    Having peers is not enough. Some programs join the nodes first, and assign the slots afterward.
    """
    wait_until = end_of_waiting(wait, until)
    while True:
        wait_left = max(0.0, wait_until - now())
        look = await look_at(fleet, [name], until=until, wait=wait_left, report=report)
        view = look.all_views[name]
        if any(line.slots for line in view.peers) or now() + _POLL_SECONDS >= wait_until:
            return view
        report(Note(f"waiting: {name} is not part of a cluster that has slots"))
        await asyncio.sleep(_POLL_SECONDS)


async def read_local_ips(fleet: Asker, answers: Answers) -> dict[str, str]:
    """Return the IP address at which each member has accepted the connection, by ID, if it says so.

    Behind NAT, that is not the address that was dialed.
    """
    id_by_name = {view.name: id_ for id_, (_, view) in answers.items()}
    addresses = await read_local_addresses(fleet, id_by_name)
    return {id_by_name[name]: address.host for name, address in addresses.items()}


async def reach_members(
    fleet: Asker, host: str, views: Sequence[View], skipped: Container[str] = (), until: float | None = None
) -> tuple[Answers, dict[str, Problem]]:
    """Query the members that `views` list, except those whose IDs are in `skipped`.

    Returns the members that answer, and the problems of the members that do not. Both are keyed by ID.

    The node of `views[0]` is the seed, and clusterboot has reached it at `host`. Each member is tried with
    its own port at these hosts, in order:

    1. `host`, if the member is listed at a loopback address and the seed was not reached at one. The loopback
       address then means the seed's machine rather than this machine.
    2. The IP address at which the member is listed, and then the member's hostname.
    3. `host`, if the seed is behind NAT or has the same IP address as the member.

    No other hosts are tried, because that could leak the password. Only the node ID proves that a server is
    the right one, and a server has already received the password by the time it reports its ID.
    """
    seed_view = views[0]
    answers: dict[str, tuple[Endpoint, View]] = {}
    problems: dict[str, Problem] = {}
    asked: set[Endpoint] = set()
    while True:  # each pass tries one more address for every member that has not answered yet
        reached = [view for _, view in answers.values()]
        members = _known_members([*views, *reached])
        next_addresses: dict[str, Endpoint] = {}  # by member ID
        for id_, peer in members.items():
            if id_ in answers or id_ in skipped or not peer.port:
                continue
            addresses = _addresses_to_try(peer, seed_view, host)
            untried = [address for address in addresses if address not in asked]
            if untried:
                next_addresses[id_] = untried[0]
        if not next_addresses:
            return answers, {id_: problem for id_, problem in problems.items() if id_ not in answers}
        asked.update(next_addresses.values())
        address_by_name = {str(address): address for address in next_addresses.values()}
        for name, address in address_by_name.items():
            fleet.add(Node(name, host=address.host, port=address.port))
        look = await look_at(fleet, address_by_name, until=until)
        # Use the ID that each server reports, because a different member may answer at that address.
        for name, view in look.views.items():
            if view.id in members and view.id not in skipped:
                answers.setdefault(view.id, (address_by_name[name], view))
        new_problems = {}
        for id_, address in next_addresses.items():
            problem = look.away.get(str(address))
            if problem is not None:
                new_problems[id_] = problem
        problems = new_problems | problems  # keep the problem of a member's first address


def _addresses_to_try(member: Peer, seed_view: View, seed_host: str) -> list[Endpoint]:
    """Return the addresses at which a member may answer, in order. The seed was reached at `seed_host`."""
    hosts = []
    if is_loopback_address(member.ip) and not is_loopback_address(seed_view.ip):
        hosts.append(seed_host)
    hosts += [member.ip, member.hostname]
    knows_own_ip = seed_view.me.ip != ""  # a node learns its IP address only when another node contacts it
    behind_nat = knows_own_ip and seed_view.me.ip != seed_view.ip
    if behind_nat or member.ip == seed_view.ip:
        hosts.append(seed_host)
    return [Endpoint(host, member.port) for host in hosts if host]


def _known_members(views: Iterable[View]) -> dict[str, Peer]:
    """Return a CLUSTER NODES line for each member, by ID, preferring lines that have an address."""
    lines = []
    for view in views:
        lines += [peer for peer in view.peers if not peer.handshake]
    without_address = {peer.id: peer for peer in lines if not peer.ip}
    with_address = {peer.id: peer for peer in lines if peer.ip}
    return without_address | with_address
