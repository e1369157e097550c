"""`restore` and `migrate` with values that a server bug keeps the target or the local server from loading."""

from __future__ import annotations

import re
import shlex
import signal

import pytest

from tests.conftest import need
from tests.harness.cli import ROOT, run
from tests.harness.odd_values import LONG_ELEMENT, advised_trim, long_list, long_stream, trimmed_stream
from tests.harness.servers import binary
from tests.servers.backups import cluster as cluster
from tests.servers.backups import release
from tests.servers.migrate.moves import (
    SECRET,
    Move,
    calls,
    confirm,
    documented_rules,
    log_in,
    server,
    stopped,
)
from tests.servers.pool import finish, problems

pytestmark = pytest.mark.every_turn
CHECK = "sanitize-dump-payload"


def write(nodes, commands):
    for command in commands:
        nodes.ok(0, *command)


def check_of(nodes):
    return nodes.ok(0, "CONFIG", "GET", CHECK)[1]


def documented_script(command):
    """Return the script from the manual that finds a long element with this command."""
    page = (ROOT / "docs" / "servers.md").read_text()
    [line] = re.findall(rf"^EVAL .*'{command}'.*$", page, re.MULTILINE)
    return shlex.split(line)[:-1]


@pytest.mark.parametrize(
    ("source_kind", "target_kind"),
    [("redis62", "redis810"), ("valkey80", "redis810"), ("redis70", "valkey91")],
)
def test_a_stream_with_a_long_element_is_refused_until_the_element_is_gone(cluster, source_kind, target_kind):
    source, target = server(cluster, kind=source_kind), cluster(1, kind=target_kind).form()
    write(source, long_stream("events"))
    [problem] = problems(target.restore(source.address, exit=5))
    assert (problem["code"], "'events'" in problem["message"]) == ("refused", True)
    assert problem["hint"].startswith(f"on {source.address}, remove or resize")

    entry = source.ok(0, *documented_script("XRANGE"), "events")
    source.ok(0, "XDEL", "events", entry)
    run(*shlex.split(problem["commands"][-1])[1:])
    assert target.ok(0, "XRANGE", "events", "-", "+") == [["2-0", ["body", "short"]]]


def test_migrate_refuses_a_list_that_would_crash_the_target_even_if_it_is_written_late(cluster):
    source, target = server(cluster, kind="redis70"), cluster(1, kind="redis810").form()
    move = Move(source, target)
    with move.ready() as process:
        assert check_of(target) == "clients"
        source.ok(0, "RPUSH", "new", "first", LONG_ELEMENT, "last")
        source.ok(0, "RENAME", "new", "jobs")  # RPUSH alone may be replayed, which is safe
        outcome = stopped(process)
    assert outcome.exit == 5
    assert re.search("'(new|jobs)'", problems(outcome)[0]["message"])
    move.assert_source_serves(outcome)
    assert check_of(target) == "no"

    index = source.ok(0, *documented_script("LRANGE"), "jobs")
    source.ok(0, "LSET", "jobs", index, "shorter")
    with move.ready("--existing", "discard") as process:
        assert confirm(process).exit == 0
    assert (target.ok(0, "LRANGE", "jobs", 0, -1), check_of(target)) == (["first", "shorter", "last"], "no")


def test_the_version_that_wrote_a_file_decides_whether_the_target_checks_dumps(cluster, tmp_path):
    source, target = cluster(1, kind="redis70").form(), cluster(1, kind="redis810").form()
    write(source, [*long_list("jobs"), ("SET", "other", "1")])
    source.backup()
    [problem] = problems(target.restore(tmp_path / "backup", exit=5))  # Redis 8.10 loads the file
    assert re.match(r"on a Redis 7\.0\.\d+ started with a copy of \S+/1\.rdb, remove", problem["hint"])
    assert "with --match and --existing keep" in problem["hint"]
    assert check_of(target) == "no"

    source.ok(0, "LSET", "jobs", 1, "shorter")  # it has the same keys as such a server
    target.restore(source.address, "--match", "jobs", "--existing", "keep")
    run(*shlex.split(problem["commands"][-1])[1:])
    assert (target.ok(0, "LRANGE", "jobs", 0, -1), target.keys()) == (["first", "shorter", "last"], 2)


def test_the_check_of_dumps_is_changed_only_where_it_is_needed_and_allowed(cluster):
    old, new = server(cluster, kind="redis70"), server(cluster, kind="redis810")
    target = cluster(1, kind="redis810").form()
    for source in (old, new):
        source.ok(0, "SET", source.address, "1")
    settings_changed = calls(target, "config|set")
    target.restore(old.address, "--dry-run")
    target.restore(new.address)
    assert calls(target, "config|set") == settings_changed

    target.ok(0, "CONFIG", "SET", CHECK, "yes")
    target.restore(old.address, "--existing", "replace")
    assert check_of(target) == "yes"

    target.ok(0, "CONFIG", "SET", CHECK, "no")
    log_in(target, documented_rules("restore"))
    document = target.restore(old.address, "--existing", "replace", env={"OPS": SECRET}).json()
    assert (document["keys"], document["warnings"]) == (1, [])


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_restore_turns_the_check_off_again(cluster, stop):
    source, target = server(cluster, kind="redis70"), cluster(1, kind="redis810").form()
    source.ok(0, "EVAL", "for key = 1, 20000 do redis.call('SET', key, key) end", 0)
    process = target.held_restore(source.address)
    assert check_of(target) == "clients"
    process.send_signal(stop)
    release(process)
    assert (finish(process).exit, check_of(target)) == (128 + stop, "no")


@pytest.mark.parametrize("kind", ["redis62", "redis70", "redis810"])
@pytest.mark.parametrize("entries", [100, 150])
def test_a_trimmed_stream_is_copied_after_the_advised_trim(cluster, kind, entries):
    source, target = server(cluster, kind=kind), cluster(1, kind="redis810").form()
    key = "new orders"
    write(source, trimmed_stream(key, entries))
    [problem] = problems(Move(source, target).run(exit=5))
    source.ok(0, "XADD", key, f"{entries}-1", "item", "late")  # the advice stays safe
    expected = source.ok(0, "XRANGE", key, "-", "+")
    assert source.ok(0, *advised_trim(problem)) == 0
    Move(source, target, "--existing", "discard").run()
    assert target.ok(0, "XRANGE", key, "-", "+") == expected


@pytest.mark.parametrize(("kind", "loader"), [("valkey80", "valkey91"), ("redis62", "redis810")])
@pytest.mark.parametrize("has_manifest", [True, False])
def test_a_file_that_another_version_cannot_load_is_not_called_damaged(
    cluster, tmp_path, kind, loader, has_manifest
):
    source, target = cluster(1, kind=kind).form(), cluster(1, kind=loader).form()
    write(source, long_stream("events")[:1])
    source.backup()
    if not has_manifest:
        (tmp_path / "backup" / "manifest.json").unlink()
    file = tmp_path / "backup" / "1.rdb"
    outcome = target.restore(file, exit=3)
    [problem] = problems(outcome)
    assert (problem["code"], "damaged" in outcome.out + outcome.err) == ("versions-cannot-load", False)
    assert ("matches its checksum" in problem["message"]) == has_manifest
    assert re.fullmatch(r"install (Valkey 8.0|Redis 6.2)\.\d+, .* --server PATH", problem["hint"])

    # The advised server loads the file. This target has the same bug, so the key needs another cluster.
    source.ok(0, "FLUSHALL")
    run("restore", file, source.path, "--server", binary(need(kind)))
    assert source.ok(0, "XLEN", "events") == 1


def test_a_backup_that_its_own_version_cannot_load_names_the_stream(cluster, tmp_path):
    source, target = cluster(1, kind="redis810").form(), cluster(1, kind="redis810").form()
    write(source, trimmed_stream("orders"))
    source.backup()
    [problem] = problems(target.restore(tmp_path / "backup", exit=3))
    assert "cannot load the key 'orders'" in problem["message"]
    assert "XTRIM KEY MINID FIRST-ID" in problem["hint"]

    source.ok(0, "XTRIM", "orders", "MINID", "101-0")
    target.restore(source.path)
    assert target.ok(0, "XLEN", "orders") == 50


def test_a_trimmed_stream_in_an_older_backup_needs_only_that_backup(cluster, tmp_path):
    source, target = cluster(1, kind="redis70").form(), cluster(1, kind="redis810").form()
    write(source, trimmed_stream("orders"))
    source.backup()
    [problem] = problems(target.restore(tmp_path / "backup", exit=3))
    assert problem["hint"].startswith("install Redis 7.0.")

    arguments = ("restore", tmp_path / "backup", target.path, "--server", source.servers.binary, "-o", "json")
    [problem] = problems(run(*arguments, exit=5))
    assert advised_trim(problem) == ["XTRIM", "orders", "MINID", "101-0"]
