"""The one rule for whether a node takes writes. Pure."""

from __future__ import annotations

from clusterboot.core.nodes.memory import is_full
from clusterboot.core.nodes.views import View


def takes_no_writes(view: View) -> bool:
    """Whether a slot owner or a replica lacks replicas, memory or a working disk, or is left paused."""
    return view.lacks_replicas or is_full(view) or not view.writable or view.is_left_paused
