"""`up --rebalance -- COMMAND` stops retired servers once they are empty, and says so if it cannot."""

from __future__ import annotations

import pytest

from tests.harness.servers import AOF, RDB
from tests.servers.conftest import Start
from tests.servers.disks import keys_after_crash
from tests.servers.pool import Nodes, problems
from tests.servers.rebalance.test_disks import contents, pair, retiring
from tests.servers.trio import fill, layout

JSON = ("--rebalance", "-o", "json")


def kill(nodes: Nodes) -> tuple[str, ...]:
    """Return a command that gives the second server no chance to write its files."""
    return "--", "sh", "-c", f"echo {{port}}; kill -9 {nodes.servers.processes[1].pid}"


def warnings(result: dict) -> set[str]:
    return {warning["code"] for warning in result["warnings"]} - {"few-primaries"}


@pytest.mark.parametrize("options", [AOF, ()], ids=["AOF", "only a dump.rdb"])
@pytest.mark.parametrize("resumed", [False, True], ids=["in one run", "after a bare reset"])
@pytest.mark.about("leaving")
def test_a_stopped_server_restarts_empty_and_alone(
    start: Start, server_kind: str, options, resumed: bool
) -> None:
    nodes = pair(start, server_kind, *options)
    file, name = retiring(nodes), nodes.addresses[1]
    if resumed:
        nodes.ok(0, "CLUSTER", "FORGET", nodes.ok(1, "CLUSTER", "MYID"))
        nodes.ok(1, "CLUSTER", "RESET", "HARD")
    [planned] = nodes.up(file, *JSON, "--dry-run", "--exit-code", *kill(nodes), exit=6).json()["stops"]
    done = nodes.up(file, *JSON, *kill(nodes)).json()
    assert (planned["node"], done["stopped"], done["still_running"], done["changed"]) == (
        name,
        [name],
        [],
        True,
    )
    again = nodes.up(file, *JSON, "--", "false", "{port}").json()
    assert (again["changed"], warnings(again)) == (False, set())
    nodes.servers.restart(1)
    # A new process may be somebody else's server.
    spared = nodes.up(file, *JSON, *kill(nodes)).json()
    assert (warnings(spared), spared["stopped"]) == ({"stop-skipped"}, [])
    assert (contents(nodes, 1), len(nodes.ok(1, "CLUSTER", "NODES").splitlines())) == ((0, 0), 1)


@pytest.mark.about("clusterboot")
def test_a_server_that_keeps_running_is_reported(start: Start, server_kind: str) -> None:
    nodes = pair(start, server_kind)
    file = retiring(nodes)
    for program, text in (("false", "exit status 1"), ("true", "succeeded, but"), ("sleep", "timed out")):
        [problem] = problems(nodes.up(file, *JSON, "--timeout", "5", "--", program, "{port}", exit=5))
        assert text in problem["message"]
    assert nodes.up(file, *JSON).json()["still_running"] == nodes.addresses[1:]
    assert f"stop this server now: {nodes.addresses[1]}" in nodes.up(file, "--rebalance").out


@pytest.mark.about("forming")
def test_a_server_whose_aof_cannot_be_emptied_is_refused_before_its_reset(start, server_kind) -> None:
    nodes = pair(start, server_kind, *AOF)
    file = retiring(nodes)
    nodes.ok(1, "ACL", "SETUSER", "default", "-bgrewriteaof")
    assert "no-permission" in warnings(nodes.up(file, *JSON, "--dry-run", *kill(nodes)).json())
    [problem] = problems(nodes.up(file, *JSON, *kill(nodes), exit=5))
    assert (problem["code"], nodes.ok(1, "ROLE")[0]) == ("no-permission", "slave")
    nodes.ok(1, *problem["hint"].splitlines()[-1].replace("'", "").replace('"', "").split())
    assert "no-permission" not in warnings(nodes.up(file, *JSON, "--dry-run", *kill(nodes)).json())
    assert "calls=0," in nodes.info(1, "commandstats")["cmdstat_bgrewriteaof"], "a probe runs nothing"
    nodes.up(file, *JSON, *kill(nodes))
    assert keys_after_crash(nodes, [1]) == [0]


@pytest.mark.about("clusterboot")
def test_a_drained_server_is_stopped_without_a_rewrite(start: Start, server_kind: str) -> None:
    nodes = start(2, kind=server_kind, extra=AOF)
    nodes.up(layout(nodes, "10-16383", "0-9"))
    fill(nodes, 1, range(10), 20)
    nodes.ok(1, "ACL", "SETUSER", "default", "-bgrewriteaof")
    assert nodes.up(retiring(nodes), *JSON, *kill(nodes)).json()["stopped"] == nodes.addresses[1:]
    assert keys_after_crash(nodes) == [20, 0]


@pytest.mark.about("clusterboot")
def test_a_server_that_rejects_save_is_stopped_with_a_warning(start: Start, server_kind: str) -> None:
    nodes = pair(start, server_kind, *RDB)
    nodes.ok(1, "ACL", "SETUSER", "default", "-save")
    done = nodes.up(retiring(nodes), *JSON, *kill(nodes))
    [warning] = problems(done, "warnings", "disk-outdated")
    assert (done.json()["stopped"], "delete its dump.rdb" in warning["hint"]) == (nodes.addresses[1:], True)


@pytest.mark.about("clusterboot")
def test_another_name_for_the_host_of_a_member_is_refused(start: Start, server_kind: str) -> None:
    nodes = pair(start, server_kind)
    file = nodes.file(
        nodes=nodes.addresses[:1], retire=[nodes.addresses[1].replace("127.0.0.1", "localhost")]
    )
    for flags in ((), ("--dry-run",)):
        assert nodes.up(file, *JSON, *flags, "--", "true", "{host}", exit=2).codes() == ["usage"]
    assert nodes.ok(1, "ROLE")[0] == "slave"
