"""Checks the arguments that Python programs pass. Each function raises UsageError."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from math import inf
from pathlib import Path

from clusterboot.base.passwords import mask_password
from clusterboot.base.wording import join_words
from clusterboot.errors import usage_error
from clusterboot.local.settings import Setting
from clusterboot.runner.access import TimeLimits
from clusterboot.topology import REPEATABLE_SETTINGS


def time_limits(timeout: object, wait: object = 0) -> TimeLimits:
    """Return the limits for these arguments."""
    if not (isinstance(wait, int | float) and 0 <= wait < inf):
        raise usage_error("wait must be a number of seconds, 0 or more.", "use a number such as 30")
    if timeout is None:
        return TimeLimits(wait=wait)
    if not (isinstance(timeout, int | float) and 0 < timeout < inf):
        raise usage_error("timeout must be a number of seconds above 0.", "use a number such as 60, or None")
    return TimeLimits(timeout=timeout, wait=wait)


def optional_path(name: str, value: object) -> Path | None:
    """Return the argument `name` as a path, or None if it was not given."""
    if value is None:
        return None
    if not isinstance(value, str | os.PathLike) or "\0" in str(value):
        raise usage_error(f"{name} must be the path of a file.", "pass a str or a Path")
    return Path(value)


def setting_lines(settings: object) -> Iterator[Setting]:
    """Yield the config lines for a mapping of settings."""
    if not isinstance(settings, Mapping):
        raise usage_error("settings must be a mapping.", "use a form such as {'maxmemory': '64mb'}")
    for name, given in settings.items():
        values = given if isinstance(given, list | tuple) else [given]
        if len(values) > 1 and str(name).lower() not in REPEATABLE_SETTINGS:
            hint = f"give one string; only {join_words(REPEATABLE_SETTINGS)} can be lists"
            raise usage_error(f"the setting {mask_password(str(name))} cannot be repeated.", hint)
        for value in values:
            yield str(name), _setting_text(value)


def _setting_text(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)
