"""Recognizes a password after a flag that takes none. Any later error could print it as a file's name."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from clusterboot.errors import usage_error
from clusterboot.runner.file_or_address import is_address

_HINT_BY_FLAG = {
    "--auth": "omit the password to get a random one, or pass yours with --password-env NAME",
    "--ask-pass": "omit the password, and type it at the prompt",
}
_FILE_SUFFIXES = (".yaml", ".yml", ".json", ".rdb", ".gz")


def refuse_password_after_flag(context: Any, words: Sequence[str]) -> None:
    """Raise UsageError if such a flag is followed by a word that is not a valid argument."""
    for flag, word in pairwise(words):
        if flag not in _HINT_BY_FLAG or word.startswith("-"):
            continue
        hint = _HINT_BY_FLAG[flag]
        if word in context.args:  # the parser has left it over
            raise usage_error(f"{flag} takes no value.", hint)
        is_file = word.endswith(_FILE_SUFFIXES) or os.path.lexists(word)
        if not is_file and not is_address(word) and Path(word) != _free_name(context):
            raise usage_error(f"{flag} takes no value, and the word after it names no file.", hint)


def _free_name(context: Any) -> Path | None:
    """Return the argument that need not be an existing file, if the command has one."""
    params = context.params
    name = None
    match context.command.name:
        case "backup":
            name = params["directory"]
        case "down" if not params["reset"]:  # it may be the name of a spawned cluster
            name = params["path"]
        case "init":
            files = [word for word in params["words"] or () if not is_address(word)]
            name = files[0] if len(files) == 1 else None
    return Path(name) if name else None
