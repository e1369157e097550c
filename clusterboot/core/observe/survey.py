"""Queries one node and turns its replies into a view."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from shlex import quote

from clusterboot.base.addresses import Endpoint
from clusterboot.base.causes import Cause
from clusterboot.base.deadline import note_progress
from clusterboot.base.wording import join_words
from clusterboot.core.goal.standalone import CONVERSION_QUERIES, with_conversion_advice
from clusterboot.core.nodes import parsing
from clusterboot.core.nodes.borrowed import SETTINGS
from clusterboot.core.nodes.replication_history import (
    AOF_PREAMBLE,
    can_trace_role,
    has_exchanged_meet,
    restarted_empty,
    started_without_aof,
    was_promoted,
)
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.safety.fence import fenced_problem, is_fenced
from clusterboot.errors import NodeFailed, Problem, node_problem, raise_problems
from clusterboot.wire import ask, replies
from clusterboot.wire.ask import Asker, as_text
from clusterboot.wire.replies import Command, Rejected, Reply, explain_reply, parse_config

# Max nodes in a cluster that counts as small. Reading 64 CLUSTER NODES replies of 64 lines takes less than
# one tick of the servers' 100 ms cron, and the screen can show every link as it is established.
SMALL_CLUSTER = 64
# Every look sends each node one CONFIG GET per pattern, because only Redis 7.0 and later accept several
# patterns in one command. There is no tls-*, because that would return the passwords of key files.
_CONFIG_PATTERNS = (
    "*cluster*",  # cluster-* and tls-cluster
    "re*",  # repl-*, replica-* and requirepass
    "master*",
    "tls-port",
    "tls-replication",
)
# The settings that a view keeps from the replies. Either clusterboot's checks read them, or a run changes
# them temporarily. To read another one, add it here, and above too if no pattern matches it.
_KEPT_SETTINGS = {
    *SETTINGS,
    "cluster-announce-ip",
    "cluster-announce-port",
    "cluster-announce-bus-port",
    "cluster-announce-tls-port",
    "cluster-announce-client-ipv4",
    "cluster-announce-client-ipv6",
    "cluster-announce-client-port",
    "cluster-announce-client-tls-port",
    "cluster-databases",
    "cluster-manual-failover-timeout",
    "cluster-port",
    "cluster-preferred-endpoint-type",
    "cluster-replica-priority",
    "cluster-replica-validity-factor",
    "masteruser",
    "min-replicas-to-write",
    "repl-backlog-ttl",
    "repl-diskless-sync",
    "repl-diskless-sync-max-replicas",
    "tls-cluster",
    "tls-port",
    "tls-replication",
}
# For these settings, a view keeps only whether they are set, never the value.
_SECRETS = ("masterauth", "requirepass")
_CONFIG_QUERIES = tuple(("CONFIG", "GET", pattern) for pattern in _CONFIG_PATTERNS)
# Each fact is added to `View.info` if INFO commandstats lists its command. That works even for CONFIG
# RESETSTAT, because the server counts that command after it has reset the counters.
_HISTORY_COMMANDS = {
    "stats_reset": "config|resetstat",
    "given_slots": "cluster|delslots",
    "told_to_fail_over": "cluster|failover",
    "ran_slot_task": "cluster|syncslots",
}
_PROMOTING_COMMANDS = ("cluster|failover", "cluster|reset")
_IMPORTING_COMMANDS = ("restore", "restore-asking", "cluster|syncslots")
# A node gets its first slots or its first primary through one of these commands. An election needs no entry,
# because only a replica is elected. An atomic move shows as SYNCSLOTS, unlike a mere look at its status.
# A server without nodes.conf claims the slots of its keys on its own. It gets SET-CONFIG-EPOCH before it
# joins, which works only on a node that knows no other.
_ROLE_COMMANDS = (
    "cluster|set-config-epoch",
    "cluster|addslots",
    "cluster|addslotsrange",
    "cluster|setslot",
    "cluster|syncslots",
    "cluster|replicate",
)
# INFO has this field only while the node is loading.
_LOADED_BYTES = re.compile(r"\nloading_loaded_bytes:(\d+)")
_MIN_REPLICAS: Command = ("CONFIG", "GET", "min-replicas-to-write")


async def survey(fleet: Asker, name: str, gate: AbstractAsyncContextManager[object]) -> View:
    """Query everything that a node's view needs. Raises NodeFailed if the node fails or is loading its data.

    `gate` limits how many long replies are in flight.
    """
    info_reply, cluster = await fleet.ask(name, *ask.FIRST_QUERIES)
    _note_loading(name, info_reply)
    if isinstance(cluster, Rejected):
        raise_problems([sentinel_problem(name, info_reply)])  # raises only for a Sentinel
        problem = await _cluster_info_problem(fleet, name, info_reply, cluster)
        raise NodeFailed(problem)
    if isinstance(info_reply, Rejected):
        role, dbsize = await fleet.ask(name, ask.ROLE, ask.DBSIZE)
        info, databases = _info_from_role(name, info_reply, role, dbsize)
    else:
        info, databases = parsing.parse_info(info_reply)
    if info.get("loading") == "1":
        raise NodeFailed(replies.loading_problem(name))
    view = View(name, ip=fleet.ip(name), peers=(), info=info, databases=databases)
    queries: list[Command] = [ask.CLUSTER_NODES, *_CONFIG_QUERIES]
    # Check whether the node rejects writes, but only if INFO suggests a reason: the node requires replicas
    # for writes, or it cannot save.
    if "min_slaves_good_slaves" in info:
        queries.append(_MIN_REPLICAS)
    sends_ping = view.cannot_save
    if sends_ping:
        queries.append(ask.PING)  # must be the last query
    async with gate:
        nodes, *other_replies = await fleet.ask(name, *queries)
    misconf = misconf_reply(other_replies[-1]) if sends_ping else ""
    config = _kept_config(other_replies)  # ignores the reply to PING
    view = replace(view, config=config, misconf=misconf)
    view = with_peers(fleet, view, cluster, nodes)
    view = await with_verified_links(fleet, view, nodes)
    if _needs_history(view):
        view = await _with_history(fleet, view)
    last_heard = parsing.last_pong_times(as_text(nodes), view)
    return replace(view, last_heard=last_heard, overdue_pongs=parsing.overdue_pong_ids(as_text(nodes), view))


def _needs_history(view: View) -> bool:
    """Whether a node's past matters. In a healthy cluster, that is so only for young and promoted nodes."""
    if _seems_emptied(view) or was_promoted(view):
        return True
    if has_exchanged_meet(view) and can_trace_role(view):  # the MEET may hide a restart
        return True
    if not view.me.slots:
        return False
    return any("fail" in peer.flags and "master" in peer.flags for peer in view.peers)


def _seems_emptied(view: View) -> bool:
    return started_without_aof(view) or restarted_empty(view)


async def _with_history(fleet: Asker, view: View) -> View:
    """Return the view with the facts from INFO commandstats that `nodes/replication_history` needs."""
    [stats] = await fleet.ask(view.name, ask.COMMAND_STATS)
    facts = {fact: "1" for fact, command in _HISTORY_COMMANDS.items() if command in as_text(stats)}
    counters = parsing.parse_fields(stats)
    if any(parsing.has_succeeded(counters, command) for command in _PROMOTING_COMMANDS):
        facts["promoted_by_command"] = "1"
    if any(parsing.has_succeeded(counters, command) for command in _IMPORTING_COMMANDS):
        facts["imported_keys"] = "1"
    if can_trace_role(view) and _shows_no_role_command(counters):
        facts["role_from_file"] = "1"
    view = replace(view, info={**view.info, **facts})
    if not _seems_emptied(view):
        return view
    config_replies = await fleet.ask(view.name, ("CONFIG", "GET", AOF_PREAMBLE), ("CONFIG", "GET", "save"))
    return replace(view, config={**view.config, **parse_config(*config_replies)})


def _shows_no_role_command(counters: Mapping[str, str]) -> bool:
    """Whether INFO commandstats goes back to the server's start, and has none of the `_ROLE_COMMANDS`."""
    if not counters or parsing.has_succeeded(counters, "config|resetstat"):
        return False
    return not any(parsing.has_succeeded(counters, command) for command in _ROLE_COMMANDS)


def sentinel_problem(name: str, info: Reply) -> Problem | None:
    """Return a problem if `info`, a reply to INFO, comes from a Sentinel."""
    fields = parsing.parse_fields(info)
    if "sentinel" not in (fields.get("redis_mode"), fields.get("server_mode")):
        return None
    primaries = []
    for line in fields.values():  # such as "name=shop,status=ok,address=10.0.0.1:6379,slaves=2"
        monitored = parsing.parse_assignments(line.split(","))
        if "name" in monitored and "address" in monitored:
            host, _, port = monitored["address"].rpartition(":")
            address = str(Endpoint(host, to_int(port)))
            primaries.append(f"{quote(address)} ({monitored['name']})")
    if primaries:
        which = "its primary" if len(primaries) == 1 else "one of its primaries"
        hint = f"use {which} instead: {join_words(primaries)}"
    else:
        hint = "use the address of a server with the keys; this Sentinel monitors none"
    return node_problem("is-sentinel", f"{name} is a Sentinel, which has no keys.", name, hint=hint)


def _note_loading(name: str, info_reply: Reply) -> None:
    """Count the bytes that a node has loaded as progress, because a run waits for a node that is loading."""
    loaded = _LOADED_BYTES.search(as_text(info_reply))
    if loaded:
        note_progress(int(loaded[1]), key=("loading", name))


async def _cluster_info_problem(fleet: Asker, name: str, info: Reply, refused: Rejected) -> Problem:
    """Return why a node rejects CLUSTER INFO. For a standalone server, that includes how to convert it."""
    problem = explain_reply(refused, name)
    if problem.cause is not Cause.CLUSTER_DISABLED:
        return problem
    fields, databases = parsing.parse_info(info)
    if isinstance(info, Rejected):
        [role] = await fleet.ask(name, ask.ROLE)
        fields = role_fields(role)
    config = parse_config(*await fleet.ask(name, *CONVERSION_QUERIES))
    view = View(name, ip="", peers=(), info=fields, config=config, databases=databases)  # it has no peers
    if is_fenced(view):  # the usual advice is a restart, which would lift the fence of `migrate`
        return fenced_problem([name])._replace(exit=problem.exit)
    return with_conversion_advice(problem, view)


def _info_from_role(
    name: str, info_error: Rejected, role: Reply, dbsize: Reply
) -> tuple[dict[str, str], dict[int, int]]:
    """Return the main INFO fields and key count from ROLE and DBSIZE. Raises NodeFailed if those fail too."""
    if isinstance(dbsize, Rejected) and dbsize.startswith(("LOADING", "MASTERDOWN")):
        raise NodeFailed(explain_reply(dbsize, name))
    if isinstance(role, Rejected) or isinstance(dbsize, Rejected):
        raise NodeFailed(explain_reply(info_error, name))
    databases = {0: dbsize} if isinstance(dbsize, int) else {}
    return role_fields(role), databases


def role_fields(reply: Reply) -> dict[str, str]:
    """Convert a ROLE reply to the equivalent INFO replication fields."""
    fields = replies.as_strings(reply)
    role = fields[0] if fields else ""
    has_link_fields = len(fields) >= 4
    if role != "slave" or not has_link_fields:
        return {"role": role}
    _role, host, _port, state, *_ = fields
    return {
        "role": "slave",
        "master_host": host,
        "master_link_status": "up" if state == "connected" else "down",
        "master_sync_in_progress": "1" if state == "sync" else "0",
    }


def misconf_reply(reply: Reply) -> str:
    """Return the reply to PING if it shows that the node rejects writes (MISCONF) or forbids PING.

    Returns "" for any other reply.
    """
    if not isinstance(reply, Rejected):
        return ""
    if reply.startswith("MISCONF") or reply.denied_or_unknown:
        return reply
    return ""


def _kept_config(answers: list[Reply]) -> dict[str, str]:
    """Return the settings that a view keeps; empty if CONFIG is renamed or forbidden."""
    values = parse_config(*answers)
    config = {setting: value for setting, value in values.items() if setting in _KEPT_SETTINGS}
    for setting in _SECRETS:
        if setting in values:
            config[setting] = "set" if values[setting] else ""
    return config


def with_peers(fleet: Asker, view: View, cluster: Reply, nodes: Reply) -> View:
    """Return the view updated from CLUSTER INFO and CLUSTER NODES. Raises NodeFailed for invalid replies."""
    replies.raise_errors(view.name, cluster, nodes)
    peers = parsing.read_peers(view.name, as_text(nodes), fleet.peer_cache)
    if view.config.get("tls-cluster") == "yes":
        # Mark the peers that have never answered as disconnected. With TLS 1.3, a node lists a link as
        # connected until the peer has rejected the node's certificate.
        peers = parsing.with_disconnected(peers, parsing.never_answered_ids(as_text(nodes)))
    if view.misdirected:
        # A look has found that these links are lost. They stay so until the peer answers.
        peers = parsing.with_disconnected(peers, view.misdirected & parsing.silent_ids(as_text(nodes)))
    return replace(view, peers=peers, cluster=parsing.parse_fields(cluster))


async def with_verified_links(fleet: Asker, view: View, nodes: Reply) -> View:
    """Return the view with its links corrected. A restarted node may wrongly list links as connected."""
    if not view.just_restarted:
        return view
    # Skip CLUSTER LINKS in a large cluster, where its replies would cost more than all the others together.
    if len(view.peers) <= SMALL_CLUSTER:
        [links] = await fleet.ask(view.name, ask.CLUSTER_LINKS)
        if isinstance(links, list):
            return replace(view, peers=parsing.with_unlinked(view.peers, links))
    return replace(view, peers=parsing.with_silent(view.peers, as_text(nodes), view.cluster))
