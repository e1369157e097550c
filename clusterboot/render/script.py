"""Turns a plan for fresh nodes into an equivalent POSIX shell script for redis-cli 6.2 and later.

The script contains no passwords or node IDs. It checks every reply, because redis-cli exits with 0 even when
a server rejects a command. Text from the topology cannot become code: the text is quoted in commands, and it
is escaped to ASCII in comments.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from shlex import quote
from textwrap import wrap

from clusterboot.base.addresses import is_ip_address
from clusterboot.base.wording import count_of
from clusterboot.core.nodes.ports import cli_options
from clusterboot.core.plan.steps import AddSlots, Meet, Plan, Replicate, SetEpoch, Step
from clusterboot.render import words
from clusterboot.render.words import sanitize
from clusterboot.topology import Auth, Node, Tls, Topology

# Maps each password source (an Auth without a username) to a (reference, assignment) pair: "$password_1",
# and the lines that set this shell variable.
Passwords = dict[Auth, tuple[str, str]]

_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)


_NODES_COMMENT = "# The nodes. $REDIS_CLI selects another client, such as valkey-cli. "
_NODES_COMMENT += "$CLUSTER_TIMEOUT is in seconds."
_COMMON_FUNCTIONS = r"""give_up() { # REASON
    printf 'error: %s\n' "$1" >&2
    exit 1
}

must() { # NODE COMMAND...: the node must reply OK
    answer=$("$@") || answer="${answer:-no answer}"
    [ "$answer" = OK ] || give_up "$(name "$1") replied to $2 ${3:-} with: $answer"
}

fresh() { # NODE: it must answer, know no other nodes, and own no slots
    answer=$("$1" CLUSTER INFO) || answer="${answer:-no answer}"
    case "$answer" in
    *cluster_slots_assigned:0[!0-9]*cluster_known_nodes:1[!0-9]*) ;;
    *cluster_known_nodes:1[!0-9]*) give_up "$(name "$1") already owns slots" ;;
    *cluster_known_nodes:*) give_up "$(name "$1") already knows other nodes" ;;
    *) give_up "$(name "$1") replied to CLUSTER INFO with: $answer" ;;
    esac
}

allows() { # NODE COMMAND...: whether the node knows the command, and the user may run it
    answer=$("$@") || give_up "$(name "$1") replied to $2 ${3:-} with: ${answer:-no answer}"
    case "$answer" in NOPERM* | "ERR "[Uu]"nknown "*command*) return 1 ;; esac
}

needs() { # NODE COMMAND...: the node must allow the command
    allows "$@" || give_up "$(name "$1") does not allow $2 ${3:-}: $answer"
}

sees() { # NODE: how many nodes it sees as connected and healthy, including itself
    "$1" CLUSTER NODES 2>/dev/null |
        awk '$8 == "connected" && $3 !~ /handshake|noaddr|fail/ { n++ } END { print n + 0 }'
}

deadline() { # restart the clock
    end=$(($(date +%s) + ${CLUSTER_TIMEOUT:-TIMEOUT}))
}

pause() { # WHY: the reason to report on timeout
    [ "$(date +%s)" -lt "$end" ] || give_up "timed out: $1"
    sleep 0.2 2>/dev/null || sleep 1
}"""

_RESOLVE_FUNCTION = r"""resolve() { # HOST: its IP address, because CLUSTER MEET does not accept hostnames
    address=
    if command -v getent >/dev/null 2>&1; then
        address=$(getent ahostsv4 "$1" 2>/dev/null | awk 'NR == 1 { print $1 }')
        [ -n "$address" ] || address=$(getent ahosts "$1" 2>/dev/null | awk 'NR == 1 { print $1 }')
    elif command -v dscacheutil >/dev/null 2>&1; then
        address=$(dscacheutil -q host -a name "$1" | awk '/^ip_address:/ { print $2; exit }')
    fi
    [ -n "$address" ] || give_up "cannot resolve $1"
    printf '%s\n' "$address"
}"""

_SLOTS_FUNCTION = r"""add_slots() { # NODE FIRST LAST...: ADDSLOTSRANGE needs 7.0
    node=$1
    shift
    if allows "$node" CLUSTER ADDSLOTSRANGE x x; then
        must "$node" CLUSTER ADDSLOTSRANGE "$@"
    else
        while [ $# -gt 0 ]; do
            must "$node" CLUSTER ADDSLOTS $(seq "$1" "$2")
            shift 2
        done
    fi
}"""

_REPLICAS_FUNCTIONS = r"""node_id() { # NODE: its ID, without CLUSTER MYID, which needs another ACL rule
    "$1" CLUSTER NODES | awk '$3 ~ /myself/ { print $1 }'
}

replicas() { # NODE: how many replicas it knows of
    "$1" CLUSTER NODES 2>/dev/null | awk '$3 ~ /slave/ { n++ } END { print n + 0 }'
}"""

# For each kind of step, the lines that test a node's permissions. Every server rejects an "x".
_PERMISSION_TESTS = {
    "epoch": ('needs "$node" CLUSTER SET-CONFIG-EPOCH x',),
    "slots": (
        'allows "$node" CLUSTER ADDSLOTSRANGE x x || allows "$node" CLUSTER ADDSLOTS x ||',
        '    give_up "$(name "$node") allows neither CLUSTER ADDSLOTSRANGE nor ADDSLOTS"',
    ),
    "meet": ('needs "$node" CLUSTER MEET x 0',),
    "replicate": ('needs "$node" CLUSTER REPLICATE x', 'needs "$node" INFO replication'),
}

_HEADINGS = {
    "epoch": "Each node gets a different config epoch, so that there are no collisions to resolve later.",
    "slots": "Assign the slots.",
    "meet": "Join the nodes. N nodes need only N - 1 MEETs, each sent in one direction.",
    "replicate": "Attach the replicas to their primaries, by node ID.",
}


def script(topology: Topology, plan: Plan, file: str | None = None) -> str:
    """Return the script for a plan for fresh nodes. Its header comment names `file`."""
    return "\n\n".join(_blocks(topology, plan, file)) + "\n"


def _blocks(topology: Topology, plan: Plan, file: str | None) -> Iterator[str]:
    function_by_node = {node.name: f"node_{number:d}" for number, node in enumerate(topology.nodes, 1)}
    # The script refers to a node by its shell function, so `all_nodes` and `replicas` hold function names.
    all_nodes = list(function_by_node.values())
    cluster_size = count_of(len(all_nodes), "node")
    has_slots = any(isinstance(step, AddSlots) for step in plan.steps)
    replicas = [function_by_node[step.node] for step in plan.steps if isinstance(step, Replicate)]
    passwords = _password_variables(topology)
    in_file = f" in {_comment_text(file)}" if file else ""
    work = words.count_steps(plan.steps) or "nothing to do"
    yield f"""#!/bin/sh
# Forms the cluster{in_file} on fresh nodes, which know no other nodes and hold no data:
# {cluster_size}; {work}.
# Unlike 'clusterboot up', it repairs nothing and cannot resume after an interruption.
set -eu"""
    if passwords:
        yield "\n".join(assignment for _, assignment in passwords.values())
    definitions = [
        _node_function(node, function_by_node[node.name], topology.tls, passwords) for node in topology.nodes
    ]
    yield "\n".join((_NODES_COMMENT, *definitions))
    yield _name_function(function_by_node)
    default_timeout = max(60, len(all_nodes))
    # The shell function `deadline` contains "TIMEOUT:-TIMEOUT". The second TIMEOUT stands for the default.
    yield _COMMON_FUNCTIONS.replace("TIMEOUT:-TIMEOUT", f"TIMEOUT:-{default_timeout}")
    if not all(is_ip_address(step.host) for step in plan.meets):
        yield _RESOLVE_FUNCTION
    if has_slots:
        yield _SLOTS_FUNCTION
    if replicas:
        yield _REPLICAS_FUNCTIONS
    yield "\n".join(_checks(plan, function_by_node))
    for kind, heading in _HEADINGS.items():
        commands = [_step_command(step, function_by_node) for step in plan.steps if step.kind == kind]
        if not commands:
            continue
        yield "\n".join((f"# {heading}", *commands))
        if kind == "meet":
            yield _wait_for_mesh(all_nodes)
    if has_slots:
        yield _wait_until_ready(all_nodes, replicas)
    outcome = f"{cluster_size}: Ready" if has_slots else f"{cluster_size}: a full mesh"
    yield f"echo {quote(outcome)}"


def _checks(plan: Plan, function_by_node: dict[str, str]) -> Iterator[str]:
    yield "# Change nothing until every node has answered, is fresh, and allows the commands for its steps."
    body = '    fresh "$node"\n    needs "$node" CLUSTER NODES'
    yield _for_each_node(list(function_by_node.values()), body)
    for kind, lines in _PERMISSION_TESTS.items():
        nodes = dict.fromkeys(function_by_node[step.node] for step in plan.steps if step.kind == kind)
        if nodes:
            yield _for_each_node(list(nodes), "\n".join(f"    {line}" for line in lines))


def _name_function(function_by_node: dict[str, str]) -> str:
    """Return the shell function `name`. Given the function of a node, it prints the name of that node."""
    lines = ["name() { # NODE: its name in the topology", '    case "$1" in']
    for name, function in function_by_node.items():
        lines.append(f"    {function}) printf %s {quote(_comment_text(name))} ;;")
    lines += ["    esac", "}"]
    return "\n".join(lines)


def _wait_for_mesh(all_nodes: Sequence[str]) -> str:
    total = len(all_nodes)
    sees_all = f'seen=$(sees "$node"); [ "$seen" -eq {total} ]'
    reason = f'$(name "$node") sees $seen of {total} nodes; '
    reason += "can the nodes reach each other's bus ports?"
    comment = "# Gossip does the rest. Wait until every node sees every other node."
    loop = _wait_loop(all_nodes, condition=sees_all, reason=reason)
    return f"{comment}\ndeadline\n{loop}"


def _wait_until_ready(all_nodes: Sequence[str], replicas: Sequence[str]) -> str:
    serves = '"$node" CLUSTER INFO 2>/dev/null | grep -q "^cluster_state:ok"'
    waits = [_wait_loop(all_nodes, serves, reason='$(name "$node") still reports cluster_state:fail')]
    if replicas:
        knows = f'known=$(replicas "$node"); [ "$known" -eq {len(replicas)} ]'
        reason = f'$(name "$node") knows $known of {len(replicas)} replicas'
        waits.append(_wait_loop(all_nodes, knows, reason))
        in_sync = '"$node" INFO replication 2>/dev/null | grep -q "^master_link_status:up"'
        waits.append(_wait_loop(replicas, in_sync, reason='$(name "$node") is not in sync with its primary'))
    also = " and knows every replica" if replicas else ""
    return "\n".join((f"# Wait until every node serves clients{also}.", "deadline", *waits))


def _step_command(step: Step, function_by_node: dict[str, str]) -> str:
    node = function_by_node[step.node]
    match step:
        case SetEpoch():
            return f"must {node} CLUSTER SET-CONFIG-EPOCH {step.epoch:d}"
        case AddSlots():
            ranges = [f"{low:d} {high:d}" for low, high in step.slots.ranges]
            return f"add_slots {node} {' '.join(ranges)}"
        case Meet():
            bus = "" if step.bus_port is None else f" {step.bus_port:d}"
            if is_ip_address(step.host):
                return f"must {node} CLUSTER MEET {quote(step.host)} {step.port:d}{bus}"
            # Resolve the host in an assignment, so that a failure stops the script. `set -e` would ignore a
            # failure inside a command's arguments.
            resolve = f"ip=$(resolve {quote(step.host)})"
            return f'{resolve}\nmust {node} CLUSTER MEET "$ip" {step.port:d}{bus}'
        case Replicate():
            return f'must {node} CLUSTER REPLICATE "$(node_id {function_by_node[step.primary]})"'
        case _:
            raise AssertionError(f"fresh nodes need no {step.kind}")


def _node_function(node: Node, function: str, tls: Tls | None, passwords: Passwords) -> str:
    """Return a shell function that sends its arguments to one node as a command."""
    auth = node.auth or Auth()
    password_source = auth._replace(username=None)
    environment = ""
    if password_source in passwords:
        reference, _ = passwords[password_source]
        environment = f'REDISCLI_AUTH="{reference}" '
    options = cli_options({"-h": node.host, "-p": node.port, "--user": auth.username}, tls)
    client = '"${REDIS_CLI:-redis-cli}"'
    body = f'{environment}{client} {options} "$@" </dev/null;'
    line = f"{function}() {{ {body} }}"
    name = _comment_text(node.name)
    return line if name == node.address else f"{line} # {name}"


def connect_command(program: str, node: Node, tls: Tls | None, *, password: bool) -> str:
    """Return the command that connects a user to the cluster. With `password`, it prompts for one."""
    user = node.auth.username if node.auth and password else None
    host = None if node.host == "127.0.0.1" else node.host  # redis-cli's default host needs no -h
    options: dict[str, object] = {"-h": host, "-p": node.port, "--user": user}
    if password:
        options["--askpass"] = ""  # it takes no value
    return f"{program} -c {cli_options(options, tls)}"


def _password_variables(topology: Topology) -> Passwords:
    """Return a shell variable for each distinct password source in the topology."""
    passwords: Passwords = {}
    unreadable_count = 0  # passwords that the script cannot read; the user must set a variable for each
    for node in topology.nodes:
        if node.auth is None:
            continue
        source = node.auth._replace(username=None)
        has_password = source != Auth()
        if not has_password or source in passwords:
            continue
        # The node's name goes into the message of "${NAME:?…}", so replace anything that could be a quote,
        # brace or expansion.
        node_name = re.sub(r"[^A-Za-z0-9_.:,\[\] -]", "?", _comment_text(node.name))
        description = f"the password of {node_name}"
        comment = ""
        if source.password_file is not None:
            expression = f"$(cat <{quote(str(source.password_file))})"
        elif source.password_env is not None and _VARIABLE_NAME.fullmatch(source.password_env):
            expression = _required_variable(source.password_env, error=f"must hold {description}")
        else:
            unreadable_count += 1
            variable = "REDISCLI_AUTH" if unreadable_count == 1 else f"REDISCLI_AUTH_{unreadable_count}"
            if source.password_env is None:
                comment = "# This password is in plain text in the topology, so it is omitted here.\n"
            else:
                invalid_name = _comment_text(source.password_env)
                comment = f"# A shell cannot read the variable {invalid_name} that the topology names.\n"
            expression = _required_variable(variable, error=f"set it to {description}")
        shell_name = f"password_{len(passwords) + 1}"
        reference = f"${shell_name}"
        assignment = f"{comment}{shell_name}={expression}"
        passwords[source] = (reference, assignment)
    return passwords


def _required_variable(name: str, error: str) -> str:
    """Return the shell's "${NAME:?error}", which stops the script if the variable is unset or empty."""
    return '"${' + name + ":?" + error + '}"'


def _wait_loop(nodes: Sequence[str], condition: str, reason: str) -> str:
    return _for_each_node(nodes, f'    until {condition}; do\n        pause "{reason}"\n    done')


def _for_each_node(nodes: Sequence[str], body: str) -> str:
    lines = wrap(" ".join(nodes), width=90, break_long_words=False)
    node_list = " \\\n    ".join(lines)
    return f"for node in {node_list}; do\n{body}\ndone"


def _comment_text(text: str) -> str:
    """Return topology text that is safe in a comment or a message: printable ASCII on one line."""
    return sanitize(text).encode("ascii", "backslashreplace").decode("ascii")
