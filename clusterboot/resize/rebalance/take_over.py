"""`--take-over`, the first stage of `--rebalance`: promotes the replicas of permanently lost primaries.

The operator has to confirm that these primaries are down, because clusterboot cannot rule out a network
partition. All nodes are polled again right before each step, and a node is not treated as dead if it answers
or a member sees it. The replica that replaces a lost primary is its successor. Successors take over without a
vote only until a majority of the primaries is up. The remaining successors are elected by that majority,
because an election cannot split a cluster.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from clusterboot.base.addresses import Endpoint
from clusterboot.base.causes import Cause
from clusterboot.base.passwords import mask_node
from clusterboot.base.slots import NO_SLOTS
from clusterboot.base.wording import inflect, it_or_them, join_few, join_words
from clusterboot.core.control.act import command_for
from clusterboot.core.diagnosis.reasons import not_rebalanced_problem
from clusterboot.core.diagnosis.verdict import Judge, served_slots
from clusterboot.core.goal.examine import Goal
from clusterboot.core.goal.forecast import apply_steps, forecast_takeover
from clusterboot.core.nodes import lost_primaries
from clusterboot.core.nodes.addressing import possible_addresses
from clusterboot.core.nodes.lost_primaries import LostPrimary, find_lost_primaries, link_down_seconds
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.core.observe.look import Look, look_at
from clusterboot.core.observe.members import Members
from clusterboot.core.plan.placement import Place, Placement
from clusterboot.core.plan.steps import Plan, Replicate, TakeOver
from clusterboot.core.safety.absent_nodes import with_start_advice
from clusterboot.core.safety.newer_replicas import newer_replica_problems
from clusterboot.core.safety.preflight import away_node_ids
from clusterboot.core.up.run import Run, result_so_far, warn_about_redundancy
from clusterboot.errors import Exit, NodeFailed, Problem, Refused, refusal, usage_error, warning
from clusterboot.events import Note, Phase, StepDone
from clusterboot.resize.moves.claims import send_meet
from clusterboot.resize.rebalance.role_changes import move_replicas
from clusterboot.topology import Node, RetireEntry
from clusterboot.wire.ask import now, poll_while
from clusterboot.wire.permissions import missing_permissions

# Max seconds to wait for nodes that did not answer last time, and the pause between looks.
_AWAY_TIMEOUT_SECONDS, _POLL_SECONDS = 1.0, 0.1
# Seconds after which servers have aborted an election (CLUSTER_MF_TIMEOUT).
_ELECTION_SECONDS = 5.5


class TakeoverStage:
    """The first stage of a run with `--take-over`: finds the lost nodes and replaces them."""

    def __init__(self, run: Run) -> None:
        """Start with the nodes in the topology. Other members are discovered through them."""
        self._run = run
        self._topology = run.members.listed
        self._names = [node.name for node in self._topology.all_nodes]
        self._gone: dict[str, str] = {}  # names by ID
        self._last_look = Look(Views(), {})

    async def goal(self) -> Goal | None:
        """Return a goal in which replicas replace the lost primaries, or None if no takeover is needed.

        Raises UsageError for names that no member knows, and Refused for nodes that may still be running.
        """
        run = self._run
        await self._look()
        if not self._last_look.views:
            raise NodeFailed(*self._last_look.away.values())
        named = tuple(dict.fromkeys(run.request.take_over))
        for given in named:
            ids = self._find_node(given)
            if not ids and (gone := [*map(_address_or_id, find_lost_primaries(self._last_look.views))]):
                message = f"--take-over {mask_node(given)}: no member knows this node."
                raise usage_error(message, f"name the primaries whose slots are unserved: {join_words(gone)}")
            self._gone |= ids
        if self._gone and not run.dry_run:
            await run.acquire_lock(self._members())
        steps = await self._remaining_steps() if self._gone else []
        run.rebalance.gone = frozenset(self._gone)
        if steps:
            if run.dry_run:
                emptied = newer_replica_problems(self._last_look.views)
                run.warn(problem._replace(exit=Exit.DONE) for problem in emptied)
                self._publish_forecast(steps)
            return self._publish_goal(steps)
        if not self._lost_primaries():
            shown = [given if given in self._names else mask_node(given) for given in named]
            message = f"no takeover is needed for {join_few(shown)}: all slots are served."
            run.warn([warning("all-served", message, shown[0], hint="omit --take-over")])
        self._exclude_lost_nodes()
        run.deadline.note_progress()
        return None

    def _exclude_lost_nodes(self) -> None:
        """Continue without the lost nodes. Raises NodeFailed if the topology still requires any of them."""
        run = self._run
        listed = {*self._topology.names} & {*self._gone.values()}
        if away := {name: problem for name, problem in self._last_look.away.items() if name in listed}:
            ids = away_node_ids(self._topology, self._last_look.views, away, run.fleet.ip)
            advised = with_start_advice(away, ids, self._members(), has_retire=bool(self._topology.retire))
            raise NodeFailed(*advised.values())
        not_retired = {node_id for entry in self._topology.retire for node_id in self._find_node(entry.name)}
        not_retired |= self._last_look.views.name_by_id.keys()  # do not retire a lost node that is back
        entries = (RetireEntry(node_id, node_id) for node_id in self._gone if node_id not in not_retired)
        topology = self._topology._replace(retire=(*self._topology.retire, *entries))
        run.members = Members(topology, topology)

    async def _look(self) -> None:
        """Look at all members, including those that the topology does not list.

        Nodes that did not answer last time get a shorter timeout.
        """
        run, away = self._run, self._last_look.away
        first, again = await asyncio.gather(
            look_at(run.fleet, [name for name in self._names if name not in away]),
            look_at(run.fleet, away, until=now() + _AWAY_TIMEOUT_SECONDS),
        )
        nodes = self._topology.all_nodes
        asked = {address for node in nodes for address in possible_addresses(node, run.fleet.ip(node.name))}
        listed = {
            Endpoint(peer.ip, peer.port)
            for peer in first.views.lines
            if peer.ip and (peer.ip, peer.port) not in asked and (peer.healthy or peer.id in self._gone)
        }
        new = [address for address in listed if str(address) not in self._names]
        for address in new:
            run.fleet.add(Node(str(address), *address))
        more = await look_at(run.fleet, map(str, new))
        self._names += map(str, new)
        views = first.views.with_views(again.views).with_views(more.views)
        self._last_look = Look(views, {**first.away, **again.away, **more.away})
        run.record_look(views, self._last_look.away)

    def _members(self) -> Views:
        """Return the nodes that know a lost node. The rest may be new or belong to another cluster."""
        views = self._last_look.views
        return views.only({name for name, view in views.items() if any(map(view.line_for, self._gone))})

    def _lost_primaries(self) -> list[LostPrimary]:
        return list(find_lost_primaries(self._members()))

    def _find_node(self, given: str) -> dict[str, str]:
        """Return {ID: name} for the node with the `given` name, address or ID, or {} if there is none."""
        run, views = self._run, self._last_look.views
        members = {view.id: view for view in views.values() if len(view.peers) > 1 or view.me.slots}
        addresses: defaultdict[str, set[tuple[str, int]]] = defaultdict(set)
        for view in views.values():
            for peer in view.peers:
                if not peer.handshake:
                    addresses[peer.id].add((peer.ip or (view.ip if peer.myself else ""), peer.port))
            if view.me.primary_id and view.me.primary_id not in members:
                # If another server has taken the primary's address, only its replicas know where it was.
                address = view.info.get("master_host", ""), to_int(view.info.get("master_port", ""))
                addresses[view.me.primary_id].add(address)
        nodes = [node for node in self._topology.all_nodes if given in (node.name, node.address)]
        wanted = {address for node in nodes for address in possible_addresses(node, run.fleet.ip(node.name))}
        matching = [
            node_id
            for node_id, known in addresses.items()
            if known & wanted or given in (node_id, *(str(Endpoint(*address)) for address in known))
        ]
        if nodes and not matching:
            # The node's address has changed, and the members still list the old one.
            ids = away_node_ids(self._topology, views, self._last_look.away, run.fleet.ip)
            matching = [node_id for node_id in addresses if node_id == ids.get(nodes[0].name)]
        gone = [node_id for node_id in matching if node_id not in views.name_by_id]
        name = nodes[0].name if nodes else given
        return dict.fromkeys(gone or [node_id for node_id in matching if node_id in members], name)

    async def _remaining_steps(self) -> list[TakeOver]:
        """Look again, and return the remaining takeovers. Raises Refused if a lost node may be running."""
        timeout = max((view.node_timeout for view in self._members().values()), default=0.0)
        # The other nodes keep seeing a dead node until the node timeout expires.
        if error := await poll_while(self._still_seen_error, 2 * timeout, _POLL_SECONDS):
            raise error
        steps = [
            TakeOver(view.name, self._gone[primary.id], votes, view.shard_keys, link_down_seconds(view))
            for primary, votes in lost_primaries.takeover_order(self._members(), self._gone)
            if (view := primary.successor) is not None
        ]
        others = [_address_or_id(lost) for lost in self._lost_primaries() if lost.id not in self._gone]
        if others and not all(step.votes for step in steps):
            raise _others_missing_error(others)
        return steps

    async def _still_seen_error(self) -> Refused | None:
        """Look again, and return a refusal if members still see a lost node.

        If the node itself is still running, the refusal is raised instead.
        """
        await self._look()
        # A node that comes back after it was replaced becomes a replica of its successor.
        replaced = {done.step.peer for done in self._run.actor.done if isinstance(done.step, TakeOver)}
        for node_id, name in self._gone.items():
            if name in replaced:
                continue
            if node_id in self._last_look.views.name_by_id:
                raise Refused(_alive_refusal(name, "still answers"))
            lines = self._members().lines_about(node_id)
            away = self._last_look.away.get(name)
            # If members list the node without an address, another server has taken its address.
            moved = any("noaddr" in line.flags for line in lines.values())
            if away is not None and away.cause not in Cause.MAYBE_DEAD and not moved:
                raise Refused(_alive_refusal(name, "is still running"), away._replace(exit=Exit.REFUSED))
            if witnesses := [witness for witness, line in lines.items() if line.healthy]:
                self._run.report(Note(f"waiting until {name} is no longer seen by {join_few(witnesses)}"))
                return Refused(_alive_refusal(name, f"is still seen by {join_few(witnesses)}", witnesses[0]))
        return None

    async def promote_replicas(self, planned: Sequence[TakeOver]) -> None:
        """Run the planned takeovers, wait until all members agree, and continue without the lost nodes."""
        run, steps, members = self._run, planned, self._members()
        run.set_goal(None)  # there is no verdict on the cluster until all members agree
        commands = [(step.node, command_for(step, members)) for step in planned]
        if lacking := await missing_permissions(run.fleet, commands):
            raise NodeFailed(*lacking)
        empty_replicas = self._empty_replicas()
        await run.boost.borrow(empty_replicas, elections=True)
        while steps:
            step = steps[0]
            what = f"{step.node} takes over from the lost primary {step.peer}"
            run.report(Phase("move", what))
            run.rebalance.unfinished = not_rebalanced_problem(what)
            run.report(Note("waiting until all members agree"))
            refused = None
            try:
                await self._meet_members(step.node)
                await run.actor.send([step], members)
                # The replica broadcasts its new role immediately. A member that did not know the replica
                # would miss that message, which is why `_meet_members` comes first.
                await poll_while(partial(self._disagreement, step.node), _ELECTION_SECONDS, _POLL_SECONDS)
            except NodeFailed as failed:
                refused = failed  # ignored below if the replica has just been elected
            steps = await self._remaining_steps()
            if refused is not None and step.node in [pending.node for pending in steps]:
                raise refused
        timeout = max(view.node_timeout for view in members.values())
        seconds = 2 * timeout + _ELECTION_SECONDS
        await poll_while(partial(self._disagreement, serving=True), seconds, _POLL_SECONDS)
        run.rebalance.unfinished = None
        # Once there was a majority, other replicas may have been elected on their own.
        sent = {done.step.node for done in run.actor.done}
        members = self._members()
        for step in planned:
            if step.node not in sent and step.node in members and not members[step.node].me.is_replica:
                run.actor.done.append(StepDone(step))
        back = self._move_back_steps(empty_replicas)
        await move_replicas(run.fleet, run.actor, run.boost, back, members, run.deadline.note_progress)
        await run.boost.revert_borrowed({*empty_replicas, *members})
        await self._look()  # also confirms that the original settings are back
        self._publish_goal()
        run.rebalance.taken_over = result_so_far(run)
        run.set_goal(None)
        run.record_look(self._last_look.views, self._last_look.away)
        self._exclude_lost_nodes()

    async def _meet_members(self, successor: str) -> None:
        """Have a replica meet any members that have forgotten it, as happens in an interrupted `detach`."""
        members = self._members()
        for member in lost_primaries.members_unaware_of(members[successor], members):
            await send_meet(self._run.fleet, members[successor], member)

    def _empty_replicas(self) -> list[str]:
        """Return the replicas with no keys in their lost primary's slots.

        They must not be elected. The rest of the shard, and the primary if it comes back, would sync from
        them and lose their keys.
        """
        return [
            name
            for primary in self._lost_primaries()
            if primary.successor is None or primary.successor.key_count
            for name, view in self._members().items()
            if view.me.primary_id == primary.id and not view.shard_keys
        ]

    def _move_back_steps(self, empty_replicas: Sequence[str]) -> list[Replicate]:
        """Return steps that move replicas back to the shard whose data they still have.

        This applies to replicas that had just been moved to a primary that is lost and has no successor. With
        the majority back, they would otherwise be elected and serve that primary's slots without the keys.
        """
        members, gone = self._members(), {primary.id for primary in self._lost_primaries()}
        by_replid = {view.info.get("master_replid"): view.name for view in members.primaries if view.me.slots}
        return [
            Replicate(name, by_replid[replid])
            for name in empty_replicas
            if name in members and members[name].me.primary_id in gone
            if (replid := members[name].info.get("master_replid")) in by_replid
        ]

    async def _disagreement(self, successor: str = "", *, serving: bool = False) -> str | None:
        """Return why the members do not yet agree on roles and slots, or None if they do.

        If `successor` is given, that node must have become a primary. With `serving`, all members must also
        serve clients and flag the lost nodes as failed, because only then can those nodes be removed. The
        flags are not required if only one primary is left, because it never sets them.
        """
        await self._look()
        members = self._members()
        if successor in members and members[successor].me.is_replica:
            return f"{successor} is not elected yet"
        served = not self._lost_primaries()
        several = sum(bool(view.me.slots) for view in members.primaries) > 1
        places = {view.id: view.me.assignment for view in members.values()}
        if any(peer.assignment != places.get(peer.id, peer.assignment) for peer in members.lines):
            return "some members do not know all roles yet"
        for name, view in members.items():
            lines = filter(None, map(view.line_for, self._gone))
            if serving and several and any(not line.flags & {"fail", "noaddr"} for line in lines):
                return f"{name} has not flagged all dead nodes as failed"
            if serving and served and not view.state_ok:
                return f"{name} does not serve clients yet"
        return None

    def _publish_forecast(self, steps: Sequence[TakeOver]) -> None:
        """Predict the whole run. Unlike the goal, this includes the retiring and the unlisted members."""
        run, listed, members = self._run, self._topology, self._members()
        retired = {id_: entry for entry in listed.retire for id_ in self._find_node(entry.id or entry.name)}
        leaving = {
            name: (retired[view.id].node or Node(name, view.ip, view.me.port))._replace(name=name)
            for name, view in members.items()
            if view.id in retired and name not in listed.names
        }
        gone = {id_: entry.name for id_, entry in retired.items() if id_ not in members.name_by_id}
        gone |= self._gone
        nodes = (*listed.nodes, *leaving.values())
        topology = listed._replace(nodes=nodes, leaving=frozenset(leaving), gone=frozenset(gone))
        views = self._last_look.views.only({*listed.names, *members})
        away = away_node_ids(listed, views, {*listed.names} - views.keys(), run.fleet.ip)
        forecast = forecast_takeover(topology, views, {id_: name for name, id_ in away.items()} | gone, steps)
        run.rebalance.takeover_forecast = forecast
        if forecast.more_steps:
            # A real run warns after its takeovers, so compare with the cluster at that point.
            taken_over = apply_steps(forecast.before, steps)
            warn_about_redundancy(run, topology, forecast._replace(before=taken_over))

    def _publish_goal(self, steps: Sequence[TakeOver] = ()) -> Goal:
        """Return the goal of a run that stops here: the current members, with `steps` applied."""
        run, views = self._run, self._last_look.views
        replaced = {step.node: step.peer for step in steps}
        successors = {peer: name for name, peer in replaced.items()}
        names = {**views.name_by_id, **self._gone}
        slots = {self._gone.get(primary.id): primary.slots for primary in self._lost_primaries()}
        places = {}
        for node in self._topology.nodes:
            view = views.get(node.name)
            primary_name = None if view is None else names.get(view.me.primary_id or "")
            if node.name in replaced:
                places[node.name] = Place("primary", None, slots.get(replaced[node.name], NO_SLOTS))
            elif primary_name is None:
                places[node.name] = Place("primary", None, NO_SLOTS if view is None else view.me.slots)
            else:
                places[node.name] = Place("replica", successors.get(primary_name, primary_name))
        target = Placement(places)
        own_views = views.only({*self._topology.names})
        away = {name: problem for name, problem in self._last_look.away.items() if name in places}
        ids = own_views.id_by_name | away_node_ids(self._topology, views, away, run.fleet.ip)
        judge = Judge(target, ids, mesh_only=True)
        verdict = judge.verdict(own_views, away)
        served = served_slots(own_views, verdict.nodes, {ids[name]: True for name in away})
        goal = Goal(own_views, target, judge, Plan(tuple(steps), 1))
        run.record_look(own_views, away, verdict._replace(served=served))
        run.set_goal(goal)
        return goal


def _address_or_id(gone: LostPrimary) -> str:
    return gone.line.address if gone.line.ip else gone.id


def _alive_refusal(name: str, evidence: str, witness: str | None = None) -> Problem:
    message = f"{name} {evidence}, so it is not permanently lost and will not be replaced."
    step_text = "if you want to replace it, power it off, stop its service or block its ports"
    return refusal("not-dead", message, name, witness, "rerun the same command", server_steps=step_text)


def _others_missing_error(others: Sequence[str]) -> Refused:
    message = f"{join_few(others)} {inflect('does', others)} not answer either, but --take-over does not "
    message += f"name {it_or_them(others)}. If a majority is still running elsewhere, a takeover would "
    message += "create a second cluster."
    flags = " ".join(f"--take-over {name}" for name in others)
    hint = f"name them too: {flags}"
    step_text = "make sure that they are stopped, not just cut off"
    return Refused(refusal("others-missing", message, others[0], hint=hint, server_steps=step_text))
