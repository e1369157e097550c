"""Finds out whether a node that does not answer clusterboot also fails to answer its peers' pings."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

from clusterboot.core.nodes import parsing
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import CLUSTER_NODES, Asker, as_text, now, poll_while, with_distance

# Max seconds for one reply.
_REPLY_SECONDS = 0.3
# Seconds between two polls.
_PAUSE_SECONDS = 0.3
# Max seconds to poll. A node "owes a pong" if a peer has pinged it and the pong is overdue. Each node pings
# one random peer a second, so a node that has just paused may not owe a pong yet. The polling starts after
# clusterboot has given up on the paused node. With the default timeouts, that node is certain to owe a pong
# this many seconds later.
_MAX_WAIT_SECONDS = 6.0


async def disconnect_silent_peers(fleet: Asker, views: Views, silent: int, until: float) -> Views:
    """Return the views with the links to paused nodes marked as disconnected.

    The peers keep listing such a link as connected for up to cluster-node-timeout. `silent` is the number of
    nodes that did not answer clusterboot. This polls until each of those nodes has sent a pong or owes one.
    """
    reply_seconds = with_distance(fleet, _REPLY_SECONDS)
    if now() + reply_seconds >= until:
        return views
    replies = dict.fromkeys(views, "")  # each node's latest CLUSTER NODES reply; empty until it answers
    # These three sets hold the IDs of nodes without a view. Every poll updates `lost` and `undecided`.
    linked: set[str] = set()  # nodes that some peer still lists as healthy
    for lines in views.outside_lines.values():
        linked.update(line.id for line in lines.values() if line.healthy)
    lost: set[str] = set()  # nodes that owe a pong, according to the latest replies
    undecided = set(linked)  # nodes that, so far, have neither sent a pong nor owed one

    async def refresh_reply(name: str) -> None:
        with suppress(NodeFailed, TimeoutError):
            async with asyncio.timeout(reply_seconds):
                [reply] = await fleet.ask(name, CLUSTER_NODES)
                replies[name] = as_text(reply)

    async def poll() -> bool:
        """Update `lost` and `undecided`, and return whether to poll again."""
        nonlocal lost, undecided
        await asyncio.gather(*(refresh_reply(name) for name in views))
        overdue: set[str] = set()
        heard: set[str] = set()
        for reply in replies.values():
            overdue |= parsing.silent_ids(reply)
            heard |= parsing.recently_heard_ids(reply)
        lost = overdue - views.name_by_id.keys()
        undecided -= lost | heard
        confirmed_count = len(lost & linked)
        are_all_confirmed = confirmed_count >= silent  # as many owe a pong as did not answer clusterboot
        return bool(undecided) and not are_all_confirmed

    def with_lost_peers(view: View) -> View:
        view = replace(view, peers=parsing.with_disconnected(view.peers, lost))
        last_pongs = parsing.last_pong_times(replies[view.name], view)
        # Add the times of the newly lost peers, and keep the times that the view already has.
        return replace(view, last_heard={**last_pongs, **view.last_heard})

    # Leave half of the remaining time for the caller's other queries.
    available_seconds = (until - now()) / 2
    last_poll_seconds = _PAUSE_SECONDS + reply_seconds
    seconds = min(_MAX_WAIT_SECONDS, available_seconds - last_poll_seconds)
    await poll_while(poll, seconds, pause=_PAUSE_SECONDS)
    return Views({name: with_lost_peers(view) for name, view in views.items()})
