"""Views of the source of a move."""

from __future__ import annotations

from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View


def source_with(keys: int, size: int = 80) -> View:
    """A node with all slots, and `keys` of `size` bytes."""
    peers = parse_nodes(f"{'a' * 40} 127.0.0.1:1@2 myself,master - 0 0 1 connected 0-16383\n")
    return View("source", "127.0.0.1", peers, {"used_memory_dataset": str(keys * size)}, databases={0: keys})
