"""The keys of a topology file: one table that is checked, named in messages, and published as a JSON Schema.

Rules between values are in `nodes` and `rules`. No key takes null: one without a value is usually a mistake.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from math import isfinite
from pathlib import Path
from typing import Any, NamedTuple

from clusterboot.addresses import Endpoint
from clusterboot.slots import Slots
from clusterboot.topology.address import EXAMPLES, Pattern, check_host, parse
from clusterboot.topology.excerpts import Span, may_hold_secret, quoted
from clusterboot.topology.model import Announce, Auth, Role, Secret, Servers, Tls

Schema = dict[str, Any]


class Must(NamedTuple):
    """What a value must be; `says` follows "must be" in messages.

    `schema` is its JSON Schema. `make` checks what that cannot express and returns the value to keep; it
    raises ValueError, with a sentence where `says` is not enough. A mapping has the keys of the `section`.
    The entries of a list, and the values of free keys, must be `entry`.
    """

    says: str
    schema: Schema
    make: Callable[[Any], Any] | None = None
    section: str | None = None
    entry: Must | None = None


class Key(NamedTuple):
    """What the value of a key must be, and its description; the default in the schema is that of `model`."""

    must: Must
    description: str = ""
    default: str | bool | None = None


class Section(NamedTuple):
    """A mapping with these keys, and what is made of it."""

    title: str
    description: str
    make: Callable[..., Any]
    keys: dict[str, Key]
    required: tuple[str, ...] = ()


@dataclass(slots=True, eq=False)
class Draft:
    """A node, or a member that is to leave, while the file is checked; `span` is its entry.

    The fields are those of `Node` and `Retire`. `host` is empty where the file has only the `id` of a member.
    `node_list.expand` sets `endpoint`, which is equal for all spellings of the address.
    """

    host: str = ""
    port: int = 0
    bus_port: int | None = None
    name: str = ""
    id: str | None = None
    zone: str | None = None
    role: Role | None = None
    replica_of: str | None = None
    slots: Slots | None = None
    weight: float = 1.0
    announce: Announce | None = None
    auth: Auth | None = None
    span: Span = field(default_factory=lambda: Span(1, 1))
    endpoint: Endpoint = field(init=False)


def _line(text: str) -> str:
    if not text.isprintable() or text != text.strip():
        raise ValueError
    return text


def _path(text: str) -> Path:
    if text.startswith("~"):
        raise ValueError("'~' is not expanded; write the whole path, or one relative to this file")
    return Path(_line(text))


def _setting(value: str | float | bool) -> str:
    if not (value.isprintable() if isinstance(value, str) else isfinite(value)):
        raise ValueError
    return ("yes" if value else "no") if isinstance(value, bool) else str(value)


def _member(text: str) -> Pattern | str:
    """Return an address or a node id; nodes write their ids in lower case."""
    if re.fullmatch("[0-9a-fA-F]{40}", text):
        return text.lower()
    if re.fullmatch("[0-9a-fA-F]{20,}", text):
        raise ValueError(f"a node id has 40 hex digits, and {quoted(text)} has {len(text)}")
    if ":" not in text and not may_hold_secret(text):
        unknown = f"{quoted(text)} is neither an address, which has a port"
        raise ValueError(f"{unknown}, nor a node id of 40 hex digits")
    return parse(text)


def _slots(given: str | int | list[str | int]) -> Slots:
    """Return the slots of a node, the empty set for `none`."""
    parts = given if isinstance(given, list) else [given]
    if "none" not in parts:
        slots = Slots.parse(",".join(map(str, parts)))
        if not slots:
            raise ValueError
        return slots
    if len(parts) > 1:
        raise ValueError("'none' stands alone; the list has other slots too")
    return Slots()


def _some_slots(given: str | int) -> str | int:
    _slots(given)
    return given


def _typed(kind: str, **limits: Any) -> Schema:
    """Return the schema of a value of this type, within limits that have the names of JSON Schema."""
    return dict(sorted({"type": kind, **limits}.items()))


_STRING, _INTEGER, _BOOLEAN = {"type": "string"}, {"type": "integer"}, {"type": "boolean"}
_SOME_SLOTS = {"anyOf": [_STRING, _INTEGER]}
_SLOTS = {"oneOf": [_SOME_SLOTS, {"items": _SOME_SLOTS, "minItems": 1, "type": "array"}]}
_SETTING = {"anyOf": [_STRING, _INTEGER, {"type": "number"}, _BOOLEAN]}
_LINE = _typed("string", maxLength=1000, minLength=1)
_HOST = _typed("string", maxLength=1000)
_NODE = {"oneOf": [_STRING, {"$ref": "#/$defs/NodeForm"}]}
_MEMBER = {"oneOf": [_STRING, {"$ref": "#/$defs/RetireForm"}]}
_AUTH = {"$ref": "#/$defs/AuthForm"}
_TLS = {"oneOf": [_BOOLEAN, {"$ref": "#/$defs/TlsForm"}]}
_NAME = _typed("string", maxLength=128, pattern=r"^[A-Za-z0-9_\[][A-Za-z0-9_.:\[\]-]*$")
_VARIABLE = _typed("string", maxLength=1000, pattern="^[A-Za-z_][A-Za-z0-9_]*$")
_SETTINGS = _typed("object", additionalProperties=_SETTING, propertyNames={"pattern": "^[a-z0-9-]+$"})

NAME = Must("1 to 128 letters, digits or any of . _ - : [ ]", _NAME)
HOST = Must("one host name or IP address", _HOST, check_host)
ANNOUNCED = Must("a host name or an IP address", _HOST, check_host)
SERVER_NAME = Must("a host name", _HOST, check_host)
PORT = Must("a whole number from 1 to 65535", _typed("integer", maximum=65535, minimum=1))
ID = Must("a node id of 40 hex digits, in quotes", _typed("string", pattern="^[0-9a-fA-F]{40}$"), str.lower)
TEXT = Must("text on one line, without spaces around it", _LINE, _line)
PRIMARY = Must("the name or address of a primary in this file", _LINE, _line)
HUB = Must("the name or address of a node in this file", _LINE, _line)
COMMAND = Must("the name or path of a server program", _LINE, _line)
FILE = Must("the path of a file, relative to this one", _typed("string", maxLength=4096, minLength=1), _path)
VARIABLE = Must("the name of an environment variable", _VARIABLE)
PASSWORD = Must("text in quotes, not empty", _typed("string", minLength=1), Secret)
SWITCH = Must("true or false", _BOOLEAN)
ROLE = Must("primary or replica", _typed("string", enum=["primary", "replica"]))
STRATEGY = Must("star or chain", _typed("string", enum=["star", "chain"]))
ALL_SLOTS = Must("auto or none", _typed("string", enum=["auto", "none"]))
BALANCE = Must("slots, keys, memory or load", _typed("string", enum=["slots", "keys", "memory", "load"]))
TLS_VERSION = Must('"1.2" or "1.3", in quotes', _typed("string", enum=["1.2", "1.3"]))
VERSION = Must("1", _typed("integer", const=1, maximum=1, minimum=1))
PRIMARIES = Must("a whole number from 1 to 2000", _typed("integer", maximum=2000, minimum=1))
REPLICAS = Must("a whole number from 0 to 1999", _typed("integer", maximum=1999, minimum=0))
WEIGHT = Must("a number above 0, at most 1000", _typed("number", exclusiveMinimum=0, maximum=1000), float)
SOME_SLOTS = Must("a slot or a range such as 0-5460", _SOME_SLOTS, _some_slots)
SLOTS = Must('slots such as 0-5460 or "0-100,200", a list of such, or none', _SLOTS, _slots, entry=SOME_SLOTS)
SETTING = Must("text on one line, a number, true or false", _SETTING, _setting)
SETTINGS = Must("a mapping of server settings", _SETTINGS, lambda given: tuple(given.items()), entry=SETTING)
ANNOUNCE = Must("a mapping with 'host'", {"$ref": "#/$defs/AnnounceForm"}, section="announce")
AUTH = Must("a mapping with password_env, password_file or password", _AUTH, section="auth")
PLAN = Must("a mapping", {"$ref": "#/$defs/PlanForm"}, section="plan")
SERVERS = Must("a mapping", {"$ref": "#/$defs/ServersForm"}, section="servers")
TLS = Must("true, false or a mapping", _TLS, lambda on: Tls() if on else None, section="tls")
_ADDRESS = f"an address such as {EXAMPLES}"
NODE = Must(f"{_ADDRESS}, or a mapping with 'host' and 'port'", _NODE, parse, "nodes")
NODES = Must("a list of nodes, at least one", {"items": _NODE, "minItems": 1, "type": "array"}, entry=NODE)
_ADDRESS_OR_ID = f"{_ADDRESS}, a node id of 40 hex digits, or a mapping with 'host' and 'port', or 'id'"
MEMBER = Must(_ADDRESS_OR_ID, _MEMBER, _member, "retire")
MEMBERS = Must("a list of members that are to leave", {"items": _MEMBER, "type": "array"}, entry=MEMBER)
TOPOLOGY = Must("a mapping with the keys 'version' and 'nodes'", {"type": "object"}, section="")

_BUS_PORT = Key(PORT, "Cluster bus port. Default: as the node reports it, else port + 10000.")
_OWN_AUTH = Key(AUTH, "Replaces the auth for all nodes.")
_FILE_KEYS = {
    "version": Key(VERSION, "Version of this format."),
    "name": Key(NAME, "Name of the cluster."),
    "nodes": Key(NODES, "Addresses, ranges of addresses, or mappings; at most 2000 nodes."),
    "retire": Key(
        MEMBERS, "Members that are to leave the cluster: addresses, node ids, or mappings; at most 2000."
    ),
    "primaries": Key(
        PRIMARIES, "Number of primaries with slots. Only with this key does --rebalance change it."
    ),
    "replicas": Key(REPLICAS, "Replicas per primary, unless every role is given. Default: 0."),
    "slots": Key(ALL_SLOTS, "auto: cover all 16384 slots. none: only join the nodes.", "auto"),
    "balance": Key(BALANCE, "What --rebalance gives each primary its share of.", "slots"),
    "plan": Key(PLAN),
    "auth": Key(AUTH, "How to authenticate with every node."),
    "tls": Key(TLS, "TLS for client connections. true: with the CA certificates of the system."),
    "servers": Key(SERVERS, "For --spawn and run only."),
}
_NODE_KEYS = {
    "name": Key(NAME, "Name of the node. Default: host:port."),
    "host": Key(HOST, "Host name or IP address that clusterboot connects to, without brackets or ranges."),
    "port": Key(PORT, "Client port."),
    "bus_port": _BUS_PORT,
    "zone": Key(TEXT, "Failure zone. Replicas are placed in another zone than their primary."),
    "role": Key(ROLE, "Role at the start. Default: assigned automatically."),
    "replica_of": Key(PRIMARY, "Name or address of the node's primary. Implies role: replica."),
    "slots": Key(SLOTS, "Slots of this primary at the start. Default: an even share of the remaining slots."),
    "weight": Key(WEIGHT, "Share of the automatic split, relative to the other primaries. Default: 1."),
    "announce": Key(ANNOUNCE, "How the other nodes reach this one (NAT). The node must announce the same."),
    "auth": _OWN_AUTH,
}
_MEMBER_KEYS = {
    "name": Key(NAME, "Name of the member. Default: host:port, or else the id."),
    "host": Key(HOST, "Host name or IP address that clusterboot connects to. Needs port."),
    "port": Key(PORT, "Client port. Needs host."),
    "bus_port": _BUS_PORT,
    "id": Key(ID, "Node id, as CLUSTER NODES shows it. Enough for a member that is gone for good."),
    "auth": _OWN_AUTH,
}
_ANNOUNCE_KEYS = {
    "host": Key(ANNOUNCED, "Host under which the other nodes reach this one."),
    "port": Key(PORT, "Client port. Default: the node's port."),
    "bus_port": Key(PORT, "Cluster bus port. Default: as the node reports it, else its port + 10000."),
}
_AUTH_KEYS = {
    "username": Key(TEXT, "ACL user. Default: default."),
    "password_env": Key(VARIABLE, "Environment variable that holds the password."),
    "password_file": Key(FILE, "File that holds the password, relative to this one."),
    "password": Key(PASSWORD, "The password itself. Prefer one of the other two keys."),
}
_PLAN_KEYS = {
    "strategy": Key(STRATEGY, "star: one hub meets all others. chain: each node meets the next.", "star"),
    "hub": Key(HUB, "Name or address of the node in the middle of the star. Default: chosen automatically."),
    "boost": Key(SWITCH, "Lower the timers of fresh nodes while they meet, then restore them.", True),
    "extra_meets": Key(SWITCH, "Repeat MEET from joining nodes to nodes with a stale view.", True),
}
_TLS_KEYS = {
    "ca": Key(FILE, "CA certificates. Default: those of the system."),
    "cert": Key(FILE, "Client certificate. Needs key."),
    "key": Key(FILE, "Client key. Needs cert."),
    "verify": Key(SWITCH, "Check the server's certificate.", True),
    "server_name": Key(
        SERVER_NAME, "Name that certificates must carry, if it is not the host. Also sent as SNI."
    ),
    "min_version": Key(TLS_VERSION, "Lowest TLS version. Default: that of Python's ssl module."),
}
_SERVERS_KEYS = {
    "command": Key(COMMAND, "Server program. Default: valkey-server or redis-server on PATH."),
    "config": Key(SETTINGS, "Server settings, as in redis.conf."),
}
SECTIONS = {
    "": Section(
        "clusterboot topology, version 1", "A whole topology file.", dict, _FILE_KEYS, ("version", "nodes")
    ),
    "nodes": Section("NodeForm", "One node in long form.", Draft, _NODE_KEYS, ("host", "port")),
    "announce": Section(
        "AnnounceForm",
        "How the other nodes reach this one, where that is not the address in the file.",
        Announce,
        _ANNOUNCE_KEYS,
        ("host",),
    ),
    "auth": Section(
        "AuthForm",
        "How to authenticate: one of the three password keys, and a user name if it is not `default`.",
        Auth,
        _AUTH_KEYS,
    ),
    "retire": Section(
        "RetireForm",
        "One member that is to leave, in long form: its address, its id, or both.",
        Draft,
        _MEMBER_KEYS,
    ),
    "plan": Section("PlanForm", "How the nodes meet.", dict, _PLAN_KEYS),
    "tls": Section("TlsForm", "TLS for client connections.", Tls, _TLS_KEYS),
    "servers": Section("ServersForm", "How --spawn and run start servers.", Servers, _SERVERS_KEYS),
}
"""Every section by the key that it stands under; the file itself under ""."""


def json_schema() -> Schema:
    """Return the JSON Schema (draft 2020-12) of a topology file; `make schema` writes it to schema.json."""
    file, *sections = SECTIONS.values()
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$defs": {section.title: _schema(section) for section in sorted(sections)},
        **_schema(file),
    }


def _schema(section: Section) -> Schema:
    required = {"required": list(section.required)} if section.required else {}
    return {
        "additionalProperties": False,
        "description": section.description,
        "properties": {name: _property(key) for name, key in section.keys.items()},
        **required,
        "title": section.title,
        "type": "object",
    }


def _property(key: Key) -> Schema:
    says = {"default": key.default, "description": key.description}
    return dict(sorted({**key.must.schema, **{word: text for word, text in says.items() if text}}.items()))
