"""The refusals and the advice for a target that is a standalone server. Pure."""

from __future__ import annotations

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS, call_line, parse_call_line
from clusterboot.core.nodes.ports import redis_cli_line
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.safety.fence import is_fenced
from clusterboot.errors import Exit, Kind, Problem, refusal, warning
from clusterboot.topology import Topology

# It never advises '--existing replace'. After a migration, that would keep the keys deleted since.
EXISTING_KEYS_HINT = (
    "use an empty server, or add '--existing keep' to restore only the keys that it lacks. To go back after "
    "a migration, use 'migrate --existing discard' instead, which removes deleted keys and fences the source"
)
# These replace the hints that name `status`, which would only explain how to turn the server into a cluster.
_HINT_BY_CODE = {
    "target-not-writable": "check its log for a failed save, and its min-replicas-to-write",
    "replica-behind": "check the replica's log, and keep the source until INFO replication shows it in sync",
}
_STOPPED_HINT = "check its host and port. If it is down, start it only if no replica has newer keys"
_OTHER_HINT = "check its log, and INFO replication"


def with_option_hint(problem: Problem) -> Problem:
    """Return the problem of a lone target node. If it is a standalone server, the hint names the option.

    There is no line to paste, because the option is all that protects the server from swapped arguments.
    """
    if problem.cause is not Cause.CLUSTER_DISABLED and problem.kind is not Kind.FENCED:
        return problem
    hint = "check the order of the arguments: the target comes last. "
    hint += "Writing to a standalone server on purpose needs --to-standalone"
    return problem.with_hint(hint)._replace(kind=Kind.OTHER)  # `Kind.FENCED` is about this run's source


def unsuitable_server_refusal(view: View) -> Problem | None:
    """Return a problem unless the node is a standalone primary."""
    if view.info.get("cluster_enabled") == "1":
        message = f"--to-standalone was given, but the target {view.name} is a cluster node."
        hint = "check the order of the arguments. To write to a cluster, leave the option out"
        return Problem("usage", message, view.name, hint=hint, exit=Exit.USAGE)
    if view.me.is_replica:
        message = f"the target {view.name} is a replica, so its next full sync would delete the keys."
        hint = f"name a primary in the target's file; this server replicates {view.sync_source}"
        return refusal("target-not-writable", message, view.name, hint=hint)
    return None


def fenced_target_refusal(views: Views) -> Problem | None:
    """Return a refusal if the server or a replica still has the fence of the migration away from it."""
    for view in views.values():
        if view.is_standalone and is_fenced(view):
            message = f"the target {view.name} still has the fence of an earlier 'migrate'."
            hint = "to go back to it, make sure that no client still uses it, and lift the fence:"
            undo = "clusterboot migrate TOPOLOGY --undo"
            return refusal("target-not-writable", message, view.name, hint=hint, extra_lines=(undo,))
    return None


def unreached_replica_warning(failure: Problem) -> Problem:
    """Return the warning for a replica that cannot be used. `failure` says why not."""
    message = f"a replica of the target is neither checked nor saved: {failure.message}"
    hint = "keep the source until it is in sync. clusterboot logs in to it as it does to the primary"
    return warning("replica-behind", message, failure.node, hint=hint)


def without_cluster_commands(problem: Problem, topology: Topology) -> Problem:
    """Return the problem without advice to run `status`, or to `call` a replica that the topology lacks."""
    is_about_source = problem.source and problem.node not in topology.names
    if is_about_source:
        return problem
    if problem.suggests(STATUS):
        if problem.cause in Cause.NOT_LISTENING | Cause.HUNG_UP:
            return problem.with_hint(_STOPPED_HINT)
        return problem.with_hint(_HINT_BY_CODE.get(problem.code, _OTHER_HINT))
    for command in problem.commands:
        problem = problem.with_command_replaced(command, _reaching_replicas(command, topology))
    extra_lines = tuple(_reaching_replicas(line, topology) for line in problem.extra_lines)
    return problem._replace(extra_lines=extra_lines)


def _reaching_replicas(line: str, topology: Topology) -> str:
    """Return a line that does the same as a `call` line, but uses redis-cli for the replicas."""
    [server] = topology.nodes
    names, command = parse_call_line(line)
    if not names:
        return line
    calls = []
    for name in names:
        if name == server.name:
            calls.append(call_line([name], command))
        else:
            host, _, port = name.rpartition(":")  # a replica's name is its address
            client = redis_cli_line(host.strip("[]"), int(port), server.auth, topology.tls)
            calls.append(f"{client} {command}")
    return " && ".join(calls)
