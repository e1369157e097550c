"""Queries one node and turns its replies into a view."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from dataclasses import replace

from clusterboot.base.wording import count
from clusterboot.errors import Cause, NodeFailed, Problem
from clusterboot.nodes import parsing
from clusterboot.nodes.borrowed import SETTINGS
from clusterboot.nodes.history import PREAMBLE, created_aof, was_promoted
from clusterboot.nodes.views import View, number
from clusterboot.wire.ask import (
    CLUSTER_LINKS,
    CLUSTER_NODES,
    COMMAND_STATS,
    DBSIZE,
    GREETING,
    PING,
    ROLE,
    Asker,
    text,
)
from clusterboot.wire.replies import (
    ENABLE_CLUSTER,
    Command,
    Rejected,
    Reply,
    explain,
    loading,
    raise_errors,
    settings,
    words,
)

# Max nodes in a cluster that counts as small. Reading 64 CLUSTER NODES replies of 64 lines takes less than
# one tick of the servers' 100 ms cron, and the screen can show every link as it is established.
SMALL = 64
# Each pattern costs one CONFIG GET per node and look, because only Redis 7.0 and later accept several.
# The last matches tls-port, tls-cluster and tls-replication; tls-* would also return key file passwords.
_PATTERNS = ("cluster-*", "repl-diskless-*", "master*", "requirepass", "tls-[cpr][leo][upr]*")
# The settings to keep from the replies: those that rules read, and those that a run changes temporarily.
_KEPT = {
    *SETTINGS,
    *(f"cluster-announce-{what}" for what in ("ip", "port", "bus-port", "tls-port")),
    *("cluster-announce-client-ipv4", "cluster-announce-client-ipv6", "cluster-manual-failover-timeout"),
    *("tls-port", "tls-cluster", "tls-replication"),
    *("cluster-port", "cluster-preferred-endpoint-type", "cluster-databases"),
    *("masteruser", "cluster-replica-validity-factor", "min-replicas-to-write"),
    *("repl-diskless-sync", "repl-diskless-sync-max-replicas"),
}
# For these settings, a view keeps only whether they are set, never the value.
_SECRETS = ("masterauth", "requirepass")
_SURVEY: tuple[Command, ...] = (CLUSTER_NODES, *(("CONFIG", "GET", pattern) for pattern in _PATTERNS))
# Facts for `View.info`, and the commands that prove them. CONFIG RESETSTAT is itself counted after the reset.
_HISTORY = {
    "stats_reset": "config|resetstat",
    "given_slots": "cluster|delslots",
    "told_to_fail_over": "cluster|failover",
}
_MIN_REPLICAS: Command = ("CONFIG", "GET", "min-replicas-to-write")


async def survey(fleet: Asker, name: str, gate: AbstractAsyncContextManager[object]) -> View:
    """Query everything that a node's view needs. Raises NodeFailed if the node fails or is loading its data.

    `gate` limits how many long replies are in flight.
    """
    replies = await fleet.ask(name, *GREETING)
    if isinstance(replies[1], Rejected):
        raise NodeFailed(await _no_cluster(fleet, name, replies[0], replies[1]))
    if isinstance(replies[0], Rejected):
        info, keys = _without_info(name, replies[0], *await fleet.ask(name, ROLE, DBSIZE))
    else:
        info, keys = parsing.parse_info(replies[0])
    if info.get("loading") == "1":
        raise NodeFailed(loading(name))
    view = View(name, fleet.ip(name), (), info, databases=keys)
    # Check whether the node rejects writes, but only if INFO leaves that in doubt.
    min_replicas = [_MIN_REPLICAS] if "min_slaves_good_slaves" in info else []
    ping = [PING] if view.cannot_save else []
    async with gate:
        nodes, *more = await fleet.ask(name, *_SURVEY, *min_replicas, *ping)
    view = replace(view, config=_config(more), misconf=misconf(more[-1]) if ping else "")
    view = await with_links(fleet, with_peers(fleet, view, replies[1], nodes), nodes)
    misses_primary = view.me.slots and any(peer.flags >= {"master", "fail"} for peer in view.peers)
    if created_aof(view) or was_promoted(view) or misses_primary:
        view = await _with_history(fleet, view)
    return replace(view, last_heard=heard) if (heard := parsing.last_heard(text(nodes), view)) else view


async def _with_history(fleet: Asker, view: View) -> View:
    """Return the view with the facts that `created_aof` and `took_over` need beyond an ordinary survey."""
    reads = [("CONFIG", "GET", setting) for setting in (PREAMBLE, "save") if created_aof(view)]
    stats, *config = await fleet.ask(view.name, COMMAND_STATS, *reads)
    facts = {fact: "1" for fact, command in _HISTORY.items() if command in text(stats)}
    return replace(view, info={**view.info, **facts}, config={**view.config, **settings(*config)})


async def _no_cluster(fleet: Asker, name: str, info: Reply, refused: Rejected) -> Problem:
    """Return why a node rejects CLUSTER INFO. For a standalone server with keys, explain how to keep them."""
    problem = explain(refused, name)
    fields, databases = parsing.parse_info(info)
    if problem.cause is not Cause.NO_CLUSTER_NODE:
        return problem
    if not databases:
        return problem.as_server_step()
    message, hint = f"{problem.message} It has {count(sum(databases.values()), 'key')}", ENABLE_CLUSTER
    if max(databases):
        message += f", {sum(databases.values()) - databases.get(0, 0)} of them outside database 0"
        # A node with such keys starts only if it supports several databases, which Valkey 9 introduced.
        if "valkey_version" in fields and View(name, "", (), fields).version.major >= 9:
            # Clients may select any of the server's current databases, even one that is empty right now.
            config = settings(*await fleet.ask(name, ("CONFIG", "GET", "databases")))
            needed = max(number(config.get("databases", "")), max(databases) + 1)
            hint = f"also set 'cluster-databases {needed}' when you {ENABLE_CLUSTER}"
        else:
            move = f"move those keys there ('SELECT {max(databases)}', 'MOVE key 0') or delete them"
            hint = f"a cluster node has only database 0, so first {move}; then {ENABLE_CLUSTER}"
    return problem._replace(message=f"{message}.").with_hint(unless=hint)


def _without_info(
    name: str, refused: Rejected, role: Reply, keys: Reply
) -> tuple[dict[str, str], dict[int, int]]:
    """Return the main INFO fields and key count from ROLE and DBSIZE. Raises NodeFailed if those fail too."""
    if isinstance(keys, Rejected) and keys.startswith("LOADING"):
        raise NodeFailed(loading(name))
    if isinstance(role, Rejected) or isinstance(keys, Rejected):
        raise NodeFailed(explain(refused, name))
    return role_fields(role), {0: keys} if isinstance(keys, int) else {}


def role_fields(reply: Reply) -> dict[str, str]:
    """Convert a ROLE reply to the equivalent INFO replication fields."""
    fields = words(reply)
    if fields[:1] != ["slave"] or len(fields) < 4:
        return {"role": "".join(fields[:1])}
    state = fields[3]
    return {
        "role": "slave",
        "master_host": fields[1],
        "master_link_status": "up" if state == "connected" else "down",
        "master_sync_in_progress": "1" if state == "sync" else "0",
    }


def misconf(reply: Reply) -> str:
    """Return the reply to PING if it shows that the node rejects writes (MISCONF) or forbids PING."""
    if isinstance(reply, Rejected) and (reply.startswith("MISCONF") or reply.refuses_permission):
        return reply
    return ""


def _config(replies: list[Reply]) -> dict[str, str]:
    """Return the settings that a view keeps; empty if CONFIG is renamed or forbidden."""
    values = settings(*replies)
    config = {setting: value for setting, value in values.items() if setting in _KEPT}
    return config | {setting: "set" if values[setting] else "" for setting in _SECRETS if setting in values}


def with_peers(fleet: Asker, view: View, cluster: Reply, nodes: Reply) -> View:
    """Return the view updated from CLUSTER INFO and CLUSTER NODES. Raises NodeFailed for invalid replies."""
    raise_errors(view.name, cluster, nodes)
    try:
        peers = parsing.parse_nodes(text(nodes), fleet.lines)
    except ValueError as odd:
        message = f"{view.name} sent a reply that is not valid for a Redis or Valkey node: {odd}."
        hint = "check that the address points to the node itself, not to a proxy"
        raise NodeFailed.of("odd-reply", message, node=view.name, hint=hint) from odd
    return replace(view, peers=peers, cluster=parsing.parse_fields(cluster))


async def with_links(fleet: Asker, view: View, nodes: Reply) -> View:
    """Return the view without the links that a restarted node wrongly lists as connected."""
    if not view.restarted:
        return view
    # Skip CLUSTER LINKS in a large cluster, where its replies would cost more than all the others together.
    links = (await fleet.ask(view.name, CLUSTER_LINKS))[0] if len(view.peers) <= SMALL else None
    if isinstance(links, list):
        return replace(view, peers=parsing.mark_unlinked(view.peers, links))
    return replace(view, peers=parsing.mark_silent(view.peers, text(nodes), view.cluster))
