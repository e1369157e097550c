"""The user's settings for local servers: pairs of name and value, one for each line of the config file."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from clusterboot.topology import REPEATABLE_SETTINGS

Setting = tuple[str, str]


def merge_settings(defaults: Iterable[Setting], overrides: Iterable[Setting]) -> tuple[Setting, ...]:
    """Return `defaults` with `overrides` applied.

    If both have a setting, the values in `overrides` replace all of its default values, and the setting keeps
    its position. A name may also occur several times within one argument. A repeatable setting then keeps all
    of its values, and any other setting keeps only its last value.
    """
    values_by_name: dict[str, list[str]] = {}
    for settings in (defaults, overrides):
        layer: dict[str, list[str]] = {}
        for name, value in settings:
            if name in REPEATABLE_SETTINGS:
                layer.setdefault(name, []).append(value)
            else:
                layer[name] = [value]
        values_by_name |= layer  # a name keeps its place, and gets only this layer's values
    merged: list[Setting] = []
    for name, values in values_by_name.items():
        merged += [(name, value) for value in values]
    return tuple(merged)


def with_module_paths(settings: Iterable[Setting], directories: Sequence[Path]) -> tuple[Setting, ...]:
    """Make the path in each "loadmodule" setting absolute, if the module is in one of `directories`.

    A server would resolve a relative path against its own data directory, which is empty.
    """
    resolved = []
    for name, value in settings:
        if name == "loadmodule":
            resolved.append((name, _with_absolute_module(value, directories)))
        else:
            resolved.append((name, value))
    return tuple(resolved)


def _with_absolute_module(value: str, directories: Sequence[Path]) -> str:
    module, space, arguments = value.partition(" ")
    if Path(module).is_absolute():
        return value
    for directory in directories:
        path = directory.absolute() / module
        if os.path.isfile(path):  # noqa: PTH113 - pathlib may raise
            return f"{quote_path(path)}{space}{arguments}"
    return value


def quote_path(path: Path) -> str:
    """Return a path as one argument in a config file."""
    escaped = str(path.absolute()).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def unquote(value: str) -> str:
    """Return a setting's value without its quotes and escapes. This is the reverse of `quote_path`."""
    if not value.startswith('"'):
        return value.strip("'")  # the value has single quotes, or none
    inside_quotes = value[1:-1]
    return re.sub(r"\\(.)", r"\1", inside_quotes)
