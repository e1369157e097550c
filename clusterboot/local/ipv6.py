"""Lets a server on 127.0.0.1 listen on ::1 too, for clients that try only the first address of localhost.

A server exits if one of its ports is taken on ::1, even though "-" marks that address as optional
(listenToPort in server.c). So `bind` is chosen again before every start. The config file has a comment that
allows this, because the process that restarts a server could not otherwise tell our `bind` from the user's.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from clusterboot.local.binary import Binary
from clusterboot.local.server import CONFIG, Server, bind_error
from clusterboot.local.settings import Setting, unquote

COMMENT: Setting = ("#", "clusterboot adds ::1 to bind at each start, if the ports are free there")
_IPV4 = "127.0.0.1"
# 127.0.0.1 is first, because Redis 6.2 opens its connections to other nodes from the first address.
BOTH_ADDRESSES = f"{_IPV4} -::1"


def with_ipv6(server: Server, binary: Binary) -> Server:
    """Return the server with the `COMMENT` if it is on 127.0.0.1, and the user has not set `bind`."""
    settings = dict(server.settings)
    # Older servers do not understand the "-".
    if server.host != _IPV4 or "bind" in settings or not binary.is_at_least_6_2:
        return server
    # If the user has cleared this, nodes listed as localhost would meet on ::1, and send clients there.
    if not unquote(settings.get("cluster-announce-ip", _IPV4)):
        return server
    return replace(server, settings=(*server.settings, COMMENT))


def choose_bind(server: Server) -> None:
    """Add ::1 to the config file of a server that is about to start, or remove it if its ports are taken."""
    if COMMENT not in server.settings:
        return
    is_free = not any(bind_error("::1", port) for port in server.ports)
    old, new = (_IPV4, BOTH_ADDRESSES) if is_free else (BOTH_ADDRESSES, _IPV4)
    config = server.directory / CONFIG
    new_config = config.with_suffix(".new")
    with suppress(OSError):  # on a full disk, the server can still start as it did before
        text = config.read_bytes()
        # Ours is the first line. Any later one is from the user, as in "BIND 127.0.0.1".
        old_line = f"bind {old}\n".encode()
        if text.startswith(old_line):
            new_config.touch(0o600)  # it may hold a password
            new_config.write_bytes(f"bind {new}\n".encode() + text.removeprefix(old_line))
            new_config.replace(config)
