"""`roll` with servers that restart together, that lose their files, or that cannot start a second time."""

from __future__ import annotations

import re
import shlex
import subprocess

import pytest

from tests.harness.cli import ROOT, launch
from tests.harness.resp import Connection
from tests.harness.servers import AOF, binary
from tests.servers.disks import QUICK
from tests.servers.pool import finish, problems, run
from tests.servers.roll.service_manager import Unit
from tests.servers.trio import fill

JSON = ("-o", "json")
KEYS = 50


def three_zones(start):
    """Return six nodes, their file, and a unit whose command gets a zone: a and b, c and d, or e and f."""
    six = start(6, node_timeout=2000, extra=QUICK)
    zones = [str(six.ports[index]) for index in (0, 0, 2, 2, 4, 4)]  # the unit takes a port
    file = six.file(nodes=six.entries(zone=zones), replicas=1)
    six.ready_up(file)
    assert primaries(six) == [0, 2, 4]
    fill(six, 0, range(10), KEYS)
    unit = Unit(six)
    unit.command = tuple(word.replace("{port}", "{zone}") for word in unit.command)
    return six, file, unit


def primaries(nodes):
    return [index for index in range(nodes.count) if nodes.ok(index, "ROLE")[0] == "master"]


def resume_words(failed):
    return shlex.split(problems(failed)[0]["hint"].splitlines()[-1])[1:]


@pytest.mark.parametrize("restarting", ["ab", "b"])
def test_the_neighbor_of_a_named_node_gives_up_its_slots_but_need_not_restart(start, restarting):
    six, file, unit = three_zones(start)

    def restart(_):
        assert 0 not in primaries(six)
        for name in restarting:
            six.servers.restart("ab".index(name))

    unit.restart = restart
    with unit.working():
        result = run("roll", file, "--node", "b", *JSON, *unit.command).json()
    groups = {step["node"]: step["group"] for step in result["steps"] if step["kind"] == "restart"}
    assert groups == {name: ["a", "b"] for name in restarting}
    assert sorted([*groups, *result["left"]]) == [*"abcdef"]
    assert (primaries(six), six.ok(0, "DBSIZE")) == ([0, 2, 4], KEYS)


def test_a_command_that_misses_a_node_stops_the_run_and_status_points_to_roll(start):
    six, file, unit = three_zones(start)
    plan = run("roll", file, "--dry-run", *unit.command).out
    assert sorted(re.findall(r"\d\. restart (.*)", plan)) == ["a and b", "c and d", "e and f"]
    with unit.working():
        failed = run("roll", file, "--timeout", "8", *JSON, *unit.command, exit=5)
        assert [error["message"] for error in problems(failed)] == ["the command restarted a, but not b."]
        [warning] = problems(run("status", file, "--wait", "60", *JSON), "warnings", "majority-at-risk")
        assert "--rebalance" in warning["hint"]
        unit.restart = lambda first: [six.servers.restart(index) for index in (first, first + 1)]
        words = resume_words(failed)
        words[words.index("8")] = "60"
        resumed = run(*words)
    assert re.findall(r"\(\d of \d\)", resumed.err) == ["(1 of 3)", "(2 of 3)", "(3 of 3)"]
    assert [index // 2 for index in primaries(six)] == [0, 1, 2]
    assert sum(six.ok(index, "DBSIZE") for index in range(6)) == 2 * KEYS


def one_shard(start, *options, kind="redis70"):
    two = start(2, kind=kind, node_timeout=2000, extra=(*QUICK, *options))
    file = two.file(nodes=two.entries(slots=("0-16383", None), replica_of=(None, "a")))
    two.ready_up(file)
    fill(two, 0, range(10), KEYS)
    two.wait_replicated(0)
    unit = Unit(two)
    unit.restart = two.servers.wipe
    return two, file, unit


def assert_complete(two):
    assert two.why_not_ready() is None
    assert [two.ok(index, "DBSIZE") for index in range(2)] == [KEYS, KEYS]


@pytest.mark.about("forming")
def test_nodes_without_a_volume_rejoin_and_the_lock_holds_throughout(start, server_kind):
    two, file, unit = one_shard(start, kind=server_kind)
    file.write_text(f"{file.read_text()}retire: [{'f' * 40}]\n")  # left from an earlier change

    def wipe(index):
        assert run("roll", file, *JSON, *unit.command, exit=3).codes() == ["rebalance-running"]
        two.servers.wipe(index)

    unit.restart = wipe
    with unit.working():
        run("roll", file, *unit.command)
    assert len(unit.restarted) == 2
    assert_complete(two)


@pytest.mark.parametrize("remedy", ["mount", "option", "retire"])
def test_a_node_that_had_an_aof_stops_the_run_and_each_remedy_works(start, remedy):
    two, file, unit = one_shard(start, *AOF)
    home = two.servers.home(1)

    def restart_without_disk(index):
        two.servers.crash(index)
        home.rename(home.with_suffix(".disk"))
        two.servers.restart(index)

    unit.restart = restart_without_disk
    with unit.working():
        failed = run("roll", file, *JSON, *unit.command, exit=5)
        words = resume_words(failed)
        assert failed.named() == run(*words, exit=5).named() == [("restarted-empty", "b", None)]
        assert two.servers.changing(1) == []
        unit.restart = two.servers.restart
        if remedy == "mount":
            two.servers.crash(1)
            home.rename(home.with_suffix(".empty"))
            home.with_suffix(".disk").rename(home)
            two.servers.restart(1)
        elif remedy == "option":
            words.insert(words.index("--"), "--ephemeral-disks")
            unit.restart = two.servers.wipe
        else:
            file.write_text(file.read_text() + re.search(r"'(retire: .*?)'", problems(failed)[0]["hint"])[1])
            run("up", file, "--rebalance")
        run(*words)
    assert len(unit.restarted) == 2
    assert_complete(two)


def test_a_node_with_a_new_id_and_keys_is_left_alone(start):
    two, file, unit = one_shard(start)

    def lose_nodes_conf(index):
        two.ok(index, "SAVE")
        two.servers.kill(index)
        (two.servers.home(index) / "nodes.conf").unlink()
        two.servers.restart(index)

    unit.restart = lose_nodes_conf
    with unit.working():
        failed = run("roll", file, "--ephemeral-disks", *JSON, *unit.command, exit=5)
        run(*resume_words(failed), exit=3)
    assert failed.codes() == ["restarted-empty"]
    assert (two.servers.changing(1), two.ok(1, "DBSIZE")) == ([], KEYS)


@pytest.mark.parametrize("newer", ["valkey80", pytest.param("redis74", marks=pytest.mark.soak)])
def test_a_half_upgraded_cluster_is_finished_before_a_second_restart(start, require, newer):
    four = start(4, kind="redis70", node_timeout=2000, extra=QUICK)
    file = four.file(replicas=1)
    four.ready_up(file)
    four.servers.binary = binary(require(newer))
    unit = Unit(four)
    first, second = (("--node", name) for name in four.addresses[2:])
    with unit.working():
        run("roll", file, *first, *second, *unit.command)
        assert run("roll", file, *first, *JSON, *unit.command, exit=3).codes() == ["cannot-restart"]
        [warning] = problems(run("status", file, *JSON), "warnings", "failover-not-followed")
        assert "with 'clusterboot roll'" in warning["hint"]

        # The documented repair starts such a node.
        four.servers.kill(2)
        repair = re.search(r"`(sed .*shard-id.*?)`", (ROOT / "clusterboot/explain.md").read_text())[1]
        subprocess.run(shlex.split(repair), cwd=four.servers.home(2), check=True)
        four.servers.restart(2)

        run("roll", file, *unit.command)
        run("roll", file, *first, "--dry-run", *unit.command)
    assert sorted(unit.restarted) == sorted(four.addresses)


@pytest.mark.parametrize("kind", ["redis70", "valkey80-tls"])
def test_the_command_of_a_killed_run_holds_the_lock_on_servers_that_close_idle_connections(start, kind):
    two, file, unit = one_shard(start, "--timeout", "2", kind=kind)

    def kill_the_run(index):
        process.kill()
        for idle in [Connection(address, timeout=30) for address in two.addresses]:
            with idle, pytest.raises(OSError, match="closed"):
                idle.read()
        assert run("roll", file, "--dry-run", *JSON, *unit.command, exit=3).codes() == ["rebalance-running"]

    unit.restart = kill_the_run
    with unit.working():
        process = launch("roll", file, *unit.command)
        finish(process)
    assert len(unit.restarted) == 1
    run("roll", file, "--dry-run", *unit.command)


@pytest.mark.parametrize("server_kind", ["redis70", "valkey91"], indirect=True)
def test_a_user_who_cannot_keep_the_lock_open_is_warned_in_the_dry_run(start, server_kind):
    two, _, unit = one_shard(start, kind=server_kind)

    def is_warned(*rules):
        file = two.file("ops.yaml", replicas=1, auth=two.user("+@all", "~*", "resetchannels", *rules))
        return "lock-may-expire" in run("roll", file, "--dry-run", *JSON, *unit.command).codes("warnings")

    assert not is_warned("-subscribe")
    assert is_warned("-subscribe", "-config|get")
    two.configure({"timeout": "300"})
    assert is_warned("-subscribe", "allchannels")
    assert is_warned("+subscribe")
    documented = re.search(r"`(\+subscribe &.*?)`", (ROOT / "docs/acl.md").read_text())[1]
    assert not is_warned("-subscribe", *documented.split())


def test_a_spare_replica_stays_in_its_shard_while_a_group_is_down(start, server_kind):
    seven = start(7, kind=server_kind, node_timeout=3000, extra=QUICK)
    zones = [str(seven.ports[index]) for index in (0, 1, 2, 3, 4, 5, 5)]
    file = seven.file(nodes=seven.entries(zone=zones, replica_of=(None, None, None, "a", "a", "b", "c")))
    seven.ready_up(file)
    unit = Unit(seven)

    def migration():
        return {seven.settings(index)["cluster-allow-replica-migration"] for index in (3, 4)}

    def reboot(_):
        for index in (5, 6):
            seven.servers.kill(index)
        seven.until(
            lambda: len(re.findall(",fail[ ,]", seven.ok(3, "CLUSTER", "NODES"))) == 2, "they count as failed"
        )
        assert migration() == {"no"}
        for index in (5, 6):
            seven.servers.restart(index)

    unit.restart = reboot
    with unit.working():
        run("roll", file, "--node", "f", *(word.replace("{port}", "{zone}") for word in unit.command))
    assert migration() == {"yes"}
    seven.reset_slowlog()
    unit.restart = seven.servers.restart
    with unit.working():
        run("roll", file, "--node", "b", *unit.command)
    changes = [" ".join(command) for command in seven.servers.changing(3)]
    assert sum("cluster-allow-replica-migration no" in change for change in changes) == 2  # the failover too
    assert "replica-moved" not in run("status", file, *JSON).codes("warnings")
