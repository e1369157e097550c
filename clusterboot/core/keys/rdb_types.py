"""What the first byte of a dump says about its value (RDB_TYPE_* in rdb.h). Pure.

Types are only ever added. Above LAST_COMMON_TYPE, Redis and Valkey use the same numbers for different things.
"""

from __future__ import annotations

LAST_COMMON_TYPE = 21
_REDIS_NAMES = {
    **dict.fromkeys((22, 23, 24, 25), "hashes that have or had field TTLs"),
    **dict.fromkeys((26, 27), "streams from Redis 8.6 or later"),
    28: "arrays",
    **dict.fromkeys((29, 31), "compact hashes from HIMPORT or hash-min-template-entries"),
}
# Of Redis's own types, the streams, the arrays and the compact hashes.
_REDIS_TYPES_WITHOUT_TTLS = (26, 27, 28, 29, 31)


def redis_only_kind(dump: bytes, type_name: str) -> str:
    """Return what values like this one are called. `type_name` is the reply to TYPE, or "" if unknown."""
    values = f"{type_name} values" if type_name else "values"
    return _REDIS_NAMES.get(dump[0], f"{values} of the new RDB type {dump[0]}")


def may_have_inner_ttls(dump: bytes | None, server_kind: str) -> bool:
    """Return whether parts of a value may expire, as hash fields can. That includes every unknown type."""
    if not dump or dump[0] <= LAST_COMMON_TYPE:
        return False
    return server_kind != "redis" or dump[0] not in _REDIS_TYPES_WITHOUT_TTLS
