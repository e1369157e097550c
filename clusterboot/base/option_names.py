"""Words hints for callers that have no command line, where `--timeout` is `timeout=SECONDS`. Pure.

Messages and hints are written for the command line. Each table has the phrases that one kind of caller knows
by another name.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from clusterboot.base.command_lines import HEAL

OptionNames = Mapping[str, str]

SETTINGS = "servers.config (or 'run --set')"
_SECURITY = ("password-env", "password-file", "tls-ca", "tls-cert", "tls-key")
# A command for a shell, up to its closing quote or the end of its line.
_COMMAND = r"(?:clusterboot \w+ |\bup --)[^'\n]*"

PYTHON: OptionNames = {
    "--timeout": "timeout=SECONDS",
    "--wait 60": "wait=60",
    "--rebalance": "rebalance=True",
    "--dry-run": "dry_run=True",
    "--server PATH": "server=PATH",
    "omit --ask-pass or": "omit",
    "rerun the same command": "repeat the call",
    SETTINGS: "the argument 'settings'",
    **{f"--{name}": name.replace("-", "_") for name in _SECURITY},
}
CLUSTER_METHODS: OptionNames = {**PYTHON, f"'{HEAL}'": "cluster.heal()"}
PYTEST: OptionNames = {
    **PYTHON,
    SETTINGS: "redis_cluster_config",
    "--server PATH": "--redis-cluster-server=PATH",  # after a space, pytest would take PATH for a test path
    **{f"--{name}": f"--redis-cluster-{name}" for name in ("timeout", *_SECURITY)},
}
ACTION: OptionNames = {f"--{name}": name for name in _SECURITY}


def rename_options(text: str, names: OptionNames) -> str:
    """Return `text` with a caller's names for the options. Commands for a shell keep their options."""
    if not names:
        return text
    phrases = "|".join(map(re.escape, names))
    pattern = rf"(?<!\S)(?:{phrases})(?![\w-])|{_COMMAND}"
    return re.sub(pattern, lambda match: names.get(match[0], match[0]), text)
