"""Which servers and RDB formats are newer than the ones that clusterboot was tested with. Pure."""

from __future__ import annotations

from clusterboot.core.nodes.views import View

# docs/servers.md lists the same versions.
NEWEST_TESTED = {"redis": (8, 10), "valkey": (9, 1)}
_TESTED_FORMATS = {*range(16), 80}


def is_untested(view: View) -> bool:
    """Return whether a server is newer than the tested ones. A patch release does not count."""
    return view.version[:2] > NEWEST_TESTED[view.kind]


def is_untested_format(rdb_format: int) -> bool:
    """Return whether only an untested server writes this RDB format."""
    return rdb_format not in _TESTED_FORMATS
