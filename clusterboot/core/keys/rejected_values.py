"""Explains why a node cannot load a value that another server has dumped. Pure.

The node is not at fault, so the advice is about the value. The likely causes are in `core/nodes/known_bugs`.
"""

from __future__ import annotations

from clusterboot.base.command_lines import quote_argument
from clusterboot.base.wording import quoted_key
from clusterboot.core.keys.dumps import id_after_empty_block
from clusterboot.core.nodes.known_bugs import store_elements_differently
from clusterboot.core.nodes.versions import server_title
from clusterboot.core.nodes.views import View
from clusterboot.errors import Problem
from clusterboot.wire.replies import Rejected, explain_reply


def is_rejected_value(reply: Rejected) -> bool:
    """Return whether RESTORE or MIGRATE has failed because the target cannot load the value."""
    return "Bad data format" in reply


def rejected_key_problem(key: bytes, reply: Rejected, node: str) -> Problem:
    """Return the problem for a node that refuses to restore a key."""
    named = Rejected(reply, user=reply.user, command=f"RESTORE of the key {quoted_key(key)}")
    return explain_reply(named, node)


def repair_step(key: bytes, dump: bytes, place: str, writer: View, target: View) -> str:
    """Return how to repair a value that `writer` has stored and `target` rejects.

    `place` says where the user can change the value. `dump` is empty if it could not be read.
    """
    first_id = id_after_empty_block(dump)
    if first_id:
        step = f"on {place}, run 'XTRIM {_for_redis_cli(key)} MINID {first_id}'. "
        return step + "This removes no entry, only an empty block that Redis 8.8 and later cannot load"
    if store_elements_differently(writer, target):
        step = f"on {place}, remove or resize this key's element of exactly 16,378 or 2,097,146 bytes. "
        return step + "Such an element is the likely cause, because the two versions store it differently"
    return f"on {place}, recreate this key, because {server_title(target)} cannot load its value"


def _for_redis_cli(key: bytes) -> str:
    """Return a key's name as redis-cli reads it, with an escape for each byte that is not printable ASCII."""
    quoted = quote_argument(key.decode("ascii", errors="surrogateescape"))
    data = quoted.encode("ascii", errors="surrogateescape")
    return "".join(chr(byte) if 0x20 <= byte < 0x7F else f"\\x{byte:02x}" for byte in data)


def with_database(server: str, database: int) -> str:
    """Return a `place` for `repair_step`."""
    return f"{server} (database {database})" if database else server
