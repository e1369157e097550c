"""Explain rejected values: what was expected, what was found, and how to fix it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby, islice
from typing import Any

from clusterboot.base.passwords import may_be_secret
from clusterboot.base.slots import SLOT_COUNT
from clusterboot.base.wording import join_words
from clusterboot.topology import keys
from clusterboot.topology.excerpts import (
    Span,
    excerpt,
    found_clause,
    is_showable,
    may_have_password,
    truncate,
)
from clusterboot.topology.file_problems import MAX_PROBLEMS, Problems
from clusterboot.topology.keys import MODERN_TERMS, SECTIONS
from clusterboot.topology.model import MAX_NODES
from clusterboot.topology.reader import MISSING, UNKNOWN, KeyPath, Violation, is_valid
from clusterboot.topology.rewrite import rewrite_hint, translate_node_key
from clusterboot.topology.scalars import EMPTY, TEMPLATE_NULL, plain_value
from clusterboot.topology.typos import closest_match, to_ascii
from clusterboot.topology.writer import format_value

# Only this many characters of a wrong value are compared with the valid choices.
_MAX_WORD_LENGTH = 40
# The name of the file's top level in `SECTIONS`.
_TOP_LEVEL = ""
# Other names that users may write for a key. Each row has the section, a pattern for the other name, and the
# correct key.
_KEY_ALIASES = (
    (_TOP_LEVEL, "hosts|members|instances|endpoints|seeds|startup_nodes", "nodes"),
    (_TOP_LEVEL, "replicas.*", "replicas"),  # replicas_per_primary
    ("nodes", "primary([_-]?of)?", "replica_of"),
    ("tls", "ca.*", "ca"),  # ca_cert, cafile
)
# `init` and `status HOST:PORT` fill in each of these keys from a command-line option.
_LOGIN_OPTION_BY_PATH: dict[KeyPath, str] = {
    ("auth", "username"): "--username",
    ("auth", "password_env"): "--password-env",
    ("auth", "password_file"): "--password-file",
}
_AUTH_HINT = "use auth: {password_env: REDIS_PASSWORD}, and set that environment variable"
_NAME_VALUE_HINT = "use 'name: value', with a space after the ':'"
_HOST_AND_PORT = r"([\w.-]+):(\d+)"
_WORD = r"[a-z/][\w./-]*"
# Hints for wrong values. Each row has one or more specs, a pattern and a hint. A row matches a value that
# violates one of the specs and matches the pattern. The first matching row wins.
_HINTS = (
    ((keys.VERSION,), ".*", "set version: 1"),
    ((keys.NODES, keys.MEMBERS), "-.*", "add a space after each '-'"),
    ((keys.NODES, keys.MEMBERS), ".*", "put each node on a line of its own, as in '- 10.0.0.1:6379'"),
    ((keys.HOST, keys.ANNOUNCED_HOST), _HOST_AND_PORT, r"set host: \1 and port: \2"),
    ((keys.ANNOUNCE,), _HOST_AND_PORT, r"set announce: {host: \1, port: \2}"),
    ((keys.ANNOUNCE,), r"[\w.-]+", r"set announce: {host: \g<0>}"),
    ((keys.AUTH,), ".*", _AUTH_HINT),
    ((keys.VARIABLE,), r"\$.*", "use the variable's name without '$'"),
    ((keys.ANNOUNCE, keys.PLAN, keys.SERVERS, keys.SETTINGS), r"[\w-]+[\s:=]+\S.*", _NAME_VALUE_HINT),
    ((keys.PLAN,), "star|chain", r"set plan: {strategy: \g<0>}"),
    ((keys.SERVERS,), _WORD, r"set servers: {command: \g<0>}"),
)


def explain_violations(violations: Iterable[Violation], values: Any, span: Span, problems: Problems) -> None:
    """Add a problem for each of `violations`. `values` and `span` describe the whole file.

    A node in another tool's format is reported as a single problem. The hint then shows the node in
    clusterboot's format.
    """
    for path, group in groupby(violations, key=_node_path):
        if problems.is_full():
            return  # stop early, because building the messages is slow
        node_violations = list(group)
        first = node_violations[0]
        rewritten = None  # a hint that shows the node in clusterboot's format
        if any(_looks_foreign(violation) for violation in node_violations):
            rewritten = rewrite_hint(path, values, span)
        if first.value in (MISSING, UNKNOWN) and _has_misplaced_address(first, rewritten):
            message = "this node is a mapping without 'host' and 'port'"
            hint = rewritten or "use host:port without a space, as in 10.0.0.1:6379"
            problems.add("topology-missing-key", message, first.span, hint=hint)
            continue
        to_report = node_violations
        if rewritten:
            # Report only one violation. Prefer one that is about text in the file, not about a missing key.
            present = [violation for violation in node_violations if violation.value is not MISSING]
            to_report = [present[0] if present else first]
        for violation in to_report:
            if problems.is_full():
                return
            if violation.value is MISSING:
                _report_missing_key(violation, problems, rewritten)
            elif violation.value is UNKNOWN:
                _report_unknown_key(violation, problems, rewritten)
            else:
                _report_wrong_value(violation, problems, rewritten)


def _is_in_node_list(violation: Violation) -> bool:
    return bool(violation.path) and violation.path[0] in ("nodes", "retire")


def _node_path(violation: Violation) -> KeyPath:
    """Return the path of the node that contains a violation. Outside a node, return the violation's path."""
    if _is_in_node_list(violation):
        return violation.path[:2]  # the key of the list, and the index in it
    return violation.path


def _looks_foreign(violation: Violation) -> bool:
    """Return whether a violation suggests another tool's node format, rather than a single wrong key."""
    if not violation.path:  # the whole file
        return True
    if not _is_in_node_list(violation):
        return False
    path_in_node = violation.path[2:]  # after the key of the list, and the index in it
    if not path_in_node:  # the whole node, or the whole list
        return True
    if path_in_node == ("port",) and re.fullmatch("[0-9_]+", violation.span.text or ""):
        return False  # this is a single port, though perhaps with extra zeros or underscores
    is_about_address = path_in_node == ("host",) or path_in_node == ("port",)
    return is_about_address or violation.value is MISSING


def _has_misplaced_address(violation: Violation, rewritten: str | None) -> bool:
    """Return whether a node seems to give its address without 'host' and 'port', as in `- 10.0.0.1: 6379`."""
    path = violation.path
    names = list(violation.span.keys)
    is_key_of_node = _is_in_node_list(violation) and len(path) == 3  # such as ("nodes", 0, "port")
    has_host_or_port = "host" in names or "port" in names
    if not is_key_of_node or has_host_or_port:
        return False
    if rewritten is not None:  # the node could be rewritten, so its address is somewhere in the mapping
        return True
    # Otherwise, assume that a lone key is an address, unless it looks like a misspelled key.
    valid_keys = SECTIONS[str(path[0])].keys
    return len(names) == 1 and not closest_match(names[0], valid_keys)


def _report_missing_key(violation: Violation, problems: Problems, rewritten: str | None) -> None:
    path = violation.path
    span = violation.span
    missing_key = path[-1]
    for key in islice(span.keys, MAX_PROBLEMS):
        # The missing key may be in the file after all. It may be misspelled, follow an invisible character,
        # or lack the space after its colon (port:6379).
        before_separator = re.split("[:=]", to_ascii(key))[0]
        bare_key = before_separator.strip(" '\"")
        intended = _intended_key(key, _section_of(path))
        if missing_key in (bare_key, intended):
            return  # the problem about the unknown key already explains this
    owner = "the file"
    is_nested = len(path) > 1
    if is_nested:
        parent = path[-2]  # a key, or the index of a node
        owner = "this node" if isinstance(parent, int) else f"'{parent}'"
    message = f"{owner} is missing '{missing_key}', which must be {violation.spec.expected}"
    hint = "set version: 1" if path == ("version",) else rewritten
    problems.add("topology-missing-key", message, span, hint=hint)


def _section_of(path: KeyPath) -> str:
    """Return the name of the section that a key is in."""
    for step in reversed(path[:-1]):
        if isinstance(step, str):  # not a list index
            return step
    return _TOP_LEVEL


def _intended_key(word: str, section: str) -> str | None:
    """Return the key in `section` that was most likely meant by `word`."""
    modern = re.sub("master|slave", lambda old: MODERN_TERMS[old.group()], word.lower())
    for owner, pattern, key in _KEY_ALIASES:
        if owner == section and re.fullmatch(pattern, modern):
            return key
    return closest_match(modern, SECTIONS[section].keys)


def _report_unknown_key(violation: Violation, problems: Problems, rewritten: str | None) -> None:
    word = str(violation.path[-1])
    section = violation.spec.section or _TOP_LEVEL
    intended, hint = _guess_unknown_key(violation, word, section, rewritten)
    in_section = "" if section == _TOP_LEVEL else f" in {section!r}"
    valid_keys = join_words(list(SECTIONS[section].keys))
    valid_keys_clause = f"valid keys{in_section} are {valid_keys}"
    # Hide a key that may be a password. Any key under auth may be one, as in {hunter2}.
    hide = may_have_password(word) or "auth" in violation.path[:-1]
    message = "unknown key" if hide else f"unknown key {excerpt(word)}"
    inner_sections = [name for name in SECTIONS if name != _TOP_LEVEL]
    owners = [name for name in inner_sections if word in SECTIONS[name].keys]
    if intended:
        message += f"; did you mean '{intended}'?"
        hint = hint or valid_keys_clause
    elif section == "retire" and word in SECTIONS["nodes"].keys:
        # To retire a node, users usually move its whole line from 'nodes' to 'retire'.
        message = f"{excerpt(word)} does not apply to a retiring member; {valid_keys_clause}"
    elif owners and not hide:
        message += f"; '{word}' goes under '{owners[0]}'"
    else:
        message += f"; {valid_keys_clause}"
    problems.add("topology-unknown-key", message, violation.span.keys[word], hint=hint, secret=hide)


def _guess_unknown_key(
    violation: Violation, word: str, section: str, rewritten: str | None
) -> tuple[str | None, str | None]:
    """Return the key that was probably meant by `word`, and a hint.

    If several of the checks below apply, a later check overrides an earlier one.
    """
    intended = _intended_key(word, section)
    hint = rewritten
    value_span = violation.span.items[word]
    if section == "nodes" and value_span.text is not None:
        key, value = translate_node_key(word, value_span.text)
        if key != word and is_showable(value_span.text):
            intended = key
            if plain_value(value_span.text) is not EMPTY:
                hint = rewritten or f"replace it with {key}: {format_value(value)}"
    if section == _TOP_LEVEL:
        if "nodes" in value_span.keys:
            hint = "delete this line, and unindent the lines below it"
        if word in ("masters", "shards") and value_span.text:
            intended = "primaries"
    # In {slots: 0-5,7}, YAML reads the 7 as another key.
    if "slots" in violation.span.items and re.fullmatch("[0-9-]+", word):
        hint = "put the slots in quotes if they contain a ','"
    if word in ("password", "requirepass") and section != "auth":
        hint = _AUTH_HINT
    return intended, hint


def _report_wrong_value(violation: Violation, problems: Problems, rewritten: str | None) -> None:
    code, message, hint = _explain_value(violation)
    option_message = violation.option_reason
    if violation.path in _LOGIN_OPTION_BY_PATH:
        # Build the same message again, with the option's name in place of the key's name.
        _, option_message, _ = _explain_value(violation, name=_LOGIN_OPTION_BY_PATH[violation.path])
    # These two keys only say where the password is, so typos in their values may be shown.
    secret = _may_be_password(violation) and violation.path[-1] not in ("password_env", "password_file")
    # Do not report lookalikes as typos in free text, where any printable character is valid. Passing `secret`
    # below turns off the search for lookalikes.
    text = violation.span.text or ""
    is_free_text = violation.spec in (keys.TEXT, keys.SETTING) and text.isprintable()
    problems.add(
        code,
        message,
        violation.span,
        hint=rewritten or hint,
        secret=secret or is_free_text,
        option_message=option_message,
    )


def _key_name(path: KeyPath) -> str:
    """Return the words that a message uses for the key at `path`.

    The key is quoted safely, because it may be the name of a setting, which is free text.
    """
    last_step = path[-1]
    if isinstance(last_step, int):  # an index in a list
        name = f"an entry of '{path[-2]}'"
    else:
        name = excerpt(last_step)
    return "this key" if may_have_password(name) else name


def _explain_value(violation: Violation, name: str = "") -> tuple[str, str, str | None]:
    """Return the problem code, the message and the hint for a wrong value.

    If `name` is given, the message uses it instead of the key's name.
    """
    path = violation.path
    span = violation.span
    value = violation.value
    spec = violation.spec
    reason = violation.reason
    found_suffix = "" if _may_be_password(violation) else _found_suffix(value, span)
    if not path:
        return "topology-invalid-value", f"a topology file must be {spec.expected}{found_suffix}", None
    name = name or _key_name(path)
    if value is EMPTY:
        message, hint = _explain_empty(violation, name)
        return "topology-no-value", message, hint
    if spec is keys.VERSION and type(value) is int:
        message = f"version {value} is not supported; this release of clusterboot reads version 1"
        return "topology-version", message, "set version: 1, or upgrade clusterboot"
    is_node_list = isinstance(value, list) and spec in (keys.NODES, keys.MEMBERS)
    if is_node_list and value:  # a rejected node list that is not empty must be too long
        noun = "nodes" if spec is keys.NODES else "members under 'retire'"
        message = f"{name} has {len(value):,} entries, but a topology can have at most {MAX_NODES:,} {noun}"
        return "topology-too-many-nodes", message, None
    # For invalid slots, `reason` quotes the whole value. So do not show it if the value may have a password.
    reason_may_leak = "slots" in path and may_have_password(span.text or "")
    if reason and not reason_may_leak:
        is_address = spec in (keys.HOST, keys.ANNOUNCED_HOST, keys.SERVER_NAME, keys.NODE, keys.MEMBER)
        code = "topology-invalid-address" if is_address else "topology-invalid-value"
        return code, truncate(reason), _value_hint(violation)
    message = f"{name} must be {spec.expected}{found_suffix}"
    choices = spec.schema.get("enum", ())
    given = str(value)[:_MAX_WORD_LENGTH]
    intended = closest_match(given, choices)
    if intended and isinstance(value, str):
        message += f"; did you mean '{intended}'?"
    return "topology-invalid-value", message, _value_hint(violation)


def _explain_empty(violation: Violation, name: str) -> tuple[str, str]:
    """Return the message and the hint for an empty value, whether under a key or in a list."""
    if violation.span.text == TEMPLATE_NULL:
        return _explain_template_null(violation, name)
    if violation.spec is keys.SETTING:
        # Do not show the setting's name, because it may be a password, as in {requirepass, secret}.
        return "this setting has no value", _NAME_VALUE_HINT
    hint = _missing_value_hint(violation)
    if violation.spec is keys.PASSWORD:
        hint = "put the password in quotes; otherwise a '#' starts a comment"
    return f"{name} has no value; it must be {violation.spec.expected}", hint


def _explain_template_null(violation: Violation, name: str) -> tuple[str, str]:
    """Return the message and the hint for an unquoted None."""
    hint = _missing_value_hint(violation)
    if is_valid(violation.spec, TEMPLATE_NULL):
        hint += '; if you mean the word, write "None" in quotes'
    return f"{name} has no value: None is what a template writes for a variable that is null", hint


def _missing_value_hint(violation: Violation) -> str:
    section = SECTIONS.get(_section_of(violation.path))
    is_required = section is not None and violation.path[-1] in section.required
    return "give it a value" if is_required else "give it a value, or remove it"


def _may_be_password(violation: Violation) -> bool:
    """Return whether a value may be a password: under 'auth', or in a setting such as requirepass."""
    if "auth" in violation.path and violation.path[-1] != "username":
        return True
    if not violation.span.text:
        return False
    spec = violation.spec
    if spec is keys.SETTING or spec is keys.REPEATED_SETTING:
        # The path ends with the setting's name. If the value is in a list, an index follows that name.
        return any(may_be_secret(str(step)) for step in violation.path[-2:])
    return spec is keys.SETTINGS  # text in place of the whole mapping, such as "requirepass secret"


def _found_suffix(value: Any, span: Span) -> str:
    """Describe the value that was found, for the end of a sentence."""
    if isinstance(value, dict | list):
        kind = "mapping" if isinstance(value, dict) else "list"
        return f", not a {kind}" if value else f", not an empty {kind}"
    return found_clause(span.text) if span.text else ", not an empty string"


def _value_hint(violation: Violation) -> str | None:
    """Return a hint on how to write a wrong value, or None if it is unclear what the user meant."""
    value = violation.value
    spec = violation.spec
    text = violation.span.text
    if text is None:  # a list or a mapping
        host_is_list = violation.path[-1] == "host" and isinstance(value, list)
        is_ipv6 = host_is_list and ":" in str(value)  # YAML reads [::1] as a list
        return 'put an IPv6 address in quotes: "::1"' if is_ipv6 else None
    for specs, pattern, hint in _HINTS:
        if spec not in specs:
            continue
        if match := re.fullmatch(pattern, text, re.DOTALL):
            return match.expand(hint)
    if not isinstance(value, str):
        return None  # a number that is out of range
    if spec in (keys.SLOTS, keys.SLOTS_MODE):
        # Take two numbers as the ends of a range, whatever separates them.
        ends = [int(number) for number in re.findall(r"\d{1,5}", text[:100])]
        if len(ends) != 2:
            return None
        low, high = ends
        return f"set slots: {low}-{high}" if low < high < SLOT_COUNT else None
    if spec.schema.get("type") in ("integer", "number"):
        return _hint_for_number(violation, text)
    return None


def _hint_for_number(violation: Violation, text: str) -> str | None:
    """Return a hint for text that is not a plain decimal number."""
    digits = text.replace("_", "").lstrip("0")
    if re.fullmatch("[0-9]{1,9}", digits):
        hint = f"use {digits}, without leading zeros or underscores"
        return hint if is_valid(violation.spec, digits) else None
    if violation.path[-1] == "port" and re.fullmatch("[0-9]+[:-][0-9:-]+", text):
        return "use the short form for a range of ports, as in 10.0.0.1:7001-7006"
    if text.lower().startswith(("0x", "0o", "0b")):
        return "use a decimal number, as in 6379"
    return None
