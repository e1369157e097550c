"""Explain rejected values: what was expected, what was found, and how to fix it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby, islice
from typing import Any

from clusterboot.base.passwords import may_be_secret
from clusterboot.base.slots import COUNT
from clusterboot.base.wording import join_words
from clusterboot.topology import keys
from clusterboot.topology.document import EMPTY, plain_value
from clusterboot.topology.excerpts import Span, but_not, cut, may_be_shown, may_hold_secret, quoted
from clusterboot.topology.file_problems import MAX_PROBLEMS, Problems
from clusterboot.topology.keys import SECTIONS
from clusterboot.topology.model import MAX_NODES
from clusterboot.topology.reader import MISSING, UNKNOWN, Refusal, Steps
from clusterboot.topology.rewrite import node_key, rewrite
from clusterboot.topology.typos import in_ascii, nearest
from clusterboot.topology.writer import scalar

_OLD_WORDS = {"master": "primary", "slave": "replica"}
# Alternative names for keys: the section, a pattern for the name, and our key.
_OTHER_NAMES = (
    ("", "hosts|members|instances|endpoints|seeds|startup_nodes", "nodes"),
    ("", "replicas.*", "replicas"),  # replicas_per_primary
    ("nodes", "primary([_-]?of)?", "replica_of"),
    ("tls", "ca.*", "ca"),  # ca_cert, cafile
)
_AUTH = "use auth: {password_env: REDIS_PASSWORD}, and set that environment variable"
_NAME_AND_VALUE = "use 'name: value', with a space after the ':'"
_HOST_AND_PORT = r"([\w.-]+):(\d+)"
_WORD = r"[a-z/][\w./-]*"
# Each row has the requirements that it applies to, a pattern for the value, and a hint. The first match wins.
_HINTS = (
    ((keys.VERSION,), ".*", "set version: 1"),
    ((keys.NODES, keys.MEMBERS), "-.*", "add a space after each '-'"),
    ((keys.NODES, keys.MEMBERS), ".*", "put '- ' before each node"),
    ((keys.HOST, keys.ANNOUNCED), _HOST_AND_PORT, r"set host: \1 and port: \2"),
    ((keys.ANNOUNCE,), _HOST_AND_PORT, r"set announce: {host: \1, port: \2}"),
    ((keys.ANNOUNCE,), r"[\w.-]+", r"set announce: {host: \g<0>}"),
    ((keys.AUTH,), ".*", _AUTH),
    ((keys.VARIABLE,), r"\$.*", "use the variable's name without '$'"),
    ((keys.ANNOUNCE, keys.PLAN, keys.SERVERS, keys.SETTINGS), r"[\w-]+[\s:=]+\S.*", _NAME_AND_VALUE),
    ((keys.PLAN,), _WORD, r"set plan: {strategy: \g<0>}"),
    ((keys.SERVERS,), _WORD, r"set servers: {command: \g<0>}"),
    ((keys.SWITCH, keys.TLS), "(?i:true|yes)", "use true, without quotes"),
    ((keys.SWITCH, keys.TLS), "(?i:false|no)", "use false, without quotes"),
)


def explain_refusals(refusals: Iterable[Refusal], values: Any, span: Span, problems: Problems) -> None:
    """Add a problem for each of `refusals`. `values` and `span` are those of the whole file.

    A node in another tool's format is reported as a single problem, with the text to replace it with.
    """
    for path, group in groupby(refusals, _node_path):
        if problems.full():
            return  # building the messages is slow
        of_node = list(group)
        first = of_node[0]
        rewritten = rewrite(path, values, span) if any(map(_has_other_form, of_node)) else None
        if first.value in (MISSING, UNKNOWN) and _is_address(first, rewritten):
            message = "this node is a mapping without 'host' and 'port'"
            hint = rewritten or "use host:port without a space, as in 10.0.0.1:6379"
            problems.add("topology-missing-key", message, first.span, hint=hint)
            continue
        if rewritten:
            of_node = [next((refusal for refusal in of_node if refusal.value is not MISSING), first)]
        for refusal in of_node:
            if problems.full():
                return
            if refusal.value is MISSING:
                _add_missing(refusal, problems, rewritten)
            elif refusal.value is UNKNOWN:
                _add_unknown(refusal, problems, rewritten)
            else:
                _add_wrong(refusal, problems, rewritten)


def _in_list(refusal: Refusal) -> bool:
    return refusal.path[:1] in (("nodes",), ("retire",))


def _node_path(refusal: Refusal) -> Steps:
    """Return the path of the node that a refusal is about, or its own path if it is not about a node."""
    return refusal.path[:2] if _in_list(refusal) else refusal.path


def _has_other_form(refusal: Refusal) -> bool:
    """Return whether a refusal suggests another tool's node format, rather than a single wrong key."""
    key = refusal.path[2:]
    if not _in_list(refusal):
        return not refusal.path
    if key == ("port",) and re.fullmatch("[0-9_]+", refusal.span.text or ""):
        return False  # it only has extra quotes or zeros
    return refusal.value is MISSING or key in ((), ("host",), ("port",))


def _is_address(refusal: Refusal, rewritten: str | None) -> bool:
    """Return whether one of a mapping's keys is an address, as in `- 10.0.0.1: 6379`."""
    path, names = refusal.path, list(refusal.span.keys)
    if len(path) != 3 or not _in_list(refusal) or "host" in names or "port" in names:
        return False
    return rewritten is not None or (len(names) == 1 and not nearest(names[0], SECTIONS[str(path[0])].keys))


def _add_missing(refusal: Refusal, problems: Problems, rewritten: str | None) -> None:
    path, span = refusal.path, refusal.span
    for key in islice(span.keys, MAX_PROBLEMS):
        # The key may be there, but misspelled, after an invisible character, or without a space (port:6379).
        if path[-1] in (re.split("[:=]", in_ascii(key))[0].strip(" '\""), _meant(key, _section(path))):
            return  # the problem about the unknown key already explains this
    owner = "the file"
    if len(path) > 1:
        owner = "this node" if isinstance(path[-2], int) else f"'{path[-2]}'"
    message = f"{owner} is missing '{path[-1]}', which must be {refusal.must.says}"
    hint = "set version: 1" if path == ("version",) else rewritten
    problems.add("topology-missing-key", message, span, hint=hint)


def _section(path: Steps) -> str:
    """Return the name of the section that a key is in."""
    return next((step for step in reversed(path[:-1]) if isinstance(step, str)), "")


def _meant(word: str, section: str) -> str | None:
    """Return the key in `section` that was most likely meant by `word`."""
    modern = re.sub("master|slave", lambda old: _OLD_WORDS[old[0]], word.lower())
    for owner, pattern, key in _OTHER_NAMES:
        if owner == section and re.fullmatch(pattern, modern):
            return key
    return nearest(modern, SECTIONS[section].keys)


def _add_unknown(refusal: Refusal, problems: Problems, rewritten: str | None) -> None:
    path, word, section = refusal.path, str(refusal.path[-1]), refusal.must.section or ""
    meant, hint, value = _meant(word, section), rewritten, refusal.span.items[word]
    if section == "nodes" and value.text is not None:
        key, modern = node_key(word, plain_value(value.text))
        if key != word and may_be_shown(value.text):
            meant, hint = key, hint or f"set {key}: {scalar(modern)}"
    if not section and "nodes" in value.keys:
        hint = "delete this line, and unindent the lines below it"
    if not section and word in ("masters", "shards") and value.text:
        meant = "primaries"
    if "slots" in refusal.span.items and re.fullmatch("[0-9-]+", word):
        hint = "put the slots in quotes if they contain a ','"
    if word in ("password", "requirepass") and section != "auth":
        hint = _AUTH
    allowed = (
        f"valid keys{f' in {section!r}' if section else ''} are {join_words(list(SECTIONS[section].keys))}"
    )
    # Under auth, a key may be a password, as in {hunter2}.
    hide = may_hold_secret(word) or "auth" in path[:-1]
    message = "unknown key" if hide else f"unknown key {quoted(word)}"
    owner = next((name for name, other in SECTIONS.items() if name and word in other.keys), None)
    if meant:
        message, hint = f"{message}; did you mean '{meant}'?", hint or allowed
    elif section == "retire" and word in SECTIONS["nodes"].keys:
        # To retire a node, users usually move its whole line from 'nodes' to 'retire'.
        message = f"{quoted(word)} does not apply to a retiring member; {allowed}"
    else:
        message += f"; '{word}' goes under '{owner}'" if owner and not hide else f"; {allowed}"
    problems.add("topology-unknown-key", message, refusal.span.keys[word], hint=hint, secret=hide)


def _add_wrong(refusal: Refusal, problems: Problems, rewritten: str | None) -> None:
    code, message, hint = _explain_value(refusal)
    secret = _may_be_password(refusal) and refusal.path[-1] not in ("password_env", "password_file")
    # Any printable character is valid in free text, so do not report lookalikes as typos.
    free = refusal.must in (keys.TEXT, keys.SETTING) and (refusal.span.text or "").isprintable()
    problems.add(code, message, refusal.span, hint=rewritten or hint, secret=secret or free)


def _explain_value(refusal: Refusal) -> tuple[str, str, str | None]:
    """Return the code, the message and the hint for a value in the file."""
    path, place, value, must, reason = refusal
    if not path:
        return "topology-invalid-value", f"a topology file must be {must.says}{_instead(value, place)}", None
    # Setting names are free text, so they are quoted like values.
    name = f"an entry of '{path[-2]}'" if isinstance(path[-1], int) else quoted(path[-1])
    name = "this key" if may_hold_secret(name) else name
    if value is EMPTY:
        return "topology-no-value", *_explain_empty(refusal, name)
    if must is keys.VERSION and type(value) is int:
        message = f"version {value} is not supported; this release of clusterboot reads version 1"
        return "topology-version", message, "set version: 1, or upgrade clusterboot"
    if value and isinstance(value, list) and must in (keys.NODES, keys.MEMBERS):
        entries = "nodes" if must is keys.NODES else "members under 'retire'"
        message = (
            f"{name} has {len(value):,} entries, but a topology can have at most {MAX_NODES:,} {entries}"
        )
        return "topology-too-many-nodes", message, None
    if reason and not ("slots" in path and may_hold_secret(place.text or "")):
        is_address = must in (keys.HOST, keys.ANNOUNCED, keys.SERVER_NAME, keys.NODE, keys.MEMBER)
        code = "topology-invalid-address" if is_address else "topology-invalid-value"
        return code, cut(reason), _hint(refusal)
    message = f"{name} must be {must.says}{'' if _may_be_password(refusal) else _instead(value, place)}"
    meant = _OLD_WORDS.get(str(value).lower()) or nearest(str(value)[:40], must.schema.get("enum", ()))
    if meant and isinstance(value, str):
        message += f"; did you mean '{meant}'?"
    return "topology-invalid-value", message, _hint(refusal)


def _explain_empty(refusal: Refusal, name: str) -> tuple[str, str]:
    """Return the message and the hint for a key or an entry without a value."""
    if refusal.must is keys.SETTING:
        # Do not show the name, because it may be a password, as in {requirepass, secret}.
        return "this setting has no value", _NAME_AND_VALUE
    section = SECTIONS.get(_section(refusal.path))
    hint = "give it a value, or remove it"
    if section is not None and refusal.path[-1] in section.required:
        hint = "give it a value"
    elif refusal.must is keys.PASSWORD:
        hint = "put the password in quotes; otherwise a '#' starts a comment"
    return f"{name} has no value; it must be {refusal.must.says}", hint


def _under_auth(path: Steps) -> bool:
    return "auth" in path and path[-1] != "username"


def _may_be_password(refusal: Refusal) -> bool:
    """Return whether a value may be a password: under 'auth', or in a setting such as requirepass."""
    path, place, _, must, _ = refusal
    setting = must is keys.SETTINGS or (must is keys.SETTING and may_be_secret(str(path[-1])))
    return _under_auth(path) or bool(setting and place.text)


def _instead(value: Any, span: Span) -> str:
    """Describe the value that was found, for the end of a sentence."""
    if isinstance(value, dict | list):
        kind = "mapping" if isinstance(value, dict) else "list"
        return f", not a {kind}" if value else f", not an empty {kind}"
    text = span.text or ""
    if isinstance(value, bool):
        meaning = "true" if value else "false"
        made = "" if text.lower() == meaning else f" (which is how YAML 1.1 reads {quoted(text)})"
        return f", not {meaning}{made}"
    if isinstance(value, int | float):
        return f", not the number {cut(text, 40)}"
    return but_not(text) if text else ", not an empty string"


def _hint(refusal: Refusal) -> str | None:
    """Return a hint if YAML read the value differently from how it was meant."""
    path, span, value, must, _ = refusal
    text, kind = span.text, must.schema.get("type")
    if text is None:
        is_ipv6 = path[-1] == "host" and isinstance(value, list)
        return 'put an IPv6 address in quotes: "::1"' if is_ipv6 else None
    for musts, pattern, hint in _HINTS:
        if must in musts and (written := re.fullmatch(pattern, text, re.DOTALL)):
            return written.expand(hint)
    if not isinstance(value, str):
        return _hint_to_quote(refusal, text)
    if must in (keys.SLOTS, keys.ALL_SLOTS):
        ends = [int(number) for number in re.findall(r"\d{1,5}", text[:100])]
        is_range = len(ends) == 2 and ends[0] < ends[1] < COUNT
        return f"set slots: {ends[0]}-{ends[1]}" if is_range else None
    return _hint_for_number(text, path[-1], plain=span.plain) if kind in ("integer", "number") else None


def _hint_to_quote(refusal: Refusal, text: str) -> str | None:
    """Return a hint for unquoted text that was read as a number or a boolean."""
    must = refusal.must
    is_id = must is keys.MEMBER and len(text) == 40  # an ID with no letter other than e looks like a number
    is_text = is_id or must is keys.SETTING or must.schema.get("type") == "string"
    if not is_text or text not in must.schema.get("enum", [text]):
        return None
    show = len(text) <= 40 and not _under_auth(refusal.path)
    return f'put it in quotes: "{text}"' if show else "put it in quotes"


def _hint_for_number(text: str, key: str | int, *, plain: bool) -> str | None:
    """Return a hint for a number that was read as text."""
    digits = text.replace("_", "").lstrip("0")
    if digits.isdecimal() and digits.isascii() and len(digits) < 10:
        return f"use {digits}, without {'leading zeros or underscores' if plain else 'quotes'}"
    if key == "port" and set(text) <= set("0123456789-:"):
        return "use the short form for a range of ports, as in 10.0.0.1:7001-7006"
    return "use a decimal number, as in 6379" if text[:2].lower() in ("0x", "0o", "0b") else None
