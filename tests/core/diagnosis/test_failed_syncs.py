"""Syncs that start over, seen between two attempts."""

from __future__ import annotations

from typing import Any

import pytest

from clusterboot.core.diagnosis.bus import Evidence
from clusterboot.core.diagnosis.replica_buffer import BufferStats
from tests.core.diagnosis.broken_meshes import views
from tests.core.diagnosis.test_diagnose import behind

NEW = {"master_link_down_since_seconds": "-1", "slave_repl_offset": "1"}
FROZE, RECEIVED = {"eventloop_duration_max": "5030000"}, {"total_net_repl_input_bytes": "900"}
OVERFLOWS = "client_output_buffer_limit_disconnections"


@pytest.mark.parametrize(
    ("info", "stats", "facts", "blamed"),
    [
        pytest.param(RECEIVED, {}, {}, True, id="full disk"),
        pytest.param(RECEIVED, {"sync_full": "2"}, {}, False, id="one broken connection"),
        pytest.param(FROZE, {}, {}, True, id="no permission"),
        pytest.param({}, {}, {"frozen": {"b"}}, True, id="frozen right now"),
        pytest.param(FROZE, {"sync_full": "0", "cmdstat_psync": "calls=3"}, {}, True, id="Redis 8"),
        pytest.param({}, {}, {"first_syncs": {"a": 6}}, True, id="three syncs in this run"),
        pytest.param({}, {}, {"first_syncs": {"a": 8}}, False, id="syncs before this run"),
        pytest.param({}, {}, {}, False, id="an old primary"),
        pytest.param(FROZE, {"sync_full": "1"}, {}, False, id="the first sync"),
        pytest.param(FROZE | {"master_link_down_since_seconds": "2"}, {}, {}, False, id="an old freeze"),
        pytest.param(RECEIVED | {"master_sync_in_progress": "1"}, {}, {}, False, id="still receiving"),
        pytest.param(RECEIVED, {OVERFLOWS: "3"}, {}, False, id="the buffer"),
        pytest.param(FROZE, {}, {"sync_delay": {"a": 3600}}, False, id="a held sync"),
    ],
)
def test_the_disk_is_blamed_only_with_evidence(
    info: dict[str, str], stats: dict[str, str], facts: dict[str, Any], blamed: bool
) -> None:
    reading = BufferStats.parse("a", {"sync_full": "9", OVERFLOWS: "0", **stats}, "")
    evidence = Evidence(buffers={"a": (reading, reading)}, **facts)
    evidence.replication["a"] = {"slave0": "ip=10.0.0.2,port=6379,state=wait_bgsave"}
    assert ("cannot write to its data directory" in behind(views(2), NEW | info, evidence).message) == blamed
