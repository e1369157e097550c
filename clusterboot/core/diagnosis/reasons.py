"""Finds the reasons why a cluster is not Ready, using only a single look at the nodes. Pure.

The rules report what is wrong with the nodes, and omit the consequences of known causes. `diagnose` finds
more causes after further queries to the nodes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from functools import partial
from typing import NamedTuple

from clusterboot.base.command_lines import REBALANCE, UP, call_line
from clusterboot.base.slots import NO_SLOTS, Slots, union
from clusterboot.base.wording import count_of, inflect, join_few, join_words, with_verb
from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.core.diagnosis.verdict import Judge, NodeHealth, Verdict
from clusterboot.core.nodes.disputes import find_disputes
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.fence import fenced_problem, is_fenced
from clusterboot.errors import SKIP_REST, Exit, Lasting, Problem, Urgency, not_ready

_UP_HINT = f"run '{UP}' to make the missing changes"
_GOSSIP_HINT = "gossip may still be spreading; check again in a moment"
# The hint for servers before Redis 7. They keep no statistics on CLUSTER FORGET, so it cannot be ruled out as
# the cause.
_FORGET_HINT = (
    "gossip may still be spreading, and after CLUSTER FORGET a node rejects the forgotten node for 60 s. "
    f"Wait a minute and run '{UP}' again"
)
symptom = partial(not_ready, urgency=Urgency.SYMPTOM)


class Findings(NamedTuple):
    """The result of a look: the `verdict` that `judge` reached on the `views`, and the known `causes`.

    Each cause is a problem about a node that is unreachable or has the same ID as another server. What other
    nodes report about such a node is just a consequence, and is not shown.
    """

    verdict: Verdict
    judge: Judge
    views: Views
    causes: tuple[Problem, ...] = ()

    @property
    def usable_views(self) -> Views:
        """The views, without the nodes that already have a problem in `causes`."""
        unusable = {problem.node for problem in self.causes}
        return self.views.only(self.views.keys() - unusable)

    def unsynced_replicas(self) -> Iterator[tuple[str, str | None]]:
        """Yield each replica that is out of sync, with its planned primary."""
        views = self.usable_views
        for name, health in self.verdict.nodes.items():
            if name in views and not health.in_sync:
                yield name, self.judge.target.places[name].primary


class Explained(NamedTuple):
    """The nodes and pairs of nodes whose missing links have a known cause."""

    nodes: Set[str]
    pairs: Set[frozenset[str]] = frozenset()

    def __call__(self, node: str, peer: str) -> bool:
        """Whether it is known why `node` does not see `peer`."""
        return node in self.nodes or peer in self.nodes or frozenset((node, peer)) in self.pairs


class Facts:
    """The input to the rules below: the nodes that answer, and what is wrong with them."""

    def __init__(self, findings: Findings, explained: Explained | None) -> None:
        """Take a look's findings and the missing links that are already `explained`.

        If `explained` is None, a link counts as explained if either end has a problem in `findings.causes`.
        """
        verdict, judge, views, causes = findings
        # Ignore what a node reported before it became unreachable. Keep a node that shares its ID with
        # another server, because it still answers.
        away = {problem.node for problem in causes if problem.exit is Exit.NODE}
        self.views = views.only(views.keys() - away)
        self.judge = judge
        if explained is None:
            explained = Explained(nodes={problem.node for problem in causes if problem.node})
        self.explained = explained
        self.nodes = {name: health for name, health in verdict.nodes.items() if name in self.views}
        self.unserved = _unserved_slots(verdict, judge, views)
        # A major version of 0 means that the version is unknown.
        self.before_redis_7 = any(0 < view.version.major < 7 for view in self.views.values())
        # Nodes whose own CLUSTER NODES line differs from the plan. If a peer lists such a node wrongly too,
        # the peer may merely be repeating that line.
        self.off_plan = {name: views[name].me for name, health in self.nodes.items() if name in health.stale}
        # The nodes in `off_plan` that are planned as replicas and do not replicate their primary yet.
        planned_primary = judge.target.primary_of
        slotless = (name for name, me in self.off_plan.items() if not me.slots)
        self.pending_replicas = {name: planned_primary[name] for name in slotless if name in planned_primary}

    def is_pending(self, name: str) -> bool:
        """Whether a node in `off_plan` is only waiting to become a replica or to get unassigned slots."""
        me = self.off_plan[name]
        target = self.judge.target
        # A replica that has lost its primary is expected to take over, so treat it like a primary that is
        # still waiting for its slots.
        takes_over = me.primary_id is not None and me.primary_id not in self.judge.names
        is_planned_primary = name not in target.primary_of
        if is_planned_primary and (takes_over or not me.is_replica):
            assigned_so_far = target.places[name].slots - self.unserved
            return me.slots == assigned_so_far
        return name in self.pending_replicas


def with_reasons(verdict: Verdict, judge: Judge, views: Views, away: Mapping[str, Problem]) -> Verdict:
    """Return the verdict with its reasons added. `away` holds the nodes that did not answer."""
    if verdict.ready:
        return verdict
    findings = Findings(verdict=verdict, judge=judge, views=views, causes=tuple(away.values()))
    reasons = prioritize((*findings.causes, *find_symptoms(findings), *_out_of_sync_problems(findings)))
    return verdict._replace(reasons=reasons)


def find_symptoms(findings: Findings, explained: Explained | None = None) -> Iterator[Problem]:
    """Yield what is wrong with the nodes. Out-of-sync replicas are left to the `replicas` module."""
    facts = Facts(findings, explained)
    for rule in _RULES:
        yield from rule(facts)


def missing_slots_problem(slots: Slots, hint: str, commands: tuple[str, ...] = ()) -> Problem:
    """Return the problem for slots that no node serves."""
    details = slots.phrase
    includes_count = details.endswith(")")  # the phrase for many ranges ends with a count in parentheses
    if not includes_count:
        details += f" ({len(slots)} of 16384)"
    message = f"no node serves {details}."
    return symptom("slots-missing", message, hint=hint, commands=commands, lasting=Lasting.UNTIL_UP)


def _unserved_slots(verdict: Verdict, judge: Judge, views: Views) -> Slots:
    """Return the slots that no node serves, and that `up` would assign."""
    if judge.mesh_only:
        return NO_SLOTS
    unserved = judge.target.slots - verdict.covered
    if unserved and any(health.unlisted for health in verdict.nodes.values()):
        # Leave out the slots that a healthy member outside the topology owns, because it may be serving them.
        unserved -= union(peer.slots for peer in views.lines if peer.healthy and peer.id not in judge.names)
    return unserved


def _writes_refused(facts: Facts) -> Iterator[Problem]:
    """Yield problems for nodes that reject writes because they cannot save their data.

    PING confirms this. If the user is not allowed to run PING, the message says "most likely".
    """
    names = [name for name, view in facts.views.items() if not view.writable]
    unconfirmed = [name for name in names if not facts.views[name].misconf.startswith("MISCONF")]
    replicas = [name for name in names if facts.views[name].me.is_replica]
    if primaries := [name for name in names if name not in unconfirmed and name not in replicas]:
        yield _cannot_save_problem(
            primaries,
            f"{with_verb(primaries, 'rejects')} all client writes (MISCONF) because "
            f"{inflect('it', primaries)} cannot save {inflect('its', primaries)} data.",
        )
    if replicas:
        yield _cannot_save_problem(
            replicas,
            f"{with_verb(replicas, 'replicates')} another node and cannot save "
            f"{inflect('its', replicas)} data (MISCONF). The next write will crash "
            f"{inflect('its', replicas)} server unless replica-ignore-disk-write-errors is set to yes.",
        )
    if unconfirmed:
        yield _cannot_save_problem(
            unconfirmed,
            f"{join_few(unconfirmed)} most likely {inflect('rejects', unconfirmed)} all client writes "
            "because a save failed (INFO persistence). PING would confirm this, but this user is not "
            "allowed to run it.",
        )


def _cannot_save_problem(names: Sequence[str], message: str) -> Problem:
    step = (
        f"free disk space on {join_words(names)}, or fix any other cause shown in the server log. The error "
        "persists until the next save, so then start one:"
    )
    problem = not_ready("writes-refused", message, names[0], lasting=Lasting.UNTIL_FIXED)
    return problem.with_hint(server_steps=step, commands=(call_line(names, "BGSAVE SCHEDULE"),))


def _link_and_role_problems(facts: Facts) -> Iterator[Problem]:
    """Yield problems for each node that does not see a peer, or that lists a wrong role or wrong slots."""
    repeating_lines = _find_repeating_lines(facts)
    for name, health in facts.nodes.items():
        yield from _link_problems(facts, name, health)
        stale = _stale_to_report(facts, name, health, repeating_lines)
        about_one_peer = len(stale) == 1 and stale[0] != name
        peer = stale[0] if about_one_peer else None
        is_explained = name in facts.explained.nodes or peer in facts.explained.nodes
        if stale and not is_explained:
            details = join_few(["itself" if other == name else other for other in stale])
            message = f"{name} lists roles or slots for {details} that differ from the plan."
            yield symptom("roles-disagree", message, node=name, peer=peer, hint=_GOSSIP_HINT)


def _stale_to_report(facts: Facts, name: str, health: NodeHealth, repeating_lines: Set[int]) -> list[str]:
    """Return the nodes in `health.stale`, except those for which the node `name` is not to blame."""
    stale = list(health.stale)
    if name in stale and facts.is_pending(name):
        stale.remove(name)
    some_peer_is_off_plan = any(other != name and other in facts.off_plan for other in stale)
    if not some_peer_is_off_plan:
        return stale
    # If this node only repeats what a peer says about itself, do not blame this node. The wrong line is that
    # peer's problem.
    lines = (line for line in facts.views[name].peers if id(line) in repeating_lines)
    repeated = {facts.judge.names[line.id] for line in lines}
    repeated.discard(name)
    return [other for other in stale if other not in repeated]


def _find_repeating_lines(facts: Facts) -> set[int]:
    """Return the lines that merely repeat what a node in `off_plan` says about itself.

    The set holds `id(line)`, the identity of the object. That is unrelated to `line.id`, the node ID.
    """
    if not facts.off_plan:
        return set()
    claims = {me.id: me.assignment for me in facts.off_plan.values()}
    return {id(line) for line in facts.views.lines if line.assignment == claims.get(line.id)}


def _disputed_owners(facts: Facts) -> Iterator[Problem]:
    if facts.judge.mesh_only:
        return
    for owner, former, slots, dissenters in find_disputes(facts.views):
        yield not_ready(
            "slots-disputed",
            f"{slots.phrase} moved to {owner}, but {with_verb(dissenters, 'lists')} {former} as the owner. "
            f"Gossip will not correct this, because {owner} has the lower config epoch.",
            node=owner,
            peer=former,
            hint=f"run '{REBALANCE}', which raises the config epoch of {owner} if no keys can be lost as a "
            "result",
            commands=(REBALANCE,),
            lasting=Lasting.UNTIL_FIXED,
            hides=frozenset({"roles-disagree"}),
        )


def _link_problems(facts: Facts, name: str, health: NodeHealth) -> Iterator[Problem]:
    explained = facts.explained
    unseen: Sequence[str] = health.unseen
    # Skip the filter if nothing is explained. With 1,000 fresh nodes, it would check a million links.
    if explained.nodes or explained.pairs:
        unseen = [other for other in unseen if not explained(name, other)]
    if unseen:
        peer = unseen[0] if len(unseen) == 1 else None
        message = f"{name} does not see {join_few(unseen)}."
        hint = _FORGET_HINT if facts.before_redis_7 else _GOSSIP_HINT
        yield symptom("not-seen", message, node=name, peer=peer, hint=hint)
    # Report a handshake only if this node sees all its peers. Otherwise the handshake is most likely with an
    # unseen peer, and needs no separate report.
    if health.handshakes and not health.unseen:
        in_explained_pair = any(name in pair for pair in explained.pairs)
        if not in_explained_pair:
            yield symptom("handshake", f"{name} still has an unfinished handshake.", name, hint=_GOSSIP_HINT)
    if health.unlisted:
        noun = "ID" if len(health.unlisted) == 1 else "IDs"
        ids = f"{noun} {join_few(health.unlisted)}"
        message = f"{name} lists {ids}, which {inflect('is', health.unlisted)} not in the topology."
        yield symptom("stranger", message, name)


def _slots_unserved(facts: Facts) -> Iterator[Problem]:
    if facts.unserved:
        yield missing_slots_problem(facts.unserved, _UP_HINT, commands=(UP,))


def _replicas_missing(facts: Facts) -> Iterator[Problem]:
    """Yield a problem for planned replicas that see their primary but do not replicate it yet."""
    pairs = []
    for name, primary in facts.pending_replicas.items():
        if primary not in facts.nodes[name].unseen:
            pairs.append((name, primary))
    if not pairs:
        return
    first_replica, first_primary = pairs[0]
    message = f"{first_replica} is not a replica of {first_primary} yet."
    peer: str | None = first_primary
    if len(pairs) > 1:
        details = join_few([f"{name} of {primary}" for name, primary in pairs])
        message = f"{len(pairs)} nodes are not replicas of their primaries yet: {details}."
        peer = None
    yield symptom(
        "replicas-missing",
        message,
        node=first_replica,
        peer=peer,
        hint=_UP_HINT,
        commands=(UP,),
        lasting=Lasting.UNTIL_UP,
    )


def _too_few_replicas(facts: Facts) -> Iterator[Problem]:
    """Yield problems for nodes that reject writes because of min-replicas-to-write.

    `migrate` fences a source by raising that setting, so fenced nodes get a problem of their own.
    """
    if fenced := [name for name, view in facts.views.items() if is_fenced(view)]:
        yield fenced_problem(fenced)._replace(exit=Exit.NOT_READY, urgency=Urgency.SYMPTOM)
    for view in facts.views.values():
        if not view.lacks_replicas or is_fenced(view):
            continue
        synced_count, required_count = view.replica_quorum
        replicas = [other for other in facts.views.values() if other.me.primary_id == view.id]
        replica_count = len(replicas)
        message = (
            f"{view.name} rejects all client writes (NOREPLICAS) because it needs "
            f"{count_of(required_count, 'replica')} in sync (min-replicas-to-write) but has {synced_count}."
        )
        problem = symptom("replicas-too-few", message, view.name)
        if replica_count >= required_count:
            yield problem.with_hint("wait until its replicas are in sync")
        else:
            step = f"if you cannot risk losing any write, start or add replicas instead, and {SKIP_REST}"
            hint = f"lower min-replicas-to-write to {replica_count}, both at runtime and in the config file"
            lines = (call_line([view.name], f"CONFIG SET min-replicas-to-write {replica_count:d}"),)
            problem = problem.with_hint(hint, server_steps=step, commands=lines)
            yield problem._replace(lasting=Lasting.UNTIL_FIXED)


def _cluster_down(facts: Facts) -> Iterator[Problem]:
    """Yield a problem for nodes that report the cluster as down although all slots are served."""
    failing = [name for name in facts.nodes if not facts.views[name].state_ok]
    if not failing or facts.judge.mesh_only:
        return
    if facts.unserved:
        return  # by default, servers then report cluster_state:fail as a consequence
    all_fail = len(failing) > 1 and len(failing) == len(facts.nodes)
    names = f"all {len(failing)} nodes" if all_fail else join_few(failing)
    hint = "a node reports this for a few seconds after it starts, or after it has seen most primaries fail"
    message = f"{names} {inflect('reports', failing)} cluster_state:fail."
    yield symptom("state-fail", message, failing[0], hint=hint)


_RULES = (
    _writes_refused,
    _disputed_owners,
    _link_and_role_problems,
    _slots_unserved,
    _replicas_missing,
    _too_few_replicas,
    _cluster_down,
)


def _out_of_sync_problems(findings: Findings) -> Iterator[Problem]:
    """Yield a problem for each out-of-sync replica, based only on its own INFO."""
    for name, primary in findings.unsynced_replicas():
        info = findings.views[name].info
        link = info.get("master_link_status", "unknown")
        syncing = ", and a sync is in progress" if info.get("master_sync_in_progress") == "1" else ""
        message = f"{name} is not in sync with its primary. Its replication link is {link}{syncing}."
        yield symptom("replica-out-of-sync", message, node=name, peer=primary)


def not_rebalanced_problem(steps: str) -> Problem:
    """Return the problem for a run that stopped before it completed these steps."""
    return not_ready("not-rebalanced", f"the rebalance is not finished. Still to do: {steps}.")
