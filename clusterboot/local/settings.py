"""The user's settings for local servers: pairs of name and value, one for each line of the config file."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from clusterboot.topology import REPEATABLE_SETTINGS

Setting = tuple[str, str]


def merge_settings(defaults: Iterable[Setting], overrides: Iterable[Setting]) -> tuple[Setting, ...]:
    """Return `defaults` with `overrides`. A name's overrides replace all of its defaults, in their place.

    Within either, a repeatable setting keeps all of its values, and any other setting only the last.
    """
    values: dict[str, list[str]] = {}
    for settings in (defaults, overrides):
        layer: dict[str, list[str]] = {}
        for name, value in settings:
            layer[name] = [*layer.get(name, ()), value] if name in REPEATABLE_SETTINGS else [value]
        values |= layer
    return tuple((name, value) for name, lines in values.items() for value in lines)


def with_module_paths(settings: Iterable[Setting], directories: Sequence[Path]) -> tuple[Setting, ...]:
    """Make the path of each module absolute, if it is in one of `directories`.

    A server would look for a relative path in its own directory, which is empty.
    """

    def absolute(value: str) -> str:
        module, space, arguments = value.partition(" ")
        paths = (directory.absolute() / module for directory in directories if not Path(module).is_absolute())
        path = next(filter(os.path.isfile, paths), None)
        return value if path is None else f"{quote_path(path)}{space}{arguments}"

    return tuple((name, absolute(value) if name == "loadmodule" else value) for name, value in settings)


def quote_path(path: Path) -> str:
    """Return a path as one argument in a config file."""
    return '"' + str(path.absolute()).replace("\\", "\\\\").replace('"', '\\"') + '"'


def unquote(value: str) -> str:
    """Return the argument in a setting's value; the reverse of `quote_path`."""
    return re.sub(r"\\(.)", r"\1", value[1:-1]) if value.startswith('"') else value.strip("'")
