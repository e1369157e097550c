"""What breaks the application in a Ready cluster is reported, and following the hint fixes it."""

from __future__ import annotations

import json
import re
import shlex
import sys
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

import pytest

from tests.harness.certs import Pki
from tests.harness.cli import run
from tests.harness.resp import Connection
from tests.harness.servers import binary, module
from tests.servers.acl_users import OPS, allow
from tests.servers.all_commands.scene import FILE, MAX_WORDS, Scene, shell, word_count
from tests.servers.pool import problems
from tests.servers.roll.service_manager import Unit

pytestmark = pytest.mark.server
APP = ("app", "on", ">tea-time", "~*", "+@all")
HASH = sha256(b"tea-time").hexdigest()
JSON = ("-o", "json")


@pytest.fixture
def scene(server_kind):
    with ExitStack() as stack:
        yield Scene(server_kind, stack)


def warnings(code, *words):
    matching = problems(run(*(words or ("status", FILE)), *JSON), "warnings", code)
    assert all(word_count(problem) <= MAX_WORDS for problem in matching)
    return matching


def paste(*hinted):
    for problem in hinted:
        assert problem["commands"]
        shell(" && ".join(problem["commands"]))


def log_in(scene, index=0):
    client = scene.stack.enter_context(Connection(scene.names[index]))
    assert client.call("AUTH", "app", "tea-time") == "OK"
    client.call("GET", "b")


@pytest.mark.about("forming")
def test_no_slot_moves_to_a_node_that_would_reject_the_application(scene):
    scene.start(2)
    scene.list_first(1)
    run("up", FILE)
    scene.nodes.ok(0, "ACL", "SETUSER", *APP)
    scene.list_first(2)
    scene.edit(nodes=scene.nodes.entries(weight=[100, 1]))
    [unused] = warnings("users-differ", "up", FILE, "--rebalance", "--dry-run")
    assert unused["message"].startswith("b lacks the user app")
    log_in(scene)
    for flags in (["--dry-run"], []):
        refused = run("up", FILE, "--rebalance", "--log", "log", *JSON, *flags, exit=3)
        assert refused.named() == [("user-missing", "b", "a")]
        assert HASH not in refused.out + refused.err + Path("log").read_text()
    assert "cluster_known_nodes:1" in scene.nodes.ok(1, "CLUSTER", "INFO")
    [show] = re.findall("'clusterboot (.*?)'", problems(refused)[0]["hint"])
    [rules] = re.findall("user app (.*)", run(*show.split()).out)
    scene.nodes.ok(1, "ACL", "SETUSER", "app", "reset", *rules.split())
    scene.write()
    assert warnings("users-differ", "up", FILE, "--rebalance") == []
    log_in(scene, 1)
    scene.assert_solved()


@pytest.mark.about("growing")
def test_a_cluster_keeps_its_aof_on_new_servers_by_following_the_hint(scene):
    scene.options[0] = ["--appendonly", "yes"]
    scene.start(2, "--save", "")
    scene.list_first(1)
    run("up", FILE)
    scene.write()
    old, new = scene.names
    scene.edit(nodes=[new], retire=[old], primaries=1)
    [lost] = warnings("settings-differ", "up", FILE, "--rebalance", "--dry-run")
    assert (lost["node"], lost["peer"]) == (new, old)
    paste(lost)
    scene.options[1] = scene.options[0]
    assert warnings("settings-differ", "up", FILE, "--rebalance") == []
    scene.members = [1]
    scene.servers.crash(1)
    scene.servers.restart(1)
    scene.assert_solved()


@pytest.mark.about("growing")
def test_roll_stops_at_the_first_node_that_loses_the_user(scene):
    scene.start(2)
    scene.edit(replicas=1)
    run("up", FILE)
    scene.write()
    scene.on_all(scene.nodes.ok, "ACL", "SETUSER", *APP)
    scene.on_all(scene.nodes.ok, "CONFIG", "SET", "maxclients", "500")
    log_in(scene)
    # --since has a resolution of one second.
    scene.nodes.until(lambda: int(scene.nodes.info(0, "server")["uptime_in_seconds"]) > 3, "it is older")
    unit = Unit(scene.nodes)
    with unit.working():
        stopped = run("roll", FILE, *JSON, *unit.command, exit=5)
        assert stopped.named() == [("user-lost", scene.names[1], None)]
        assert [entry["change"][:15] for entry in stopped.json()["changes"]] == [
            "user app: gone",
            "maxclients: 500",
        ]
        assert HASH not in stopped.out + stopped.err
        resume = shlex.split(problems(stopped)[0]["hint"].splitlines()[-1])[1:]
        assert run(*resume, exit=3).named() == [("user-missing", scene.names[1], scene.names[0])]
        scene.options |= dict.fromkeys((0, 1), f"--{scene.nodes.ok(0, 'ACL', 'LIST')[0]}".split())
        scene.servers.restart(1)
        run(*resume)
    assert unit.restarted == scene.names[::-1]
    log_in(scene, 0)
    log_in(scene, 1)
    scene.assert_solved()


@pytest.mark.about("clusterboot")
@pytest.mark.parametrize("resumed", [True, False])
def test_accepting_a_lost_user_finishes_the_roll(scene, resumed):
    scene.start(2)
    scene.edit(replicas=1)
    run("up", FILE)
    scene.write()
    scene.on_all(scene.nodes.ok, "ACL", "SETUSER", *APP)
    log_in(scene)
    scene.nodes.until(lambda: int(scene.nodes.info(0, "server")["uptime_in_seconds"]) > 3, "it is older")
    unit = Unit(scene.nodes)
    words = ["roll", FILE, *JSON, *unit.command]
    with unit.working():
        if resumed:
            words = shlex.split(problems(run(*words, exit=5))[0]["hint"].splitlines()[-1])[1:]
        outcome = run("roll", "--accept", "user-lost", *words[1:])
    assert {problem["code"] for problem in problems(outcome, "warnings")} & {"user-lost", "user-missing"}
    assert unit.restarted == scene.names[::-1]


@pytest.mark.about("clusterboot")
def test_accepting_lost_users_does_not_cover_one_that_the_replica_never_had(scene):
    scene.start(2)
    scene.edit(replicas=1)
    run("up", FILE)
    scene.servers.restart(1)
    scene.nodes.ok(0, "ACL", "SETUSER", *APP)
    log_in(scene)
    unit = Unit(scene.nodes)
    with unit.working():
        assert run("roll", FILE, "--accept", "user-lost", *JSON, *unit.command, exit=5).codes() == [
            "user-missing"
        ]


@pytest.mark.about("growing")
def test_the_only_replica_is_promoted_although_barred_and_can_hand_back(scene):
    scene.options[1] = ["--cluster-replica-no-failover", "yes"]
    scene.start(2)
    scene.edit(replicas=1)
    run("up", FILE)
    scene.write()
    unit = Unit(scene.nodes)
    with unit.working():
        rolled = run("roll", FILE, *JSON, *unit.command)
    assert rolled.json()["changes"] == []
    paste(*problems(rolled, "warnings", "barred-promoted"))
    scene.nodes.until(lambda: (scene.role(0), scene.role(1)) == ("master", "slave"), "the slots are back")
    scene.assert_solved()


@pytest.mark.about("clusterboot")
def test_a_replica_stays_barred_for_the_roll_even_if_its_restart_drops_the_setting(scene):
    scene.start(3)
    scene.edit(replicas=2)
    run("up", FILE)
    scene.nodes.ok(1, "CONFIG", "SET", "cluster-replica-no-failover", "yes")
    unit = Unit(scene.nodes)
    with unit.working():
        run("roll", FILE, *unit.command)
    assert scene.role(2) == "master"


@pytest.mark.about("forming")
def test_strict_counts_warnings_but_not_what_could_not_be_compared(scene):
    scene.live(3)
    settings = {"appendonly": "yes", "notify-keyspace-events": "Ex", "cluster-node-timeout": "20000"}
    for index in (0, 1):
        for setting in (settings | {"cluster-require-full-coverage": "no"}).items():
            scene.nodes.ok(index, "CONFIG", "SET", *setting)
    document = run("status", FILE, "--strict", *JSON, exit=6).json()
    assert (document["ok"], document["ready"], document["exit"]) == (True, True, 6)
    assert f"warning: {scene.names[2]} has appendonly no" in run("status", FILE, "--strict", "-q", exit=6).err
    differing = warnings("settings-differ")
    assert [problem["node"] for problem in differing] == [scene.names[2]] * 4
    paste(*differing)
    scene.assert_solved()
    rules = ["+info", "+cluster|info", "+cluster|nodes"]
    allow(scene.nodes, rules)
    scene.edit(auth=OPS)
    Path(FILE).chmod(0o600)
    noted = run("status", FILE, "--strict").err
    assert noted.count("note: could not compare users and settings") == 1
    assert run("status", FILE, "--strict", "-q").err == ""
    allow(scene.nodes, [*rules, *re.findall(r"\+[\w|]+", noted)])
    assert warnings("not-compared") == []


@pytest.mark.about("growing")
@pytest.mark.parametrize("aof", ["no", "yes"])
def test_nodes_that_share_their_files_keep_their_keys_by_following_the_hint(scene, aof):
    for index in (0, 1):
        scene.options[index] = ["--dir", str(Path.cwd()), "--cluster-config-file", f"{index}.conf"]
        scene.options[index] += ["--save", "3600", "1"]  # Redis 6.2 needs separate arguments
    scene.start(2)
    for index in (0, 1):  # one at a time, because their rewrites would collide
        scene.nodes.ok(index, "CONFIG", "SET", "appendonly", aof)
        scene.nodes.until(
            lambda i=index: scene.nodes.info(i, "all")["aof_rewrite_in_progress"] == "0", "done"
        )
    [shared] = warnings("shared-data-files", "up", FILE)
    scene.write()
    for index in (0, 1):
        scene.options[index] += ["--appendonly", aof]
        for setting in re.findall(r"\w+filename", shared["hint"]):
            scene.options[index] += [f"--{setting}", f"{setting}-{index}"]

    def restart(index):
        scene.servers.processes[index].terminate()
        scene.servers.processes[index].wait(30)
        scene.servers.restart(index)

    unit = Unit(scene.nodes)
    unit.restart = restart
    with unit.working():
        assert "shared-data-files" not in run("roll", FILE, *unit.command, timeout=240).err
    scene.on_all(restart)
    scene.assert_solved()


@pytest.mark.about("growing")
def test_a_roll_can_turn_on_the_aof(scene):
    scene.start(2)
    scene.edit(replicas=1)
    run("up", FILE)
    scene.write()
    # The delay makes the first rewrite outlast a failover, as it does with many keys.
    scene.options |= {
        0: ["--appendonly", "yes"],
        1: ["--appendonly", "yes", "--rdb-key-save-delay", "150000"],
    }
    unit = Unit(scene.nodes)
    with unit.working():
        assert "changed on 2 nodes: appendonly: no → yes" in run("roll", FILE, *unit.command, timeout=180).out
    scene.assert_solved()


def hosts_for_clients(nodes):
    return {shard[2][0] for index in range(nodes.count) for shard in nodes.ok(index, "CLUSTER", "SLOTS")}


@pytest.mark.about("forming")
def test_a_cluster_that_was_formed_on_loopback_gets_its_network_address(scene):
    scene.start_on_hosts(0)
    scene.start(3, "--bind", "0.0.0.0", "--cluster-node-timeout", "5000")
    assert warnings("address-unusable", "up", FILE) == []
    scene.write()
    remote = [f"10.213.0.254:{port}" for port in scene.nodes.ports]
    scene.edit(nodes=remote)
    for words in (["status", remote[0]], ["up", FILE, "--dry-run"], ["up", FILE], ["status", FILE]):
        [problem] = warnings("address-unusable", *words)
        assert "are sent to 127.0.0.1" in problem["message"]
    paste(problem)
    scene.nodes.until(lambda: hosts_for_clients(scene.nodes) == {"10.213.0.254"}, "the address has spread")
    run("status", FILE, "--strict", "--wait", "30")  # the nodes reconnect at the new address
    scene.assert_solved()


@pytest.mark.parametrize("server_kind", ["redis70", "valkey80"], indirect=True)
def test_a_node_that_has_moved_still_gives_out_its_former_address(scene):
    hosts = scene.start_on_hosts(3)
    run("up", FILE)
    hosts.kill(2)
    hosts.ips[2] = "10.213.0.33"
    hosts.move(2, hosts.ips[2])
    hosts.restart(2)
    scene.edit()
    run("status", FILE, "--wait", "60", timeout=120)
    [problem] = warnings("address-unusable")
    assert "10.213.0.3" in hosts_for_clients(scene.nodes)
    paste(problem)
    scene.nodes.until(lambda: hosts_for_clients(scene.nodes) == {*hosts.ips}, "the MEET has arrived")


@pytest.mark.about("forming")
def test_a_single_throwaway_server_gives_clients_a_host(server_kind):
    script = "import json, redis; port = json.load(open('info'))['nodes'][0]['address'].split(':')[1]; "
    script += "print(redis.Redis('127.0.0.1', int(port)).execute_command('CLUSTER', 'SLOTS')[0][2][0])"
    options = ["--primaries", "1", "--replicas", "0", "--server", binary(server_kind), "--info", "info"]
    assert run("run", *options, "--", sys.executable, "-c", script).out == "b'127.0.0.1'\n"


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_an_index_that_would_stay_behind_is_named(scene):
    scene.start(2, "--loadmodule", module())
    scene.list_first(1)
    run("up", FILE)
    for name in ("teas", "{b}moves-as-a-whole"):
        scene.nodes.ok(0, "FT.CREATE", name, "SCHEMA", "name", "TEXT")
    scene.list_first(2)
    [problem] = warnings("search-index-left-behind", "up", FILE, "--rebalance", "--dry-run")
    assert problem["message"].startswith(f"{scene.names[1]} lacks the search index teas,")


@pytest.mark.parametrize("server_kind", ["redis70-tls", "valkey80-tls"], indirect=True)
def test_an_expiring_certificate_is_found_and_can_be_renewed_at_runtime(scene):
    pki = Pki(Path.cwd())
    cert, key = pki.issue("node", ips=["127.0.0.1"], days=5)
    scene.start(2, *pki.server_options)
    scene.servers.folder.joinpath("ca.pem").write_bytes(pki.ca.read_bytes())
    planned = warnings("address-unusable", "up", FILE, "--dry-run")
    [problem] = warnings("certificate-expiring", "up", FILE)
    assert problem["message"] == f"the TLS certificate of {' and '.join(scene.names)} expires in 4 days."
    assert warnings("address-unusable") == planned
    plaintext = ["a port without TLS" in problem["message"] for problem in planned]
    assert plaintext == [True] * (scene.kind == "redis70-tls")
    assert len(warnings("certificate-expiring", "status", scene.names[0])) == 1
    tls = json.dumps({"verify": False, "cert": str(cert), "key": str(key)})
    Path(FILE).write_text(re.sub("tls: .*", f"tls: {tls}", Path(FILE).read_text()))
    assert [problem["node"] for problem in warnings("certificate-expiring")] == [None, scene.names[0]]
    pki.issue("node", ips=["127.0.0.1"], days=20_000)
    scene.on_all(scene.nodes.ok, "CONFIG", "SET", "tls-cert-file", cert)
    assert warnings("certificate-expiring") == []


@pytest.mark.parametrize("server_kind", ["valkey80-tls"], indirect=True)
def test_nodes_whose_certificates_have_only_names_give_out_those_names(scene):
    pki = Pki(Path.cwd())
    pki.issue("node", names=["localhost"])
    scene.start(2, *pki.server_options, "--cluster-node-timeout", "3000")
    scene.servers.folder.joinpath("ca.pem").write_bytes(pki.ca.read_bytes())
    scene.edit(nodes=[f"localhost:{port}" for port in scene.nodes.ports])
    [problem] = warnings("address-unusable", "up", FILE, "--dry-run")
    assert warnings("address-unusable", "up", FILE) == [problem]
    assert "which its TLS certificate does not cover" in problem["message"]
    paste(problem)
    assert hosts_for_clients(scene.nodes) == {"localhost"}
    assert warnings("address-unusable") == []


@pytest.mark.parametrize("server_kind", ["redis70", "valkey91"], indirect=True)
def test_a_hostname_that_does_not_resolve_is_named_from_the_dry_run_on(scene):
    name = f"{'x' * 64}.test"  # a label this long fails without a query to any name server
    scene.start(3, "--cluster-announce-hostname", name, "--cluster-preferred-endpoint-type", "hostname")
    for words in (("up", FILE, "--dry-run"), ("up", FILE), ("status", FILE)):
        [problem] = warnings("address-unusable", *words)
        assert (
            f"sent to {name}:{scene.nodes.ports[0]}, which this machine cannot resolve" in problem["message"]
        )
    run("status", FILE, "--strict", exit=6)
    run("status", FILE, "--check")
    scene.on_all(scene.nodes.ok, "CONFIG", "SET", "cluster-announce-hostname", "localhost")
    run("status", FILE, "--strict")


@pytest.mark.parametrize("server_kind", ["valkey80-tls"], indirect=True)
def test_a_hostname_that_the_certificate_lacks_is_named(scene):
    pki = Pki(Path.cwd())
    cert, _key = pki.issue("node", ips=["127.0.0.1"])
    announcing = ("--cluster-announce-hostname", "localhost", "--cluster-preferred-endpoint-type", "hostname")
    scene.start(2, *pki.server_options, *announcing)
    scene.servers.folder.joinpath("ca.pem").write_bytes(pki.ca.read_bytes())
    [problem] = warnings("address-unusable", "up", FILE)
    assert re.search(r"localhost:\d+, which its TLS certificate does not cover", problem["message"])
    pki.issue("node", ips=["127.0.0.1"], names=["localhost"])
    scene.on_all(scene.nodes.ok, "CONFIG", "SET", "tls-cert-file", cert)
    assert warnings("address-unusable") == []
