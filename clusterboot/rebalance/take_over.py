"""`--take-over`, the first stage of `--rebalance`: promotes the replicas of permanently lost primaries.

The operator has to confirm that these primaries are down, because clusterboot cannot rule out a network
partition. All nodes are polled again right before each step, and a node is not treated as dead if it answers
or a member sees it. The replica that replaces a lost primary is called its "heir". Heirs take over without a
vote only until a majority of the primaries is up. The remaining heirs are elected by that majority, because
an election cannot split a cluster.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from clusterboot.base.addresses import Endpoint
from clusterboot.base.passwords import masked
from clusterboot.base.slots import NONE
from clusterboot.base.wording import agree, it_or_them, join_words, shortened
from clusterboot.control.act import command
from clusterboot.diagnosis.verdict import Judge, served_slots
from clusterboot.errors import Cause, Exit, NodeFailed, Refused, refusal, usage_error, warning
from clusterboot.events import Done, Note, Phase
from clusterboot.forming.run import Run, outcome
from clusterboot.goal.examine import Goal
from clusterboot.moves.claims import greet
from clusterboot.nodes.addressing import listed_at
from clusterboot.nodes.lost_primaries import (
    LostPrimary,
    find_lost_primaries,
    forgotten_by,
    silent_seconds,
    takeovers,
)
from clusterboot.nodes.views import Views, number
from clusterboot.observe.look import Look, look_at
from clusterboot.observe.members import Members
from clusterboot.plan.placement import Placement, Spot
from clusterboot.plan.steps import Plan, Replicate, TakeOver
from clusterboot.rebalance.role_changes import attach, not_rebalanced
from clusterboot.safety.absent_nodes import with_way_out
from clusterboot.safety.newer_replicas import replicas_in_danger
from clusterboot.safety.preflight import ids_of_away
from clusterboot.topology import Node, Retire
from clusterboot.wire.ask import now, poll_while
from clusterboot.wire.permissions import missing_permissions

# Max seconds to wait for nodes that did not answer last time, and the pause between looks.
_AGAIN_SECONDS, _PAUSE = 1.0, 0.1
# Seconds after which servers have aborted an election (CLUSTER_MF_TIMEOUT).
_ELECTION_SECONDS = 5.5


class TakingOver:
    """The first stage of a run with `--take-over`: finds the lost nodes and replaces them."""

    def __init__(self, run: Run) -> None:
        """Start with the nodes in the topology. Other members are discovered through them."""
        self._run = run
        self._own = run.members.own
        self._names = [node.name for node in self._own.reached]
        self._gone: dict[str, str] = {}  # names by ID
        self._latest = Look(Views(), {})

    async def goal(self) -> Goal | None:
        """Return a goal in which replicas replace the lost primaries, or None if no takeover is needed.

        Raises UsageError for names that no member knows, and Refused for nodes that may still be running.
        """
        run = self._run
        await self._look()
        if not self._latest.views:
            raise NodeFailed(*self._latest.away.values())
        named = tuple(dict.fromkeys(run.request.take_over))
        for given in named:
            ids = self._find(given)
            if not ids and (gone := [*map(_name, find_lost_primaries(self._latest.views))]):
                message = f"--take-over {masked(given)}: no member knows this node."
                raise usage_error(message, f"name the primaries whose slots are unserved: {join_words(gone)}")
            self._gone |= ids
        if self._gone and not run.dry_run:
            await run.hold(self._members())
        steps = await self._next() if self._gone else []
        run.rebalance.gone = frozenset(self._gone)
        if steps:
            if run.dry_run:
                emptied = replicas_in_danger(self._latest.views)
                run.warn(problem._replace(exit=Exit.DONE) for problem in emptied)
            return self._goal(steps)
        if not self._lost_primaries():
            shown = [*map(masked, named)]
            message = f"no takeover is needed for {shortened(shown)}: all slots are served."
            run.warn([warning("all-served", message, shown[0], hint="omit --take-over")])
        self._leave_out()
        run.deadline.progress()
        return None

    def _leave_out(self) -> None:
        """Continue without the lost nodes. Raises NodeFailed if the topology still requires any of them."""
        run = self._run
        listed = {*self._own.names} & {*self._gone.values()}
        if away := {name: problem for name, problem in self._latest.away.items() if name in listed}:
            ids = ids_of_away(self._own, self._latest.views, away, run.fleet.ip)
            advised = with_way_out(away, ids, self._members(), retiring=bool(self._own.retire))
            raise NodeFailed(*advised.values())
        entered = {node_id for entry in self._own.retire for node_id in self._find(entry.name)}
        entered |= self._latest.views.names.keys()  # do not retire a lost node that is back
        entries = (Retire(node_id, node_id) for node_id in self._gone if node_id not in entered)
        own = self._own._replace(retire=(*self._own.retire, *entries))
        run.members = Members(own, own)

    async def _look(self) -> None:
        """Look at all members, including those that the topology does not list.

        Nodes that did not answer last time get a shorter timeout.
        """
        run, away = self._run, self._latest.away
        first, again = await asyncio.gather(
            look_at(run.fleet, [name for name in self._names if name not in away]),
            look_at(run.fleet, away, until=now() + _AGAIN_SECONDS),
        )
        asked = {place for node in self._own.reached for place in listed_at(node, run.fleet.ip(node.name))}
        listed = {
            Endpoint(peer.ip, peer.port)
            for peer in first.views.lines
            if peer.ip and (peer.ip, peer.port) not in asked and (peer.seen or peer.id in self._gone)
        }
        new = [place for place in listed if str(place) not in self._names]
        for place in new:
            run.fleet.add(Node(str(place), *place))
        more = await look_at(run.fleet, map(str, new))
        self._names += map(str, new)
        views = first.views.updated(again.views).updated(more.views)
        self._latest = Look(views, {**first.away, **again.away, **more.away})
        run.looked(views, self._latest.away)

    def _members(self) -> Views:
        """Return the nodes that know a lost node. The rest may be new or belong to another cluster."""
        views = self._latest.views
        return views.only({name for name, view in views.items() if any(map(view.knows, self._gone))})

    def _lost_primaries(self) -> list[LostPrimary]:
        return list(find_lost_primaries(self._members()))

    def _find(self, given: str) -> dict[str, str]:
        """Return {ID: name} for the node with the `given` name, address or ID, or {} if there is none."""
        run, views = self._run, self._latest.views
        members = {view.id: view for view in views.values() if len(view.peers) > 1 or view.me.slots}
        places: defaultdict[str, set[tuple[str, int]]] = defaultdict(set)
        for view in views.values():
            for peer in view.peers:
                if not peer.handshake:
                    places[peer.id].add((peer.ip or (view.ip if peer.myself else ""), peer.port))
            if view.me.primary and view.me.primary not in members:
                # If another server has taken the primary's address, only its replicas know where it was.
                place = view.info.get("master_host", ""), number(view.info.get("master_port", ""))
                places[view.me.primary].add(place)
        nodes = [node for node in self._own.reached if given in (node.name, node.address)]
        given_places = {place for node in nodes for place in listed_at(node, run.fleet.ip(node.name))}
        matching = [
            node_id
            for node_id, known in places.items()
            if known & given_places or given in (node_id, *(str(Endpoint(*place)) for place in known))
        ]
        if nodes and not matching:
            # The node's address has changed, and the members still list the old one.
            ids = ids_of_away(self._own, views, self._latest.away, run.fleet.ip)
            matching = [node_id for node_id in places if node_id == ids.get(nodes[0].name)]
        gone = [node_id for node_id in matching if node_id not in views.names]
        name = nodes[0].name if nodes else given
        return dict.fromkeys(gone or [node_id for node_id in matching if node_id in members], name)

    async def _next(self) -> list[TakeOver]:
        """Look again, and return the remaining takeovers. Raises Refused if a lost node may be running."""
        timeout = max((view.node_timeout for view in self._members().values()), default=0.0)
        # The other nodes keep seeing a dead node until the node timeout expires.
        if why := await poll_while(self._why_alive, 2 * timeout, _PAUSE):
            raise why
        steps = [
            TakeOver(heir.name, self._gone[primary.id], votes, heir.shard_keys, silent_seconds(heir))
            for primary, votes in takeovers(self._members(), self._gone)
            if (heir := primary.heir) is not None
        ]
        others = [_name(primary) for primary in self._lost_primaries() if primary.id not in self._gone]
        if others and not all(step.votes for step in steps):
            raise _unnamed(others)
        return steps

    async def _why_alive(self) -> Refused | None:
        """Look again, and return a refusal if members still see a lost node.

        If the node itself is still running, the refusal is raised instead.
        """
        await self._look()
        # A node that comes back after it was replaced becomes a replica of its heir.
        replaced = {done.step.peer for done in self._run.actor.done if isinstance(done.step, TakeOver)}
        for node_id, name in self._gone.items():
            if name in replaced:
                continue
            if node_id in self._latest.views.names:
                raise _alive(name, "still answers")
            lines = self._members().lines_about(node_id)
            away = self._latest.away.get(name)
            # If members list the node without an address, another server has taken its address.
            moved = any("noaddr" in line.flags for line in lines.values())
            if away is not None and away.cause not in Cause.MAYBE_DEAD and not moved:
                raise Refused(*_alive(name, "is still running").problems, away._replace(exit=Exit.REFUSED))
            if tellers := [teller for teller, line in lines.items() if line.seen]:
                self._run.report(Note(f"waiting until {name} is no longer seen by {shortened(tellers)}"))
                return _alive(name, f"is still seen by {shortened(tellers)}", tellers[0])
        return None

    async def take(self, planned: Sequence[TakeOver]) -> None:
        """Run the planned takeovers, wait until all members agree, and continue without the lost nodes."""
        run, steps, members = self._run, planned, self._members()
        run.follow(None)  # there is no verdict on the cluster until all members agree
        commands = [(step.node, command(step, members)) for step in planned]
        if lacking := await missing_permissions(run.fleet, commands):
            raise NodeFailed(*lacking)
        spares = self._spares()
        await run.boost.hold(spares, elections=True)
        while steps:
            step = steps[0]
            what = f"{step.node} takes over from the lost primary {step.peer}"
            run.report(Phase("move", what))
            run.rebalance.unfinished = not_rebalanced(what)
            run.report(Note("waiting until all members agree"))
            refused = None
            try:
                await self._introduce(step.node)
                await run.actor.send([step], members)
                # The replica broadcasts its new role immediately. A member that did not know the replica
                # would miss that message, which is why `_introduce` comes first.
                await poll_while(partial(self._why_not_agreed, step.node), _ELECTION_SECONDS, _PAUSE)
            except NodeFailed as failed:
                refused = failed  # ignored below if the replica has just been elected
            steps = await self._next()
            if refused is not None and step.node in [pending.node for pending in steps]:
                raise refused
        timeout = max(view.node_timeout for view in members.values())
        await poll_while(partial(self._why_not_agreed, serving=True), 2 * timeout + _ELECTION_SECONDS, _PAUSE)
        run.rebalance.unfinished = None
        # Once there was a majority, other replicas may have been elected on their own.
        sent = {done.step.node for done in run.actor.done}
        members = self._members()
        for step in planned:
            if step.node not in sent and step.node in members and not members[step.node].me.replica:
                run.actor.done.append(Done(step))
        await attach(run.fleet, run.actor, run.boost, self._way_home(spares), members, run.deadline.progress)
        await run.boost.release(spares)
        await self._look()  # also confirms that the original settings are back
        self._goal()
        run.rebalance.taken_over = outcome(run)
        run.follow(None)
        run.looked(self._latest.views, self._latest.away)
        self._leave_out()

    async def _introduce(self, heir: str) -> None:
        """Have a replica meet any members that have forgotten it, as happens in an interrupted `detach`."""
        members = self._members()
        for member in forgotten_by(members[heir], members):
            await greet(self._run.fleet, members[heir], member)

    def _spares(self) -> list[str]:
        """Return the "spares": replicas with no keys in their lost primary's slots.

        A spare must not be elected. The rest of the shard, and the primary if it comes back, would sync from
        it and lose their keys.
        """
        return [
            name
            for primary in self._lost_primaries()
            if primary.heir is None or primary.heir.keys
            for name, view in self._members().items()
            if view.me.primary == primary.id and not view.shard_keys
        ]

    def _way_home(self, spares: Sequence[str]) -> list[Replicate]:
        """Return steps that move spares back to the shard whose data they still have.

        This applies to spares that had just been moved to a primary that is lost and has no heir. With the
        majority restored, they would otherwise be elected and serve that primary's slots without the keys.
        """
        members, gone = self._members(), {primary.id for primary in self._lost_primaries()}
        homes = {
            view.info.get("master_replid"): name
            for name, view in members.items()
            if view.me.slots and not view.me.replica
        }
        return [
            Replicate(name, homes[history])
            for name in spares
            if name in members and members[name].me.primary in gone
            if (history := members[name].info.get("master_replid")) in homes
        ]

    async def _why_not_agreed(self, heir: str = "", *, serving: bool = False) -> str | None:
        """Return why the members do not yet agree on roles and slots, or None if they do.

        If `heir` is given, that node must have become a primary. With `serving`, all members must also serve
        clients and flag the lost nodes as failed, because only then can those nodes be removed. The flags are
        not required if only one primary is left, because it never sets them.
        """
        await self._look()
        members = self._members()
        if heir in members and members[heir].me.replica:
            return f"{heir} is not elected yet"
        served = not self._lost_primaries()
        several = sum(bool(view.me.slots) for view in members.primaries) > 1
        places = {view.id: view.me.place for view in members.values()}
        if any(peer.place != places.get(peer.id, peer.place) for peer in members.lines):
            return "some members do not know all roles yet"
        for name, view in members.items():
            lines = filter(None, map(view.knows, self._gone))
            if serving and several and any(not line.flags & {"fail", "noaddr"} for line in lines):
                return f"{name} has not flagged all dead nodes as failed"
            if serving and served and not view.state_ok:
                return f"{name} does not serve clients yet"
        return None

    def _goal(self, steps: Sequence[TakeOver] = ()) -> Goal:
        """Return the goal of a run that stops here: the current members, with `steps` applied."""
        run, views = self._run, self._latest.views
        replaced = {step.node: step.peer for step in steps}
        successors = {peer: name for name, peer in replaced.items()}
        names = {**views.names, **self._gone}
        slots = {self._gone.get(primary.id): primary.slots for primary in self._lost_primaries()}
        spots = {}
        for node in self._own.nodes:
            view = views.get(node.name)
            primary_name = None if view is None else names.get(view.me.primary or "")
            if node.name in replaced:
                spots[node.name] = Spot("primary", None, slots.get(replaced[node.name], NONE))
            elif primary_name is None:
                spots[node.name] = Spot("primary", None, NONE if view is None else view.me.slots)
            else:
                spots[node.name] = Spot("replica", successors.get(primary_name, primary_name))
        target = Placement(spots)
        own_views = views.only({*self._own.names})
        away = {name: problem for name, problem in self._latest.away.items() if name in spots}
        ids = own_views.ids | ids_of_away(self._own, views, away, run.fleet.ip)
        judge = Judge(target, ids, mesh_only=True)
        verdict = judge.verdict(own_views, away)
        served = served_slots(own_views, verdict.nodes, {ids[name]: True for name in away})
        goal = Goal(own_views, target, judge, Plan(tuple(steps), 1))
        run.looked(own_views, away, verdict._replace(served=served))
        run.follow(goal)
        return goal


def _name(gone: LostPrimary) -> str:
    return gone.line.address if gone.line.ip else gone.id


def _alive(name: str, why: str, teller: str | None = None) -> Refused:
    message = f"{name} {why}, so it is not permanently lost and will not be replaced."
    unless = "if you want to replace it, power it off, stop its service or block its ports"
    return Refused(refusal("not-dead", message, name, teller, "rerun the same command", unless=unless))


def _unnamed(others: Sequence[str]) -> Refused:
    message = f"{shortened(others)} {agree('does', others)} not answer either, but --take-over does not name "
    message += f"{it_or_them(others)}. If a majority is still running elsewhere, a takeover would create a "
    message += "second cluster."
    flags = " ".join(f"--take-over {name}" for name in others)
    hint = f"name them too: {flags}"
    unless = "make sure that they are stopped, not just cut off"
    return Refused(refusal("others-missing", message, others[0], hint=hint, unless=unless))
