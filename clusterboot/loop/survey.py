"""Asking one node, and turning its replies into its view."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from dataclasses import replace

from clusterboot.errors import Cause, NodeFailed, Problem
from clusterboot.nodes import parsing
from clusterboot.nodes.borrowed import SETTINGS
from clusterboot.nodes.history import created_aof
from clusterboot.nodes.views import View, number
from clusterboot.wire.ask import CLUSTER_LINKS, CLUSTER_NODES, DBSIZE, GREETING, PING, ROLE, Asker, text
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
from clusterboot.wording import count

# Max nodes of a small cluster: 64 replies of 64 lines cost less than a tick of the servers' own 100 ms cron,
# and the screen shows every link as it is made.
SMALL = 64
# Each pattern costs a CONFIG GET for every node and look: only servers since Redis 7.0 take several at once.
# The last is for tls-port, tls-cluster and tls-replication: tls-* would also bring passwords of key files.
_PATTERNS = ("cluster-*", "repl-diskless-*", "master*", "requirepass", "tls-[cpr][leo][upr]*")
# What is kept of the replies: the settings that rules read, and those that a run changes for a while.
_KEPT = {
    *SETTINGS,
    *(f"cluster-announce-{what}" for what in ("ip", "port", "bus-port", "tls-port")),
    *("cluster-announce-client-ipv4", "cluster-announce-client-ipv6", "cluster-manual-failover-timeout"),
    *("tls-port", "tls-cluster", "tls-replication"),
    *("cluster-port", "cluster-preferred-endpoint-type", "cluster-databases"),
    *("masteruser", "cluster-replica-validity-factor", "min-replicas-to-write"),
    *("repl-diskless-sync", "repl-diskless-sync-max-replicas"),
}
# Of these a view keeps only whether they are set, never the value.
_SECRETS = ("masterauth", "requirepass")
_SURVEY: tuple[Command, ...] = (CLUSTER_NODES, *(("CONFIG", "GET", pattern) for pattern in _PATTERNS))
_MIN_REPLICAS: Command = ("CONFIG", "GET", "min-replicas-to-write")


async def survey(fleet: Asker, name: str, gate: AbstractAsyncContextManager[object]) -> View:
    """Ask a node everything; raises NodeFailed when it fails, or is loading its data.

    `gate` bounds how many long replies are under way at once.
    """
    replies = await fleet.ask(name, *GREETING)
    if isinstance(replies[1], Rejected):
        raise NodeFailed(await _no_cluster(fleet, name, replies[0], replies[1]))
    if isinstance(replies[0], Rejected):
        info, keys = _without_info(name, replies[0], *await fleet.ask(name, ROLE, DBSIZE))
    else:
        info, keys = parsing.parse_info(text(replies[0]))
    if info.get("loading") == "1":
        raise NodeFailed(loading(name))
    view = View(name, fleet.ip(name), (), info, databases=keys)
    # Whether the node refuses writes; asked only where INFO leaves a doubt.
    min_replicas = [_MIN_REPLICAS] if "min_slaves_good_slaves" in info else []
    ping = [PING] if view.cannot_save else []
    async with gate:
        nodes, *more = await fleet.ask(name, *_SURVEY, *min_replicas, *ping)
    view = replace(view, config=_config(more), misconf=misconf(more[-1]) if ping else "")
    view = await with_links(fleet, with_peers(fleet, view, replies[1], nodes), nodes)
    if created_aof(view):
        # CONFIG RESETSTAT resets the counts of MEETs too, and then counts itself.
        [stats] = await fleet.ask(name, ("INFO", "commandstats"))
        view = replace(view, info={**view.info, "stats_reset": "1"}) if "|resetstat:" in text(stats) else view
    return replace(view, last_heard=heard) if (heard := parsing.last_heard(text(nodes), view)) else view


async def _no_cluster(fleet: Asker, name: str, info: Reply, refused: Rejected) -> Problem:
    """Return why a node refuses CLUSTER INFO; for a standalone server with its keys, which must be kept."""
    problem = explain(refused, name)
    fields, databases = parsing.parse_info(text(info))
    if problem.cause is not Cause.NO_CLUSTER_NODE:
        return problem
    if not databases:
        return problem.as_server_step()
    message, hint = f"{problem.message} It has {count(sum(databases.values()), 'key')}", ENABLE_CLUSTER
    if max(databases):
        message += f", {sum(databases.values()) - databases.get(0, 0)} of them outside of database 0"
        # With these keys a node starts only if it allows several databases, which Valkey 9 introduced.
        if "valkey_version" in fields and View(name, "", (), fields).version.major >= 9:
            # Clients may select any database that the server has now, also one that is empty at the moment.
            config = settings(*await fleet.ask(name, ("CONFIG", "GET", "databases")))
            needed = max(number(config.get("databases", "")), max(databases) + 1)
            hint = f"set 'cluster-databases {needed}' too when you {ENABLE_CLUSTER}"
        else:
            move = f"move these keys ('SELECT {max(databases)}', 'MOVE key 0') or delete them"
            hint = f"a cluster node has no other database: first {move}; then {ENABLE_CLUSTER}"
    return problem._replace(message=f"{message}.").with_hint(unless=hint)


def _without_info(
    name: str, refused: Rejected, role: Reply, keys: Reply
) -> tuple[dict[str, str], dict[int, int]]:
    """Return the most important fields of INFO, and the keys of database 0; NodeFailed if refused too."""
    if isinstance(keys, Rejected) and keys.startswith("LOADING"):
        raise NodeFailed(loading(name))
    if isinstance(role, Rejected) or isinstance(keys, Rejected):
        raise NodeFailed(explain(refused, name))
    return role_fields(role), {0: keys} if isinstance(keys, int) else {}


def role_fields(reply: Reply) -> dict[str, str]:
    """Return the fields of INFO replication that the reply to ROLE stands for."""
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
    """Return the error reply to PING if it says that writes are refused, or hides whether they are."""
    if isinstance(reply, Rejected) and (reply.startswith("MISCONF") or reply.refuses_permission):
        return reply
    return ""


def _config(replies: list[Reply]) -> dict[str, str]:
    """Return the settings that a view keeps; none where CONFIG is renamed or forbidden."""
    values = settings(*replies)
    config = {setting: value for setting, value in values.items() if setting in _KEPT}
    return config | {setting: "set" if values[setting] else "" for setting in _SECRETS if setting in values}


def with_peers(fleet: Asker, view: View, cluster: Reply, nodes: Reply) -> View:
    """Return the view with these replies to CLUSTER INFO and CLUSTER NODES; NodeFailed for odd ones."""
    raise_errors(view.name, cluster, nodes)
    try:
        peers = parsing.parse_nodes(text(nodes), fleet.lines)
    except ValueError as odd:
        message = f"{view.name} sent a reply that no Redis or Valkey node sends: {odd}."
        hint = "check that the address is a node's own and not a proxy's"
        raise NodeFailed.of("odd-reply", message, node=view.name, hint=hint) from odd
    return replace(view, peers=peers, cluster=parsing.parse_fields(text(cluster)))


async def with_links(fleet: Asker, view: View, nodes: Reply) -> View:
    """Return the view without the links that a restarted node lists as connected although they are not."""
    if not view.restarted:
        return view
    # In a large cluster the replies would cost more than all others.
    links = (await fleet.ask(view.name, CLUSTER_LINKS))[0] if len(view.peers) <= SMALL else None
    if isinstance(links, list):
        return replace(view, peers=parsing.mark_unlinked(view.peers, links))
    return replace(view, peers=parsing.mark_silent(view.peers, text(nodes), view.cluster))
