"""Users with few ACL rules, and every way to supply a password."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.harness.cli import Outcome, clusterboot
from tests.harness.terminal import answered, connect
from tests.servers.acl_users import ACL_PAGE, OPS, SECRET, allow, documented, for_rebalance
from tests.servers.conftest import Start, Take
from tests.servers.pool import Nodes, problems, run
from tests.servers.trio import fill

pytestmark = [pytest.mark.about("clusterboot"), pytest.mark.server]


def quoted(pattern: str) -> list[str]:
    """The rules in docs/acl.md that match `…` in the pattern, verbatim."""
    match = re.search(re.escape(pattern).replace("…", "([^`]+)"), " ".join(ACL_PAGE.split()))
    assert match, pattern
    # Markdown tables need a backslash before a pipe character.
    return [rule for group in match.groups() for rule in group.replace("\\|", "|").split()]


@pytest.mark.about("growing")
def test_a_user_with_only_the_documented_rules_forms_a_cluster_boost_included(nodes: Take) -> None:
    two = nodes(2)
    allow(two, documented(two.kind))
    timers = two.all_timers()
    boost = two.ready_up(two.file(auth=OPS, replicas=1), "-o", "json").json()["boost"]
    assert (boost["restored"], boost["reason"]) == (2, None)
    assert two.all_timers() == timers


def test_each_documented_rule_is_needed_and_named_before_anything_is_changed(nodes: Take) -> None:
    two = nodes(2)
    file = two.file(auth=OPS, replicas=1)
    for missing in (rule for rule in documented(two.kind) if "config" not in rule):
        allow(two, documented(two.kind), without=missing)
        refusals = problems(two.up(file, "-o", "json", exit=5))
        assert ({problem["code"] for problem in refusals}, two.changes()) == ({"no-permission"}, {})
        assert missing[1:].replace("|", " ").upper() in refusals[0]["message"]
        assert missing in refusals[0]["hint"]


def test_without_info_a_cluster_forms_with_role_and_dbsize(nodes: Take) -> None:
    two = nodes(2)
    without = [rule for rule in documented(two.kind) if rule != "+info"] + quoted("| `+info` (grant `…`")
    two.join([0], [(0, 16383)])
    two.until(lambda: two.call(0, "SET", "k", "v") == "OK", "a lone node takes a key", 20)
    two.ok(0, "CLUSTER", "DELSLOTS", *range(16384))
    allow(two, without)
    file = two.file(auth=OPS, replicas=1)
    if two.ok(0, "DBSIZE"):  # newer servers drop a slot's keys along with the slot
        assert two.up(file, "-o", "json", exit=3).codes() == ["keys-without-slots"]
        assert two.changes() == {}
        two.ok(0, "FLUSHALL")
    assert "info-refused" in two.ready_up(file, "-o", "json").codes("warnings")
    assert run("status", file, "-o", "json").json()["ready"] is True


def test_looking_needs_fewer_rules_and_a_reset_needs_more(nodes: Take) -> None:
    two = nodes(2)
    file = two.file(auth=OPS)
    allow(two, quoted("`status` and `up --dry-run` need `…` only"))
    two.up(file, "--dry-run")
    two.up(two.file("as-default.yaml"))
    two.ok(1, "SET", "a", "value")  # slot 15495
    run("status", file)
    allow(two, documented(two.kind) + quoted("`down --reset` also needs `…`, and with `--flush` `…`"))
    run("down", file, "--reset", "--flush", "--yes")
    assert [two.ok(index, "CLUSTER", "NODES").count("\n") for index in range(2)] == [1, 1]
    assert two.ok(1, "DBSIZE") == 0


def test_servers_that_have_info_and_config_renamed_are_ready(start: Start) -> None:
    three = start(3, extra=["--rename-command", "INFO", "", "--rename-command", "CONFIG", ""])
    outcome = three.up(three.file(), "-o", "json")
    assert outcome.json()["boost"]["reason"] == f"{three.addresses[0]} rejects CONFIG GET"
    assert outcome.codes("warnings") == ["info-refused", "not-compared"]
    assert "cluster_state:ok" in three.ok(0, "CLUSTER", "INFO")


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_a_user_with_only_the_documented_rules_moves_slots_and_retires_nodes(nodes: Take) -> None:
    three = nodes(3)
    three.up(three.file(nodes=three.entries(slots=["0-15399,15500-16383", "15400-15499", "none"])))
    for key in ("{a}1", "{a}2", "{a}3"):  # slot 15495
        three.ok(1, "SET", key, "value")
    three.ok(1, "FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('f', function() end)")
    members = three.entries(slots=["0-15399,15500-16383", None, "15400-15499"])[::2]
    allow(three, for_rebalance(three.kind))
    three.up(three.file(nodes=members, retire=[three.addresses[1]], auth=OPS), "--rebalance")
    assert (three.ok(2, "GET", "{a}2"), three.ok(1, "CLUSTER", "NODES").count("\n")) == ("value", 1)


@pytest.mark.parametrize("server_kind", ["redis810"], indirect=True)
def test_without_a_rule_for_atomic_moves_slots_are_copied_and_the_reason_names_all(trio: Nodes) -> None:
    optional = quoted("| `…` | Optional, on Redis 8.4 and later")
    file = trio.file(auth=OPS, nodes=trio.entries(slots=["0-8181", "8192-16383", "8182-8191"]))
    for missing in ("", *optional):
        allow(trio, [*for_rebalance(trio.kind), *optional], without=missing)
        dry_run = trio.up(file, "--rebalance", "--dry-run", "-o", "json").json()
        [transfer] = dry_run["transfers"]
        assert [rule in transfer["why_copied"] for rule in optional] == [bool(missing)] * 3
    trio.ready_up(file, "--rebalance")


@pytest.mark.usefixtures("redis_cli")
def test_up_says_how_to_connect_with_a_password(start: Start) -> None:
    """Any node works, because the client follows the redirect to the node that has the key."""
    three = start(3, password=SECRET)
    for index in range(3):
        three.ok(index, "ACL", "SETUSER", "o'ps", "on", f">{SECRET}", "~*", "+@all")
    file = three.file(auth={"password": SECRET, "username": "o'ps"})
    file.chmod(0o600)
    assert connect(file, SECRET, "SET", "a", "1").split()[-1] == "OK"  # slot 15495


def test_a_password_is_sent_unchanged_and_flaws_of_a_refused_one_are_named(start: Start) -> None:
    node = start(1, password=f"{SECRET} ")
    secret = node.folder / "secret"
    secret.touch(0o600)
    file = node.file(slots="none", auth={"password_file": "secret"})
    secret.write_text(f"{SECRET} \n")
    assert run("status", file).err == ""
    secret.write_text(f'\ufeff"{SECRET}"\n\n')
    refused = run("status", file, "-o", "json", exit=5)
    flaws = "a leading byte-order mark, an extra trailing line break and quotes around it"
    assert (
        f". Note that the password in the file {secret} has {flaws}."
        in refused.json()["reasons"][0]["message"]
    )
    assert SECRET not in refused.out + refused.err


def test_a_password_is_asked_for_at_the_terminal_only_and_not_echoed(start: Start) -> None:
    node = start(1, password=SECRET)
    file = node.file(slots="none")
    piped = file.read_text()
    for topology, text, status, message in (
        (None, f"{SECRET}\n", 0, ""),
        (piped, f"{SECRET}\n", 0, ""),
        (None, f"'{SECRET}'\n", 5, "the password has quotes around it"),
        (None, "\n", 2, ""),
        (None, "\x04", 2, ""),
    ):
        words = ("status", "-" if topology else file, "--ask-pass")
        ended, output = answered(*words, prompt="Password: ", text=text, stdin=topology)
        assert (ended, SECRET in output, message in " ".join(output.split())) == (status, False, True), output
    assert "--ask-pass" in run("status", file, "--ask-pass", stdin=SECRET, exit=2).err


LINE = re.compile(r"^ +(ACL SETUSER .+)$", re.MULTILINE)
# A key of each type.
_WRITES = (
    "SET {a}string x EX 1000", "RPUSH {a}list x", "SADD {a}set x", "HSET {a}hash f x", "ZADD {a}zset 1 x",
    "XADD {a}stream 1-1 f x",
)  # fmt: skip


@pytest.mark.parametrize(
    "server_kind", ["valkey91", pytest.param("redis810", marks=pytest.mark.soak)], indirect=True
)
def test_a_user_without_needed_rules_gets_lines_to_paste(nodes: Take) -> None:
    """The first line lets clusterboot query the nodes. The second line has all the other rules."""
    four = nodes(4)
    first, second, replica, new = [{"host": "127.0.0.1", "port": port} for port in four.ports]
    # The new shard gets only a few slots, to save time.
    for heavy in (first, second):
        heavy |= {"role": "primary", "weight": 50}
    three = [first, second, replica | {"replica_of": four.addresses[0]}]
    four.configure({"cluster-node-timeout": "1000"})

    def run(command: str, members: list[dict[str, object]], *flags: str, **keys: object) -> None:
        file = four.file(auth=OPS, nodes=members, **keys)
        # Without these optional rules, everything has to wait for the servers' original timers.
        allow(four, ["+config|get", "+config|set"])
        for _line in range(1 if command == "status" else 2):
            outcome = clusterboot(command, file, *flags)
            assert outcome.exit == 5, outcome
            _paste(four, outcome)
        outcome = clusterboot(command, file, *flags)
        assert outcome.exit == 0, outcome

    run("up", three)
    keys = [*fill(four, 0, range(8192), 100), *fill(four, 1, range(8192, 16384), 100)]
    for index in range(2):
        four.ok(index, "FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('f', function() end)")
    run("status", three)
    run("up", [*three, new | {"role": "primary"}], "--rebalance")
    assert four.why_not_ready() is None
    run("up", three, "--rebalance", retire=four.addresses[3:])
    assert [four.ok(index, "CLUSTER", "NODES").count("\n") for index in (0, 3)] == [3, 1]
    assert sum(four.ok(index, "DBSIZE") for index in range(2)) == len(keys)
    run("down", three, "--reset", "--flush", "--yes")


def _paste(nodes: Nodes, outcome: Outcome) -> str:
    """Run the command line from an outcome on all nodes, and return that line."""
    [line] = dict.fromkeys(LINE.findall(outcome.err + outcome.out))
    for index in range(nodes.count):
        nodes.ok(index, *shlex.split(line))
    return line


@pytest.mark.parametrize("user", ["default", "ops"])
@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
def test_the_user_of_valkeys_jobs_gets_a_line_before_a_slot_moves(user: str, trio: Nodes) -> None:
    """A dry run shows the line only to a user that may run ACL DRYRUN.

    For other users, the first job fails.
    """
    for command in _WRITES:
        trio.ok(1, *command.split())
    replicating, jobs = re.findall(r"^ACL SETUSER replication (.+)$", ACL_PAGE, re.MULTILINE)
    allow(trio, for_rebalance(trio.kind))
    file = trio.file(auth=OPS) if user == "ops" else trio.file()
    try:
        for index in range(3):
            trio.ok(index, "ACL", "SETUSER", "replication", *replicating.replace("PASSWORD", SECRET).split())
            trio.ok(index, "CONFIG", "SET", "masteruser", "replication", "masterauth", SECRET)
        trio.up(file, "--rebalance", "--dry-run", exit=0 if user == "ops" else 5)
        outcome = trio.up(file, "--rebalance", exit=5)
        assert "user replication to migrate slots" in outcome.err
        assert all(slots in trio.ok(2, "CLUSTER", "NODES") for slots in ("0-8191", "8192-16383"))
        assert shlex.split(_paste(trio, outcome))[3:] == jobs.split()
        trio.ready_up(file, "--rebalance")
        assert sum(trio.ok(index, "DBSIZE") for index in range(3)) == len(_WRITES)
    finally:
        for index in range(3):
            trio.ok(index, "CONFIG", "SET", "masteruser", "", "masterauth", "")
            trio.ok(index, "ACL", "DELUSER", "replication")
