"""Formats numbers and names for sentences, and keeps CI runners from reading JSON as commands. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence, Sized

MAX_NAMES_SHOWN = 5
# The size of "mb" in a server's settings, so that `maxmemory 40mb` is shown as 40 MB.
MEGABYTE = 1024 * 1024

_PLURALS = {"is": "are", "has": "have", "was": "were", "does": "do", "it": "they", "its": "their"}


def count_of(number: int, singular: str, plural: str | None = None) -> str:
    """Return `number` with its noun: "1 node", "6 nodes"."""
    if number == 1:
        return f"{number} {singular}"
    noun = plural or f"{singular}s"
    return f"{number} {noun}"


def duration(seconds: float) -> str:
    """Return `seconds` as text: "5 s", "0.25 s", never "5.00001 s"."""
    decimals = 1 if seconds >= 1 else 2
    return f"{round(seconds, decimals):g} s"


def milliseconds(seconds: float) -> str:
    """Return a short time as text: "0.3 ms", "1,200 ms"."""
    exact_ms = 1000 * seconds
    shown_ms = max(0.1, exact_ms)  # never show "0.0 ms"
    rounds_below_10_ms = round(exact_ms, 1) < 10
    if rounds_below_10_ms:
        return f"{shown_ms:,.1f} ms"
    return f"{shown_ms:,.0f} ms"


def megabytes(size: float) -> str:
    """Return a number of bytes as text: "1,200 MB"."""
    return f"{size / MEGABYTE:,.0f} MB"


def truncate_with_note(text: str, length: int) -> str:
    """Return `text` cut to `length` characters, with a note on how many were left out, if any."""
    excess = len(text) - length
    if excess > 0:
        return f"{text[:length]}… ({excess:,} more characters)"
    return text


def quoted_key(key: bytes) -> str:
    """Return a key's name in quotes, cut short if it is long."""
    name = key.decode(errors="surrogateescape")
    return repr(truncate_with_note(name, length=100))


def escape_ci_commands(json: str) -> str:
    """Return equivalent JSON with "##[" and "##name[" escaped, because CI runners treat them as commands."""
    # The replacement keeps the text before the bracket, and adds the JSON escape for "[".
    return re.sub(r"(##\w*)\[", r"\1\\u005b", json)


def join_words(words: Sequence[str]) -> str:
    """Return all `words` as "a, b and c". Use this for commands, which must name every node."""
    if not words:
        return ""
    all_but_last = ", ".join(words[:-1])
    last = words[-1]
    if not all_but_last:
        return last
    if not last:  # an empty word must not leave a trailing "and"
        return all_but_last
    return f"{all_but_last} and {last}"


def join_few(words: Sequence[str]) -> str:
    """Return `words` as "a, b and c" or, if there are many, the first few followed by "and 7 more"."""
    if len(words) > MAX_NAMES_SHOWN:
        first_few = ", ".join(words[:MAX_NAMES_SHOWN])
        return f"{first_few} and {len(words) - MAX_NAMES_SHOWN} more"
    return join_words(words)


def inflect(words: str, subjects: Sized) -> str:
    """Make `words` (singular verbs, "it" and "its") agree with `subjects`: "it has" or "they have"."""
    if len(subjects) == 1:
        return words
    # A regular verb only loses its s: "owns" becomes "own".
    plurals = [_PLURALS.get(word, word.removesuffix("s")) for word in words.split()]
    return " ".join(plurals)


def with_verb(subjects: Sequence[str], verb: str) -> str:
    """Return `subjects` with their verb: "a has", "a, b and c have"."""
    return f"{join_few(subjects)} {inflect(verb, subjects)}"


def it_or_them(objects: Sized) -> str:
    """Return the object pronoun for `objects`, as in "stop it" or "stop them"."""
    return "it" if len(objects) == 1 else "them"


def os_error_text(error: OSError | ValueError) -> str:
    """Return the operating system's error text for the end of a sentence, such as "permission denied"."""
    text = getattr(error, "strerror", None) or str(error)
    return text.lower()


def introduce(role: str, name: str, sentence: str) -> str:
    """Return `sentence` with the role of `name` in front.

    For the role "source" and the name "a", the sentence "a is down" becomes "the source a is down", and
    "b is down" becomes "in the source a, b is down".
    """
    whole_name = re.escape(name) + r"(?!\w)"  # not the start of a longer word
    starts_with_name = re.match(whole_name, sentence)
    if starts_with_name:
        return f"the {role} {sentence}"
    return f"in the {role} {name}, {sentence}"
