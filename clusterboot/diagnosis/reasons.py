"""The reasons why a cluster is not Ready that a single look can show. Pure.

The rules report what is wrong with the nodes, and omit the consequences of known causes. `diagnose` finds
more causes after further queries to the nodes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from functools import partial
from typing import NamedTuple

from clusterboot.base.command_lines import REBALANCE, UP, call
from clusterboot.base.slots import NONE, Slots, union
from clusterboot.base.wording import agree, clause, count, join_words, shortened
from clusterboot.diagnosis.priority import in_order
from clusterboot.diagnosis.verdict import Judge, NodeHealth, Verdict
from clusterboot.errors import Exit, Kind, Lasting, Problem, Urgency, not_ready
from clusterboot.nodes.disputes import disputes
from clusterboot.nodes.memory import is_full
from clusterboot.nodes.views import Views

_UP = f"run '{UP}' to make the missing changes"
_PATIENCE = "gossip may still be spreading; check again in a moment"
# The hint for servers before Redis 7. They do not count CLUSTER FORGET calls, so that cause is possible.
_OR_FORGOTTEN = (
    "gossip may still be spreading, and after CLUSTER FORGET a node rejects the forgotten node for 60 s. "
    f"Wait a minute and run '{UP}' again"
)
symptom = partial(not_ready, urgency=Urgency.SYMPTOM)


class Findings(NamedTuple):
    """The result of a look: the `verdict` that `judge` reached on the `views`, and the known `causes`.

    Each cause is a problem about a node that is unreachable or has the same ID as another server. Whatever
    its peers report about such a node is just a consequence, and is not shown.
    """

    verdict: Verdict
    judge: Judge
    views: Views
    causes: tuple[Problem, ...] = ()

    @property
    def there(self) -> Views:
        """The views, without the nodes that already have a problem in `causes`."""
        return self.views.only(self.views.keys() - {problem.node for problem in self.causes})

    def out_of_sync(self) -> Iterator[tuple[str, str | None]]:
        """Yield each replica that is out of sync, with its planned primary."""
        there = self.there
        for name, health in self.verdict.nodes.items():
            if name in there and not health.in_sync:
                yield name, self.judge.target.spots[name].primary


class Explained(NamedTuple):
    """The nodes and pairs of nodes whose missing links have a known cause."""

    nodes: Set[str]
    pairs: Set[frozenset[str]] = frozenset()

    def __call__(self, node: str, peer: str) -> bool:
        """Whether it is known why `node` does not see `peer`."""
        return node in self.nodes or peer in self.nodes or frozenset((node, peer)) in self.pairs


class Symptoms:
    """The input to the rules below: the nodes that answer, and what is wrong with them."""

    def __init__(self, findings: Findings, explained: Explained | None) -> None:
        """Take a look's findings and the missing links that are already `explained`.

        By default, those are the links of the nodes that have a problem in `findings.causes`.
        """
        verdict, judge, views, causes = findings
        # Ignore what a node reported before it became unreachable. Keep a node that shares its ID with
        # another server, because it still answers.
        away = {problem.node for problem in causes if problem.exit is Exit.NODE}
        self.judge, self.views = judge, views.only(views.keys() - away)
        self.explained = explained or Explained({problem.node for problem in causes if problem.node})
        self.nodes = {name: health for name, health in verdict.nodes.items() if name in self.views}
        self.unserved = _unserved(verdict, judge, views)
        self.before_redis_7 = any(0 < view.version.major < 7 for view in self.views.values())
        # Nodes whose own CLUSTER NODES line differs from the plan. Peers may merely be repeating that line.
        self.off = {name: self.views[name].me for name, health in self.nodes.items() if name in health.stale}
        # The nodes in `off` that are planned as replicas and have not started replicating their primary yet.
        self.behind = {
            name: judge.target.primary_of[name]
            for name, me in self.off.items()
            if name in judge.target.primary_of and not me.slots
        }

    def is_excused(self, name: str) -> bool:
        """Whether a node only needs to start replicating its primary, or to be given unassigned slots."""
        me, target = self.off[name], self.judge.target
        # A replica that has lost its primary is expected to take over, so treat it like a primary that is
        # still waiting for its slots.
        takes_over = me.primary is not None and me.primary not in self.judge.names
        is_head = name not in target.primary_of and (takes_over or not me.replica)
        return name in self.behind or (is_head and me.slots == target.spots[name].slots - self.unserved)


def with_reasons(verdict: Verdict, judge: Judge, views: Views, away: Mapping[str, Problem]) -> Verdict:
    """Return the verdict with its reasons added. `away` holds the nodes that did not answer."""
    if verdict.ready:
        return verdict
    findings = Findings(verdict, judge, views, tuple(away.values()))
    reasons = in_order((*findings.causes, *symptoms(findings), *_lag(findings)))
    return verdict._replace(reasons=reasons)


def symptoms(findings: Findings, explained: Explained | None = None) -> Iterator[Problem]:
    """Yield what is wrong with the nodes, except for out-of-sync replicas, which `replicas` explains."""
    facts = Symptoms(findings, explained)
    for rule in _RULES:
        yield from rule(facts)


def memory_full(judge: Judge, views: Views) -> Iterator[Problem]:
    """Yield a problem if any nodes reject writes because their memory is full.

    `Judge` does not check for full memory, because `up` must not wait for it to clear. Instead, `up` has to
    continue so that it can move slots off such nodes.
    """
    full = [name for name, view in views.items() if is_full(view)]
    if full and not judge.mesh_only:
        yield not_ready(
            "writes-refused",
            f"{shortened(full)} {agree('rejects', full)} writes (OOM) because maxmemory has been reached and "
            "maxmemory-policy leaves nothing to evict.",
            full[0],
            hint="raise maxmemory, delete keys, or move slots. To move slots, add a node (or set "
            f"'balance: memory' if other nodes have room), then run '{REBALANCE}'",
            kind=Kind.MEMORY_FULL,
            lasting=Lasting.SETTING,
            replaces=frozenset(),
        )


def with_full_nodes(verdict: Verdict, judge: Judge, views: Views) -> Verdict:
    """Return the verdict, changed to not Ready if any node's memory is full."""
    reasons = tuple(memory_full(judge, views))
    return verdict._replace(ready=verdict.ready and not reasons, reasons=(*verdict.reasons, *reasons))


def slots_missing(slots: Slots, hint: str, commands: tuple[str, ...] = ()) -> Problem:
    """Return the problem for slots that no node serves."""
    which = slots.named
    if not which.endswith(")"):  # a long list of ranges already includes the count
        which += f" ({len(slots)} of 16384)"
    message = f"no node serves {which}."
    return symptom("slots-missing", message, hint=hint, commands=commands, lasting=Lasting.FOR_UP)


def _unserved(verdict: Verdict, judge: Judge, views: Views) -> Slots:
    """Return the slots that no node serves, and that `up` would assign."""
    unserved = NONE if judge.mesh_only else judge.target.slots - verdict.covered
    if unserved and any(health.strangers for health in verdict.nodes.values()):
        # An unlisted member may be serving them.
        unserved -= union(peer.slots for peer in views.lines if peer.seen and peer.id not in judge.names)
    return unserved


def _writes_refused(facts: Symptoms) -> Iterator[Problem]:
    """Yield problems for nodes that reject writes because they cannot save their data.

    PING confirms this. If the user is not allowed to run PING, the message says "most likely".
    """
    names = [name for name, view in facts.views.items() if not view.writable]
    hidden = [name for name in names if not facts.views[name].misconf.startswith("MISCONF")]
    replicas = [name for name in names if facts.views[name].me.replica]
    if primaries := [name for name in names if name not in (*hidden, *replicas)]:
        yield _cannot_save(
            primaries,
            f"{shortened(primaries)} {agree('rejects', primaries)} all client writes (MISCONF) because "
            f"{agree('it', primaries)} cannot save {agree('its', primaries)} data.",
        )
    if replicas:
        yield _cannot_save(
            replicas,
            f"{shortened(replicas)} {agree('replicates', replicas)} another node and cannot save "
            f"{agree('its', replicas)} data (MISCONF). The next write will crash {agree('its', replicas)} "
            "server unless replica-ignore-disk-write-errors is set to yes.",
        )
    if hidden:
        yield _cannot_save(
            hidden,
            f"{shortened(hidden)} most likely {agree('rejects', hidden)} all client writes because a save "
            "failed (INFO persistence). PING would confirm this, but this user is not allowed to run it.",
        )


def _cannot_save(names: Sequence[str], message: str) -> Problem:
    return not_ready(
        "writes-refused",
        message,
        names[0],
        hint="save the data, or the error persists until the next save, up to an hour after space is freed",
        commands=(call(names, "BGSAVE SCHEDULE"),),
        unless=f"free disk space on {join_words(names)}, or fix any other cause shown in the server log",
        lasting=Lasting.SETTING,
    )


def _links_and_roles(facts: Symptoms) -> Iterator[Problem]:
    """Yield, for each node, the peers that it does not see or that it lists with the wrong role or slots."""
    off = facts.off
    claims = {me.id: me.place for me in off.values()}
    # Find the lines in which peers merely repeat what a node in `off` says about itself.
    repeats = {id(peer) for peer in facts.views.lines if peer.place == claims.get(peer.id)} if off else set()
    for name, health in facts.nodes.items():
        yield from _links(facts, name, health)
        stale = [other for other in health.stale if other != name or not facts.is_excused(name)]
        if any(other in off for other in stale if other != name):
            repeated = {facts.judge.names[peer.id] for peer in facts.views[name].peers if id(peer) in repeats}
            stale = [other for other in stale if other == name or other not in repeated]
        peer = stale[0] if len(stale) == 1 and stale != [name] else None
        if stale and facts.explained.nodes.isdisjoint((name, peer)):
            which = shortened(["itself" if other == name else other for other in stale])
            message = f"{name} lists roles or slots for {which} that differ from the plan."
            yield symptom("roles-disagree", message, name, peer, _PATIENCE)


def _disputed_owners(facts: Symptoms) -> Iterator[Problem]:
    for owner, former, slots, dissenters in () if facts.judge.mesh_only else disputes(facts.views):
        yield not_ready(
            "slots-disputed",
            f"{slots.named} moved to {owner}, but {clause(dissenters, 'lists')} {former} as the owner. "
            f"Gossip will not correct this, because {owner} has the lower config epoch.",
            owner,
            former,
            f"run '{REBALANCE}', which raises the config epoch of {owner} if no keys can be lost as a result",
            commands=(REBALANCE,),
            lasting=Lasting.SETTING,
            replaces=frozenset({"roles-disagree"}),
        )


def _links(facts: Symptoms, name: str, health: NodeHealth) -> Iterator[Problem]:
    explained = facts.explained
    unseen: Sequence[str] = health.unseen
    if explained.nodes or explained.pairs:  # 1,000 fresh nodes would mean checking a million links
        unseen = [other for other in unseen if not explained(name, other)]
    if unseen:
        peer = unseen[0] if len(unseen) == 1 else None
        message = f"{name} does not see {shortened(unseen)}."
        yield symptom("not-seen", message, name, peer, _OR_FORGOTTEN if facts.before_redis_7 else _PATIENCE)
    elif health.handshakes and not (health.unseen or any(name in pair for pair in explained.pairs)):
        # If a node is unseen, the handshake is most likely with that node and needs no separate report.
        yield symptom("handshake", f"{name} still has an unfinished handshake.", name, hint=_PATIENCE)
    if health.strangers:
        ids = f"{'ID' if len(health.strangers) == 1 else 'IDs'} {shortened(health.strangers)}"
        message = f"{name} lists {ids}, which {agree('is', health.strangers)} not in the topology."
        yield symptom("stranger", message, name)


def _slots_unserved(facts: Symptoms) -> Iterator[Problem]:
    if facts.unserved:
        yield slots_missing(facts.unserved, _UP, (UP,))


def _replicas_missing(facts: Symptoms) -> Iterator[Problem]:
    """Yield a problem for planned replicas that see their primary but do not replicate it yet."""
    pairs = [pair for pair in facts.behind.items() if pair[1] not in facts.nodes[pair[0]].unseen]
    if not pairs:
        return
    name, primary = pairs[0]
    message = f"{name} is not a replica of {primary} yet."
    if len(pairs) > 1:
        which = shortened([f"{name} of {primary}" for name, primary in pairs])
        message = f"{len(pairs)} nodes are not replicas of their primaries yet: {which}."
    peer = primary if len(pairs) == 1 else None
    yield symptom("replicas-missing", message, name, peer, _UP, commands=(UP,), lasting=Lasting.FOR_UP)


def _too_few_replicas(facts: Symptoms) -> Iterator[Problem]:
    for view in facts.views.values():
        if not view.lacks_replicas:
            continue
        good, wanted = view.good_replicas
        has = sum(other.me.primary == view.id for other in facts.views.values())
        message = (
            f"{view.name} rejects all client writes (NOREPLICAS) because it needs {count(wanted, 'replica')} "
            f"in sync (min-replicas-to-write) but has {good}."
        )
        problem = symptom("replicas-too-few", message, view.name)
        if has >= wanted:
            yield problem.with_hint("wait until its replicas are in sync")
        else:
            yield problem._replace(lasting=Lasting.SETTING).with_hint(
                f"lower min-replicas-to-write to {has}, both at runtime and in the config file",
                commands=(call([view.name], f"CONFIG SET min-replicas-to-write {has}"),),
                unless="if you cannot risk losing any write, start or add replicas instead, and stop here",
            )


def _cluster_state(facts: Symptoms) -> Iterator[Problem]:
    """Yield a problem for nodes that report the cluster as down although all slots are served."""
    failing = [name for name in facts.nodes if not facts.views[name].state_ok]
    # By default, a server reports cluster_state:fail as long as any slot is not served.
    if failing and not (facts.judge.mesh_only or facts.unserved):
        names = f"all {len(failing)} nodes" if len(failing) == len(facts.nodes) > 1 else shortened(failing)
        hint = (
            "a node reports this for a few seconds after it starts, or after it has seen most primaries fail"
        )
        message = f"{names} {agree('reports', failing)} cluster_state:fail."
        yield symptom("state-fail", message, failing[0], hint=hint)


_RULES = (
    _writes_refused,
    _disputed_owners,
    _links_and_roles,
    _slots_unserved,
    _replicas_missing,
    _too_few_replicas,
    _cluster_state,
)


def _lag(findings: Findings) -> Iterator[Problem]:
    """Yield a problem for each out-of-sync replica, based only on its own INFO."""
    for name, primary in findings.out_of_sync():
        info = findings.views[name].info
        link = info.get("master_link_status", "unknown")
        syncing = ", and a sync is in progress" if info.get("master_sync_in_progress") == "1" else ""
        message = f"{name} is not in sync with its primary. Its replication link is {link}{syncing}."
        yield symptom("replica-out-of-sync", message, name, primary)
