"""Advice for replicas that would lose keys in a full sync: hold the sync, then promote them or merge. Pure.

A replica is promoted only if it has every write that any other node in its shard has. Clients may still write
to the old primary until the promotion. So the replica's own full syncs are put on hold as well. That keeps
the old primary from syncing and losing those writes before the next look finds them.

A primary that has restarted from its AOF and taken writes also differs from its replicas. A promotion or a
merge would then bring back the keys that clients have deleted. So the first step is to release the hold, if
the operator knows that the AOF was complete.

After a promotion, the former primary differs in the same way if it has restarted, because the two nodes no
longer share a history. Only the operator knows whether the promoted replica was the newer one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from math import inf
from typing import NamedTuple

from clusterboot.base.command_lines import RERUN_STATUS, STATUS, TAKEOVER, call_line, config_set_lines
from clusterboot.base.wording import count_of, duration, inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes.borrowed import BARRIER, SERVE_STALE, SYNC_DELAY, values_to_revert
from clusterboot.core.nodes.lost_primaries import link_down_seconds, successor_of
from clusterboot.core.nodes.replication_history import bytes_ahead, restarted_recently, was_promoted
from clusterboot.core.nodes.views import KeyDifference, View, Views, to_int
from clusterboot.core.nodes.waiting_replicas import (
    DISKLESS_SYNC,
    has_syncs_on_hold,
    is_contained_in,
    is_newer_than,
    is_sync_lossless,
    is_unchanged_since_load,
    kept_running,
    may_be_outdated,
    newest_replica,
    rejects_reads,
    waiting_replicas,
)
from clusterboot.core.safety import held_syncs
from clusterboot.errors import SKIP_REST, Lasting, Problem, Remedy, Urgency, join_steps, refusal

# Unlike other refusals, these problems hide nothing.
urgent_problem = partial(refusal, urgency=Urgency.KEYS_IN_DANGER, hides=frozenset())
# With these problems, keys are lost if the operator just waits.
key_loss_problem = partial(urgent_problem, lasting=Lasting.RISKS_KEYS)
_MAX_REPLICAS_DESCRIBED = 3
# A replica keeps its data if its transfer breaks off. Replicas that were in sync reconnect and continue.
_STOP_TRANSFERS = "CLIENT KILL TYPE replica"
_NO_SHARED_HISTORY = inf  # what `bytes_ahead` returns for two nodes without a shared history


class _Shard(NamedTuple):
    """A shard in which the replicas in `at_risk` would lose keys if they synced from the server `source`."""

    source: View
    members: list[View]
    at_risk: list[View]

    @property
    def best(self) -> View:
        """The replica that most likely has the newest data."""
        return newest_replica(self.at_risk)

    @property
    def promotable(self) -> bool:
        """Whether the best replica has every write that any other node in the shard has."""
        source = self.source
        best = self.best
        if best.me.primary_id != source.id:
            return True  # the server at that address is not a member; its keys are merged when it joins
        # The best replica must have the data of all other replicas at risk, as far as they were compared.
        if not all(view.difference is None or view.difference.covered_by_newest for view in self.at_risk):
            return False
        return self.best_has_all_keys or is_newer_than(best, source)

    @property
    def best_has_all_keys(self) -> bool:
        """Whether the best replica has all of the source's keys, with the same values."""
        difference = self.best.difference or KeyDifference()
        superset = difference.complete and not (difference.changed or difference.source_only)
        return not self.source.key_count or superset

    @property
    def is_unproven(self) -> bool:
        """Whether the best replica is only presumed to be newer, as after any restart of Redis 6.2."""
        return self.source.version.major < 7 and not self.best_has_all_keys

    @property
    def source_is_ahead(self) -> bool:
        """Whether the source had all of the best replica's writes, and has taken more since."""
        return kept_running(self.source, self.best) and bytes_ahead(self.best, self.source) < 0

    @property
    def source_never_stopped(self) -> bool:
        """Whether nothing suggests that the source has restarted since the best replica lost its link."""
        return kept_running(self.source, self.best) and not restarted_recently(self.source)

    @property
    def may_undo_deletions(self) -> bool:
        """Whether clients may have deleted the keys that the best replica has and the source lacks."""
        started_empty = is_unchanged_since_load(self.source) and not self.source.key_count
        return not (started_empty or is_newer_than(self.best, self.source))

    @property
    def unexplained(self) -> list[View]:
        """The replicas at risk, except those whose whole difference may come from the source's new writes."""
        differences = ((replica, replica.difference or KeyDifference()) for replica in self.at_risk)
        return [replica for replica, found in differences if not (found.complete and found.may_be_new_writes)]

    @property
    def may_follow_promotion(self) -> bool:
        """Whether the source has replaced a primary, and no replica at risk has had a write since its start.

        A replica that has restarted shows no trace of its promotion. But only a primary is asked for syncs.
        """
        replicas = (view for view in self.members if view.me.is_replica)
        has_former_primary = any(to_int(replica.info.get("sync_full", "")) for replica in replicas)
        return has_former_primary and all(map(is_unchanged_since_load, self.at_risk))

    @property
    def has_sync_begun(self) -> bool:
        """Whether a replica at risk is receiving a full sync, which a hold no longer delays."""
        return any(replica.is_receiving_sync for replica in self.at_risk)

    @property
    def is_sync_fully_sent(self) -> bool:
        """Whether the source has sent the whole full sync to each replica at risk.

        The replicas only have to load it. Valkey 9.1 does that up to a second later.
        """
        is_diskless = self.source.config.get(DISKLESS_SYNC) == "yes"
        has_sent_all = is_diskless and self.source.info.get("rdb_bgsave_in_progress") == "0"
        return has_sent_all and all(replica.is_receiving_sync for replica in self.at_risk)


def newer_replica_problems(views: Views) -> Iterator[Problem]:
    """Yield the problems of replicas that would lose keys in their next full sync, most urgent first."""
    shards = _shards_at_risk(views)
    if not shards:
        return
    problem = _most_urgent_problem(shards, views)
    if all(shard.is_sync_fully_sent for shard in shards):
        # It is too late to save these keys, so `status --wait` may as well wait for the sync to end.
        problem = problem._replace(lasting=Lasting.MAY_CLEAR)
    yield problem


def _most_urgent_problem(shards: Sequence[_Shard], views: Views) -> Problem:
    emptied = [shard for shard in shards if not shard.source.key_count and shard.promotable]
    unheld = [shard for shard in shards if held_syncs.unheld_nodes(shard.members)]
    # An emptied shard needs no separate step, because its remedy includes the hold.
    needs_separate_hold = any(shard not in emptied for shard in unheld)
    if needs_separate_hold:
        return _newer_data_problem(unheld, _hold_remedy(unheld))
    if emptied:
        return _emptied_problem(emptied, views)
    if promotable := [shard for shard in shards if shard.promotable]:
        problem = _newer_data_problem(promotable, _promote_best_remedy(promotable))
    else:
        problem = _unpromotable_problem(shards, views)
    if written := [shard for shard in shards if not shard.unexplained]:
        condition = f"{_any_primary(written)} started from its own latest AOF (not restored, repaired, or "
        condition += "truncated according to its log)"
        return _with_release_step(problem, condition, written, views)
    if promoted := [shard for shard in shards if shard.may_follow_promotion]:
        condition = f"you have just promoted {_any_primary(promoted)} because 'status' advised it"
        return _with_release_step(problem, condition, promoted, views)
    return problem


def _any_primary(shards: Sequence[_Shard]) -> str:
    primaries = join_words([shard.source.name for shard in shards])
    return primaries if len(shards) == 1 else f"any of {primaries}"


def _with_release_step(problem: Problem, condition: str, shards: Sequence[_Shard], views: Views) -> Problem:
    """Add a first step for primaries that have lost nothing. Only the operator can know which those are."""
    replicas = [replica for shard in shards for replica in shard.at_risk]
    with_dump = [replica for replica in replicas if replica.info.get("aof_enabled") != "1"]
    unsaved = [replica.name for replica in with_dump if not is_unchanged_since_load(replica)]
    after_save = f" (run SAVE on {join_words(unsaved)} first)" if unsaved else ""
    step = (
        f"if {condition}, copy the data directory of its replicas to a safe place{after_save}. Then release "
        f"the hold with the line that names it, and {SKIP_REST}:"
    )
    for shard in shards:  # one line for each, because the answer may differ
        for line in held_syncs.release_lines(views.only({view.name for view in shard.members})):
            step += f"\n  {line}"
    return problem._replace(server_steps=join_steps(step, problem.server_steps or ""))


def _hold_remedy(shards: Sequence[_Shard]) -> Remedy:
    # One command covers all shards, because the syncs start within seconds.
    unheld = _unheld_members(shards)
    advice = "put full syncs on hold immediately"
    sending = [shard.source.name for shard in shards if shard.has_sync_begun]
    if not sending:
        return held_syncs.hold_remedy(unheld, advice)
    remedy = held_syncs.hold_remedy(unheld, f"{advice}, and stop those that have begun")
    remedy["commands"] += (call_line(sending, _STOP_TRANSFERS),)
    return remedy


def _shards_at_risk(views: Views) -> list[_Shard]:
    shards = []
    for name, waiting in waiting_replicas(views).items():
        source = views[name]
        if at_risk := [replica for replica in waiting if _is_at_risk(replica, source)]:
            replicas = [view for view in views.values() if view.me.primary_id == source.id]
            # Remove duplicates by name, because a node can be in both `waiting` and `replicas`.
            members = {view.name: view for view in (source, *waiting, *replicas)}
            shards.append(_Shard(source=source, members=list(members.values()), at_risk=at_risk))
    return shards


def _unpromotable_problem(shards: Sequence[_Shard], views: Views) -> Problem:
    """Return the problem of shards in which no replica is known to have all writes."""
    at_risk = [replica for shard in shards for replica in shard.at_risk]
    if grants := [line for replica in at_risk if replica.difference for line in replica.difference.grants]:
        return _newer_data_problem(shards, _grant_remedy(grants))
    if unreadable := [replica for replica in at_risk if rejects_reads(replica)]:
        return _newer_data_problem(shards, _allow_reads_remedy(unreadable))
    unfinished = []
    for shard in shards:
        if shard.unexplained and all(_comparison_timed_out(replica) for replica in shard.unexplained):
            unfinished.append(shard)
    if unfinished:
        hint = "allow more time to compare all keys:"
        return _newer_data_problem(unfinished, {"hint": hint, "commands": (f"{STATUS} --timeout 3000",)})
    names = [replica.name for replica in at_risk]
    return _newer_data_problem(shards, held_syncs.detach_remedy(names, views))


def _grant_remedy(lines: Sequence[str]) -> Remedy:
    hint = (
        "keep the hold, and allow the keys to be compared. Run this as an administrator on every node, then "
        f"{RERUN_STATUS}:"
    )
    return {"hint": hint, "extra_lines": tuple(dict.fromkeys(lines))}


def _allow_reads_remedy(replicas: Sequence[View]) -> Remedy:
    def settings_for(view: View) -> dict[str, str]:
        # A run may have turned stale reads off. It then saved the original value as a mark in
        # cluster-migration-barrier (see `nodes/borrowed`). If no other setting has to be reverted, revert the
        # barrier too. Once stale reads are back on, no run would recognize the mark.
        originals = values_to_revert(view.config)
        if originals.keys() == {SERVE_STALE, BARRIER}:
            return originals
        return {SERVE_STALE: "yes"}

    hint = (
        "allow stale reads, which clients also get, so that the keys can be compared. "
        f"If you had turned them off, do that again after the recovery. Run this, then {RERUN_STATUS}:"
    )
    commands = config_set_lines({view.name: settings_for(view) for view in replicas})
    return {"hint": hint, "commands": commands}


def _is_at_risk(replica: View, source: View) -> bool:
    # A replica is safe if the source has all of its writes. Any keys that only the replica has were then
    # deleted on the source later.
    if is_sync_lossless(replica, source):
        return False
    if source.key_count and is_contained_in(replica, source):
        return False
    difference = replica.difference  # None if the keys were not compared
    if difference is None:
        cluster_down = not (source.state_ok and replica.state_ok)
    else:
        cluster_down = difference.cluster_down
    is_own_primary = replica.me.primary_id == source.id
    is_held_with_keys = source.key_count and has_syncs_on_hold(source)
    if cluster_down and is_own_primary and is_held_with_keys:
        # Values cannot be compared until the cluster is back up, and the hold leaves `up` time to restore
        # service. So report only a replica that is known to be newer.
        return difference is not None and is_newer_than(replica, source)
    has_extra_keys = bool(replica.shard_keys or replica.reassigned_keys)
    if difference is None or not source.key_count:
        return has_extra_keys
    source_has_aof = source.info.get("aof_enabled") == "1"
    if cluster_down and not is_own_primary and source_has_aof:
        return has_extra_keys
    return True  # the keys were compared, and the comparison did not show that the sync is lossless


def _comparison_timed_out(replica: View) -> bool:
    """Whether the comparison of a replica's keys ran out of time before it found any key at risk."""
    difference = replica.difference
    if difference is None or difference.error:
        return False
    return difference.may_be_new_writes or not (difference.missing or difference.changed)


def _unheld_members(shards: Sequence[_Shard]) -> list[View]:
    return held_syncs.unheld_nodes(view for shard in shards for view in shard.members)


def promote_remedy(names: Sequence[str], unheld: list[View], advice: str, *, older: bool = False) -> Remedy:
    """Return advice to promote the replicas `names`; the hint starts with the text `advice`.

    The commands first put the full syncs of the nodes in `unheld` on hold. `older` means that a replica may
    have keys that clients have deleted.
    """
    takeover_lines = tuple(call_line([name], TAKEOVER) for name in names)
    commands = held_syncs.hold_lines(unheld) + takeover_lines
    risk = f" {held_syncs.OLD_KEYS_CAUTION}." if older else ""
    hint = f"{advice}{held_syncs.old_settings_note(unheld)}.{risk} Run this, then {RERUN_STATUS}:"
    return {"hint": hint, "commands": commands}


def _promote_best_remedy(shards: Sequence[_Shard]) -> Remedy:
    names = [shard.best.name for shard in shards]
    may_undo_deletions = any(shard.may_undo_deletions for shard in shards)
    if any(shard.is_unproven for shard in shards):
        reason = (
            f"{inflect('it is', names)} most likely newer. On Redis 6.2, this is not proven: if replication "
            "was broken before the restart, read 'clusterboot explain replica-newer' first"
        )
    elif may_undo_deletions:
        reason = f"no other node has a key or value that {inflect('it lacks', names)}"
    else:
        reason = f"no other node has a write that {inflect('it lacks', names)}"
    unconnected_since_start = any(link_down_seconds(shard.best) is None for shard in shards)
    if unconnected_since_start:
        reason += " (you may have to merge keys later, because restarted servers lose their shared history)"
    advice = f"promote {join_words(names)}, because {reason}"
    # `unheld` is empty, because `newer_replica_problems` advises a hold before it advises this promotion.
    return promote_remedy(names, unheld=[], advice=advice, older=may_undo_deletions)


def _sync_time_phrase(shard: _Shard) -> str:
    """Return a phrase for when a shard's full sync will start. Only diskless syncs have a delay."""
    source = shard.source
    if shard.has_sync_begun:
        return "now"
    if has_syncs_on_hold(source):
        return "once the hold is released"
    if source.config.get(DISKLESS_SYNC) == "yes":
        delay = to_int(source.config.get(SYNC_DELAY, ""))
        return f"within {duration(delay)}"
    return "now"


def _emptied_problem(shards: Sequence[_Shard], views: Views) -> Problem:
    """Return the problem of primaries that have no keys left, or of empty servers at a primary's address."""
    successors = [_successor_in(shard, views) for shard in shards]
    emptied = [shard.source.name for shard in shards]
    replicas = [successor.name for successor in successors]
    key_count = sum(successor.shard_keys or successor.reassigned_keys for successor in successors)
    keys = count_of(key_count, "key")
    unheld = _unheld_members(shards)
    advice = f"promote {join_words(replicas)} immediately"
    if unheld:
        advice = f"put full syncs on hold and {advice}"
    if all(shard.source_is_ahead for shard in shards):  # perhaps emptied on purpose, as with FLUSHALL
        event = "has been emptied"
        advice = f"only to undo that, {advice}"
    elif all(was_promoted(shard.source) for shard in shards):
        event = "has taken over without its data"
    elif all(shard.source_never_stopped for shard in shards):
        event = "has been emptied"
    else:
        event = "has started without its data"
    when = _sync_time_phrase(shards[0])
    message = (
        f"{with_verb(emptied, event)}. {join_few(replicas)}, which still "
        f"{inflect('has', replicas)} {keys}, will sync from {it_or_them(emptied)} {when}."
    )
    may_undo_deletions = any(shard.may_undo_deletions for shard in shards)
    remedy = promote_remedy(replicas, unheld=unheld, advice=advice, older=may_undo_deletions)
    return key_loss_problem("primary-emptied", message, node=emptied[0], peer=replicas[0], **remedy)


def _successor_in(shard: _Shard, views: Views) -> View:
    """Return the replica to promote: the best one if its keys were compared. Otherwise ask `successor_of`."""
    best = shard.best
    if best.difference:
        return best
    return successor_of(best.me.primary_id or "", views) or best


def _newer_data_problem(shards: Sequence[_Shard], remedy: Remedy) -> Problem:
    """Return the problem of replicas that have data that their sync sources lack.

    One cause is `redis-cli --cluster fix --cluster-fix-with-unreachable-masters`, which reassigns slots
    without their keys (`keys-given-away`).
    """
    replicas = []
    facts = []
    for shard in shards:
        for replica in shard.at_risk:
            replicas.append(replica)
            facts.append(_describe_difference(replica, shard.source))
    source = shards[0].source
    message = "; ".join(facts[:_MAX_REPLICAS_DESCRIBED])
    if len(facts) > _MAX_REPLICAS_DESCRIBED:
        more = count_of(len(facts) - _MAX_REPLICAS_DESCRIBED, "more replica")
        message += f"; and {more}"
    whose = "the replica's" if len(replicas) == 1 else "the replicas'"
    message += f". A full sync will overwrite {whose} data {_sync_time_phrase(shards[0])}."
    first = replicas[0]
    given_away = first.reassigned_keys > 0 and bytes_ahead(first, source) == _NO_SHARED_HISTORY
    if given_away:
        return key_loss_problem("keys-given-away", message, node=first.name, peer=source.name, **remedy)
    return key_loss_problem("replica-newer", message, node=first.name, peer=source.name, **remedy)


def _describe_difference(replica: View, source: View) -> str:
    difference = replica.difference or KeyDifference()
    missing = difference.missing
    if not difference.complete:
        estimate = replica.shard_keys + replica.reassigned_keys
        missing = max(missing, estimate)
    facts = []
    if missing:
        facts.append(f"{count_of(missing, 'key')} that {source.name} lacks")
    if difference.changed:
        facts.append(f"different values from {source.name} for {count_of(difference.changed, 'key')}")
    if difference.harmless:  # the only remaining difference is the keys that the source alone has
        facts.append(f"deleted {count_of(difference.source_only, 'key')} that {source.name} still has")
    if facts:
        return f"{replica.name} has {' and '.join(facts)}{_outdated_remark(replica, source)}"
    compared = count_of(difference.compared, "key")
    reason = difference.error.removesuffix(".") or f"only {compared} compared in time"
    return f"{replica.name} may have newer data than {source.name} ({reason})"


def _outdated_remark(replica: View, source: View) -> str:
    if not may_be_outdated(replica, source):
        return ""
    link_down = duration(link_down_seconds(replica) or 0)
    return f", but may just be outdated, because its link has been down for {link_down}"
