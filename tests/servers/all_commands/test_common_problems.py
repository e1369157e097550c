"""The most common mistakes and incidents get a true sentence and short advice, whose first step is enough.

Each row causes a problem, runs the user's command (`reports`, which also counts the words), and checks the
sentence (`says`). It then takes the first step: it runs the printed commands (`paste`), or does by hand what
the step names (`advises`). If `up` had failed, the row repeats it. Comments name public reports on GitHub.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tests.conftest import need
from tests.harness.certs import Pki
from tests.harness.cli import run
from tests.harness.ready import wait_ready
from tests.harness.servers import free_ports
from tests.servers.all_commands.scene import FILE, Scene

Row = Callable[[Scene], None]
ROWS: list[Any] = []
PASSWORD = "correct-horse"
AUTH = {"password_env": "ORDERS_PASSWORD"}
START, RESUME = r"^(1\. )?start ", r"^(1\. )?resume "
OTHER_SLOTS = ("0-3999", "4000-10922", "10923-16383")
SIGNALLED = "tests.servers.drivers.signalled_run"


def row(kind: str, *marks: pytest.MarkDecorator) -> Callable[[Row], None]:
    """Add a row that runs on this kind of server."""
    return lambda play: ROWS.append(pytest.param(kind, play, id=play.__name__, marks=marks))


@row("valkey91")
def one_server_not_started(scene: Scene) -> None:
    scene.start(6)
    scene.servers.kill(5)
    scene.reports(5, "up", FILE)
    scene.says("connection-refused", 5)
    scene.advises(START)
    scene.servers.wipe(5)
    run("up", FILE)


@row("redis810")
def no_server_started(scene: Scene) -> None:
    scene.start(6)
    scene.on_all(scene.servers.kill)
    scene.reports(5, "up", FILE)
    scene.says("connection-refused", 0)
    scene.advises(START)
    scene.on_all(scene.servers.wipe)
    run("up", FILE)


@row("redis70")
def wrong_port(scene: Scene) -> None:
    scene.start(3)
    wrong = f"127.0.0.1:{free_ports(1)[0]}"
    scene.edit(nodes=[*scene.names[:2], wrong])
    scene.reports(5, "up", FILE)
    scene.says("connection-refused", wrong)
    scene.advises(r"(fix|correct).* (port|address)")
    scene.edit(nodes=scene.names)
    run("up", FILE)


@row("redis70")
def misspelled_hostname(scene: Scene) -> None:  # redis/redis#2410
    scene.start(3)
    scene.edit(nodes=[*scene.names[:2], "reids.test:6379"])
    scene.reports(5, '{"reids.test": []}', "up", FILE, module="tests.harness.host_names")
    scene.says("name-not-resolved", "reids.test")
    scene.advises(r"(check|fix|correct) the (host)?name")
    scene.edit(nodes=scene.names)
    run("up", FILE)


@row("redis70", pytest.mark.network)
def bus_port_closed(scene: Scene) -> None:  # redis/redis#5406
    hosts = scene.start_on_hosts(3)
    hosts.drop(1, "tcp dport 16379")
    scene.reports(4, "up", FILE)
    scene.says("bus-unreachable", f"{hosts.ips[1]}:16379")
    scene.advises("open|allow", "16379")
    hosts.mend(1)
    run("up", FILE)


@row("valkey91", pytest.mark.network)
def bus_port_rejected_on_every_host(scene: Scene) -> None:
    """firewalld does this by default."""
    hosts = scene.start_on_hosts(3)
    for index in range(3):
        hosts.drop(index, "tcp dport 16379", verdict="reject with icmpx admin-prohibited")
    scene.reports(4, "up", FILE)
    scene.says("bus-unreachable", "most likely a firewall")
    scene.advises(r"open the bus port \(TCP 16379\) between all nodes")
    scene.on_all(hosts.mend)
    run("up", FILE)


@row("redis70", pytest.mark.network)
def every_node_announces_an_inner_address(scene: Scene) -> None:
    scene.options = {index: ("--cluster-announce-ip", f"172.17.0.{index + 2}") for index in range(3)}
    scene.start_on_hosts(3)
    scene.reports(4, "up", FILE)
    scene.says("announced-unreachable", "172.17.0.3")
    scene.paste()
    run("up", FILE)


@row("valkey91", pytest.mark.network)
def announced_address_behind_nat(scene: Scene) -> None:  # redis/redis#7460
    scene.options[1] = ("--cluster-announce-ip", "172.17.0.2")
    hosts = scene.start_on_hosts(3)
    scene.reports(4, "up", FILE)
    scene.says("announced-unreachable", 1, "172.17.0.2")
    scene.advises("cluster-announce-ip")
    scene.nodes.ok(1, "CONFIG", "SET", "cluster-announce-ip", hosts.ips[1])
    run("up", FILE)


@row("redis810")
def password_missing(scene: Scene) -> None:
    scene.start(6, password=PASSWORD)
    scene.reports(5, "up", FILE)
    scene.says("auth-required", 0)
    [variable] = re.findall(r"auth: \{password_env: (\w+)\}", scene.first_step)
    os.environ[variable] = PASSWORD
    scene.edit(auth={"password_env": variable})
    run("up", FILE)


@row("valkey91")
def password_wrong(scene: Scene) -> None:  # redis/redis#5671
    scene.start(3, password=PASSWORD)
    scene.edit(auth=AUTH)
    os.environ["ORDERS_PASSWORD"] = "last-year"
    scene.reports(5, "up", FILE)
    scene.says("wrong-password", 0)
    scene.advises("ORDERS_PASSWORD")
    os.environ["ORDERS_PASSWORD"] = PASSWORD
    run("up", FILE)


@row("redis70")
def default_user_off(scene: Scene) -> None:
    scene.start(6, "--masteruser", "shop", password=PASSWORD)
    scene.on_all(scene.nodes.ok, "ACL", "SETUSER", "shop", "on", f">{PASSWORD}", "~*", "&*", "+@all")
    scene.on_all(scene.nodes.ok, "ACL", "SETUSER", "default", "off")
    os.environ["ORDERS_PASSWORD"] = PASSWORD
    for code in ("auth-required", "wrong-password"):
        scene.reports(5, "up", FILE)
        scene.says(code, 0)
        scene.advises("default user is off, also set 'username' in 'auth'")
        scene.edit(auth=AUTH)
    scene.edit(auth={"username": "shop", **AUTH})
    run("up", FILE)
    run("call", FILE, "--", "ACL", "SETUSER", "default", "on")  # the final check logs in as that user


@row("valkey91")
def aclfile_overrides_requirepass(scene: Scene) -> None:
    aclfile = Path("users.acl").resolve()
    aclfile.write_text("user shop on >tea-time ~* &* +@all\n")
    scene.start(3, "--aclfile", str(aclfile), "--requirepass", PASSWORD)
    scene.edit(auth=AUTH)
    os.environ["ORDERS_PASSWORD"] = PASSWORD
    scene.reports(5, "up", FILE)
    scene.says("password-not-set", 0)
    scene.advises("aclfile", "ACL LOAD")
    [line] = re.findall(r"'(user default .*?)'", scene.first_step)
    aclfile.write_text(f"{aclfile.read_text()}{line.replace('PASSWORD', PASSWORD)}\n")
    scene.on_all(scene.nodes.ok, "ACL", "LOAD")
    scene.servers.password = PASSWORD
    run("up", FILE)


@row("redis70")
def masterauth_missing(scene: Scene) -> None:
    scene.start(6, "--masterauth", "", password=PASSWORD)
    scene.edit(auth=AUTH)
    os.environ["ORDERS_PASSWORD"] = PASSWORD
    scene.reports(3, "up", FILE)
    scene.says("masterauth-missing", 3)
    scene.paste()
    run("up", FILE)


@row("redis810")
def cluster_mode_off(scene: Scene) -> None:
    scene.options[2] = ("--cluster-enabled", "no")
    scene.start(3)
    scene.reports(5, "up", FILE)
    scene.says("cluster-disabled", 2)
    scene.advises("cluster-enabled yes", "start")
    scene.options.clear()
    scene.servers.restart(2)
    run("up", FILE)


@row("redis810")
def primary_with_a_replica_called_a_cluster(scene: Scene) -> None:
    scene.options = dict.fromkeys((0, 1), ("--cluster-enabled", "no"))
    scene.start(2)
    scene.edit(replicas=1)
    scene.nodes.ok(1, "REPLICAOF", *scene.names[0].split(":"))
    scene.nodes.until(lambda: scene.nodes.info(1, "replication")["master_link_status"] == "up", "the sync")
    scene.write()
    scene.reports(5, "up", FILE)
    scene.says("cluster-disabled", 0, "30 keys")
    scene.advises("SENTINEL REMOVE", "cluster-enabled yes", "SHUTDOWN SAVE")
    scene.options.clear()
    scene.nodes.shut_down(0)
    scene.servers.restart(0)
    scene.reports(5, "up", FILE)
    scene.says("cluster-disabled", 1, f"replica of {scene.names[0]}")
    scene.advises("once its primary is", "remove 'replicaof'", "cluster-enabled yes", "start it empty")
    scene.servers.wipe(1)
    run("up", FILE)


@row("redis810")
def announced_port_is_closed(scene: Scene) -> None:
    [port] = free_ports(1)
    scene.start(6)
    scene.nodes.ok(0, "CONFIG", "SET", "cluster-announce-port", port)
    scene.reports(0, "up", FILE, "--dry-run")
    scene.says("address-unusable", 0, rf"announces port {port} \(cluster-announce-port\)")
    scene.reports(4, "up", FILE)
    scene.says("replica-out-of-sync", 0, 3, rf"announces port {port} \(cluster-announce-port\)")
    scene.paste()
    run("up", FILE)


@row("valkey80-tls")
def tls_port_announced_to_clients_without_tls(scene: Scene) -> None:
    scene.start(6)
    Path(FILE).write_text(scene.servers.topology(replicas=1))
    for index, port in enumerate(scene.servers.tls_ports.values()):
        scene.nodes.ok(index, "CONFIG", "SET", "cluster-announce-port", port)
    scene.reports(0, "up", FILE, "--dry-run")
    scene.says("address-unusable", 0, r"announces its TLS port \d+ \(cluster-announce-port\)")
    scene.reports(4, "up", FILE)
    scene.says("replica-out-of-sync", 0, r"announces its TLS port \d+ \(cluster-announce-port\)")
    scene.paste()
    run("up", FILE)


@row("valkey80-tls")
def tls_missing_in_the_file(scene: Scene) -> None:
    scene.start(3)
    Path(FILE).write_text(re.sub(r"(?m)^tls: .*\n", "", Path(FILE).read_text()))
    scene.reports(5, "up", FILE)
    scene.says("connection-lost|tls-.*", 0)
    scene.advises(r"add\b.*\btls")
    scene.edit()
    run("up", FILE)


@row("redis70-tls")
def certificate_only_for_servers(scene: Scene) -> None:
    scene.start(3, "--tls-cluster", "yes", "--tls-replication", "yes")
    pki = Pki(scene.servers.folder)
    pki.issue("node", ips=["127.0.0.1"], usage="serverAuth")
    scene.on_all(scene.servers.restart)
    scene.reports(4, "up", FILE)
    scene.says("node-certificate", 0, "only for servers")
    scene.advises("clientAuth")
    pki.issue("node", ips=["127.0.0.1"], usage="serverAuth,clientAuth")
    scene.paste()
    run("up", FILE)


@row("redis70")
def reused_server_with_keys(scene: Scene) -> None:  # redis/redis#3010
    """A server that is added to a live cluster finds an old dump.rdb, and claims the slots of its keys."""
    scene.options[3] = ("--cluster-enabled", "no")
    scene.start(4)
    scene.list_first(3)
    run("up", FILE)
    scene.write()
    scene.nodes.ok(3, "MSET", "left", "over", "from", "before")
    scene.nodes.ok(3, "SAVE")
    scene.options.clear()
    scene.servers.restart(3)
    scene.list_first(4)
    scene.reports(3, "up", FILE)
    scene.says("slots-overlap", 3, "keys")
    scene.advises(scene.names[3], "2 keys", "move dump.rdb.* nodes.conf away", "start")
    scene.servers.wipe(3)
    run("up", FILE)


@row("valkey91")
def node_of_another_cluster(scene: Scene) -> None:  # redis/redis#3154, redis/redis#7287
    scene.start(5)
    other = scene.nodes.file("other.yaml", nodes=scene.names[3:])
    run("up", other)
    scene.nodes.ok(3, "SET", "b", "theirs")
    scene.list_first(4)
    scene.reports(3, "up", FILE)
    scene.says("stranger", 3, 4)
    scene.advises(rf"remove {scene.names[3]}")
    scene.list_first(3)
    run("up", FILE)
    run("status", other)
    assert scene.nodes.ok(3, "GET", "b") == "theirs"


@row("redis810")
def copied_nodes_conf(scene: Scene) -> None:  # redis/redis#1703
    scene.start(3)
    scene.servers.kill(2)
    shutil.copy(scene.servers.home(1) / "nodes.conf", scene.servers.home(2))
    scene.servers.restart(2)
    scene.reports(3, "up", FILE)
    scene.says("same-id", 1, 2, scene.nodes.id(1)[:8])
    scene.advises("CLUSTER RESET HARD", scene.names[2])
    scene.nodes.ok(2, "CLUSTER", "RESET", "HARD")
    run("up", FILE)


@row("redis70")
def member_missing_in_the_file(scene: Scene) -> None:
    scene.live(6)
    scene.edit(nodes=scene.names[:5])
    scene.reports(3, "up", FILE)
    scene.says("stranger", 5)
    scene.advises(r"add\b.*\bnodes")
    scene.edit(nodes=scene.names)
    run("up", FILE)


@row("redis810")
def replica_down(scene: Scene) -> None:
    scene.live(6)
    scene.wait_established(0, 3)
    scene.lose(3)
    scene.reports(5, "status", FILE)
    scene.says("connection-refused", 3)
    scene.advises(START)
    scene.servers.restart(3)


@row("valkey91")
def primary_without_replicas_down(scene: Scene) -> None:
    scene.live(3)
    scene.nodes.configure({"cluster-node-timeout": "3000"})
    scene.servers.kill(0)
    scene.nodes.until(lambda: "cluster_state:fail" in scene.nodes.ok(1, "CLUSTER", "INFO"), "it is down")
    scene.reports(5, "status", FILE)
    scene.says("connection-refused", 0, "no replica", "0-5460")
    scene.advises(START)
    scene.servers.restart(0)


@row("redis70")
def primary_failed_over(scene: Scene) -> None:
    scene.live(6)
    scene.lose(0)
    scene.reports(5, "status", FILE)
    scene.says("connection-refused", 0)
    scene.advises(START)
    scene.servers.restart(0)


@row("valkey91")
def primary_paused(scene: Scene) -> None:
    scene.live(6)
    scene.nodes.configure({"cluster-node-timeout": "120000"})
    scene.servers.stop(0)
    scene.reports(5, "status", FILE)
    scene.says("not-answering", 0, 3, f" {scene.nodes.ok(3, 'DBSIZE')} keys")
    scene.advises(RESUME)
    assert scene.role(3) == "slave"
    scene.servers.cont(0)


@row("redis810")
def primary_paused_and_failed_over(scene: Scene) -> None:
    scene.live(6)
    scene.lose(0, paused=True)
    scene.reports(5, "status", FILE)
    scene.says("not-answering", 0)
    scene.advises(RESUME)
    scene.servers.cont(0)


def came_back_empty(scene: Scene, index: int) -> None:
    scene.live(6)
    former_id = scene.nodes.id(index)
    scene.lose(index)
    scene.servers.wipe(index)
    scene.reports(4, "status", FILE)
    scene.says("ghost", index, "empty|(different|new) ID")
    assert scene.problem["retire"] == [former_id]
    scene.paste()


@row("valkey91")
def replica_came_back_empty(scene: Scene) -> None:  # bitnami/charts#3933
    came_back_empty(scene, 3)


@row("redis810")
def failed_over_primary_came_back_empty(scene: Scene) -> None:  # redis/redis#4121
    came_back_empty(scene, 0)


@row("redis70")
def disk_full(scene: Scene) -> None:  # redis/redis#12012
    scene.live(3)
    obstacle = scene.servers.home(0) / "dump.rdb"
    obstacle.unlink()
    obstacle.mkdir()  # a file cannot replace a directory, so saving fails as it does on a full disk
    scene.nodes.ok(0, "BGSAVE")
    scene.nodes.until(lambda: scene.nodes.call(0, "PING").startswith("MISCONF"), "saving has failed")
    scene.reports(4, "status", FILE)
    scene.says("writes-refused", 0, "sav")
    scene.advises("disk|space")
    obstacle.rmdir()
    scene.paste()


@row("valkey91")
def memory_full(scene: Scene) -> None:
    scene.live(3)
    scene.keys["b"] = "x" * 8_000_000
    scene.nodes.ok(0, "SET", "b", scene.keys["b"])
    scene.nodes.configure({"maxmemory": "8mb"})
    assert scene.ask("SET", "b", "more").startswith("OOM")
    scene.reports(4, "status", FILE)
    scene.says("writes-refused", 0, "maxmemory")
    scene.advises("raise.*maxmemory")
    scene.nodes.ok(0, "CONFIG", "SET", "maxmemory", "100mb")


@row("redis70")
def rebalance_interrupted(scene: Scene) -> None:  # redis/redis#4333
    scene.live(3)
    scene.edit(nodes=scene.nodes.entries(slots=OTHER_SLOTS))
    scene.reports(130, "MIGRATE", "SIGINT", "up", FILE, "--rebalance", module=SIGNALLED)
    scene.says("interrupted", "SIGINT")
    scene.advises("rerun the same command")
    run("up", FILE, "--rebalance")
    run("up", FILE, "--rebalance", "--dry-run", "--exit-code")


@row("redis70")
def rebalance_killed(scene: Scene) -> None:  # redis/redis#2776
    scene.live(3)
    scene.edit(nodes=scene.nodes.entries(slots=OTHER_SLOTS))
    run("MIGRATE", "answered", "up", FILE, "--rebalance", module=SIGNALLED, exit=-9)
    assert "->-" in scene.nodes.ok(0, "CLUSTER", "NODES")
    # The run has just sent MEETs to b (`moves/claims`), after which the senders reopen their links to it.
    wait_ready(scene.names)
    scene.reports(0, "status", FILE)
    scene.says("slots-open", "from a to b")
    scene.paste()
    run("up", FILE, "--rebalance", "--dry-run", "--exit-code")


@row("valkey91")
def restore_arguments_swapped(scene: Scene) -> None:
    scene.live(3)
    run("backup", FILE, "monday")
    scene.on_all(scene.nodes.ok, "FLUSHALL")
    scene.reports(2, "restore", FILE, "monday")
    scene.says("usage", "swapped|order")
    scene.paste()


@row("redis810")
def roll_command_failed(scene: Scene) -> None:
    """The command stops the server, and fails to start it."""
    scene.live(6)
    for port, process in zip(scene.nodes.ports, scene.servers.processes, strict=True):
        Path(f"{port}.pid").write_text(str(process.pid))
    scene.reports(5, "roll", FILE, "--", "sh", "-c", "kill -9 $(cat {port}.pid); exit 1")
    index = scene.names.index(scene.problem["node"])
    scene.servers.processes[index].wait(30)
    scene.says("restart-failed", index, "is down|not answer|not running|listening")
    scene.advises(START)
    assert "8.12" not in scene.problem["hint"]
    scene.servers.restart(index)


@pytest.mark.server
@pytest.mark.parametrize(("kind", "play"), ROWS)
def test_the_first_step_solves_it(kind: str, play: Row) -> None:
    with patch.dict(os.environ), ExitStack() as stack:
        scene = Scene(need(kind), stack)
        play(scene)
        scene.assert_solved()
