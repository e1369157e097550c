"""Find typos in a topology file: lookalike characters, missing spaces and misspelled words.

All of these can be valid in zones, passwords and comments, so only rejected values are searched.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import NamedTuple

from clusterboot.topology.excerpts import Span, span_of_index
from clusterboot.topology.keys import SECTIONS

# Lookalikes that cannot be derived from Unicode properties. The last row is Cyrillic.
_ASCII_BY_CHAR = {
    **dict.fromkeys("−•·⁃", "-"),
    **dict.fromkeys("‘’‚‛′", "'"),
    **dict.fromkeys("“”„‟″«»", '"'),
    **dict(zip("∶。、【】", ":.,[]", strict=True)),
    "…": "..",
    **dict(zip("асеорхуі", "aceopxyi", strict=True)),
}
_ASCII_BY_CATEGORY = {"Cf": "", "Zs": " ", "Zl": " ", "Zp": " ", "Pd": "-"}
ANY_KEY = "|".join({key: None for section in SECTIONS.values() for key in section.keys})
LINE_START = r"^\s*(?:-\s+)*"
# The patterns are strings, so that they are compiled only on first use.
_NO_SPACE = rf"{LINE_START}({ANY_KEY})\s*(?::(?=[^\s,}}])|=)"
# Like `_NO_SPACE`, but also matches an address with no space after its dash.
_NO_SPACE_IN_LINE = rf"{_NO_SPACE}|\s*-(?=[^\s-].*:)"
_NO_COLON = rf"{LINE_START}({ANY_KEY})(?=\s*$|\s+[^\s:=])"
# The YAML structure before a value: indentation, dashes and keys. The last pattern adds the opening quote.
_BEFORE_VALUE = rf"(?:{LINE_START}|[{{,]\s*)['\"]?(?:{ANY_KEY})['\"]?\s*:\s*"
_STRUCTURE = rf"{_BEFORE_VALUE}|{LINE_START}"
_STRUCTURE_AND_QUOTE = rf"{_BEFORE_VALUE}['\"]?|{LINE_START}"
_BUS_PORT = r"[^@]*:[\d-]+@[\d-]+"


class Typo(NamedTuple):
    """A mistake that is hard to spot, with its message, position and hint."""

    message: str
    span: Span
    hint: str


def ascii_of(char: str) -> str | None:
    """Return the ASCII text that `char` looks like, "" if it is invisible, or None if not a lookalike."""
    if char.isascii():
        return None
    plain = _ASCII_BY_CHAR.get(char, _ASCII_BY_CATEGORY.get(unicodedata.category(char)))
    if plain is None:  # full-width forms, digits of other scripts, ligatures
        digit = unicodedata.decimal(char, None)
        plain = unicodedata.normalize("NFKC", char) if digit is None else str(digit)
    return plain if plain.isascii() else None


def to_ascii(text: str) -> str:
    """Return `text` with each lookalike character replaced by its ASCII equivalent."""
    return "".join(char if (plain := ascii_of(char)) is None else plain for char in text)


def typo_in_value(span: Span, message: str, secret: bool) -> Typo | None:
    """Return the typo, if any, in the rejected key or value at `span`.

    If `secret` is set, the text may be a password, so none of its characters are shown.
    """
    text = span.source
    if typo := _space_typo(re.match(_NO_SPACE, text), span):
        return typo
    as_ascii = to_ascii(text)
    if secret or ("@" in as_ascii and not re.fullmatch(_BUS_PORT, as_ascii)):
        return None
    typo = _lookalike_typo(text, range(len(text)), span)
    return typo and typo._replace(message=f"{typo.message}; {message}")


def typo_in_lines(text: str, line: int) -> Typo | None:
    """Return a typo in the YAML structure on or just above `line`, where the parser failed.

    The parser reads a line with such a typo as the start of multi-line text, and fails on a later line.
    """
    lines = text.splitlines()[:line]
    first = None
    for number in range(len(lines), 0, -1):
        row, start = lines[number - 1], Span(number, 1)
        # An invisible character becomes a space, so that every character keeps its column.
        as_ascii = "".join(char if ascii_of(char) is None else (ascii_of(char) or " ")[0] for char in row)
        # Check the opening quote only on the failing line. On earlier lines, the parser has accepted it.
        structure = _STRUCTURE_AND_QUOTE if number == line else _STRUCTURE
        indexes = (at for part in re.finditer(structure, as_ascii) for at in range(*part.span()))
        typo = _space_typo(re.match(_NO_SPACE_IN_LINE, row), start) or _lookalike_typo(row, indexes, start)
        typo = typo or _colon_typo(row, start)
        if typo is None and number < line and row.strip() and not row.lstrip().startswith("#"):
            break
        first = typo or first
    return first


def typo_in_closing_char(text: str, start: int) -> Typo | None:
    """Return the lookalike that was meant to close the quote or bracket that opens at `start`."""
    partner = {"[": "]", "{": "}", "'": "'", '"': '"'}.get(text[start : start + 1], "no character")
    return _lookalike_typo(text, (at for at in range(start + 1, len(text)) if ascii_of(text[at]) == partner))


def _space_typo(key: re.Match[str] | None, start: Span) -> Typo | None:
    if key is None:
        return None
    meant = f"{key[1]}:" if key[1] else "-"
    message, end, hint = f"a space is missing after '{meant}'", key.end(), f"change '{meant}' to '{meant} '"
    if key[0].endswith("="):
        message, end, hint = f"'{key[1]}' is followed by '=' instead of ':'", end - 1, "change '=' to ': '"
    return Typo(message, span_of_index(key.string, end, start), hint)


def _colon_typo(row: str, start: Span) -> Typo | None:
    key = re.match(_NO_COLON, row)
    if key is None:
        return None
    span = span_of_index(row, key.end(), start)
    return Typo(f"a ':' is missing after '{key[1]}'", span, f"use '{key[1]}: '")


def _lookalike_typo(text: str, indexes: Iterable[int], start: Span | None = None) -> Typo | None:
    """Return the first lookalike at one of `indexes`."""
    for at in indexes:
        char, meant = text[at], ascii_of(text[at])
        # A letter with no ASCII letter next to it probably belongs to a word in another script, so skip it.
        if meant is None or (meant.isalpha() and not re.search("[A-Za-z]", text[max(0, at - 1) : at + 2])):
            continue
        name = "byte-order mark" if char == "\ufeff" else unicodedata.name(char).lower()
        wrong, place = f"found U+{ord(char):04X} ({name})", span_of_index(text, at, start)
        if not meant:
            return Typo(f"{wrong}, which is invisible", place, "delete it")
        what = "a space" if meant == " " else f'"{meant}"' if meant == "'" else f"'{meant}'"
        several = sum(text.count(letter) for letter in set(text) if ascii_of(letter) == meant) > 1
        hint = f"replace {'each occurrence' if several else 'it'} with {what}"
        return Typo(f"{wrong} instead of {what}", place, hint)
    return None


def closest_match(word: str, names: Iterable[str]) -> str | None:
    """Return the entry of `names` that was most likely meant by `word`, or None."""
    from difflib import get_close_matches

    normalized = {_normalize(name): name for name in names}
    close = get_close_matches(_normalize(word[:64]), normalized, n=1, cutoff=0.65)
    return normalized[close[0]] if close else None


def _normalize(word: str) -> str:
    return word.strip().lower().replace("-", "").replace("_", "").replace(" ", "")
