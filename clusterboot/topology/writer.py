"""Generate new topology files: a starter file, or a file that describes a running cluster.

The lines are built by hand, because PyYAML cannot write comments. Nothing is validated here, only in `load`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import NO_SLOTS
from clusterboot.topology.document import EMPTY, INVALID, plain_value
from clusterboot.topology.model import Auth, Node, Tls, Topology

_KEYS_TIP = "For all keys, run 'clusterboot schema'. For editor validation, see 'clusterboot schema --help'."
_PRIMARIES_COMMENT = "# primaries: {}  # if set, --rebalance changes the number of primaries to match"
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
    """Return a file with `entries` (addresses and ranges) as its nodes, and common keys commented out.

    Every comment line after `version` can be uncommented. One of them adds a node at `spare`.
    """
    lines = [f"# {_KEYS_TIP}", "version: 1", "nodes:", *(f"  - {format_value(entry)}" for entry in entries)]
    if spare is not None:
        node = format_mapping({"host": spare.host, "port": spare.port, "zone": "eu-1a"})
        lines.append(f"  # - {node}  # replicas avoid their primary's zone")
    lines.append(f"replicas: {replicas}  # per primary")
    if primaries:
        lines.append(_PRIMARIES_COMMENT.format(primaries))
    if auth is None:
        lines.append("# auth: {password_env: REDIS_PASSWORD}  # the variable that holds the password")
    if tls is None:
        lines.append("# tls: {ca: ca.pem}  # or 'tls: true' for a public CA")
    return "\n".join((*lines, *_auth_and_tls_lines(auth, tls), ""))


def live_cluster_yaml(
    topology: Topology, source: str, auth: Auth | None = None, tls: Tls | None = None
) -> str:
    """Return the file that describes a running cluster. `source` is the node that it was read from.

    `goal.describe` builds `topology`. The members under `retire` are commented out, because they may come
    back.
    """
    lines = [f"# Generated from the running cluster at {source}.", f"# {_KEYS_TIP}", "version: 1", "nodes:"]
    lines += [f"  - {format_mapping(_node_fields(node))}" for node in topology.nodes]
    if topology.retire:
        lines.append("# Members without their own address. Uncomment any that are permanently lost:")
        lines += ["# retire:", *(f"#   - {format_mapping({'id': entry.id})}" for entry in topology.retire)]
    if any(node.slots for node in topology.nodes):
        lines.append("# 'slots' is the current distribution. Without it, --rebalance spreads slots evenly.")
    if topology.replicas:
        lines.append(f"replicas: {topology.replicas}  # per primary; applies to nodes that you add")
    if topology.slots == "none":
        lines.append("slots: none")
    elif primaries := sum(node.role != "replica" and node.slots != NO_SLOTS for node in topology.nodes):
        lines.append(_PRIMARIES_COMMENT.format(primaries))
    return "\n".join((*lines, *_auth_and_tls_lines(auth, tls), ""))


def throwaway_yaml(topology: Topology, auth: Auth | None) -> str:
    """Return the file of a throwaway cluster, whose nodes have explicit roles and slots and share `auth`."""
    nodes = (f"  - {format_mapping(_node_fields(node._replace(auth=None)))}" for node in topology.nodes)
    lines = ["version: 1", "nodes:", *nodes, *(["slots: none"] if topology.slots == "none" else [])]
    return "\n".join((*lines, *_auth_and_tls_lines(auth, topology.tls), ""))


def _auth_and_tls_lines(auth: Auth | None, tls: Tls | None) -> Iterator[str]:
    if auth is not None:
        yield f"auth: {format_mapping(_auth_fields(auth))}"
    if tls is not None:
        given = {key: value for key, value in tls._asdict().items() if value != getattr(Tls(), key)}
        yield f"tls: {format_mapping(given) if given else 'true'}"


def _auth_fields(auth: Auth) -> dict[str, object]:
    return {key: getattr(auth, key) for key in ("username", "password_env", "password_file")}


def _node_fields(node: Node) -> dict[str, object]:
    announce = node.announce
    return {
        "name": None if node.name == node.address else node.name,
        **{key: getattr(node, key) for key in ("host", "port", "bus_port", "zone", "replica_of")},
        "role": None if node.replica_of else node.role,
        "slots": None if node.slots is None else str(node.slots) or "none",
        "announce": announce and {key: getattr(announce, key) for key in ("host", "port", "bus_port")},
        "auth": node.auth and _auth_fields(node.auth),
    }


def format_mapping(values: Mapping[str, object]) -> str:
    """Return a mapping as one line of YAML, omitting keys whose value is None."""
    pairs = (f"{key}: {format_value(value)}" for key, value in values.items() if value is not None)
    return f"{{{', '.join(pairs)}}}"


def format_value(value: object) -> str:
    """Return a value as one line of YAML. A missing or invalid value becomes null."""
    if isinstance(value, Mapping):
        return format_mapping(value)
    if isinstance(value, list):
        return f"[{', '.join(map(format_value, value))}]"
    if value in (EMPTY, INVALID):
        return "null"
    text = str(value).lower() if isinstance(value, bool) else str(value)
    if isinstance(value, int | float) or (_NEEDS_NO_QUOTES.fullmatch(text) and plain_value(text) == text):
        return text
    return _NEEDS_ESCAPE.sub(lambda char: f"\\u{ord(char[0]):04x}", json.dumps(text, ensure_ascii=False))
