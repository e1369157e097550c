"""Warns before nodes turn away new clients. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.base.wording import join_few
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.errors import Problem, warning

_WARN_ABOVE_PERCENT = 90
# Replicas and the cluster bus count toward maxclients too (networking.c, acceptCommonHandler).
_CONNECTION_FIELDS = ("connected_clients", "connected_slaves", "cluster_connections")


def connection_limit_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning if nodes are close to their maxclients."""
    percent_by_name = {}
    for name, view in views.items():
        limit = to_int(view.info.get("maxclients", ""))
        used = sum(to_int(view.info.get(field, "")) for field in _CONNECTION_FIELDS)
        percent = round(100 * used / limit) if limit else 0
        if percent > _WARN_ABOVE_PERCENT:
            percent_by_name[name] = percent
    if not percent_by_name:
        return
    names = sorted(percent_by_name, key=lambda name: -percent_by_name[name])
    usage = join_few([f"{name} ({percent_by_name[name]}%)" for name in names])
    message = f"{usage} will reject new connections at maxclients."
    hint = (
        "raise maxclients with CONFIG SET and in the config file, or find leaked connections in CLIENT LIST"
    )
    yield warning("connections-low", message, names[0], hint=hint)
