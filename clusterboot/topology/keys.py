"""The table of topology keys, which drives validation, error messages and the published JSON Schema.

Rules that involve several values are in `node_list` and `rules`. No key accepts null, because a key without a
value is usually a mistake.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import Slots
from clusterboot.topology.address import EXAMPLES, AddressPattern, check_host, parse
from clusterboot.topology.excerpts import Span, excerpt, may_have_password
from clusterboot.topology.model import REPEATABLE_SETTINGS, Announce, Auth, Role, Secret, Servers, Tls

Schema = dict[str, Any]
MODERN_TERMS = {"master": "primary", "slave": "replica"}


class Spec(NamedTuple):
    """The requirement on a value.

    `expected` describes the requirement. In a message, it follows the words "must be". `schema` is the
    value's JSON Schema. Its type decides how a scalar is read.

    `convert` checks anything that the schema cannot express, and returns the value to store. It raises
    ValueError for an invalid value. The error has a message only if `expected` is not enough.

    If the value can be a mapping with fixed keys, `section` is the name of a section in `SECTIONS`. Such a
    mapping is built by its section, and never reaches `convert`.

    If the value can be a list, or a mapping with free-form keys, `entry` is the requirement on each value
    inside. `entry_by_key` overrides `entry` for particular keys.
    """

    expected: str
    schema: Schema
    convert: Callable[[Any], Any] | None = None
    section: str | None = None
    entry: Spec | None = None
    entry_by_key: Mapping[str | int, Spec] = {}


class Key(NamedTuple):
    """A key's requirement and description.

    `default` is only shown in the schema. It must match the actual default, which is in model.py.
    """

    spec: Spec
    description: str = ""
    default: str | bool | None = None


class Section(NamedTuple):
    """A mapping with a fixed set of keys. `build` builds an object from their values."""

    title: str
    description: str
    build: Callable[..., Any]
    keys: dict[str, Key]
    required: tuple[str, ...] = ()


@dataclass(slots=True, eq=False)
class NodeDraft:
    """A node or a retiring member while the file is being validated. `span` is its entry in the file.

    The fields are those of `Node` and `RetireEntry`. `host` is empty if the file gives only a member's `id`.
    `node_list.expand` sets `endpoint`, the canonical form of the address.
    """

    host: str = ""
    port: int = 0
    bus_port: int | None = None
    name: str = ""
    id: str | None = None
    zone: str | None = None
    shard: str | None = None
    role: Role | None = None
    replica_of: str | None = None
    slots: Slots | None = None
    weight: float = 1.0
    announce: Announce | None = None
    auth: Auth | None = None
    span: Span = field(default_factory=lambda: Span(line=1, column=1))
    endpoint: Endpoint = field(init=False)


def _check_line(text: str) -> str:
    if not text.isprintable() or text != text.strip():
        raise ValueError
    return text


def _check_shard(given: str | int) -> str:
    name = str(given)
    if not re.fullmatch(_NAME["pattern"], name) or len(name) > _NAME["maxLength"]:
        raise ValueError
    return name


def _parse_path(text: str) -> Path:
    if text.startswith("~"):
        raise ValueError("'~' is not expanded; use an absolute path, or one relative to this file")
    return Path(_check_line(text))


def _format_setting(value: str | bool) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if not value.isprintable():
        raise ValueError
    return value


def _format_repeated_setting(given: str | bool | list[str]) -> str | list[str]:
    if isinstance(given, list):
        return given  # its entries have already been formatted
    return _format_setting(given)


def _tls_from_boolean(on: bool) -> Tls | None:
    return Tls() if on else None


def _setting_lines(given: Mapping[str, str | list[str]]) -> tuple[tuple[str, str], ...]:
    lines = []
    for name, setting in given.items():
        values = setting if isinstance(setting, list) else [setting]
        for value in values:
            lines.append((name, value))
    return tuple(lines)


def _parse_member(text: str) -> AddressPattern | str:
    """Return an address pattern or a node ID. IDs become lower case, which is how nodes report them."""
    if re.fullmatch("[0-9a-fA-F]{40}", text):
        return text.lower()
    if re.fullmatch("[0-9a-fA-F]{20,}", text):
        raise ValueError(f"a node ID has 40 hex digits, but {excerpt(text)} has {len(text)}")
    # If the text may have a password, let `parse` reject it, because the message below would quote the text.
    if ":" not in text and not may_have_password(text):
        raise ValueError(f"{excerpt(text)} is neither an address (host:port) nor a node ID (40 hex digits)")
    return parse(text)


def _parse_slots(given: str | int | list[str | int]) -> Slots:
    """Return a node's slots, or the empty set for `none`."""
    entries = given if isinstance(given, list) else [given]
    parts = [str(entry) for entry in entries]
    if any(part.lower() == "none" for part in parts):
        if len(parts) > 1:
            raise ValueError("'none' cannot be combined with other slots")
        return Slots()
    slots = Slots.parse(",".join(parts))
    if not slots:
        raise ValueError  # the only way to assign no slots is `none`
    return slots


def _check_slot_range(given: str | int) -> str | int:
    _parse_slots(given)  # raises if it is invalid
    return given


def _schema(kind: str, **limits: Any) -> Schema:
    """Return the schema for a value of this type. `limits` are JSON Schema keywords."""
    return _sorted_by_keyword({"type": kind, **limits})


def _sorted_by_keyword(schema: Schema) -> Schema:
    return dict(sorted(schema.items()))


# These are JSON Schemas. A name without the underscore, such as `NODE` for `_NODE`, is a `Spec` further down.
_STRING = {"type": "string"}
_INTEGER = {"type": "integer"}
_BOOLEAN = {"type": "boolean"}
_SLOT_RANGE = {"anyOf": [_STRING, _INTEGER]}
_SLOTS = {"oneOf": [_SLOT_RANGE, {"items": _SLOT_RANGE, "minItems": 1, "type": "array"}]}
_SETTING = {"anyOf": [_STRING, _INTEGER, {"type": "number"}, _BOOLEAN]}
_LINE = _schema("string", maxLength=1000, minLength=1)
_HOST = _schema("string", maxLength=1000)
_NODE = {"oneOf": [_STRING, {"$ref": "#/$defs/NodeForm"}]}
_MEMBER = {"oneOf": [_STRING, {"$ref": "#/$defs/RetireForm"}]}
_AUTH = {"$ref": "#/$defs/AuthForm"}
_TLS = {"oneOf": [_BOOLEAN, {"$ref": "#/$defs/TlsForm"}]}
_NAME = _schema("string", maxLength=128, pattern=r"^[A-Za-z0-9_\[][A-Za-z0-9_.:\[\]-]*$")
_PATH = _schema("string", maxLength=4096, minLength=1)
_VARIABLE = _schema("string", maxLength=1000, pattern="^[A-Za-z_][A-Za-z0-9_]*$")
_SETTING_LIST = {"items": _SETTING, "type": "array"}
_REPEATED_SETTING = {"anyOf": [*_SETTING["anyOf"], _SETTING_LIST]}
_SETTINGS = _schema(
    "object",
    additionalProperties=_SETTING,
    properties=dict.fromkeys(REPEATABLE_SETTINGS, _REPEATED_SETTING),
    propertyNames={"pattern": "^[a-z0-9-]+$"},
)

NAME = Spec("1 to 128 letters, digits or any of . _ - : [ ]", _NAME)
SHARD = Spec("a name or a whole number", {"anyOf": [_NAME, _INTEGER]}, _check_shard)
HOST = Spec("a single hostname or IP address", _HOST, check_host)
ANNOUNCED_HOST = Spec("a hostname or an IP address", _HOST, check_host)
SERVER_NAME = Spec("a hostname", _HOST, check_host)
PORT = Spec("a whole number from 1 to 65535", _schema("integer", maximum=65535, minimum=1))
ID = Spec("a node ID of 40 hex digits", _schema("string", pattern="^[0-9a-fA-F]{40}$"), str.lower)
TEXT = Spec("a single line of text without leading or trailing spaces", _LINE, _check_line)
PRIMARY = Spec("the name or address of a primary in this file", _LINE, _check_line)
HUB = Spec("the name or address of a node in this file", _LINE, _check_line)
COMMAND = Spec("the name or path of a server binary", _LINE, _check_line)
FILE = Spec("a file path, relative to this file", _PATH, _parse_path)
VARIABLE = Spec("the name of an environment variable", _VARIABLE)
PASSWORD = Spec("non-empty text", _schema("string", minLength=1), Secret)
BOOLEAN = Spec("true or false", _BOOLEAN)
ROLE = Spec("primary or replica", _schema("string", enum=["primary", "replica"]))
STRATEGY = Spec("star or chain", _schema("string", enum=["star", "chain"]))
SLOTS_MODE = Spec("auto or none", _schema("string", enum=["auto", "none"]))
BALANCE = Spec("slots, keys, memory or load", _schema("string", enum=["slots", "keys", "memory", "load"]))
TLS_VERSION = Spec("1.2 or 1.3", _schema("string", enum=["1.2", "1.3"]))
VERSION = Spec("1", _schema("integer", const=1, maximum=1, minimum=1))
PRIMARIES = Spec("a whole number from 1 to 2000", _schema("integer", maximum=2000, minimum=1))
REPLICAS = Spec("a whole number from 0 to 1999", _schema("integer", maximum=1999, minimum=0))
WEIGHT = Spec("a number above 0 and up to 1000", _schema("number", exclusiveMinimum=0, maximum=1000), float)
SLOT_RANGE = Spec("a slot or a range such as 0-5460", _SLOT_RANGE, _check_slot_range)
SLOTS = Spec(
    'slots such as 0-5460 or "0-100,200", a list of them, or none', _SLOTS, _parse_slots, entry=SLOT_RANGE
)
SETTING = Spec("a single line of text, a number, true or false", _SETTING, _format_setting)
REPEATED_SETTING = Spec(
    "a single line of text, or a list of such lines",
    _REPEATED_SETTING,
    _format_repeated_setting,
    entry=SETTING,
)
SETTINGS = Spec(
    "a mapping of server settings",
    _SETTINGS,
    _setting_lines,
    entry=SETTING,
    entry_by_key=dict.fromkeys(REPEATABLE_SETTINGS, REPEATED_SETTING),
)
ANNOUNCE = Spec("a mapping with 'host'", {"$ref": "#/$defs/AnnounceForm"}, section="announce")
AUTH = Spec("a mapping with password_env, password_file or password", _AUTH, section="auth")
PLAN = Spec("a mapping", {"$ref": "#/$defs/PlanForm"}, section="plan")
SERVERS = Spec("a mapping", {"$ref": "#/$defs/ServersForm"}, section="servers")
TLS = Spec("true, false or a mapping", _TLS, _tls_from_boolean, section="tls")
_ADDRESS = f"an address such as {EXAMPLES}"
NODE = Spec(f"{_ADDRESS}, or a mapping with 'host' and 'port'", _NODE, parse, section="nodes")
NODES = Spec("a list of at least one node", {"items": _NODE, "minItems": 1, "type": "array"}, entry=NODE)
_ADDRESS_OR_ID = f"{_ADDRESS}, a node ID of 40 hex digits, or a mapping with 'host' and 'port' or with 'id'"
MEMBER = Spec(_ADDRESS_OR_ID, _MEMBER, _parse_member, section="retire")
MEMBERS = Spec("a list of members to remove", {"items": _MEMBER, "type": "array"}, entry=MEMBER)
# The section named "" is the top level of the file.
TOPOLOGY = Spec("a mapping with the keys 'version' and 'nodes'", {"type": "object"}, section="")

_BUS_PORT = Key(PORT, "Cluster bus port. Default: the one that the node reports, otherwise port + 10000.")
_NODE_AUTH = Key(AUTH, "Overrides the top-level auth for this node.")
_FILE_KEYS = {
    "version": Key(VERSION, "Version of the file format."),
    "name": Key(NAME, "Name of the cluster."),
    "nodes": Key(NODES, "Addresses, address ranges or mappings. At most 2000 nodes."),
    "retire": Key(
        MEMBERS, "Members to remove from the cluster, as addresses, node IDs or mappings. At most 2000."
    ),
    "primaries": Key(
        PRIMARIES, "Number of primaries with slots. --rebalance changes that number only if this key is set."
    ),
    "replicas": Key(REPLICAS, "Replicas per primary, unless every node's role is set. Default: 0."),
    "slots": Key(SLOTS_MODE, "auto: assign all 16384 slots. none: only join the nodes.", default="auto"),
    "balance": Key(BALANCE, "What --rebalance balances across the primaries.", default="slots"),
    "plan": Key(PLAN),
    "auth": Key(AUTH, "How to authenticate with every node."),
    "tls": Key(TLS, "TLS for client connections. true: use the system's CA certificates."),
    "servers": Key(SERVERS, "Only used by --spawn and run."),
}
_NODE_KEYS = {
    "name": Key(NAME, "Name of the node. Default: host:port."),
    "host": Key(HOST, "Hostname or IP address that clusterboot connects to, without brackets or ranges."),
    "port": Key(PORT, "Client port."),
    "bus_port": _BUS_PORT,
    "zone": Key(TEXT, "Failure zone. Each shard spans as many zones as it can."),
    "shard": Key(SHARD, "Nodes with the same shard stay together, and any of them may be the primary."),
    "role": Key(
        ROLE, "Role in a new cluster. 'up --rebalance' also restores it after a failover. Default: automatic."
    ),
    "replica_of": Key(PRIMARY, "Name or address of the node's primary. Implies role: replica."),
    "slots": Key(SLOTS, "Slots of this primary, or of its shard. Default: an even share of the rest."),
    "weight": Key(
        WEIGHT, "Share of the automatically assigned slots, relative to other primaries. Default: 1."
    ),
    "announce": Key(ANNOUNCE, "How other nodes reach this node (NAT). Must match what the node announces."),
    "auth": _NODE_AUTH,
}
_MEMBER_KEYS = {
    "name": Key(NAME, "Name of the member. Default: host:port, otherwise the node ID."),
    "host": Key(HOST, "Hostname or IP address that clusterboot connects to. Requires port."),
    "port": Key(PORT, "Client port. Requires host."),
    "bus_port": _BUS_PORT,
    "id": Key(ID, "Node ID, as shown by CLUSTER NODES. A permanently lost member needs only this key."),
    "auth": _NODE_AUTH,
}
_ANNOUNCE_KEYS = {
    "host": Key(ANNOUNCED_HOST, "Host that other nodes use to reach this node."),
    "port": Key(PORT, "Client port. Default: the node's port."),
    "bus_port": Key(PORT, "Cluster bus port. Default: the one the node reports, otherwise its port + 10000."),
}
_AUTH_KEYS = {
    "username": Key(TEXT, "ACL user. Default: the user named default."),
    "password_env": Key(VARIABLE, "Environment variable that holds the password."),
    "password_file": Key(FILE, "File that contains the password, relative to the topology file."),
    "password": Key(PASSWORD, "The password itself. Prefer password_env or password_file."),
}
_PLAN_KEYS = {
    "strategy": Key(
        STRATEGY, "star: one hub meets every other node. chain: each node meets the next.", default="star"
    ),
    "hub": Key(HUB, "Name or address of the node at the center of the star. Default: chosen automatically."),
    "boost": Key(
        BOOLEAN, "Lower the timers on fresh nodes while they meet, then restore them.", default=True
    ),
    "extra_meets": Key(
        BOOLEAN,
        "Send extra MEETs, so that a live cluster learns about new or moved nodes sooner.",
        default=True,
    ),
}
_TLS_KEYS = {
    "ca": Key(FILE, "CA certificates. Default: the system's CA certificates."),
    "cert": Key(FILE, "Client certificate. Requires key."),
    "key": Key(FILE, "Client key. Requires cert."),
    "verify": Key(BOOLEAN, "Verify the server's certificate.", default=True),
    "server_name": Key(
        SERVER_NAME, "Name to expect in certificates, if it differs from the host. Also sent as SNI."
    ),
    "min_version": Key(TLS_VERSION, "Minimum TLS version. Default: determined by Python's ssl module."),
}
_SERVERS_KEYS = {
    "command": Key(COMMAND, "Server binary. Default: valkey-server or redis-server on PATH."),
    "config": Key(SETTINGS, "Server settings, as in redis.conf. Repeatable settings can be lists."),
}
SECTIONS = {
    "": Section(
        title="clusterboot topology, version 1",
        description="A topology file.",
        build=dict,
        keys=_FILE_KEYS,
        required=("version", "nodes"),
    ),
    "nodes": Section(
        title="NodeForm",
        description="One node in long form.",
        build=NodeDraft,
        keys=_NODE_KEYS,
        required=("host", "port"),
    ),
    "announce": Section(
        title="AnnounceForm",
        description="How other nodes reach this node, if that differs from its address in the topology.",
        build=Announce,
        keys=_ANNOUNCE_KEYS,
        required=("host",),
    ),
    "auth": Section(
        title="AuthForm",
        description=(
            "How to authenticate: one of the three password keys, plus a username unless it is `default`."
        ),
        build=Auth,
        keys=_AUTH_KEYS,
    ),
    "retire": Section(
        title="RetireForm",
        description="One member to remove, in long form: its address, its node ID, or both.",
        build=NodeDraft,
        keys=_MEMBER_KEYS,
    ),
    "plan": Section(title="PlanForm", description="How the nodes meet.", build=dict, keys=_PLAN_KEYS),
    "tls": Section(title="TlsForm", description="TLS for client connections.", build=Tls, keys=_TLS_KEYS),
    "servers": Section(
        title="ServersForm",
        description="How --spawn and run start servers.",
        build=Servers,
        keys=_SERVERS_KEYS,
    ),
}
"""The sections, by the key that each appears under in the file. The top level has the empty key."""


def json_schema() -> Schema:
    """Return the JSON Schema (draft 2020-12) of a topology file; `make schema` writes it to schema.json."""
    top_level, *sections = SECTIONS.values()  # the top level is listed first
    sections.sort(key=lambda section: section.title)
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$defs": {section.title: _section_schema(section) for section in sections},
        **_section_schema(top_level),
    }


def _section_schema(section: Section) -> Schema:
    schema = {
        "additionalProperties": False,
        "description": section.description,
        "properties": {name: _key_schema(key) for name, key in section.keys.items()},
        "title": section.title,
        "type": "object",
    }
    if section.required:
        schema["required"] = list(section.required)
    return _sorted_by_keyword(schema)


def _key_schema(key: Key) -> Schema:
    schema = dict(key.spec.schema)
    if key.default:
        schema["default"] = key.default
    if key.description:
        schema["description"] = key.description
    return _sorted_by_keyword(schema)
