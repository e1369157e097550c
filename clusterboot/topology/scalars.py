"""What an unquoted YAML scalar means. Writing a file needs this too, but not the slow import of PyYAML."""

from __future__ import annotations

import re
from math import isfinite
from typing import Final

EMPTY: Final = object()
"""A key or an entry without a value (YAML's null)."""
TEMPLATE_NULL: Final = "None"
"""How Jinja and Python write null. It counts as null, or `slots: None` would pass for `slots: none`."""
INVALID: Final = object()
"""A value whose problem has already been reported."""

# Numbers and booleans follow YAML 1.2, except that yes/no/on/off are booleans, as in 1.1. Numbers that the
# two versions read differently (octal, 7_001, 12:30) remain text, so that a port is never misread.
_INT = re.compile(r"[-+]?(?:0|[1-9][0-9]{0,17})")
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|(?:0|[1-9][0-9]*)(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]{1,4})?")
_YAML_KEYWORDS: dict[str, object] = {
    # Each row has all spellings of one value.
    **dict.fromkeys(("", "~", "null", "Null", "NULL", TEMPLATE_NULL), EMPTY),
    **dict.fromkeys(("true", "True", "TRUE", "yes", "Yes", "YES", "on", "On", "ON"), True),
    **dict.fromkeys(("false", "False", "FALSE", "no", "No", "NO", "off", "Off", "OFF"), False),
}


def plain_value(text: str) -> object:
    """Return what an unquoted scalar looks like: a boolean, a finite number, text, or EMPTY for null."""
    if text in _YAML_KEYWORDS:
        return _YAML_KEYWORDS[text]
    if _INT.fullmatch(text):
        return int(text)
    return float(text) if _FLOAT.fullmatch(text) and isfinite(float(text)) else text
