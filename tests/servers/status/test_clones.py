"""A cloned server that has the same ID as a cluster node, for example after a snapshot is restored."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.marked import wait_until
from tests.harness.servers import Servers
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, problems, run
from tests.servers.trio import fill


def copied(servers: Servers, original: int, copy: int) -> None:
    """Restart a server with another server's nodes.conf, and wait until peers list it in that one's place."""
    servers.kill(copy)
    shutil.copy(servers.home(original) / "nodes.conf", servers.home(copy))
    servers.restart(copy)
    other, address = min({0, 1} - {original}), f"{servers.addresses[copy]}@"
    wait_until(lambda: address in servers.call(other, "CLUSTER", "NODES"), f"n{other} lists the copy")


@pytest.mark.about("forming")
@pytest.mark.every_turn
def test_the_hint_stops_a_copied_server_and_saves_its_data(
    server_kind: str, servers: Callable[..., Servers], tmp_path: Path
) -> None:
    options: list[str] = []
    four = servers(server_kind, 4, node_timeout=2000, extra=lambda index: options if index == 3 else [])
    three = Nodes(four, 3, tmp_path)
    file = three.file()
    three.ready_up(file)
    keys = fill(three, 0, range(100), 50)
    copied(four, 0, 3)
    three.until(lambda: four.call(3, "SET", "{b}", "x") == "OK", "the copy takes writes")
    three.reset_slowlog()

    name, copy = four.addresses[0], four.addresses[3]
    # Without CLUSTER LINKS, a look may miss the clone.
    three.until(lambda: "same-id" in run("status", file, exit=None).out, "status names the copy")
    if server_kind != "redis62":
        assert run("status", file, "-o", "json", exit=4).named("reasons") == [("same-id", name, copy)]
        [problem] = problems(three.up(file, "-o", "json", exit=3))
        assert (problem["code"], problem["node"], problem["peer"]) == ("same-id", name, copy)
        assert re.search(
            rf"{name} \(up for .*, 50 keys\) and {copy} \(up for .*, 1 key\)", problem["message"]
        )
        assert problem["commands"] == [f"redis-cli -h 127.0.0.1 -p {four.ports[3]} SHUTDOWN SAVE"]
    assert three.changes() == {}

    with suppress(ConnectionError):
        four.call(3, "SHUTDOWN", "SAVE")
    assert four.processes[3].wait(10) == 0
    # Before Redis 7.0, peers keep dialing the clone's address for another 0.3 s, which counts as a link.
    three.until(
        lambda: all(f"{name}@" in four.call(index, "CLUSTER", "NODES") for index in (1, 2)), "its place back"
    )
    three.ready_up(file)
    assert [three.ok(0, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
    options += ["--cluster-enabled", "no"]
    four.restart(3)
    assert four.call(3, "KEYS", "*") == ["{b}"]


def test_every_command_refuses_to_act_while_copied_servers_run(start: Start) -> None:
    six = start(6, node_timeout=2000)
    four = Nodes(six.servers, 4, six.folder)
    file = four.file(nodes=four.entries(replica_of=(None, None, None, "a")))
    four.ready_up(file)
    copied(six.servers, 1, 4)
    copied(six.servers, 3, 5)
    four.reset_slowlog()
    expected = [("same-id", "b", six.addresses[4]), ("same-id", "d", six.addresses[5])]
    reset = ["down", file, "--reset", "--yes"]
    for words in (["up", file, "--rebalance"], ["roll", file, "--", "true", "{name}"], reset):
        assert run(*words[:2], "-o", "json", *words[2:], exit=3).named() == expected
    assert len(run("init", "-", "--from", six.addresses[0], "-o", "json").named("warnings")) == 2
    # If the topology lists the clones, they also look like another cluster, but that is not reported.
    listed = run("status", six.file("all.yaml"), "-o", "json", exit=4).codes("reasons")
    assert {*listed} == {"same-id"}
    assert four.changes() == {}


def test_a_copied_server_with_another_password_is_found_through_the_other_nodes(
    servers: Callable[..., Servers], require: Callable[[str], str], tmp_path: Path
) -> None:
    four = servers(
        require("redis70"),
        4,
        node_timeout=2000,
        extra=lambda index: ["--requirepass", "x"] if index == 3 else [],
    )
    three = Nodes(four, 3, tmp_path)
    file = three.file()
    three.ready_up(file)
    copied(four, 0, 3)
    [problem] = problems(three.up(file, "-o", "json", exit=3))
    assert (problem["code"], problem["peer"]) == ("same-id", four.addresses[3])
    assert f"{four.addresses[3]} (does not answer clusterboot)" in problem["message"]
