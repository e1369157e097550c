"""`backup` says if this machine could not restore what it wrote."""

from __future__ import annotations

import sys

import pytest

from clusterboot.base.manifest import Shard
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.data.restore.restorable import restore_warnings
from clusterboot.errors import UsageError
from clusterboot.local.binary import Binary
from tests.core.goal.live_clusters import running
from tests.harness.cli import program

REDIS_7_0 = Binary("redis-server", "Redis", "7.0.15")
VALKEY_8_1 = Binary("valkey-server", "Valkey", "8.1.1")
VALKEY_9_1 = Binary("valkey-server", "Valkey", "9.1.2")


def warnings_for(binaries, **info):
    """The warnings after a backup of a cluster of Valkey 8.1."""
    world = running(1, 0)
    world["p1"].info = {"valkey_version": "8.1.1", **info}
    shard = Shard("1.rdb", ALL_SLOTS, "p1", server="Valkey 8.1.1", rdb=11, bytes=1, sha256="")
    return restore_warnings(binaries, [shard], world.views())


def test_one_suitable_server_is_enough():
    assert warnings_for([REDIS_7_0, VALKEY_8_1]) == []


def test_the_warning_says_why_each_server_fails_and_what_to_install():
    [warning] = warnings_for([REDIS_7_0, VALKEY_9_1])
    assert warning.message == (
        "the backup is complete, but this machine could not restore it: the local Redis 7.0.15 cannot load "
        "1.rdb and the local Valkey 9.1.2 writes a format that Valkey 8.1.1 cannot read."
    )
    assert warning.hint.startswith("install the server binary of Valkey 8.1.1 on PATH")


def test_a_machine_without_a_server_gets_the_warning():
    def search():
        yield from ()
        raise UsageError.of("server-not-found", "there is none.")

    [warning] = warnings_for(search())
    assert warning.message.endswith("could not restore it: there is none.")


@pytest.mark.parametrize("is_script", [False, True])
def test_only_a_script_can_load_the_modules_of_the_cluster(is_script, tmp_path):
    program(tmp_path / "server", "true")
    binary = VALKEY_8_1._replace(path=str(tmp_path / "server") if is_script else sys.executable)
    warnings = warnings_for([binary], module="module:name=bf,ver=1,")
    if is_script:
        assert warnings == []
    else:
        assert warnings[0].message.endswith("the local Valkey 8.1.1 starts without bf.")
