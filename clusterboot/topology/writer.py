"""The text of new topology files: one to start with, and one that describes a running cluster.

The lines are written here, since yaml writes no comments. What they say is checked by `load`, not here.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence

from clusterboot.addresses import Endpoint
from clusterboot.slots import NONE
from clusterboot.topology.document import BROKEN, EMPTY, plain_value
from clusterboot.topology.model import Auth, Node, Tls, Topology

_KEYS = "All keys: clusterboot schema. To check this file in an editor: clusterboot schema --help"
# Text that needs no quotes, also within { }.
_PLAIN = re.compile(r"[A-Za-z0-9_./][A-Za-z0-9_./@-]*(:[A-Za-z0-9@-]+)?")
# JSON is YAML but for these, which YAML takes for line breaks or refuses.
_UNSAFE = re.compile("[\x7f-\x9f\u2028\u2029\ufeff]")


def starter(
    entries: Sequence[str],
    auth: Auth | None = None,
    tls: Tls | None = None,
    replicas: int = 0,
    spare: Endpoint | None = None,
    primaries: int = 0,
) -> str:
    """Return a file with `entries` (addresses and ranges) as nodes, and what is often needed as comments.

    Each comment after `version` is a line that may be uncommented; one of them adds a node at `spare`.
    """
    lines = [f"# {_KEYS}", "version: 1", "nodes:", *(f"  - {scalar(entry)}" for entry in entries)]
    if spare is not None:
        node = flow({"host": spare.host, "port": spare.port, "zone": "eu-1a"})
        lines.append(f"  # - {node}  # a replica goes to another zone than its primary")
    lines.append(f"replicas: {replicas}  # per primary")
    lines += _primaries(primaries)
    if auth is None:
        lines.append("# auth: {password_env: REDIS_PASSWORD}  # the variable that holds the password")
    if tls is None:
        lines.append("# tls: {ca: ca.pem}  # or 'tls: true' for a public CA")
    return "\n".join((*lines, *_access(auth, tls), ""))


def described(topology: Topology, source: str, auth: Auth | None = None, tls: Tls | None = None) -> str:
    """Return the file for `topology`, as `goal.describe` makes it, of the cluster of the node `source`.

    What it has under `retire` is only a comment: it may come back.
    """
    lines = [f"# The running cluster of {source}.", f"# {_KEYS}", "version: 1", "nodes:"]
    lines += [f"  - {flow(_keys(node))}" for node in topology.nodes]
    if topology.retire:
        lines += ["# Listed without an address of their own. Uncomment what is gone for good:", "# retire:"]
        lines += [f"#   - {flow({'id': entry.id})}" for entry in topology.retire]
    if any(node.slots for node in topology.nodes):
        lines.append("# 'slots' are as they lie now. Without them --rebalance moves slots to even shares.")
    if topology.replicas:
        lines.append(f"replicas: {topology.replicas}  # per primary, for nodes that are added")
    if topology.slots == "none":
        lines.append("slots: none")
    else:
        lines += _primaries(sum(node.role != "replica" and node.slots != NONE for node in topology.nodes))
    return "\n".join((*lines, *_access(auth, tls), ""))


def _primaries(number: int) -> list[str]:
    return (
        [f"# primaries: {number}  # with this key, --rebalance changes the number of primaries"]
        if number
        else []
    )


def _access(auth: Auth | None, tls: Tls | None) -> Iterator[str]:
    if auth is not None:
        yield f"auth: {flow(_login(auth))}"
    if tls is not None:
        given = {key: value for key, value in tls._asdict().items() if value != getattr(Tls(), key)}
        yield f"tls: {flow(given) if given else 'true'}"


def _login(auth: Auth) -> dict[str, object]:
    return {key: getattr(auth, key) for key in ("username", "password_env", "password_file")}


def _keys(node: Node) -> dict[str, object]:
    announce = node.announce
    return {
        "name": None if node.name == node.address else node.name,
        **{key: getattr(node, key) for key in ("host", "port", "bus_port", "zone", "replica_of")},
        "role": None if node.replica_of else node.role,
        "slots": None if node.slots is None else str(node.slots) or "none",
        "announce": announce and {key: getattr(announce, key) for key in ("host", "port", "bus_port")},
        "auth": node.auth and _login(node.auth),
    }


def flow(values: Mapping[str, object]) -> str:
    """Return a mapping on one line, without the keys that are None."""
    return f"{{{', '.join(f'{key}: {scalar(value)}' for key, value in values.items() if value is not None)}}}"


def scalar(value: object) -> str:
    """Return a value as text on one line; a missing or refused one is null."""
    if isinstance(value, Mapping):
        return flow(value)
    if isinstance(value, list):
        return f"[{', '.join(map(scalar, value))}]"
    if value in (EMPTY, BROKEN):
        return "null"
    text = str(value).lower() if isinstance(value, bool) else str(value)
    if isinstance(value, int | float) or (_PLAIN.fullmatch(text) and plain_value(text) == text):
        return text
    return _UNSAFE.sub(lambda char: f"\\u{ord(char[0]):04x}", json.dumps(text, ensure_ascii=False))
