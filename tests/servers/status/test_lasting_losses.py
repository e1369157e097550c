"""Keys lost in a restart stay reported, and no backup hides the loss."""

from __future__ import annotations

import pytest

from tests.harness.servers import AOF, RDB
from tests.servers.backups import LIBRARY
from tests.servers.backups import cluster as cluster
from tests.servers.pool import problems, run

KEYS = 60


def filled(nodes):
    nodes.form()
    for number in range(KEYS):
        nodes.on_key(f"key:{number}", "SET", f"key:{number}", number)
    return nodes


def restart_without_files(nodes, index):
    nodes.servers.crash(index)
    for path in nodes.servers.home(index).rglob("*"):
        if path.suffix in (".rdb", ".aof", ".manifest"):
            path.unlink()
    nodes.servers.restart(index)
    nodes.until(lambda: nodes.why_not_ready() is None, "it serves")


@pytest.mark.parametrize("kind", ["redis70", "redis810", "valkey91"])
@pytest.mark.parametrize(("persistence", "code"), [(RDB, "shard-emptied"), (AOF, "rdb-ignored")])
def test_a_meet_does_not_end_the_alarm(cluster, kind, persistence, code):
    two = filled(cluster(2, *persistence, kind=kind))
    run("status", two.path, "--check")
    restart_without_files(two, 1)
    two.ok(0, "CLUSTER", "MEET", "127.0.0.1", two.ports[1])
    two.until(lambda: "meet_received" in two.ok(1, "CLUSTER", "INFO"), "the MEET has arrived")
    assert f"[{code}]" in run("status", two.path, "--check", exit=2).out
    # Nor do the commands that other runs send, which include harmless forms of those that assign slots.
    two.backup(exit=None)
    two.up(two.file(nodes=two.entries(weight=[1, 2])), "--rebalance", "--dry-run", exit=None)
    assert f"[{code}]" in run("status", two.path, "--check", exit=2).out


@pytest.mark.parametrize("kind", ["redis70", "redis810", "valkey91"])
def test_a_new_primary_that_got_its_slots_without_keys_raises_no_alarm(cluster, kind):
    """Each kind of server moves slots with other commands."""
    two = cluster(2, *AOF, kind=kind)
    two.form(nodes=two.addresses[:1])
    two.ok(0, "SET", "key:0", "stays in the first shard")
    first, second = two.entries(slots=["0-16373", "16374-16383"])
    file = two.file(nodes=[first, second])
    two.up(file, "--rebalance")
    assert [two.ok(index, "DBSIZE") for index in range(2)] == [1, 0]
    run("status", file, "--check")


def test_a_backup_warns_of_the_loss_and_an_earlier_one_repairs_it(cluster):
    two = filled(cluster(2, *RDB, kind="redis70"))
    two.on_primaries("FUNCTION", "LOAD", LIBRARY)
    assert two.backup("before").codes("warnings") == []
    two.on_primaries("FUNCTION", "LOAD", "REPLACE", LIBRARY.replace("42", "43"))
    restart_without_files(two, 1)
    assert two.backup("after").named("warnings") == [("shard-emptied", two.addresses[1], None)]

    restored = two.restore(two.folder / "before/2.rdb", "--existing", "keep")
    assert two.keys() == KEYS
    assert [two.ok(index, "FCALL", "answer", 0) for index in range(2)] == [43, 42]
    [warning] = problems(restored, "warnings", "functions-differ")
    assert f"is restored only on {two.addresses[1]}," in warning["message"]
    assert two.backup("repaired").codes("warnings") == []
