"""Commands that build the values which some servers cannot load (see `core/nodes/known_bugs`)."""

from __future__ import annotations

import re
import shlex

LONG_ELEMENT = "x" * 16_378


def trimmed_stream(key, entries=150):
    """The first block has 100 entries. Its last one is deleted, and then the others are trimmed."""
    adds = [("XADD", key, f"{number}-0", "item", "tea") for number in range(1, entries + 1)]
    return [*adds, ("XDEL", key, "100-0"), ("XTRIM", key, "MINID", "100-0")]


def long_list(key):
    return [("RPUSH", key, "first", LONG_ELEMENT, "last")]


def long_stream(key):
    return [("XADD", key, "1-0", "body", LONG_ELEMENT), ("XADD", key, "2-0", "body", "short")]


def advised_trim(problem):
    """Return the command that a problem's hint advises for a trimmed stream."""
    return shlex.split(re.search(r"run '(XTRIM .*)'\. ", problem["hint"])[1])
