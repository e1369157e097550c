"""`clusterboot roll` restarts servers one at a time while clients keep working."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
from pathlib import Path

import pytest

from tests.clients.witness import Witness
from tests.harness.cli import ROOT, launch
from tests.harness.resp import Connection
from tests.harness.servers import AOF, binary
from tests.servers.conftest import Start
from tests.servers.disks import keys_after_crash
from tests.servers.pool import Nodes, finish, problems, run
from tests.servers.roll.service_manager import Unit
from tests.servers.trio import fill, keys_in, layout

ACL_PAGE = (ROOT / "docs/acl.md").read_text()
# Without this, each full sync waits for other replicas.
QUICK = ["--repl-diskless-sync-delay", "0"]


def versions(nodes: Nodes) -> set[str]:
    rows = run("status", nodes.folder / "topology.yaml", "-o", "json").json()["nodes"]
    return {node["version"].rpartition(".")[0] for node in rows}


@pytest.mark.parametrize(
    ("old", "new"), [("redis70", "redis810"), ("valkey91", "valkey91"), ("valkey80-tls", "valkey80")]
)
@pytest.mark.long
def test_no_write_is_lost_while_every_server_restarts(start: Start, old: str, new: str) -> None:
    six = start(6, kind=old, node_timeout=2000, extra=QUICK)
    file = six.file(replicas=1)
    six.ready_up(file)
    six.servers.binary = binary(new)
    unit, witness = Unit(six), Witness(six.addresses, [100, 6000, 12000])
    with unit.working(), witness.writing():
        result = run("roll", file, "-o", "json", *unit.command).json()
    assert (witness.lost(), witness.stale) == ({}, {})
    assert sorted(unit.restarted) == sorted(six.addresses)
    assert [step["kind"] for step in result["steps"]] == ["restart", "failover", "restart"] * 3
    assert len(versions(six)) == 1
    # The failovers leave nothing to fix.
    for command in ("status", "up"):
        assert run(command, file).err.splitlines()[-1] == "note: 3 failovers, no action needed [failed-over]"
    assert six.why_not_ready() is None


def test_the_next_roll_continues_a_killed_upgrade_and_skips_restarted_nodes(start: Start) -> None:
    four = start(4, kind="redis70", node_timeout=2000, extra=QUICK)
    file = four.file(replicas=1)
    four.ready_up(file)
    four.servers.binary = binary("redis810")
    unit = Unit(four)
    restart = unit.restart

    def killing(index: int) -> None:
        if len(unit.restarted) == 2:
            process.kill()
        restart(index)

    unit.restart = killing
    with unit.working():
        with launch("roll", file, *unit.command) as process:
            # This also waits for the command, which has the same stderr, and holds the lock until it exits.
            killed = finish(process)
        assert (killed.exit, len(unit.restarted)) == (-signal.SIGKILL, 2)
        run("roll", file, *unit.command)
        assert sorted(unit.restarted) == sorted(four.addresses)
        assert versions(four) == {"redis 8.10"}
        assert "if you are upgrading to Redis 8.12" in run("roll", file, "--dry-run", *unit.command).err
        # All servers have started since that time.
        again = run("roll", file, "--since", "2020-01-01T00:00:00+00:00", *unit.command)
        assert again.out.startswith("● Nothing to restart: all nodes are done")


@pytest.mark.every_version
def test_only_the_named_nodes_restart(start: Start) -> None:
    """One node is upgraded, and then another node restarts with its old version."""
    four = start(4, kind="redis70", node_timeout=2000, extra=QUICK)
    file = four.file(replicas=1)
    four.ready_up(file)
    first, second, replica, other = four.addresses
    # With a single node, the command does not need to name it.
    dry = run("roll", file, "--node", second, "--dry-run", "-o", "json", "--", "true").json()
    assert dry["plan"]["steps"] == dry["steps"]
    assert [(step["kind"], step["node"]) for step in dry["steps"]] == [
        ("failover", other),
        ("restart", second),
    ]
    assert (dry["changed"], dry["left"]) == (True, [first, replica, other])
    unit = Unit(four)
    with unit.working():
        for name, kind in ((replica, "redis810"), (replica, "redis810"), (second, "redis70")):
            four.servers.binary = binary(kind)
            run("roll", file, "--node", name, *unit.command)
        unknown = run("roll", file, "--node", "cache-9", *unit.command, exit=2)
    assert "the topology has no node cache-9" in unknown.err
    assert unit.restarted == [replica, replica, second]
    assert four.why_not_ready() is None


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_stops_roll_but_not_its_command(start: Start, number: signal.Signals) -> None:
    """A terminal signals all foreground processes. Another roll is refused until the command is done."""
    two = start(2, node_timeout=2000, extra=QUICK)
    file = two.file(replicas=1)
    two.ready_up(file)
    unit = Unit(two)
    restart = unit.restart
    ended: list[int] = []

    def interrupting(index: int) -> None:
        assert run("roll", file, "-o", "json", *unit.command, exit=3).codes() == ["rebalance-running"]
        if number == signal.SIGINT:
            os.killpg(os.getpgid(process.pid), number)
        else:
            process.send_signal(number)
        ended.append(process.wait(20))
        # No other run may give the node slots before the command has restarted it.
        assert run("roll", file, "-o", "json", *unit.command, exit=3).codes() == ["rebalance-running"]
        unit.restart = restart
        restart(index)

    unit.restart = interrupting
    with unit.working():
        process = launch("roll", file, "-o", "json", *unit.command)
        two.until(lambda: ended, "it has ended")
        two.until(lambda: two.why_not_ready() is None, "the server is back")
    [stopped] = finish(process, 20).json()["errors"]
    assert (ended, stopped["code"]) == ([128 + number], "interrupted")
    assert "the command for" in stopped["message"]
    # Follow the hint verbatim.
    _, *words = shlex.split(stopped["hint"].splitlines()[1])
    with unit.working():
        run(*words)
    assert sorted(unit.restarted) == sorted(two.addresses)


def test_the_documented_rules_are_enough_for_roll(start: Start) -> None:
    two = start(2, kind="redis70", node_timeout=2000, extra=QUICK)
    two.ready_up(two.file(replicas=1))
    smallest, *_ = re.findall(r"-@all (.*)", ACL_PAGE)
    optional = re.findall(r"`roll` needs `(.*?)`", ACL_PAGE)[0]
    file, unit = two.file("ops.yaml", replicas=1, auth=two.user("-@all", *smallest.split())), Unit(two)
    assert run("roll", file, "-o", "json", *unit.command, exit=5).codes() == ["no-permission"]
    rules = ("ACL", "SETUSER", "ops", "on", ">pw", "-@all", *smallest.split(), *optional.split())
    restart = unit.restart

    def with_user(index: int) -> None:
        restart(index)
        two.ok(index, *rules)

    unit.restart = with_user
    two.user(*rules[5:])
    with unit.working():
        outcome = run("roll", file, "-o", "json", *unit.command, exit=None)
    assert (outcome.exit, len(unit.restarted)) == (0, 2), outcome


def test_nodes_whose_memory_is_full_are_restarted_with_more(start: Start) -> None:
    two = start(2, kind="redis70", node_timeout=2000, extra=QUICK)
    file, unit = two.file(replicas=1), Unit(two)
    two.ready_up(file)
    two.configure({"maxmemory": "1mb"})  # until the restart
    assert "[writes-refused]" in run("roll", file, "--dry-run", *unit.command).err
    with unit.working():
        assert "writes-refused" not in run("roll", file, *unit.command).err
    run("status", file)


def test_a_node_that_does_not_return_stops_roll_and_the_next_run(start: Start) -> None:
    four = start(4, kind="redis70", node_timeout=2000, extra=QUICK)
    file = four.file(replicas=1)
    four.ready_up(file)
    unit = Unit(four)
    unit.restart = four.servers.kill
    with unit.working():
        failed = run("roll", file, "--timeout", "2", "-o", "json", *unit.command, exit=5)
        [lost] = unit.restarted
        assert failed.named() == [("connection-refused", lost, None)]
        hint = failed.json()["errors"][0]["hint"]
        assert "--since 20" in hint
        assert hint.startswith("start it with its data")
        again = run("roll", file, "--timeout", "2", "-o", "json", *unit.command, exit=5)
        assert again.named() == failed.named()
        assert unit.restarted == [lost]

        four.servers.restart(four.addresses.index(lost))
        unit.restart = lambda index: None
        idle = run("roll", file, "--timeout", "5", "-o", "json", *unit.command, exit=5)
        assert idle.codes() == ["not-restarted"]
        four.configure({"save": "3600 1"})
        unit.restart = four.servers.wipe
        empty = run("roll", file, "-o", "json", *unit.command, exit=5)
        assert empty.codes() == ["restarted-empty"]
        assert "add 'retire: [\"" in empty.json()["errors"][0]["hint"]


def test_roll_stops_when_another_server_restarts_or_the_version_is_wrong(start: Start) -> None:
    four = start(4, kind="redis70", node_timeout=2000, extra=QUICK)
    file = four.file(replicas=1)
    four.ready_up(file)
    unit, restart = Unit(four), four.servers.restart

    def restart_two(index: int) -> None:
        restart(index)
        restart((index + 1) % 4)

    unit.restart = restart_two
    with unit.working():
        assert run("roll", file, "-o", "json", *unit.command, exit=5).codes() == ["restarted-too"]
        unit.restart = restart
        four.servers.binary = binary("redis810")
        restart(2)  # a replica that is already upgraded
        four.servers.binary = binary("redis70")
        assert run("roll", file, "-o", "json", *unit.command, exit=5).codes() == ["restarted-other-version"]


@pytest.mark.every_version
def test_slots_leave_a_primary_without_replica_before_it_restarts(start: Start) -> None:
    """No other run can move the slots back before the restart, even though servers close idle connections.

    Each node also stays a primary, even though the topology now asks for fewer primaries.
    """
    three = start(3, kind="redis810", node_timeout=2000, extra=["--timeout", "1"])
    three.ready_up(three.file())
    file = three.file(primaries=2)
    unit, witness = Unit(three), Witness(three.addresses, [100, 6000, 12000], replicas=0)
    restart = unit.restart

    def beside_a_rebalance(index: int) -> None:
        for idle in [Connection(address, timeout=20) for address in three.addresses]:
            with idle, pytest.raises(OSError, match="closed"):
                idle.read()
        beside = run("up", file, "--rebalance", "-o", "json", exit=3)
        assert beside.codes() == ["rebalance-running"]
        restart(index)

    unit.restart = beside_a_rebalance
    with unit.working(), witness.writing():
        run("roll", file, *unit.command)
    assert (witness.lost(), len(unit.restarted)) == ({}, 3)
    owned = [row["slots"] for row in run("status", file, "-o", "json").json()["nodes"]]
    assert all(owned)


def test_keys_that_a_restart_would_delete_are_saved_before_the_first_step(
    start: Start, state_folder: Path
) -> None:
    """The keys' slot belongs to a node that does not have them. Valkey 9.1 also deletes them on promotion."""
    four = start(4, kind="valkey91", node_timeout=2000, extra=QUICK)
    four.ready_up(four.file(replicas=1))
    [old, new] = (index for index in range(4) if four.ok(index, "ROLE")[0] == "master")
    slot = four.ok(old, "CLUSTER", "SLOTS")[0][0]
    keys = keys_in(range(slot, slot + 1), 5)
    old, new = (old, new) if four.call(old, "SET", keys[0], "value") == "OK" else (new, old)
    for key in keys:
        four.ok(old, "SET", key, "value")
    four.ok(old, "CLUSTER", "DELSLOTS", slot)
    four.ok(new, "CLUSTER", "SETSLOT", slot, "IMPORTING", four.id(old))
    four.ok(new, "CLUSTER", "SETSLOT", slot, "NODE", four.id(new))
    four.until(lambda: four.why_not_ready() is None, "all nodes know the new owner")

    unit = Unit(four)
    rules = ("+@all", "~*", "-cluster|countkeysinslot")
    file = four.file("ops.yaml", replicas=1, auth=four.user(*rules))
    unchecked = run("roll", file, "-o", "json", *unit.command, exit=5)
    assert (unchecked.codes(), unit.restarted) == (["no-permission"], [])
    assert "keys-unchecked" in run("status", file, "-o", "json").codes("warnings")

    with unit.working():
        rolled = run("roll", four.file(replicas=1), "-o", "json", *unit.command)
    assert len(unit.restarted) == 4
    [warning] = problems(rolled, "warnings", "values-kept")
    [file] = (state_folder / "kept").iterdir()
    assert str(file) in warning["message"]
    assert sorted(json.loads(line)["key"] for line in file.read_text().splitlines()) == sorted(keys)


def test_a_helper_restores_what_a_killed_run_holds_while_slots_leave(start: Start) -> None:
    three = start(3, kind="redis70", node_timeout=2000)
    file = three.file()
    three.ready_up(file)

    def barriers() -> set[str]:
        return {three.timers(index)["cluster-migration-barrier"] for index in range(3)}

    with launch("roll", file, "--", "true", "{port}") as process:
        three.until(lambda: barriers() != {"1"}, "a primary is held")
        process.kill()
    three.until(lambda: barriers() == {"1"}, "it has its own value again")


def test_roll_refuses_wrong_commands_and_clusters_before_the_first_restart(start: Start) -> None:
    two = start(2, kind="redis70", node_timeout=2000, extra=QUICK)
    file = two.file(replicas=1)
    a, b = two.addresses
    command = ("--", "sh", "-c", "exit 7", "{port}")
    assert run("roll", file, "-o", "json", *command, exit=3).codes() == ["not-as-written"]
    two.ready_up(file)
    two.configure({"min-replicas-to-write": "1"})
    assert run("roll", file, "-o", "json", *command, exit=3).codes() == ["writes-would-stop"]
    two.configure({"min-replicas-to-write": "0"})
    looked = run("roll", file, "--dry-run", *command)
    dry = looked.out
    assert "Redis 8.12" not in looked.err
    assert f"1. restart {b}\n      sh -c 'exit 7' {two.ports[1]}\n   2. {b} takes over from {a}\n" in dry
    assert run("roll", file, "-o", "json", *command, exit=5).codes() == ["restart-failed"]
    killing = ("--", "sh", "-c", 'kill -9 "$0" && exit 1 # $1', two.servers.processes[1].pid, "{port}")
    assert "start it with its data" in run("roll", file, *map(str, killing), exit=5).err
    for words, message in (
        (("--",), "no command was given."),
        (("--", "true"), "the command is the same for several nodes."),
        (("--", "no-such-program", "{port}"), "no-such-program: command not found."),
        (("--since", "noon", *command), "--since noon is not a valid time."),
    ):
        assert run("roll", file, *words, exit=2).err.startswith(f"error: {message}")


def test_a_roll_resumes_after_a_refusal_and_ends_on_the_node_with_the_aof(start: Start) -> None:
    two = start(2, kind="redis70", node_timeout=2000, extra=lambda index: QUICK if index else [*QUICK, *AOF])
    file = two.file(replicas=1)
    two.ready_up(file)
    unit = Unit(two)
    assert "aof-given-up" not in run("roll", file, "--dry-run", "-o", "json", *unit.command).codes("warnings")

    def restart_and_require_a_replica(index: int) -> None:
        two.servers.restart(index)
        two.ok(1, "CONFIG", "SET", "min-replicas-to-write", 1)

    unit.restart = restart_and_require_a_replica
    with unit.working():
        stopped = run("roll", file, "-o", "json", *unit.command, exit=5)
        assert stopped.codes() == ["writes-would-stop"]
        [problem] = stopped.json()["errors"]
        two.obey(file, problem)
        unit.restart = two.servers.restart
        [resume] = [line for line in problem["hint"].splitlines() if "--since" in line]
        since = re.search(r"--since (\S+)", resume)[1]
        # No other shard shows that the replica never had an AOF.
        run("roll", file, "--since", since, "--accept", "weaker-after-restart", *unit.command)
    assert unit.restarted == two.addresses[::-1], "each node has restarted once"
    assert two.ok(0, "ROLE")[0] == "master"


@pytest.mark.parametrize(
    ("command", "waits"), [pytest.param(("INFO",), 0, marks=pytest.mark.smoke), (("GET", "key"), 1)]
)
def test_a_roll_waits_only_for_applications(start: Start, command: tuple, waits: int) -> None:
    two = start(2, node_timeout=2000, extra=QUICK)
    file = two.file(replicas=1)
    two.ready_up(file)
    unit = Unit(two)
    with unit.working(), Connection(two.addresses[0]) as idle:
        idle.call(*command)
        progress = run("roll", file, *unit.command).err
    assert progress.count(f"for clients to connect to {two.addresses[1]}") == waits
    assert progress.count(f"for clients to leave {two.addresses[0]}") == waits


def roll_without_config(start: Start, *settings: str):
    """Return two primaries without CONFIG, whose second has keys in a few slots, and its roll's arguments."""
    extra = (*AOF, *settings, "--rename-command", "CONFIG", "")
    two = start(2, kind="redis70", node_timeout=2000, extra=extra)
    file = layout(two, "10-16383", "0-9")
    two.up(file)
    fill(two, 1, range(10), 40)
    return two, Unit(two), ("roll", file, "--node", "n1", "-o", "json")


def test_without_config_the_hint_brings_back_the_shard_that_a_roll_has_lost(start: Start) -> None:
    two, unit, roll = roll_without_config(start)
    assert "becomes-replica" in run(*roll, "--dry-run", *unit.command).codes("warnings")
    with unit.working():
        [problem] = problems(run(*roll, *unit.command, exit=5))
    assert (problem["code"], unit.restarted) == ("becomes-replica", [])
    assert "set 'primaries: 2' in the topology" in problem["hint"]
    two.obey(layout(two, "10-16383", "0-9", primaries=2), problem)
    assert keys_after_crash(two) == [0, 40]


def test_without_config_a_roll_works_if_the_servers_do_not_migrate_replicas(start: Start) -> None:
    two, unit, roll = roll_without_config(start, "--cluster-allow-replica-migration", "no")
    with unit.working():
        run(*roll, *unit.command)
    assert (unit.restarted, keys_after_crash(two)) == (two.addresses[1:], [0, 40])
