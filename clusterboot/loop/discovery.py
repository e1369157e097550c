"""Finding all members of a running cluster from one of them. Nothing is changed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from clusterboot.addresses import Endpoint
from clusterboot.command_lines import UP
from clusterboot.errors import NodeFailed
from clusterboot.goal.describe import Answers
from clusterboot.loop.look import look_at
from clusterboot.nodes.views import Peer, View
from clusterboot.topology import Node
from clusterboot.wire.ask import Asker, now


async def discover(seed: Node, fleet: Asker, within: float, *, wait: float = 0.0) -> Answers:
    """Return the members that answer `within` seconds; `fleet` has the node `seed`, which may `wait`.

    Each member is asked where the others know it, then at its host name. Where `seed` is behind NAT, or has
    the same address, the host of `seed` comes last, with the member's port. Other hosts are not tried: only
    its id proves that it is the same node, and by then it has the password. Raises NodeFailed if `seed`
    cannot be used.
    """
    until = now() + within
    first = (await look_at(fleet, [seed.name], until=until, wait=wait)).all[seed.name]
    if len(first.peers) == 1 and not first.me.slots:
        message = f"{seed.name} is in no cluster: it knows no other node and has no slots."
        hint = f"'clusterboot init {seed.address}' writes a file, with which '{UP}' forms one"
        raise NodeFailed.of("no-cluster", message, node=seed.name, hint=hint)
    answers: dict[str, tuple[Endpoint, View]] = {}
    asked: set[Endpoint] = set()
    behind_nat = first.me.ip not in ("", first.ip)
    while True:
        members = _known_members([first, *(view for _, view in answers.values())])
        missing = [peer for id_, peer in members.items() if id_ not in answers]
        shared = (seed.host if behind_nat or peer.ip == first.ip else "" for peer in missing)
        nexts = (next(_places(peer, host, asked), None) for peer, host in zip(missing, shared, strict=True))
        places = {str(place): place for place in nexts if place}
        if not places:
            # The seed may answer only where it was dialled.
            return {first.id: (Endpoint(seed.host, seed.port), first), **answers}
        asked.update(places.values())
        for name, place in places.items():
            fleet.add(Node(name, *place))
        look = await look_at(fleet, places, until=until)
        for name, view in look.views.items():
            if view.id in members:
                answers.setdefault(view.id, (places[name], view))


def _known_members(views: Iterable[View]) -> dict[str, Peer]:
    """Return a line of each member by id, with an address if one of `views` has it."""
    lines = [peer for view in views for peer in view.peers if not peer.handshake]
    return {peer.id: peer for peer in sorted(lines, key=lambda peer: bool(peer.ip))}


def _places(peer: Peer, shared: str, asked: set[Endpoint]) -> Iterator[Endpoint]:
    """Yield where a member may answer and was not asked yet, the best place first."""
    for host in (peer.ip, peer.hostname, shared):
        place = Endpoint(host, peer.port)
        if host and peer.port and place not in asked:
            yield place
