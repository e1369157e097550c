"""`--take-over`, the first stage of `--rebalance`: promotes the replicas of permanently lost primaries.

The operator has to confirm that these primaries are down, because clusterboot cannot rule out a network
partition. All nodes are polled again right before each step. A node is not treated as dead if it still
answers, or if a member still sees it.

The replica that replaces a lost primary is called its successor. Successors take over without a vote only
until a majority of the primaries is up. That majority then elects the remaining successors, because an
election cannot split a cluster.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from functools import partial
from shlex import quote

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
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.observe.look import Look, look_at
from clusterboot.core.observe.members import Members
from clusterboot.core.plan.placement import Place, Placement
from clusterboot.core.plan.steps import Plan, Replicate, TakeOver
from clusterboot.core.results import Forecast
from clusterboot.core.safety.absent_nodes import with_start_advice
from clusterboot.core.safety.newer_replicas import newer_replica_problems
from clusterboot.core.safety.preflight import away_node_ids
from clusterboot.core.up.run import Run, result_so_far, warn_about_redundancy
from clusterboot.errors import (
    Exit,
    NodeFailed,
    Problem,
    Refused,
    raise_problems,
    refusal,
    usage_error,
    warning,
)
from clusterboot.events import Note, Phase, StepDone
from clusterboot.resize.moves.claims import send_meet
from clusterboot.resize.rebalance.permissions import needed_permissions
from clusterboot.resize.rebalance.role_changes import move_replicas
from clusterboot.topology import Node, RetireEntry
from clusterboot.wire.ask import now, poll_while, with_distance
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import Command

# Max seconds to wait for nodes that did not answer last time.
_AWAY_TIMEOUT_SECONDS = 1.0
# Seconds between looks.
_POLL_SECONDS = 0.1
# Seconds after which servers have aborted an election (CLUSTER_MF_TIMEOUT).
_ELECTION_SECONDS = 5.5


class TakeoverStage:
    """The first stage of a run with `--take-over`: finds the lost nodes and replaces them."""

    def __init__(self, run: Run) -> None:
        """Start with the nodes in the topology. Other members are discovered through them."""
        self._run = run
        self._topology = run.members.listed
        self._names = [node.name for node in self._topology.all_nodes]
        # By ID, the name of each node that --take-over declares lost. In contrast, `_lost_primaries` returns
        # the primaries whose slots are unserved, whether or not --take-over names them.
        self._gone: dict[str, str] = {}
        self._last_look = Look(views=Views(), away={})

    async def goal(self) -> Goal | None:
        """Return a goal in which replicas replace the lost primaries, or None if no takeover is needed.

        Raises UsageError for names that no member knows, and Refused for nodes that may still be running.
        """
        run = self._run
        await self._look()
        if not self._last_look.views:
            raise NodeFailed(*self._last_look.away.values())
        arguments = tuple(dict.fromkeys(run.request.take_over))  # without duplicates
        for given in arguments:
            name_by_id = self._find_node(given)
            if not name_by_id:
                # An unknown name is an error only if there is a primary to take over from.
                lost = [_address_or_id(primary) for primary in find_lost_primaries(self._last_look.views)]
                if lost:
                    message = f"--take-over {mask_node(given)}: no member knows this node."
                    hint = f"name the primaries whose slots are unserved: {join_words(lost)}"
                    raise usage_error(message, hint)
            self._gone |= name_by_id
        steps: list[TakeOver] = []
        if self._gone:
            if not run.dry_run:
                await run.acquire_lock(self._members())
            steps = await self._remaining_steps()
        run.rebalance.gone = frozenset(self._gone)
        if steps:
            if run.dry_run:
                problems = newer_replica_problems(self._last_look.views)
                as_warnings = (problem._replace(exit=Exit.DONE) for problem in problems)
                run.warn(as_warnings)
                forecast = self._publish_forecast(steps)
                # A real run tests these only after the takeovers, which must not wait for them.
                later = needed_permissions(run, [forecast.steps], self._members(), unserved=False)
                await self._check_permissions(steps, later)
            return self._publish_goal(steps)
        if not self._lost_primaries():
            shown = [given if given in self._names else mask_node(given) for given in arguments]
            message = f"no takeover is needed for {join_few(shown)}: all slots are served."
            run.warn([warning("all-served", message, shown[0], hint="omit --take-over")])
        self._exclude_lost_nodes()
        run.deadline.note_progress()
        return None

    def _exclude_lost_nodes(self) -> None:
        """Continue without the lost nodes. Raises NodeFailed if the topology still requires any of them."""
        run = self._run
        required = set(self._topology.names) & set(self._gone.values())
        away = {name: problem for name, problem in self._last_look.away.items() if name in required}
        if away:
            ids = away_node_ids(self._topology, self._last_look.views, away, run.fleet.ip)
            advised = with_start_advice(away, ids, self._members(), has_retire=bool(self._topology.retire))
            raise NodeFailed(*advised.values())
        # Add each lost node to `retire`, unless the node is back or already has an entry there.
        skipped_ids = set(self._last_look.views.name_by_id)
        for entry in self._topology.retire:
            skipped_ids.update(self._find_node(entry.name))
        ids_to_add = [node_id for node_id in self._gone if node_id not in skipped_ids]
        entries = [RetireEntry(name=node_id, id=node_id) for node_id in ids_to_add]
        topology = self._topology._replace(retire=(*self._topology.retire, *entries))
        run.members = Members(listed=topology, topology=topology)

    async def _look(self) -> None:
        """Look at all members, including those that the topology does not list.

        Nodes that did not answer last time get a shorter timeout.
        """
        run = self._run
        away = self._last_look.away
        usual_look, retry_look = await asyncio.gather(
            look_at(run.fleet, [name for name in self._names if name not in away]),
            look_at(run.fleet, away, until=now() + with_distance(run.fleet, _AWAY_TIMEOUT_SECONDS)),
        )
        unlisted_names = self._add_unlisted_members(usual_look.views)
        unlisted_look = await look_at(run.fleet, unlisted_names)
        self._names += unlisted_names
        views = usual_look.views.with_views(retry_look.views).with_views(unlisted_look.views)
        self._last_look = Look(views=views, away={**usual_look.away, **retry_look.away, **unlisted_look.away})
        run.record_look(views, self._last_look.away)

    def _add_unlisted_members(self, views: Views) -> list[str]:
        """Add to the fleet the members that appear in `views` but not in the topology.

        Returns the names of the added members. Each member's name is its address.
        """
        fleet = self._run.fleet
        listed = self._addresses_of(self._topology.all_nodes)
        unlisted = set()
        for peer in views.lines:
            if not peer.ip or (peer.ip, peer.port) in listed:
                continue
            if peer.healthy or peer.id in self._gone:
                unlisted.add(Endpoint(peer.ip, peer.port))
        names = []
        for address in unlisted:
            name = str(address)
            if name not in self._names:
                fleet.add(Node(name, host=address.host, port=address.port))
                names.append(name)
        return names

    def _addresses_of(self, nodes: Iterable[Node]) -> set[tuple[str, int]]:
        """Return all addresses under which members may list these nodes."""
        addresses: set[tuple[str, int]] = set()
        for node in nodes:
            addresses.update(possible_addresses(node, self._run.fleet.ip(node.name)))
        return addresses

    def _members(self) -> Views:
        """Return the nodes that know a lost node. Any other node may be new or belong to another cluster."""
        views = self._last_look.views
        names = set()
        for name, view in views.items():
            if any(view.line_for(node_id) for node_id in self._gone):
                names.add(name)
        return views.only(names)

    def _lost_primaries(self) -> list[LostPrimary]:
        return list(find_lost_primaries(self._members()))

    def _find_node(self, given: str) -> dict[str, str]:
        """Return {ID: name} for the node with the `given` name, address or ID, or {} if there is none.

        Several IDs may have had the same address. The result has the matching IDs that do not answer. If all
        of them answer, it has the matching members.
        """
        run = self._run
        views = self._last_look.views
        member_ids = set()
        for view in views.values():
            knows_other_nodes = len(view.peers) > 1  # `peers` includes the node itself
            if knows_other_nodes or view.me.slots:
                member_ids.add(view.id)
        addresses_by_id = _addresses_by_id(views, member_ids)
        nodes = [node for node in self._topology.all_nodes if given in (node.name, node.address)]
        wanted_addresses = self._addresses_of(nodes)
        matching_ids = []
        for node_id, known_addresses in addresses_by_id.items():
            spellings = [str(Endpoint(host, port)) for host, port in known_addresses]
            shared_addresses = known_addresses & wanted_addresses
            if shared_addresses or given == node_id or given in spellings:
                matching_ids.append(node_id)
        if nodes and not matching_ids:
            # The node's address has changed, and the members still list the old one.
            ids = away_node_ids(self._topology, views, self._last_look.away, run.fleet.ip)
            old_id = ids.get(nodes[0].name)
            if old_id in addresses_by_id:
                matching_ids.append(old_id)
        name = nodes[0].name if nodes else given
        absent_ids = [node_id for node_id in matching_ids if node_id not in views.name_by_id]
        if absent_ids:
            return dict.fromkeys(absent_ids, name)
        return {node_id: name for node_id in matching_ids if node_id in member_ids}

    async def _remaining_steps(self) -> list[TakeOver]:
        """Look again, and return the remaining takeovers. Raises Refused if a lost node may be running."""
        timeout = max((view.node_timeout for view in self._members().values()), default=0.0)
        # Wait for the members to notice, because they keep seeing a dead node until the node timeout expires.
        error = await poll_while(self._still_seen_error, seconds=2 * timeout, pause=_POLL_SECONDS)
        if error:
            raise error
        steps = []
        for primary, can_be_elected in lost_primaries.takeover_order(self._members(), self._gone):
            successor = primary.successor
            if successor is None:
                continue
            step = TakeOver(
                node=successor.name,
                peer=self._gone[primary.id],
                votes=can_be_elected,
                keys=successor.shard_keys,
                silence=link_down_seconds(successor),
            )
            steps.append(step)
        undeclared = [_address_or_id(lost) for lost in self._lost_primaries() if lost.id not in self._gone]
        has_takeover_without_vote = any(not step.votes for step in steps)
        if undeclared and has_takeover_without_vote:
            raise _others_missing_error(undeclared)
        return steps

    async def _still_seen_error(self) -> Refused | None:
        """Look again, and return a refusal if members still see a lost node.

        If the lost node itself turns out to be running, a refusal is raised instead of returned.
        """
        await self._look()
        # Skip the nodes that have been replaced. If such a node comes back, it replicates its successor.
        replaced = {done.step.peer for done in self._run.actor.done if isinstance(done.step, TakeOver)}
        for node_id, name in self._gone.items():
            if name in replaced:
                continue
            if node_id in self._last_look.views.name_by_id:
                raise Refused(_alive_refusal(name, "still answers"))
            lines = self._members().lines_about(node_id)
            away_problem = self._last_look.away.get(name)
            # If members list the node without an address, another server has taken its address.
            is_address_taken = any("noaddr" in line.flags for line in lines.values())
            if away_problem is not None and not is_address_taken:
                is_running = away_problem.cause not in Cause.MAYBE_DEAD
                if is_running:
                    still_running = _alive_refusal(name, "is still running")
                    raise Refused(still_running, away_problem._replace(exit=Exit.REFUSED))
            witnesses = [witness for witness, line in lines.items() if line.healthy]
            if witnesses:
                self._run.report(Note(f"waiting until {name} is no longer seen by {join_few(witnesses)}"))
                evidence = f"is still seen by {join_few(witnesses)}"
                return Refused(_alive_refusal(name, evidence, witness=witnesses[0]))
        return None

    async def _check_permissions(
        self, steps: Sequence[TakeOver], extra_probes: Iterable[tuple[str, Command]] = ()
    ) -> None:
        run = self._run
        members = self._members()
        commands = [(step.node, command_for(step, members)) for step in steps]
        raise_problems(run.only_blocking(await missing_permissions(run.fleet, commands, extra_probes)))

    async def promote_replicas(self, planned: Sequence[TakeOver]) -> None:
        """Run the planned takeovers, wait until all members agree, and continue without the lost nodes."""
        run = self._run
        members_before = self._members()
        run.set_goal(None)  # there is no verdict on the cluster until all members agree
        await self._check_permissions(planned)
        empty_replicas = self._empty_replicas()
        await run.boost.borrow(empty_replicas, elections=True)  # turns their elections off
        remaining = planned
        while remaining:
            step = remaining[0]
            description = f"{step.node} takes over from the lost primary {step.peer}"
            run.report(Phase("move", description))
            run.rebalance.unfinished = not_rebalanced_problem(description)
            run.report(Note("waiting until all members agree"))
            failure = None
            try:
                await self._meet_members(step.node)
                await run.actor.send([step], members_before)
                # The replica broadcasts its new role immediately. A member that did not know the replica
                # would miss that message, which is why `_meet_members` comes first.
                why_not_agreed = partial(self._disagreement, successor=step.node)
                await poll_while(why_not_agreed, seconds=_ELECTION_SECONDS, pause=_POLL_SECONDS)
            except NodeFailed as failed:
                failure = failed  # ignored below if the replica has just been elected
            remaining = await self._remaining_steps()
            is_still_due = any(pending.node == step.node for pending in remaining)
            if failure is not None and is_still_due:
                raise failure
        node_timeout = max(view.node_timeout for view in members_before.values())
        seconds = 2 * node_timeout + _ELECTION_SECONDS
        why_not_serving = partial(self._disagreement, serving=True)
        await poll_while(why_not_serving, seconds=seconds, pause=_POLL_SECONDS)
        run.rebalance.unfinished = None
        # Also record the planned takeovers that this run did not have to send. Once a majority was up, those
        # replicas may have been elected on their own.
        sent = {done.step.node for done in run.actor.done}
        members = self._members()
        for step in planned:
            is_primary = step.node in members and not members[step.node].me.is_replica
            if is_primary and step.node not in sent:
                run.actor.done.append(StepDone(step))
        moves_back = self._move_back_steps(empty_replicas)
        await move_replicas(run.fleet, run.actor, run.boost, moves_back, members, run.deadline.note_progress)
        await run.boost.revert_borrowed({*empty_replicas, *members})
        await self._look()  # also confirms that the original settings are back
        # `result_so_far` reads the run's goal and last look. So publish a goal just for that call, and then
        # restore the look at all members, which `_publish_goal` narrows to the topology's nodes.
        self._publish_goal()
        run.rebalance.taken_over = result_so_far(run)
        run.set_goal(None)
        run.record_look(self._last_look.views, self._last_look.away)
        self._exclude_lost_nodes()

    async def _meet_members(self, successor: str) -> None:
        """Have a replica meet any members that have forgotten it. An interrupted `detach` can cause that."""
        members = self._members()
        for member in lost_primaries.members_unaware_of(members[successor], members):
            await send_meet(self._run.fleet, sender=members[successor], receiver=member)

    def _empty_replicas(self) -> list[str]:
        """Return the replicas with no keys in their lost primary's slots.

        These replicas must not be elected. The rest of the shard would sync from the elected replica and lose
        its keys. The same would happen to the lost primary if it came back.
        """
        names = []
        for primary in self._lost_primaries():
            if primary.successor is not None and not primary.successor.key_count:
                continue  # even the best replica has no keys, so there are none to lose
            for name, view in self._members().items():
                if view.me.primary_id == primary.id and not view.shard_keys:
                    names.append(name)
        return names

    def _move_back_steps(self, empty_replicas: Sequence[str]) -> list[Replicate]:
        """Return steps that move replicas back to the shard whose data they still have.

        This applies to a replica that had just been moved to another primary, if that primary is now lost and
        has no successor. Once a majority is up again, the replica would otherwise be elected. It would then
        serve the lost primary's slots without their keys.
        """
        members = self._members()
        lost_ids = {primary.id for primary in self._lost_primaries()}
        primary_by_replid = {
            view.info.get("master_replid"): view.name for view in members.primaries if view.me.slots
        }
        steps = []
        for name in empty_replicas:
            if name not in members or members[name].me.primary_id not in lost_ids:
                continue
            replid = members[name].info.get("master_replid")
            if replid in primary_by_replid:
                steps.append(Replicate(node=name, primary=primary_by_replid[replid]))
        return steps

    async def _disagreement(self, successor: str = "", *, serving: bool = False) -> str | None:
        """Return why the members do not yet agree on roles and slots, or None if they do.

        If `successor` is given, that node must have become a primary.

        With `serving`, all members must also serve clients, unless some slots are still unserved. They must
        also flag the lost nodes as failed, because only then can the lost nodes be removed. The flags are not
        required if only one primary is left, because a single primary never sets them.
        """
        await self._look()
        members = self._members()
        if successor in members and members[successor].me.is_replica:
            return f"{successor} is not elected yet"
        assignment_by_id = {view.id: view.me.assignment for view in members.values()}
        if any(
            peer.id in assignment_by_id and peer.assignment != assignment_by_id[peer.id]
            for peer in members.lines
        ):
            return "some members do not know all roles yet"
        if not serving:
            return None
        all_served = not self._lost_primaries()
        owners = [view for view in members.primaries if view.me.slots]
        for name, view in members.items():
            if len(owners) > 1 and not self._flags_all_lost_nodes(view):
                return f"{name} has not flagged all dead nodes as failed"
            if all_served and not view.state_ok:
                return f"{name} does not serve clients yet"
        return None

    def _flags_all_lost_nodes(self, view: View) -> bool:
        """Return whether a member flags the lost nodes as `fail` or `noaddr`, if it still lists them."""
        for node_id in self._gone:
            line = view.line_for(node_id)
            if line and line.flags.isdisjoint({"fail", "noaddr"}):
                return False
        return True

    def _publish_forecast(self, steps: Sequence[TakeOver]) -> Forecast:
        """Predict the whole run. Unlike the goal, the forecast includes retiring and unlisted members."""
        run = self._run
        listed = self._topology
        members = self._members()
        entry_by_id: dict[str, RetireEntry] = {}
        for entry in listed.retire:
            for node_id in self._find_node(entry.id or entry.name):
                entry_by_id[node_id] = entry
        leaving: dict[str, Node] = {}
        for name, view in members.items():
            if view.id in entry_by_id and name not in listed.names:
                node = entry_by_id[view.id].node or Node(name, host=view.ip, port=view.me.port)
                leaving[name] = node._replace(name=name)
        # By ID, the retiring nodes that are not among `members`, plus the nodes that --take-over names.
        gone: dict[str, str] = {}
        for node_id, entry in entry_by_id.items():
            if node_id not in members.name_by_id:
                gone[node_id] = entry.name
        gone |= self._gone
        nodes = (*listed.nodes, *leaving.values())
        topology = listed._replace(nodes=nodes, leaving=frozenset(leaving), gone=frozenset(gone))
        views = self._last_look.views.only({*listed.names, *members})
        away_names = set(listed.names) - views.keys()
        away_ids = away_node_ids(listed, views, away_names, run.fleet.ip)
        away_name_by_id = {node_id: name for name, node_id in away_ids.items()}
        forecast = forecast_takeover(topology, views, away_name_by_id | gone, steps)
        run.rebalance.takeover_forecast = forecast
        if forecast.more_steps:
            # Compare with the cluster as it will be after the takeovers, because a real run warns only then.
            taken_over = apply_steps(forecast.before, steps)
            warn_about_redundancy(run, topology, forecast._replace(before=taken_over), views)
        return forecast

    def _places_after(self, steps: Sequence[TakeOver]) -> dict[str, Place]:
        """Return the place of each node in the topology, once `steps` have run."""
        views = self._last_look.views
        lost_by_successor = {step.node: step.peer for step in steps}
        successor_by_lost = {lost: successor for successor, lost in lost_by_successor.items()}
        name_by_id = {**views.name_by_id, **self._gone}
        lost_slots = {self._gone.get(primary.id): primary.slots for primary in self._lost_primaries()}
        places = {}
        for node in self._topology.nodes:
            view = views.get(node.name)
            if node.name in lost_by_successor:
                slots = lost_slots.get(lost_by_successor[node.name], NO_SLOTS)
                places[node.name] = Place(role="primary", primary=None, slots=slots)
            elif view is None:
                places[node.name] = Place(role="primary", primary=None, slots=NO_SLOTS)
            elif view.me.primary_id in name_by_id:
                primary_before = name_by_id[view.me.primary_id]
                primary_after = successor_by_lost.get(primary_before, primary_before)
                places[node.name] = Place(role="replica", primary=primary_after)
            else:
                places[node.name] = Place(role="primary", primary=None, slots=view.me.slots)
        return places

    def _publish_goal(self, steps: Sequence[TakeOver] = ()) -> Goal:
        """Set and return a goal that covers only this stage: the current members, with `steps` applied."""
        run = self._run
        views = self._last_look.views
        places = self._places_after(steps)
        target = Placement(places)
        listed_views = views.only(set(self._topology.names))
        away = {name: problem for name, problem in self._last_look.away.items() if name in places}
        ids = listed_views.id_by_name | away_node_ids(self._topology, views, away, run.fleet.ip)
        judge = Judge(target, ids, mesh_only=True)
        verdict = judge.verdict(listed_views, away)
        is_unresponsive_by_id = {ids[name]: True for name in away}
        served = served_slots(listed_views, verdict.nodes, away=is_unresponsive_by_id)
        goal = Goal(views=listed_views, target=target, judge=judge, plan=Plan(steps=tuple(steps), groups=1))
        run.record_look(listed_views, away, verdict._replace(served=served))
        run.set_goal(goal)
        return goal


def _addresses_by_id(views: Views, member_ids: Container[str]) -> dict[str, set[tuple[str, int]]]:
    """Return the addresses that the nodes know for each node ID. `member_ids` are the members that answer."""
    addresses: defaultdict[str, set[tuple[str, int]]] = defaultdict(set)
    for view in views.values():
        for peer in view.peers:
            if peer.handshake:
                continue
            ip = peer.ip
            if peer.myself and not ip:
                ip = view.ip
            addresses[peer.id].add((ip, peer.port))
        if view.me.primary_id and view.me.primary_id not in member_ids:
            # Add the address that this replica uses for its primary. If another server has taken that
            # address, only the primary's replicas still know it.
            host = view.info.get("master_host", "")
            port = to_int(view.info.get("master_port", ""))
            addresses[view.me.primary_id].add((host, port))
    return addresses


def _address_or_id(primary: LostPrimary) -> str:
    return primary.line.address if primary.line.ip else primary.id


def _alive_refusal(name: str, evidence: str, witness: str | None = None) -> Problem:
    message = f"{name} {evidence}, so it is not permanently lost and will not be replaced."
    step_text = "if you want to replace it, power it off, stop its service or block its ports"
    return refusal(
        "not-dead", message, node=name, peer=witness, hint="rerun the same command", server_steps=step_text
    )


def _others_missing_error(others: Sequence[str]) -> Refused:
    """Return the refusal for lost primaries that --take-over does not name."""
    message = f"{join_few(others)} {inflect('does', others)} not answer either, but --take-over does not "
    message += f"name {it_or_them(others)}. If a majority is still running elsewhere, a takeover would "
    message += "create a second cluster."
    flags = " ".join(f"--take-over {quote(name)}" for name in others)
    hint = f"name them too: {flags}"
    step_text = "make sure that they are stopped, not just cut off"
    return Refused(refusal("others-missing", message, others[0], hint=hint, server_steps=step_text))
