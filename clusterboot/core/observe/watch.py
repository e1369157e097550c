"""Polls a cluster repeatedly while it forms.

A node is complete once its view matches the plan and it is otherwise Ready. Checking that requires reading
the node in full, which includes CLUSTER NODES. In a small cluster, every look reads all nodes in full.

In a large cluster, that is too expensive. There, CLUSTER INFO shows which nodes may be complete, and only a
growing sample of nodes is read in full. Each such read is called a round. A final round reads all nodes in
full to confirm the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace
from statistics import median

from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.nodes.parsing import parse_fields, parse_info
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.nodes.waiting_replicas import with_dead_links_down
from clusterboot.core.observe import survey
from clusterboot.core.observe.look import MAX_FULL_REPLIES, Look, look_with
from clusterboot.errors import Problem
from clusterboot.wire import ask
from clusterboot.wire.ask import Asker, now
from clusterboot.wire.replies import Command, Reply, raise_errors

# In a large cluster, each round reads about this many lines of CLUSTER NODES in total.
_LINES_PER_ROUND = 2_500
# Min nodes that a round reads in full, however many lines they have.
_MIN_SAMPLE = 4


class Watch:
    """Polls a cluster repeatedly while it forms.

    `views` has the latest view of every node. Only CLUSTER INFO, CLUSTER NODES and INFO replication are
    reread; other fields keep their values from the first look. `timeout` is how long a node may take to
    answer.

    Four attributes describe the last look. `away` has the nodes that did not answer, and `verdict` is the
    result. `started_at` is when the look started (loop time). `answer_seconds` is the median response time.
    """

    def __init__(self, fleet: Asker, views: Views, judge: Judge) -> None:
        """Start with the views from `look_at`; `judge` decides which nodes are complete."""
        self._fleet = fleet
        self._judge = judge
        self.views = views
        self.away: Mapping[str, Problem] = {}
        self.verdict = judge.verdict(views)
        self.started_at = now()
        self.answer_seconds = 0.0
        self._answered_at: dict[str, float] = {}  # when each node first answered in the last look
        self.timeout = ask.ANSWER_SECONDS
        self.is_small = len(views) <= survey.SMALL_CLUSTER
        self._restarted = {name for name, view in views.items() if view.just_restarted}
        self._complete: set[str] = set()
        self._round_number = 0
        self._last_read_round = dict.fromkeys(views, 0)  # 0 until a round reads the node
        lines_per_node = max(1, len(views))
        self._min_sample_size = max(_MIN_SAMPLE, _LINES_PER_ROUND // lines_per_node)
        self._sample_size = self._min_sample_size

    @property
    def known_total(self) -> int:
        """The number of known nodes, summed over all nodes."""
        return sum(view.known_nodes for view in self.views.values())

    def sample_at_least(self, count: int) -> None:
        """In a large cluster, read at least `count` nodes in full in every round."""
        self._min_sample_size = max(count, self._min_sample_size)
        self._sample_size = self._min_sample_size

    async def look(self, *, may_be_ready: bool) -> None:
        """Poll all nodes once, in no more detail than necessary.

        A large cluster can be judged Ready only if `may_be_ready` is true. In that case, all nodes are read
        in full as soon as all of them may be complete.
        """
        self.started_at = now()
        self._answered_at.clear()
        if self.is_small:
            look = await self._read_in_full(self.views)
        else:
            look = await self._read_sample()
        # If a node did not answer, use the current time as the time of its answer.
        answer_times = [self._answered_at.get(name, now()) for name in self.views]
        self.answer_seconds = median(answer_times) - self.started_at
        needs_final_round = not self.is_small and may_be_ready and self._all_may_be_complete
        if needs_final_round:
            look = await self._read_in_full(self.views)
        verdict = self._judge.verdict(self.views, look.away)
        has_read_all = self.is_small or needs_final_round
        if not has_read_all:
            # A sampled look mixes views from different moments, so it cannot prove that the cluster is Ready.
            verdict = verdict._replace(ready=False)
        self.verdict = verdict
        self.away = look.away

    async def _read_sample(self) -> Look:
        """Read a summary of every node, then read a sample in full, and adjust the next sample's size."""
        look = await look_with(self.views, self._read_summary)
        self.views = self.views.with_views(look.views)
        sample = self._next_sample(look.views)
        if not sample:
            return look
        full = await self._read_in_full(sample)
        if self._complete.issuperset(sample):
            self._sample_size *= 4
        else:
            # While any node in the sample is incomplete, a bigger sample is of no use, so reset the size.
            self._sample_size = self._min_sample_size
        return Look(views=look.views.with_views(full.views), away={**look.away, **full.away})

    def _next_sample(self, views: Mapping[str, View]) -> list[str]:
        """Return the incomplete nodes to read next.

        Half of the sample goes to the nodes that have gone unread the longest. The other half goes to nodes
        that may be complete by now. Among those, the most recently read nodes are chosen.
        """
        incomplete = (name for name in views if name not in self._complete)
        names = sorted(incomplete, key=lambda name: self._last_read_round[name])  # longest unread first
        if len(names) <= self._sample_size:
            return names
        half = self._sample_size // 2
        longest_unread = names[:half]
        promising = [name for name in names[half:] if self._may_be_complete(views[name])]
        most_recently_read = promising[-half:]
        return longest_unread + most_recently_read

    def _may_be_complete(self, view: View) -> bool:
        if view.known_nodes < len(self._judge.ids):
            return False
        return view.state_ok or self._judge.mesh_only

    def reset_completed(self) -> None:
        """Forget which nodes were complete, because roles have just changed."""
        self._complete.clear()
        self._sample_size = self._min_sample_size

    @property
    def _all_may_be_complete(self) -> bool:
        """Whether reading all nodes might show that all of them are complete.

        This is the case if every node was complete when it was last read. It is also the case if three things
        hold: the last sample was complete, the next sample covers all remaining nodes, and each remaining
        node may be complete.
        """
        remaining = self.views.keys() - self._complete
        # The sample size grows only after a sample in which every node was complete (see `_read_sample`).
        last_sample_was_complete = self._sample_size > self._min_sample_size
        if last_sample_was_complete and self._sample_size >= len(remaining):
            return all(self._may_be_complete(self.views[name]) for name in remaining)
        return not remaining

    async def _read_summary(self, name: str) -> View:
        view = self.views[name]
        queries = [ask.CLUSTER_INFO]
        # A summary does not refresh `me`, so a node may be out of sync and still be listed as a primary.
        if view.me.is_replica or not view.in_sync:
            queries.append(_replication_query(view))
        cluster, *replication_replies = await self._fleet.ask(name, *queries, timeout=self.timeout)
        self._answered_at[name] = now()
        raise_errors(name, cluster)
        view = replace(view, cluster=parse_fields(cluster))
        if replication_replies:
            view = _with_replication(view, replication_replies[0])
        return view

    async def _read_in_full(self, names: Iterable[str]) -> Look:
        gate = asyncio.Semaphore(MAX_FULL_REPLIES)

        async def read(name: str) -> View:
            view = self.views[name]
            async with gate:
                queries = [ask.CLUSTER_INFO, ask.CLUSTER_NODES, _replication_query(view)]
                if view.misconf:
                    queries.append(ask.PING)
                replies = await self._fleet.ask(name, *queries, timeout=self.timeout)
                cluster, nodes, replication, *ping_replies = replies
                self._answered_at.setdefault(name, now())
                view = survey.with_peers(self._fleet, view, cluster, nodes)
                view = _with_replication(view, replication)
                if ping_replies:
                    view = replace(view, misconf=survey.misconf_reply(ping_replies[0]))
                if name in self._restarted:
                    view = await survey.with_verified_links(self._fleet, view, nodes)
                return view

        self._round_number += 1
        look = await look_with(names, read)
        # Compare a replica only with a primary from this round. An earlier view of the primary may have the
        # replication ID from before its first sync.
        look = look._replace(views=with_dead_links_down(look.views))
        self.views = self.views.with_views(look.views)
        for name, view in look.views.items():
            self._last_read_round[name] = self._round_number
            if self._judge.health(view).ready:
                self._complete.add(name)
            else:
                self._complete.discard(name)
        return look


def _replication_query(view: View) -> Command:
    return ask.ROLE if view.hides_info else ask.INFO_REPLICATION


def _with_replication(view: View, reply: Reply) -> View:
    """Return the view updated from a reply to INFO replication or ROLE. An error reply changes nothing."""
    if isinstance(reply, list):  # only ROLE replies with a list
        fields = survey.role_fields(reply)
    else:
        fields, _databases = parse_info(reply)
    return replace(view, info={**view.info, **fields})
