"""`--take-over`, the first stage of `--rebalance`: replicas take the place of primaries that will not return.

The operator has made sure that these are off: from here a network that is cut looks the same. All nodes are
looked at again right before each step, and a node that answers, or that a member sees, is not dead. Replicas
take over by their own decision only until there is a majority of the primaries. The others need its votes: a
vote cannot split a cluster.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from clusterboot.addresses import Endpoint
from clusterboot.diagnosis.verdict import Judge, served_slots
from clusterboot.errors import Cause, Exit, NodeFailed, Refused, refusal, usage_error, warning
from clusterboot.events import Done, Note, Phase
from clusterboot.goal.examine import Goal
from clusterboot.loop.act import command
from clusterboot.loop.look import Look, look_at
from clusterboot.loop.members import Members
from clusterboot.loop.refuse import missing_permissions
from clusterboot.loop.run import Run, outcome
from clusterboot.nodes.addressing import listed_at
from clusterboot.nodes.lost_primaries import (
    LostPrimary,
    find_lost_primaries,
    forgotten_by,
    silent_seconds,
    takeovers,
)
from clusterboot.nodes.views import Views, number
from clusterboot.plan.placement import Placement, Spot
from clusterboot.plan.steps import Plan, Replicate, TakeOver
from clusterboot.rebalance.claims import greet
from clusterboot.rebalance.role_changes import attach, not_rebalanced
from clusterboot.safety.absent_nodes import with_way_out
from clusterboot.safety.newer_replicas import replicas_in_danger
from clusterboot.safety.preflight import ids_of_away
from clusterboot.slots import NONE
from clusterboot.topology import Node, Retire
from clusterboot.wire.ask import now, until
from clusterboot.wording import agree, it_or_them, join_words, shortened

# Max seconds for nodes that did not answer the last time, and the pause between two looks.
_AGAIN_SECONDS, _PAUSE = 1.0, 0.1
# Seconds after which servers have dropped an election (CLUSTER_MF_TIMEOUT).
_ELECTION_SECONDS = 5.5


class TakingOver:
    """The first stage of a run with `--take-over`: finding the gone nodes, and replacing them."""

    def __init__(self, run: Run) -> None:
        """Begin with the nodes of the file; these list the others."""
        self._run = run
        self._own = run.members.own
        self._names = [node.name for node in self._own.reached]
        self._gone: dict[str, str] = {}  # names by id
        self._latest = Look(Views(), {})

    async def goal(self) -> Goal | None:
        """Return the goal that replicas take the place of gone primaries; None if there is no such step.

        Raises UsageError for names that no member knows, and Refused for nodes that may be alive.
        """
        run = self._run
        await self._look()
        if not self._latest.views:
            raise NodeFailed(*self._latest.away.values())
        named = tuple(dict.fromkeys(run.request.take_over))
        for given in named:
            ids = self._find(given)
            if not ids and (gone := [*map(_name, find_lost_primaries(self._latest.views))]):
                message = f"--take-over {given}: no member knows such a node."
                raise usage_error(message, f"nobody serves the slots of {join_words(gone)}: name these")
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
            message = f"nobody has to take over for {shortened(named)}: all slots are served."
            run.warn([warning("all-served", message, named[0], hint="leave out --take-over")])
        self._leave_out()
        run.deadline.progress()
        return None

    def _leave_out(self) -> None:
        """Continue without the gone nodes; NodeFailed if the topology lists them: it needs all its nodes."""
        run = self._run
        listed = {node.name for node in self._own.nodes} & {*self._gone.values()}
        if away := {name: problem for name, problem in self._latest.away.items() if name in listed}:
            ids = ids_of_away(self._own, self._latest.views, away, run.fleet.ip)
            raise NodeFailed(*with_way_out(away, ids, self._members()).values())
        entered = {node_id for entry in self._own.retire for node_id in self._find(entry.name)}
        entered |= self._latest.views.names.keys()  # it is back
        entries = (Retire(node_id, node_id) for node_id in self._gone if node_id not in entered)
        own = self._own._replace(retire=(*self._own.retire, *entries))
        run.members = Members(own, own)

    async def _look(self) -> None:
        """Look at all members, including those that the topology does not list.

        Nodes that did not answer the last time get less time.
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
        """Return the views of the nodes that know a gone node: others may be new, or of another cluster."""
        views = self._latest.views
        return views.only({name for name, view in views.items() if any(map(view.knows, self._gone))})

    def _lost_primaries(self) -> list[LostPrimary]:
        return list(find_lost_primaries(self._members()))

    def _find(self, given: str) -> dict[str, str]:
        """Return the name, by id, of the node with the `given` name, address or id; {} for none."""
        run, views = self._run, self._latest.views
        members = {view.id: view for view in views.values() if len(view.peers) > 1 or view.me.slots}
        places: defaultdict[str, set[tuple[str, int]]] = defaultdict(set)
        for view in views.values():
            for peer in view.peers:
                if not peer.handshake:
                    places[peer.id].add((peer.ip or (view.ip if peer.myself else ""), peer.port))
            if view.me.primary and view.me.primary not in members:
                # If another server has its address by now, only its replicas still know where it was.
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
            # Its address has changed, and the members list the old one.
            ids = ids_of_away(self._own, views, self._latest.away, run.fleet.ip)
            matching = [node_id for node_id in places if node_id == ids.get(nodes[0].name)]
        gone = [node_id for node_id in matching if node_id not in views.names]
        name = nodes[0].name if nodes else given
        return dict.fromkeys(gone or [node_id for node_id in matching if node_id in members], name)

    async def _next(self) -> list[TakeOver]:
        """Look again, and return what is to be taken over now; raises Refused where a gone node may live."""
        timeout = max((view.node_timeout for view in self._members().values()), default=0.0)
        # The others see a dead node until its timeout is over.
        if why := await until(self._why_alive, 2 * timeout, _PAUSE):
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
        """Look, and return why a gone node may be alive, by its peers; raises that if it answers."""
        await self._look()
        # A node that comes back after it was replaced is a replica of its heir.
        replaced = {done.step.peer for done in self._run.actor.done if isinstance(done.step, TakeOver)}
        for node_id, name in self._gone.items():
            if name in replaced:
                continue
            if node_id in self._latest.views.names:
                raise _alive(name, "answers")
            lines = self._members().lines_about(node_id)
            away = self._latest.away.get(name)
            # If they list it without an address, another server has its address by now.
            moved = any("noaddr" in line.flags for line in lines.values())
            if away is not None and away.cause not in Cause.MAYBE_DEAD and not moved:
                raise Refused(*_alive(name, "is there").problems, away._replace(exit=Exit.REFUSED))
            if tellers := [teller for teller, line in lines.items() if line.seen]:
                self._run.report(Note(f"waiting until {shortened(tellers)} cannot see {name} any more"))
                return _alive(name, f"is seen by {shortened(tellers)}", tellers[0])
        return None

    async def take(self, planned: Sequence[TakeOver]) -> None:
        """Take the steps of the goal, wait until all members agree, and continue without the gone nodes."""
        run, steps, members = self._run, planned, self._members()
        run.follow(None)  # there is no verdict until all agree
        commands = [(step.node, command(step, members)) for step in planned]
        if lacking := await missing_permissions(run.fleet, commands):
            raise NodeFailed(*lacking)
        spares = self._spares()
        await run.boost.hold(spares, elections=True)
        while steps:
            step = steps[0]
            what = f"{step.node} takes the place of {step.peer}, which is gone"
            run.report(Phase("move", what))
            run.rebalance.unfinished = not_rebalanced(what)
            run.report(Note("waiting until all members agree"))
            refused = None
            try:
                await self._introduce(step.node)
                await run.actor.send([step], members)
                # It tells all others at once: a member that does not know it then gets no messages.
                await until(partial(self._why_not_agreed, step.node), _ELECTION_SECONDS, _PAUSE)
            except NodeFailed as failed:
                refused = failed  # unless it was elected at this moment
            steps = await self._next()
            if refused is not None and step.node in [pending.node for pending in steps]:
                raise refused
        timeout = max(view.node_timeout for view in members.values())
        await until(partial(self._why_not_agreed, serving=True), 2 * timeout + _ELECTION_SECONDS, _PAUSE)
        run.rebalance.unfinished = None
        # Once there was a majority, other replicas may have been elected on their own.
        sent = {done.step.node for done in run.actor.done}
        members = self._members()
        for step in planned:
            if step.node not in sent and step.node in members and not members[step.node].me.replica:
                run.actor.done.append(Done(step))
        await attach(run.fleet, run.actor, run.boost, self._way_home(spares), members, run.deadline.progress)
        await run.boost.release(spares)
        await self._look()  # and see that they have their own settings
        self._goal()
        run.rebalance.taken_over = outcome(run)
        run.follow(None)
        run.looked(self._latest.views, self._latest.away)
        self._leave_out()

    async def _introduce(self, heir: str) -> None:
        """Let a replica meet the members that have forgotten it, as they do before it is detached."""
        members = self._members()
        for member in forgotten_by(members[heir], members):
            await greet(self._run.fleet, members[heir], member)

    def _spares(self) -> list[str]:
        """Return the replicas without keys in the slots of their gone primary, which must not be elected.

        Their shard, and the primary if it comes back, would copy them and lose its keys.
        """
        return [
            name
            for primary in self._lost_primaries()
            if primary.heir is None or primary.heir.keys
            for name, view in self._members().items()
            if view.me.primary == primary.id and not view.shard_keys
        ]

    def _way_home(self, spares: Sequence[str]) -> list[Replicate]:
        """Return the steps back for spares that had just joined a primary which is gone and has no heir.

        Now that there is a majority, they would be elected, and serve its slots without keys.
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
        """Return why the members do not agree yet about roles and slots; `heir` is to be a primary.

        With `serving`, all have to answer clients too, and to find the gone nodes failing: only then can
        these leave. A single primary never finds them failing.
        """
        await self._look()
        members = self._members()
        if heir in members and members[heir].me.replica:
            return f"{heir} is not elected yet"
        served = not self._lost_primaries()
        several = sum(bool(view.me.slots) for view in members.primaries) > 1
        places = {view.id: view.me.place for view in members.values()}
        if any(peer.place != places.get(peer.id, peer.place) for peer in members.lines):
            return "not all have heard of all roles"
        for name, view in members.items():
            lines = filter(None, map(view.knows, self._gone))
            if serving and several and any(not line.flags & {"fail", "noaddr"} for line in lines):
                return f"{name} does not find all dead nodes failing"
            if serving and served and not view.state_ok:
                return f"{name} does not serve yet"
        return None

    def _goal(self, steps: Sequence[TakeOver] = ()) -> Goal:
        """Return the goal of a run that ends here: the members as they are, after `steps`."""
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
        own_views = views.only({node.name for node in self._own.nodes})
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
    message = f"{name} {why}, so it is not off for good: nobody takes its place."
    unless = "if it is to be replaced, power it off, stop its service or block its ports"
    return Refused(refusal("not-dead", message, name, teller, "run this again", unless=unless))


def _unnamed(others: Sequence[str]) -> Refused:
    message = f"{shortened(others)} {agree('does', others)} not answer either, and --take-over does not name "
    message += f"{it_or_them(others)}: if a majority still lives elsewhere, this would make a second cluster."
    flags = " ".join(f"--take-over {name}" for name in others)
    hint = f"name them too: {flags}"
    unless = "make sure that they are off, and not only cut off"
    return Refused(refusal("others-missing", message, others[0], hint=hint, unless=unless))
