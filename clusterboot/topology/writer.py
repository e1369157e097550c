"""Generate new topology files: a starter file, or a file that describes a running cluster.

The lines are built by hand, because PyYAML cannot write comments. This module validates nothing. `load` does
that when it reads the file.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import NO_SLOTS
from clusterboot.topology.model import Auth, Node, Tls, Topology, implied_shard_count
from clusterboot.topology.scalars import EMPTY, INVALID, plain_value

_KEYS_TIP = "For all keys, run 'clusterboot schema'. For editor validation, see 'clusterboot schema --help'."
_PRIMARIES_COMMENT = "# primaries: {count}  # if set, --rebalance changes the number of primaries to match"
# Text that needs no quotes, even inside { }.
_NEEDS_NO_QUOTES = re.compile(r"[A-Za-z0-9_./][A-Za-z0-9_./@-]*(:[A-Za-z0-9@-]+)?")
# JSON is valid YAML except for these characters, which YAML rejects or treats as line breaks.
_NEEDS_ESCAPE = re.compile("[\x7f-\x9f\u2028\u2029\ufeff]")


def starter_yaml(
    entries: Sequence[str],
    auth: Auth | None = None,
    tls: Tls | None = None,
    replicas: int = 0,
    spare: Endpoint | None = None,
    primaries: int = 0,
) -> str:
    """Return a starter file whose nodes are `entries` (addresses and ranges).

    The file shows common keys as comments. The user can uncomment any comment line after `version`. If
    `spare` is given, one such line adds a node at that address. If `primaries` is not 0, another line sets
    the number of primaries.
    """
    lines = [f"# {_KEYS_TIP}", "version: 1", "nodes:"]
    lines += [f"  - {format_value(entry)}" for entry in entries]
    if spare is not None:
        spare_entry = format_mapping({"host": spare.host, "port": spare.port, "zone": "eu-1a"})
        lines.append(f"  # - {spare_entry}  # each shard is spread over the zones")
    lines.append(f"replicas: {replicas}  # per primary")
    if primaries:
        lines.append(_PRIMARIES_COMMENT.format(count=primaries))
    if auth is None:
        lines.append("# auth: {password_env: REDIS_PASSWORD}  # the variable that holds the password")
    if tls is None:
        lines.append("# tls: {ca: ca.pem}  # or 'tls: true' for a public CA")
    lines += _auth_and_tls_lines(auth, tls)
    return "\n".join(lines) + "\n"


def live_cluster_yaml(
    topology: Topology, source: str, auth: Auth | None = None, tls: Tls | None = None
) -> str:
    """Return the file that describes a running cluster.

    `topology` comes from `goal.describe`. `source` is the node from which the cluster's state was read. The
    members under `retire` are commented out, because they may come back. `auth` is written once, for all
    nodes that have no other login.
    """
    lines = [f"# Generated from the running cluster at {source}.", f"# {_KEYS_TIP}", "version: 1", "nodes:"]
    lines += _node_lines(topology, auth)
    if topology.retire:
        lines.append("# Members without their own address. Uncomment any that are permanently lost:")
        lines.append("# retire:")
        for entry in topology.retire:
            member = format_mapping({"id": entry.id})
            lines.append(f"#   - {member}")
    if topology.named_shards:
        lines.append("# Nodes with the same 'shard' stay together, and any of them may be the primary.")
    if any(node.slots for node in topology.nodes):
        lines.append("# 'slots' is the current distribution. Without it, --rebalance spreads slots evenly.")
    if any(node.slots == NO_SLOTS for node in topology.nodes):
        lines.append("# 'slots: none' keeps a primary empty.")
        lines.append(f"# To give it its share, {edit_for_a_share(topology)}, then run 'up --rebalance'.")
    if topology.replicas:
        lines.append(f"replicas: {topology.replicas}  # per primary; applies to nodes that you add")
    if topology.slots == "none":
        lines.append("slots: none")
    elif primary_count := _count_primaries(topology):
        lines.append(_PRIMARIES_COMMENT.format(count=primary_count))
    lines += _auth_and_tls_lines(auth, tls)
    return "\n".join(lines) + "\n"


def edit_for_a_share(topology: Topology) -> str:
    """Return how to edit the file of a running cluster, so that its empty primaries get slots."""
    if any(node.slots for node in topology.nodes):  # these nodes claim all slots between them
        return "delete 'slots' from every node, which evens out all shards"
    return "delete 'slots: none' from every node"


def _node_lines(topology: Topology, default_auth: Auth | None) -> Iterator[str]:
    """Yield a line for each node. Each line of a shard has its slots, so that any line can be deleted."""
    for node in topology.nodes:
        fields = _node_fields(node)
        if node.auth == default_auth:
            del fields["auth"]
        yield f"  - {format_mapping(fields)}"


def _count_primaries(topology: Topology) -> int:
    """Count the primaries that own slots. A node whose `slots` is None gets its slots automatically."""
    shard_names = [node.shard for node in topology.nodes if node.slots != NO_SLOTS]
    return implied_shard_count(shard_names, topology.replicas)


def throwaway_yaml(topology: Topology, auth: Auth | None) -> str:
    """Return the file of a throwaway cluster. Its nodes have explicit roles and slots, and all use `auth`."""
    lines = ["version: 1", "nodes:"]
    for node in topology.nodes:
        fields = _node_fields(node._replace(auth=None))  # `auth` is written once, for all nodes
        lines.append(f"  - {format_mapping(fields)}")
    if topology.slots == "none":
        lines.append("slots: none")
    lines += _auth_and_tls_lines(auth, topology.tls)
    return "\n".join(lines) + "\n"


def _auth_and_tls_lines(auth: Auth | None, tls: Tls | None) -> Iterator[str]:
    if auth is not None:
        yield f"auth: {format_mapping(_auth_fields(auth))}"
    if tls is not None:
        defaults = Tls()._asdict()
        given = {key: value for key, value in tls._asdict().items() if value != defaults[key]}
        if given:
            yield f"tls: {format_mapping(given)}"
        else:
            yield "tls: true"


def _auth_fields(auth: Auth) -> dict[str, object]:
    return {key: getattr(auth, key) for key in ("username", "password_env", "password_file")}


def _node_fields(node: Node) -> dict[str, object]:
    slots = None  # `format_mapping` omits keys whose value is None
    if node.slots is not None:
        slots = str(node.slots) if node.slots else "none"  # "none" means that the node has no slots
    announce = None
    if node.announce:
        announce = {
            "host": node.announce.host,
            "port": node.announce.port,
            "bus_port": node.announce.bus_port,
        }
    return {
        "name": None if node.name == node.address else node.name,
        "host": node.host,
        "port": node.port,
        "bus_port": node.bus_port,
        "zone": node.zone,
        "shard": node.shard,
        "replica_of": node.replica_of,
        "role": None if node.replica_of else node.role,  # replica_of implies the role
        "slots": slots,
        "announce": announce,
        "auth": _auth_fields(node.auth) if node.auth else None,
    }


def format_mapping(values: Mapping[str, object]) -> str:
    """Return a mapping as one line of YAML, omitting keys whose value is None."""
    pairs = (f"{key}: {format_value(value)}" for key, value in values.items() if value is not None)
    return "{" + ", ".join(pairs) + "}"


def format_value(value: object) -> str:
    """Return a value as one line of YAML. A missing or invalid value becomes null."""
    if isinstance(value, Mapping):
        return format_mapping(value)
    if isinstance(value, list):
        return "[" + ", ".join(map(format_value, value)) + "]"
    if value in (EMPTY, INVALID):
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    text = str(value)
    if isinstance(value, int | float):
        return text
    # Text such as "no" or "7" gets quotes too, or editors and other tools would not read it as text.
    if _NEEDS_NO_QUOTES.fullmatch(text) and plain_value(text) == text:
        return text
    quoted = json.dumps(text, ensure_ascii=False)
    return _NEEDS_ESCAPE.sub(_unicode_escape, quoted)


def _unicode_escape(match: re.Match[str]) -> str:
    code_point = ord(match.group())
    return f"\\u{code_point:04x}"
