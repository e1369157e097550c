"""A copy that an interrupted move left on another version is recognized, whatever its type."""

from __future__ import annotations

import json

import pytest

from clusterboot.base.slots import slot_of
from tests.conftest import need
from tests.servers.pool import run
from tests.servers.trio import send_asking

pytestmark = pytest.mark.server

_SLOT = slot_of("{b}")
_WRITES = [
    ("ZADD", "{b}scores", 1.1, "member"),  # Redis 7.0 prints 1.1000000000000001
    ("PFADD", "{b}visitors", "a", "b"),
    ("XADD", "{b}events", "1-1", "field", "value"),
    ("XGROUP", "CREATE", "{b}events", "workers", "0"),
    ("XREADGROUP", "GROUP", "workers", "first", "STREAMS", "{b}events", ">"),
    ("XADD", "{b}changed", "1-1", "field", "value"),
]


@pytest.mark.parametrize("newer", ["redis810", "valkey91"])
def test_only_a_value_that_differs_is_kept_as_a_conflict(newer, pool, tmp_path, state_folder):
    source, target = pool.take([need("redis70"), need(newer)], 1, tmp_path)

    def topology(source_slots, target_slots):
        [first] = source.entries(slots=[source_slots])
        [second] = target.entries(slots=[target_slots])
        return source.file(nodes=[first, {**second, "name": "b"}])

    run("up", topology("0-8191", "8192-16383"))
    for command in _WRITES:
        source.ok(0, *command)
    target.ok(0, "CLUSTER", "SETSLOT", _SLOT, "IMPORTING", source.id(0))
    source.ok(0, "CLUSTER", "SETSLOT", _SLOT, "MIGRATING", target.id(0))
    keys = source.ok(0, "CLUSTER", "GETKEYSINSLOT", _SLOT, 10)
    host, port = target.addresses[0].split(":")
    source.ok(0, "MIGRATE", host, port, "", 0, 5000, "COPY", "KEYS", *keys)
    source.ok(0, "PFCOUNT", "{b}visitors")  # which caches the count in the value
    send_asking(target, 0, ("XGROUP", "CREATE", "{b}changed", "workers", "0"))

    run("up", topology(f"0-{_SLOT - 1},{_SLOT + 1}-8191", f"{_SLOT},8192-16383"), "--rebalance")
    [kept] = (state_folder / "kept").iterdir()
    assert [json.loads(line)["key"] for line in kept.read_text().splitlines()] == ["{b}changed"]
    assert source.ok(0, "DBSIZE") == 0
    assert target.ok(0, "DBSIZE") == len(keys)
