"""Advice for replicas that would lose keys in a full sync: hold the sync, then promote them or merge. Pure.

A replica is promoted only if no other node in its shard has writes that it lacks. Clients may still write to
the old primary until the promotion. So the replica's own full syncs are put on hold as well, which keeps
those writes on the old primary until the next look finds them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from math import inf
from typing import NamedTuple

from clusterboot.base.command_lines import LOOK_AGAIN, STATUS, TAKEOVER, call
from clusterboot.base.wording import agree, clause, count, duration, it_or_them, join_words, shortened
from clusterboot.errors import Lasting, Problem, Remedy, Urgency, refusal
from clusterboot.nodes.borrowed import DELAY
from clusterboot.nodes.history import bytes_ahead, was_promoted
from clusterboot.nodes.lost_primaries import heir_of, silent_seconds
from clusterboot.nodes.views import Difference, View, Views, number
from clusterboot.nodes.waiting_replicas import (
    SYNC,
    contained,
    is_held,
    loses_nothing,
    newest,
    outlived,
    unwritten,
    waiting_replicas,
)
from clusterboot.safety.held_copies import (
    KEYS_COME_BACK,
    detach,
    hold_first,
    hold_lines,
    not_held,
    old_settings,
)

danger = partial(refusal, urgency=Urgency.KEYS_IN_DANGER, replaces=frozenset())
# With these problems, keys are lost if the operator just waits.
costs_keys = partial(danger, lasting=Lasting.COSTS_KEYS)


class _Shard(NamedTuple):
    """A shard whose replicas `at_risk` would lose keys by syncing from the server `source`."""

    source: View
    members: list[View]
    at_risk: list[View]

    @property
    def best(self) -> View:
        """The replica that most likely has the newest data."""
        return newest(self.at_risk)

    @property
    def promotable(self) -> bool:
        """Whether the best replica has every write that any other node in the shard has."""
        source, best = self.source, self.best
        if best.me.primary != source.id:
            return True  # the server at that address is not a member; its keys are merged when it joins
        if not all(replica.difference is None or replica.difference.in_newest for replica in self.at_risk):
            return False
        difference = best.difference or Difference()
        superset = difference.complete and not (difference.changed or difference.others)
        return not source.keys or superset or outlived(best, source)

    @property
    def may_undo_deletions(self) -> bool:
        """Whether the source may lack the best replica's keys because clients have deleted them."""
        started_empty = unwritten(self.source) and not self.source.keys
        return not (started_empty or outlived(self.best, self.source))


def replicas_in_danger(views: Views) -> Iterator[Problem]:
    """Yield the problems of replicas that would lose keys in their next full sync, most urgent first."""
    shards = []
    for name, waiting in waiting_replicas(views).items():
        if at_risk := [replica for replica in waiting if _at_risk(replica, views[name])]:
            followers = [view for view in views.values() if view.me.primary == views[name].id]
            members = {view.name: view for view in (views[name], *waiting, *followers)}
            shards.append(_Shard(views[name], [*members.values()], at_risk))
    emptied = [shard for shard in shards if not shard.source.keys and shard.promotable]
    unheld = [shard for shard in shards if not_held(shard.members)]
    if any(shard not in emptied for shard in unheld):
        # One command covers all shards, because the syncs start within seconds.
        yield _newer(unheld, hold_first(_unheld(unheld), "put full syncs on hold immediately"))
    elif emptied:
        yield _emptied(emptied, views)
    elif promotable := [shard for shard in shards if shard.promotable]:
        yield _newer(promotable, _promote_best(promotable))
    elif unfinished := [shard for shard in shards if all(map(_unfinished, shard.at_risk))]:
        longer = f"{STATUS} --timeout 3000"
        yield _newer(unfinished, {"hint": "allow more time to compare all keys:", "commands": (longer,)})
    elif shards:
        yield _newer(shards, detach([replica.name for shard in shards for replica in shard.at_risk], views))


def _at_risk(replica: View, source: View) -> bool:
    difference = replica.difference
    # If the source has all of the replica's writes, the replica's extra keys have been deleted since.
    if loses_nothing(replica, source) or (source.keys and contained(replica, source)):
        return False
    down = difference.down if difference else not (source.state_ok and replica.state_ok)
    if down and source.keys and is_held(source) and replica.me.primary == source.id:
        # Values cannot be read until the cluster is back up, and the hold leaves time for `up` to do that.
        return difference is not None and outlived(replica, source)
    if difference is None or not source.keys:
        return bool(replica.shard_keys or replica.given_away)
    if difference.down and replica.me.primary != source.id and source.info.get("aof_enabled") == "1":
        return bool(replica.shard_keys or replica.given_away)
    return True


def _unfinished(replica: View) -> bool:
    """Whether a replica's key comparison ran out of time without finding anything that a sync would lose."""
    difference = replica.difference
    return difference is not None and not (difference.missing or difference.changed or difference.refused)


def _unheld(shards: Sequence[_Shard]) -> list[View]:
    return not_held(view for shard in shards for view in shard.members)


def promote(names: Sequence[str], unheld: Sequence[View], what: str, *, older: bool = False) -> Remedy:
    """Return advice to promote the replicas `names`; the hint starts with the text `what`.

    The commands first put the full syncs of the nodes in `unheld` on hold. `older` means that a replica may
    have keys that clients have deleted.
    """
    commands = (*hold_lines(unheld), *(call([name], TAKEOVER) for name in names))
    risk = f" {KEYS_COME_BACK}." if older else ""
    return {"hint": f"{what}{old_settings(unheld)}.{risk} Run this, then {LOOK_AGAIN}:", "commands": commands}


def _promote_best(shards: Sequence[_Shard]) -> Remedy:
    names, older = [shard.best.name for shard in shards], any(shard.may_undo_deletions for shard in shards)
    why = f"no other node has a {'key or value' if older else 'write'} that {agree('it lacks', names)}"
    if any(silent_seconds(shard.best) is None for shard in shards):
        why += " (you may have to merge keys later, because restarted servers lose their shared history)"
    return promote(names, [], f"promote {join_words(names)}, because {why}", older=older)


def _when(source: View) -> str:
    """Return a phrase for when a server will start a full sync. Only diskless syncs have a delay."""
    if is_held(source):
        return "once the hold is released"
    delay = number(source.config.get(DELAY, ""))
    return f"within {duration(delay)}" if source.config.get(SYNC) == "yes" else "now"


def _emptied(shards: Sequence[_Shard], views: Views) -> Problem:
    """Return the problem of primaries that restarted empty, or of empty servers at a primary's address."""
    heirs = [heir_of(shard.best.me.primary or "", views) or shard.best for shard in shards]
    heirs = [shard.best if shard.best.difference else heir for shard, heir in zip(shards, heirs, strict=True)]
    emptied, replicas = [shard.source.name for shard in shards], [heir.name for heir in heirs]
    keys = count(sum(heir.shard_keys or heir.given_away for heir in heirs), "key")
    unheld = _unheld(shards)
    what = f"{'put full syncs on hold and ' if unheld else ''}promote {join_words(replicas)} immediately"
    how = "taken over" if all(was_promoted(shard.source) for shard in shards) else "started"
    return costs_keys(
        "primary-emptied",
        f"{clause(emptied, f'has {how} without its')} data. {shortened(replicas)}, which still "
        f"{agree('has', replicas)} {keys}, will sync from {it_or_them(emptied)} {_when(shards[0].source)}.",
        emptied[0],
        replicas[0],
        **promote(replicas, unheld, what, older=any(shard.may_undo_deletions for shard in shards)),
    )


def _newer(shards: Sequence[_Shard], remedy: Remedy) -> Problem:
    """Return the problem of replicas that have data that their sync sources lack.

    One cause is `redis-cli --cluster fix --cluster-fix-with-unreachable-masters`, which reassigns slots
    without their keys (`keys-given-away`).
    """
    replicas = [replica for shard in shards for replica in shard.at_risk]
    facts = [_facts(replica, shard.source) for shard in shards for replica in shard.at_risk]
    source = shards[0].source
    given_away = replicas[0].given_away and bytes_ahead(replicas[0], source) == inf
    more = count(len(facts) - 3, "more replica")
    message = f"{'; '.join(facts[:3])}{f'; and {more}' if facts[3:] else ''}"
    whose = "the replica's" if len(replicas) == 1 else "the replicas'"
    message += f". A full sync will overwrite {whose} data {_when(source)}."
    if given_away:
        return costs_keys("keys-given-away", message, replicas[0].name, source.name, **remedy)
    return costs_keys("replica-newer", message, replicas[0].name, source.name, **remedy)


def _facts(replica: View, source: View) -> str:
    difference = replica.difference or Difference()
    missing = max(difference.missing, 0 if difference.complete else replica.shard_keys + replica.given_away)
    facts = [f"{count(missing, 'key')} that {source.name} lacks"] if missing else []
    if difference.changed:
        facts.append(f"different values from {source.name} for {count(difference.changed, 'key')}")
    if difference.harmless:
        facts.append(f"deleted {count(difference.others, 'key')} that {source.name} still has")
    if facts:
        return f"{replica.name} has {' and '.join(facts)}"
    why = difference.refused.removesuffix(".") or f"only {count(difference.compared, 'key')} compared in time"
    return f"{replica.name} may have newer data than {source.name} ({why})"
