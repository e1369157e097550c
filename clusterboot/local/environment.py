"""The environment of the servers that clusterboot starts."""

from __future__ import annotations

import locale
from collections.abc import Mapping


def with_usable_locale(env: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of `env`, a server's environment, with the C locale if ours is not installed.

    Redis 7.2 and later and Valkey 8 exit at startup if they cannot set LC_COLLATE from the environment. That
    is common in slim images, and after ssh from another machine. A locale that is installed stays, because it
    decides the order of SORT ALPHA.
    """
    previous = locale.setlocale(locale.LC_COLLATE)
    try:
        locale.setlocale(locale.LC_COLLATE, "")  # the same call as in the server
    except locale.Error:
        return {**env, "LC_ALL": "C"}  # LC_ALL overrides whichever variable names the missing locale
    locale.setlocale(locale.LC_COLLATE, previous)
    return dict(env)
