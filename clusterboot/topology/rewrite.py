"""Translate nodes from other tools' formats into topology syntax, for use in hints only.

None of these formats is accepted as input, because we would have to keep supporting each of them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from clusterboot.topology.address import MAX_LENGTH, AddressError, parse
from clusterboot.topology.document import read_yaml
from clusterboot.topology.excerpts import Span, is_showable
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.keys import SECTIONS
from clusterboot.topology.reader import KeyPath, read_values, typed_value
from clusterboot.topology.scalars import EMPTY, plain_value
from clusterboot.topology.writer import format_mapping, format_value

_MAX_LINES = 100
_NODE_KEYS = SECTIONS["nodes"].keys
# For each of our node keys, the names that other tools use.
_FOREIGN_KEYS = {
    "host": "hosts hostname ip address addr url node server servers endpoint ansible_host",
    "port": "ports tls-port tls_port",
    "bus_port": "cport cluster-port cluster_port",
    "zone": "az availability_zone rack region datacenter",
    "role": "type kind",
    "replica_of": "replicaof slaveof slave_of master master_host primary",
}
# The same table, reversed.
_KEY_BY_FOREIGN_KEY: dict[str, str] = {}
for _key, _foreign_keys in _FOREIGN_KEYS.items():
    for _foreign_key in _foreign_keys.split():
        _KEY_BY_FOREIGN_KEY[_foreign_key] = _key
_ROLES = {
    "primary": "primary",
    "primaries": "primary",
    "master": "primary",
    "masters": "primary",
    "replica": "replica",
    "replicas": "replica",
    "slave": "replica",
    "slaves": "replica",
}

_OPEN_BRACKET = r"[\[{(]"
_RANGE_SEPARATOR = r"(?:-|:|\.{2,3})"
_CLOSE_BRACKET = r"[\])}]"
# Patterns in other tools' addresses, and our equivalents. The order matters.
_ADDRESS_REWRITES = (
    (r"^\w+://|/\d*$", ""),  # the scheme and the database of a URL
    # Ansible uses redis[01:06]. Other tools use redis-[1-6] or redis-{1-6}.
    (rf"{_OPEN_BRACKET}(\d+){_RANGE_SEPARATOR}(\d+){_CLOSE_BRACKET}", r"{\1..\2}"),
    (r"(?<![\d{])(\d+)\.\.(\d+)(?=[\w.-]*:)", r"{\1..\2}"),  # redis-1..6:6379
    (r"^((?:\d+\.){3})(\d+)-(?:[\d.]+\.)?(\d+)(?=:)", r"\1{\2..\3}"),  # 10.0.0.1-6:6379
    (r":(\d*)\{(\d+)\.\.(\d+)\}$", r":\1\2-\1\3"),  # h:700{1..6}
    (r":(\d+)\.{2,3}(\d+)$", r":\1-\2"),  # h:7001..7006
    # Ranges with an abbreviated end, such as 7001-6 and 7001-12.
    (r":(\d+)(\d)-(\d)$", r":\1\2-\1\3"),
    (r":(\d+)(\d\d)-(\d\d)$", r":\1\2-\1\3"),
    (r"^([\da-fA-F]*:[\da-fA-F:]*:[\da-fA-F]*):(\d+)$", r"[\1]:\2"),  # IPv6 without brackets
)
# redis-{1,2,3}:6379 and 10.0.0.1:{7001,7002}
_BRACED_LIST = (
    r"(?<![^\s,])([^\s,]*)"  # redis-
    rf"{_OPEN_BRACKET}([\w.-]+(?:, ?[\w.-]+)+){_CLOSE_BRACKET}"  # {1,2,3}
    r"(\S*)"  # :6379
)
# 7001-7006, 700{1..6} and 7001,7002
_ONLY_PORTS = (
    r"(?=\D?\d{3})"  # it starts with at least three digits
    rf"(?:\d*{_OPEN_BRACKET})?\d+"  # 7001, or 700{1
    r"(?:(?:-|:|\.\.)\d+|(?:, ?\d+)+)"  # the end of a range, or the rest of a list
    rf"{_CLOSE_BRACKET}?"
)
# redis-{1..6} and redis[01:06].example.com
_ONLY_HOSTS = rf"[\w.-]+{_OPEN_BRACKET}[\d.:,-]+{_CLOSE_BRACKET}[\w.-]*"

Entry = tuple[str, dict[str, Any]]
"""A node's address, which may be a range, and the node's other keys with their values."""


def rewrite_hint(path: KeyPath, values: Any, span: Span) -> str | None:
    """Return a hint that shows a node, the node list or the whole file in our syntax.

    `path` leads to the part to translate. `values` and `span` are those of the whole file. Returns None if it
    is unclear what the user meant.
    """
    is_key_missing = bool(path) and path[0] not in values
    if is_key_missing:
        value = _other_lists(values)
    else:
        value = values
        for step in path:
            value = value[step]
        is_top_level_key = len(path) == 1
        if is_top_level_key and isinstance(value, list):
            return None  # the list was rejected for being empty or too long, so there is nothing to translate
    nodes, assumption = rewrite_nodes(value)
    if not nodes:
        return None
    is_whole_file_or_list = len(path) < 2
    if is_whole_file_or_list:
        head = f"use this instead:\n{path[0]}:" if path else "use this instead:\nversion: 1\nnodes:"
        return assumption + head + "".join(f"\n  - {node}" for node in nodes)
    # For a mapping, say that the hint replaces the whole entry, because the problem points at only one value.
    head = "replace the whole entry with:" if isinstance(value, dict) else "use this instead:"
    list_span = span.at(*path[:-1])
    is_in_brackets = list_span.source == "["
    if is_in_brackets or len(nodes) == 1:
        return f"{assumption}{head} {', '.join(nodes)}"
    return assumption + head + "".join(f"\n- {node}" for node in nodes)


def _other_lists(values: Mapping[str, Any]) -> Any:
    """Return the top-level lists that may contain nodes, such as a list under 'servers'.

    If all of their keys are roles, return a mapping from those keys to the lists. Otherwise drop the keys.
    """
    lists = {key: nodes for key, nodes in values.items() if isinstance(nodes, list)}
    lists.pop("retire", None)  # these members are not nodes
    is_by_role = all(key in _ROLES for key in lists)
    return lists if is_by_role else list(lists.values())


def rewrite_nodes(value: Any) -> tuple[list[str], str]:
    """Return valid entries for the nodes that `value` was meant to describe, and the assumption made.

    The list of entries is empty if it is unclear what was meant. The assumption is empty unless `value` is a
    range that lacks its host or its port. It is then the start of a hint, such as "if the port is 6379, ".
    """
    if isinstance(value, list) and len(value) == 1:
        value = value[0]  # YAML reads [7001:7006] as a list
    if _has_only_keys(value):
        value = ",".join(value)  # YAML reads {7001..7006} and {7001,7002} as mappings
    if isinstance(value, str) and len(value) <= MAX_LENGTH:
        if re.fullmatch(_ONLY_PORTS, value):
            # Pass the ports as a list, so that `_short_form` turns 7001:7006 into the range 7001-7006.
            address = _short_form("127.0.0.1", port=[value])
            return _valid_nodes(address), "if these are ports on this machine, "
        if re.fullmatch(_ONLY_HOSTS, value):
            return _valid_nodes(f"{value}:6379"), "if the port is 6379, "
    return _valid_nodes(value), ""


def _has_only_keys(value: Any) -> bool:
    """Return whether `value` is a mapping that has keys, but no values."""
    if not isinstance(value, dict) or not value:
        return False
    return all(item is EMPTY for item in value.values())


def _valid_nodes(value: Any) -> list[str]:
    """Return the text of each node in `value`, or an empty list if they are unclear, invalid or too many."""
    try:
        # Take one more than the limit, to see whether there are too many.
        nodes = list(islice(_format_nodes(value), _MAX_LINES + 1))
    except AddressError:
        return []
    if not nodes or len(nodes) > _MAX_LINES:
        return []
    return nodes if _is_node_list(", ".join(nodes)) else []


def _is_node_list(entries: str) -> bool:
    """Return whether `entries`, placed between brackets, is a structurally valid node list."""
    problems = Problems(file="")
    values, span = read_yaml(f"version: 1\nnodes: [{entries}]", problems)
    _, violations = read_values(values, span)
    return not problems and not violations


def _format_nodes(value: Any) -> Iterator[str]:
    """Yield the text of each node that `value` was meant to describe. Raises AddressError if unclear."""
    for address, keys in _nodes_in(value):
        if not keys:
            yield format_value(address)
            continue
        pattern = parse(address)
        if any(key not in _NODE_KEYS for key in keys):
            raise AddressError
        if "name" in keys and pattern.count > 1:
            raise AddressError  # several nodes cannot share a name
        for host, port, bus_port in pattern.addresses():
            # "name" is listed first so that a name from `keys` is printed first. `format_mapping` omits any
            # field that is still None.
            fields = {"name": None, "host": host, "port": port, "bus_port": bus_port, **keys}
            text = format_mapping(fields)
            if "auth" in keys or not is_showable(text):
                raise AddressError  # the hint could reveal a password or contain control characters
            yield text


def translate_node_key(key: str, value: Any) -> tuple[str, Any]:
    """Translate a node's key and value into topology syntax. Unknown keys are returned unchanged."""
    role = _ROLES.get(key.lower())
    switch = plain_value(str(value))
    if role and isinstance(switch, bool):
        # As in 'master: true' or 'slave: false'.
        is_primary = switch if role == "primary" else not switch
        meant_role = "primary" if is_primary else "replica"
        return "role", meant_role
    key = _KEY_BY_FOREIGN_KEY.get(key.lower(), key)
    if key == "role":
        return key, _ROLES.get(str(value).lower(), value)
    if key == "replica_of":
        address = re.fullmatch(r"(\S+) +(\d+)", str(value))  # as in redis.conf
        if address:
            host, port = address.groups()
            return key, f"{host}:{port}"
    if key == "announce" and isinstance(value, dict):  # its keys have the same types as those of a node
        return key, {name: translate_node_key(name, item)[1] for name, item in value.items()}
    if key in _NODE_KEYS and isinstance(value, str):  # so that the hint shows a number without quotes
        return key, typed_value(_NODE_KEYS[key].spec, value, unquoted=True)
    return key, value


def _nodes_in(value: Any) -> Iterator[Entry]:
    if isinstance(value, list):
        for entry in value:
            yield from _nodes_in(entry)
    elif isinstance(value, dict):
        yield from _nodes_in_mapping(value)
    else:
        for address in _addresses_in(str(value)):
            yield address, {}


def _nodes_in_mapping(as_written: Mapping[str, Any]) -> Iterator[Entry]:
    """Yield the nodes in a mapping. It describes one node or one shard, or has a key for each node."""
    translated = dict(translate_node_key(key, value) for key, value in as_written.items())
    has_synonyms = len(translated) < len(as_written)  # two keys mean the same, such as 'hostname' and 'ip'
    if has_synonyms:
        raise AddressError
    if "host" in translated:
        yield from _nodes_with_host(translated)
    elif all(key in _ROLES for key in as_written):
        yield from _nodes_by_role(as_written)
    else:
        yield from _nodes_by_key(translated)


def _nodes_with_host(keys: dict[str, Any]) -> Iterator[Entry]:
    """Yield the nodes of a mapping with 'host', which may be a list of hosts."""
    given = keys["host"]
    hosts = given if isinstance(given, list) else [given]
    port = keys.get("port", "")
    other_keys = {key: value for key, value in keys.items() if key not in ("host", "port")}
    addresses: list[str] = []
    for host in hosts:
        addresses += _addresses_in(_short_form(str(host), port))
    if "name" in keys and len(addresses) > 1:
        raise AddressError  # several nodes cannot share a name
    for address in addresses:
        yield address, other_keys


def _nodes_by_role(values: Mapping[str, Any]) -> Iterator[Entry]:
    """Yield the nodes of a mapping such as {master: …, slaves: […]}."""
    nodes = []
    for role_name, listed in values.items():
        for address, keys in _nodes_in(listed):
            nodes.append((_ROLES[role_name], address, keys))
    primaries = [address for role, address, _ in nodes if role == "primary"]
    for role, address, keys in nodes:
        if role == "replica" and len(primaries) == 1:
            yield address, {"replica_of": primaries[0], **keys}
        else:
            yield address, {"role": role, **keys}


def _nodes_by_key(keys: dict[str, Any]) -> Iterator[Entry]:
    """Yield the nodes of a mapping whose keys are names or addresses."""
    node_keys = {key: value for key, value in keys.items() if key in _NODE_KEYS}
    others = [key for key in keys if key not in _NODE_KEYS]
    is_one_address = len(others) == 1 and re.search("[.:]", others[0])
    if node_keys and not is_one_address:
        raise AddressError  # keys such as 'zone' need exactly one address key that they can apply to
    for key in others:
        yield from _nodes_in_item(key, keys[key], node_keys)


def _nodes_in_item(key: str, value: Any, node_keys: dict[str, Any]) -> Iterator[Entry]:
    """Yield the nodes of `key: value`, where the key is an address, a host or a name.

    `node_keys` are the keys next to this item, such as 'zone'. They apply to all of its nodes.
    """
    if isinstance(value, dict):
        inner_keys = dict(translate_node_key(name, value="") for name in value)  # only the keys matter
        if "host" in inner_keys:
            yield from _nodes_in_mapping({"name": key, **value, **node_keys})
        else:
            yield from _nodes_in_mapping({"host": key, **value, **node_keys})
    elif words := re.fullmatch(r"(\S+?),?\s+(\w+)", key):  # - 10.0.0.1:7001 role: primary
        address, inner_key = words.groups()
        yield from _nodes_in_mapping({"host": address, inner_key: value, **node_keys})
    elif value is EMPTY:
        yield from _nodes_in_mapping({"host": key, **node_keys})
    elif isinstance(value, list) or re.fullmatch(r"[\d\s,-]+", str(value)):  # - 10.0.0.1: 7001-7006
        yield from _nodes_in_mapping({"host": key, "port": value, **node_keys})
    else:
        yield from _nodes_in_mapping({"name": key, "host": value, **node_keys})


def _short_form(host: str, port: Any) -> str:
    """Return host and port in short form. YAML may have read an unquoted port as a list or a mapping."""
    if isinstance(port, list | dict):
        port_list = ",".join(map(str, port))
        port = port_list.replace(":", "-")  # Ansible writes [7001:7006]
    if re.fullmatch(r"[\da-fA-F.]*:[\da-fA-F.]*:[\da-fA-F:.]*", host):
        host = f"[{host}]"  # IPv6
    if not port or host.endswith(f":{port}"):
        return host
    return f"{host}:{port}"


def _addresses_in(text: str) -> Iterator[str]:
    """Yield the addresses in `text`, with ranges converted to our notation."""
    if not 0 < len(text) <= MAX_LENGTH:
        raise AddressError
    text = re.sub(r"(?<=\d) +(?:-|to) +(?=\d)", "-", text)  # 7001 - 7006
    host_word = r"(?<!\S)([\w-]*[A-Za-z.][\w.-]*)"
    spaces_before_port = r" +(?=\d+(?!\S))"
    text = re.sub(host_word + spaces_before_port, r"\1:", text)  # 10.0.0.1 7001, as in redis.conf
    text = re.sub(_BRACED_LIST, _expand_list, text)
    previous_host = ""
    for piece in re.findall(r"[^\s,;\\]+", text):
        for pattern, replacement in _ADDRESS_REWRITES:
            piece = re.sub(pattern, replacement, piece)
        if re.fullmatch(r"[\d-]+", piece):  # another port, as in a:7001,7002
            piece = f"{previous_host}:{piece}"
        previous_host = piece.rpartition(":")[0]
        yield piece


def _expand_list(address: re.Match[str]) -> str:
    """Expand a list in braces or brackets into one address per item."""
    front, items, end = address.groups()
    return " ".join(f"{front}{item.strip()}{end}" for item in items.split(","))
