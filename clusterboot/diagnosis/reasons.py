"""Why a cluster is not Ready, as far as one look tells. Pure.

The rules say what the nodes lack, and leave out what follows from a known cause. `diagnose` finds more causes
once the nodes have been asked more.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from functools import partial
from typing import NamedTuple

from clusterboot.command_lines import REBALANCE, UP, call
from clusterboot.diagnosis.priority import in_order
from clusterboot.diagnosis.verdict import Judge, NodeHealth, Verdict
from clusterboot.errors import Exit, Kind, Lasting, Problem, Urgency, not_ready
from clusterboot.nodes.disputes import disputes
from clusterboot.nodes.memory import is_full
from clusterboot.nodes.views import Views
from clusterboot.slots import NONE, Slots, union
from clusterboot.wording import agree, clause, count, join_words, shortened

_UP = f"run '{UP}': it does what is missing"
_PATIENCE = "gossip may still be under way: look again in a moment"
# For servers before Redis 7, which do not count CLUSTER FORGET.
_OR_FORGOTTEN = (
    "gossip may still be under way, and a node that was told to forget another (CLUSTER FORGET) refuses it "
    f"for 60 s: wait a minute and run '{UP}' again"
)
symptom = partial(not_ready, urgency=Urgency.SYMPTOM)


class Findings(NamedTuple):
    """What a look has found: the `verdict` of `judge` over the `views`, and the `causes` that are known.

    Each cause names a node about which the others say nothing new: it is away, or another server has its id.
    """

    verdict: Verdict
    judge: Judge
    views: Views
    causes: tuple[Problem, ...] = ()

    @property
    def there(self) -> Views:
        """The views without the nodes of the causes: what these lack needs no other explanation."""
        return self.views.only(self.views.keys() - {problem.node for problem in self.causes})

    def out_of_sync(self) -> Iterator[tuple[str, str | None]]:
        """Yield each replica that is out of sync, and its primary by the plan."""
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
    """What the rules below look at: the nodes that can be asked, and what they lack."""

    def __init__(self, findings: Findings, explained: Explained | None) -> None:
        """Take what a look has found, and for which missing links more than the `causes` in it is known."""
        verdict, judge, views, causes = findings
        # What a node said before it went away is no reason. One that has a clone still answers.
        away = {problem.node for problem in causes if problem.exit is Exit.NODE}
        self.judge, self.views = judge, views.only(views.keys() - away)
        self.explained = explained or Explained({problem.node for problem in causes if problem.node})
        self.nodes = {name: health for name, health in verdict.nodes.items() if name in self.views}
        self.unserved = _unserved(verdict, judge, views)
        self.before_redis_7 = any(0 < view.version.major < 7 for view in self.views.values())
        # Nodes that say of themselves that they are not as planned: others may only repeat it.
        self.off = {name: self.views[name].me for name, health in self.nodes.items() if name in health.stale}
        # Some are only not as far as planned: their reason is a primary that they do not replicate yet.
        self.behind = {
            name: judge.target.primary_of[name]
            for name, me in self.off.items()
            if name in judge.target.primary_of and not me.slots
        }

    def is_excused(self, name: str) -> bool:
        """Whether a node only has to replicate its primary, or to get unserved slots."""
        me, target = self.off[name], self.judge.target
        # A replica that has lost its primary is to take over, and has no slots yet either.
        takes_over = me.primary is not None and me.primary not in self.judge.names
        is_head = name not in target.primary_of and (takes_over or not me.replica)
        return name in self.behind or (is_head and me.slots == target.spots[name].slots - self.unserved)


def with_reasons(verdict: Verdict, judge: Judge, views: Views, away: Mapping[str, Problem]) -> Verdict:
    """Return the verdict of `judge` over `views` with its reasons; `away` are nodes that did not answer."""
    if verdict.ready:
        return verdict
    findings = Findings(verdict, judge, views, tuple(away.values()))
    reasons = in_order((*findings.causes, *symptoms(findings), *_lag(findings)))
    return verdict._replace(reasons=reasons)


def symptoms(findings: Findings, explained: Explained | None = None) -> Iterator[Problem]:
    """Yield what the nodes lack, but for replicas that are out of sync: `replicas` says why."""
    facts = Symptoms(findings, explained)
    for rule in _RULES:
        yield from rule(facts)


def memory_full(judge: Judge, views: Views) -> Iterator[Problem]:
    """Yield that nodes refuse writes because their memory is full.

    No `judge` knows this reason: `up` does not wait for it, and moves slots away from such nodes.
    """
    full = [name for name, view in views.items() if is_full(view)]
    if full and not judge.mesh_only:
        yield not_ready(
            "writes-refused",
            f"{shortened(full)} {agree('refuses', full)} writes (OOM): maxmemory is reached, and "
            "maxmemory-policy leaves nothing to evict.",
            full[0],
            hint="raise maxmemory, delete keys, or move slots away: add a node, or set 'balance: memory' if "
            f"others have room, then run '{REBALANCE}'",
            kind=Kind.MEMORY_FULL,
            lasting=Lasting.SETTING,
            replaces=frozenset(),
        )


def with_full_nodes(verdict: Verdict, judge: Judge, views: Views) -> Verdict:
    """Return the verdict, which is not Ready if the memory of a node is full."""
    reasons = tuple(memory_full(judge, views))
    return verdict._replace(ready=verdict.ready and not reasons, reasons=(*verdict.reasons, *reasons))


def slots_missing(slots: Slots, hint: str, commands: tuple[str, ...] = ()) -> Problem:
    """Return the reason that no node serves some slots."""
    which = slots.named
    if not which.endswith(")"):  # many ranges have their number already
        which += f" ({len(slots)} of 16384)"
    message = f"no node serves the {which}."
    return symptom("slots-missing", message, hint=hint, commands=commands, lasting=Lasting.FOR_UP)


def _unserved(verdict: Verdict, judge: Judge, views: Views) -> Slots:
    """Return the slots that no node serves, and that `up` would assign."""
    unserved = NONE if judge.mesh_only else judge.target.slots - verdict.covered
    if unserved and any(health.strangers for health in verdict.nodes.values()):
        # A member that the file does not list may serve them.
        unserved -= union(peer.slots for peer in views.lines if peer.seen and peer.id not in judge.names)
    return unserved


def _writes_refused(facts: Symptoms) -> Iterator[Problem]:
    """Yield that nodes take no writes, and that nobody can tell because PING is forbidden."""
    names = [name for name, view in facts.views.items() if not view.writable]
    hidden = [name for name in names if not facts.views[name].misconf.startswith("MISCONF")]
    replicas = [name for name in names if facts.views[name].me.replica]
    if primaries := [name for name in names if name not in (*hidden, *replicas)]:
        yield _cannot_save(
            primaries,
            f"{shortened(primaries)} {agree('refuses', primaries)} all writes of clients (MISCONF), because "
            f"{agree('it', primaries)} cannot save {agree('its', primaries)} data.",
        )
    if replicas:
        yield _cannot_save(
            replicas,
            f"{shortened(replicas)} {agree('replicates', replicas)} another node and cannot save "
            f"{agree('its', replicas)} data (MISCONF): unless replica-ignore-disk-write-errors is yes there, "
            f"the next write ends {agree('its', replicas)} server.",
        )
    if hidden:
        yield _cannot_save(
            hidden,
            f"{shortened(hidden)} most likely {agree('refuses', hidden)} all writes of clients: a save has "
            "failed (INFO persistence), and PING, which would tell, is forbidden to this user.",
        )


def _cannot_save(names: Sequence[str], message: str) -> Problem:
    return not_ready(
        "writes-refused",
        message,
        names[0],
        hint="save the data: else this goes on until the next save, up to an hour after there is room again",
        commands=(call(names, "BGSAVE SCHEDULE"),),
        unless=f"make room on the disk of {join_words(names)}, or correct what else the log there names",
        lasting=Lasting.SETTING,
    )


def _links_and_roles(facts: Symptoms) -> Iterator[Problem]:
    """Yield for each node which others it does not see, or lists with another role or other slots."""
    off = facts.off
    claims = {me.id: me.place for me in off.values()}
    # Lines of others that say of such a node what it says itself.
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
            message = f"{name} has other roles or slots than planned for {which}."
            yield symptom("roles-disagree", message, name, peer, _PATIENCE)


def _disputed_owners(facts: Symptoms) -> Iterator[Problem]:
    for owner, former, slots, dissenters in () if facts.judge.mesh_only else disputes(facts.views):
        yield not_ready(
            "slots-disputed",
            f"{slots.named} moved to {owner}, but {clause(dissenters, 'lists')} {former} as the owner, "
            f"and gossip will not correct that: {owner} has the lower config epoch.",
            owner,
            former,
            f"run '{REBALANCE}': it raises the config epoch of {owner} if that cannot cost any key",
            commands=(REBALANCE,),
            lasting=Lasting.SETTING,
            replaces=frozenset({"roles-disagree"}),
        )


def _links(facts: Symptoms, name: str, health: NodeHealth) -> Iterator[Problem]:
    explained = facts.explained
    unseen: Sequence[str] = health.unseen
    if explained.nodes or explained.pairs:  # 1,000 fresh nodes have a million links to go through
        unseen = [other for other in unseen if not explained(name, other)]
    if unseen:
        peer = unseen[0] if len(unseen) == 1 else None
        message = f"{name} does not see {shortened(unseen)}."
        yield symptom("not-seen", message, name, peer, _OR_FORGOTTEN if facts.before_redis_7 else _PATIENCE)
    elif health.handshakes and not (health.unseen or any(name in pair for pair in explained.pairs)):
        # Only where no node is unseen: otherwise the handshake is most likely with that one.
        yield symptom("handshake", f"{name} still has an unfinished handshake.", name, hint=_PATIENCE)
    if health.strangers:
        ids = shortened(health.strangers)
        message = f"{name} lists {ids}, which is not the id of any node of the topology."
        yield symptom("stranger", message, name)


def _slots_unserved(facts: Symptoms) -> Iterator[Problem]:
    if facts.unserved:
        yield slots_missing(facts.unserved, _UP, (UP,))


def _replicas_missing(facts: Symptoms) -> Iterator[Problem]:
    """Yield the replicas that still have to get their primary, where they see it."""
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
            f"{view.name} refuses all writes of clients (NOREPLICAS): it wants {count(wanted, 'replica')} "
            f"in sync (min-replicas-to-write) and has {good}."
        )
        problem = symptom("replicas-too-few", message, view.name)
        if has >= wanted:
            yield problem.with_hint("wait until its replicas are in sync")
        else:
            yield problem._replace(lasting=Lasting.SETTING).with_hint(
                f"lower min-replicas-to-write to {has}, also in the configuration file",
                commands=(call([view.name], f"CONFIG SET min-replicas-to-write {has}"),),
                unless="if no write may ever be lost with it, start or add replicas instead, and stop here",
            )


def _cluster_state(facts: Symptoms) -> Iterator[Problem]:
    """Yield the nodes that say that the cluster is down, though all slots are served."""
    failing = [name for name in facts.nodes if not facts.views[name].state_ok]
    # By default a server says cluster_state:fail for as long as one slot is not served.
    if failing and not (facts.judge.mesh_only or facts.unserved):
        names = f"all {len(failing)} nodes" if len(failing) == len(facts.nodes) > 1 else shortened(failing)
        hint = "a node that has just started, or saw most primaries fail, says so for some seconds more"
        message = f"{names} {agree('says', failing)} cluster_state:fail."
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
    """Yield the replicas that are out of sync, as far as their own INFO says why."""
    for name, primary in findings.out_of_sync():
        info = findings.views[name].info
        link = info.get("master_link_status", "unknown")
        syncing = ", a sync is in progress" if info.get("master_sync_in_progress") == "1" else ""
        message = f"{name} is not in sync with its primary: its link is {link}{syncing}."
        yield symptom("replica-out-of-sync", message, name, primary)
