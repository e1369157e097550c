"""The commands and topology files of the task pages, run word for word on a cluster with keys."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from random import randrange

import pytest
from redis.cluster import RedisCluster

from tests.docs.pages import PAGES, blocks
from tests.harness.cli import environment, program
from tests.harness.servers import Servers

pytestmark = pytest.mark.server

PASSWORD = "open-sesame"
KEYS = {f"tenant:{tenant}:{number}": str(number) for tenant in (7, 42) for number in range(100)}


class Reader:
    """Types what the pages say, with a loopback network in place of 10.0.0.x."""

    def __init__(self, directory):
        self.directory = directory
        self.network = f"127.{randrange(10, 250)}.{randrange(1, 250)}."
        self.servers = {}

    def run(self, script, status=0):
        script = script.replace("10.0.0.", self.network).replace("/etc/clusterboot/", "")
        env = environment() | {"PATH": f"{self.directory}:{os.environ['PATH']}", "REDIS_PASSWORD": PASSWORD}
        command = ["bash", "-ec", script]
        done = subprocess.run(
            command, cwd=self.directory, env=env, capture_output=True, text=True, timeout=300
        )
        assert done.returncode == status, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def follow(self, page, block=0):
        return self.run(blocks(PAGES[page], "sh")[block])

    def edit(self, page, block=0):
        """Make an example the topology file, with the first node's real ID."""
        text = blocks(PAGES[page], "yaml")[block].replace("10.0.0.", self.network)
        text = re.sub(r"[0-9a-f]{40}", self.servers[1].call(0, "CLUSTER", "MYID"), text)
        (self.directory / "orders.yaml").write_text(f"{text}auth: {{password_env: REDIS_PASSWORD}}\n")

    def client(self):
        return RedisCluster(f"{self.network}2", 6379, password=PASSWORD, decode_responses=True)

    def read_keys(self):
        with self.client() as client:
            return {key: client.get(key) for key in client.scan_iter()}


@pytest.fixture
def reader(tmp_path, redis_cli):
    """A cluster of the hosts 1 to 6, formed as form.md says, and three spare servers."""
    reader = Reader(tmp_path)
    program(tmp_path / "clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    send = f'REDISCLI_AUTH={PASSWORD} {redis_cli} -h "$1"'
    program(
        tmp_path / "ssh", f"case $4 in stop) {send} SHUTDOWN ;; restart) {send} DEBUG RESTART || : ;; esac"
    )
    with ExitStack() as stack:
        for number in range(1, 10):
            host = f"{reader.network}{number}"
            extra = ["--cluster-announce-ip", host, "--repl-diskless-sync-delay", "0"]
            server = Servers(
                "valkey91", 1, host=host, ports=[6379], password=PASSWORD, extra=extra, node_timeout=5000
            )
            reader.servers[number] = stack.enter_context(server)
        form = blocks(PAGES["form"], "sh")[0].replace(" init ", " init --password-env REDIS_PASSWORD ")
        assert "6 nodes, 3 primaries, 3 replicas" in reader.run(f"{form}mv topology.yaml orders.yaml")
        with reader.client() as client:
            client.mset_nonatomic(KEYS)
        yield reader


def test_add_and_remove_nodes_and_change_the_number_of_primaries(reader):
    for example, commands, nodes, primaries in ((0, 0, 8, 4), (1, 1, 6, 3), (2, 0, 6, 6)):
        reader.edit("resize", example)
        assert re.search(
            f"Ready in .*: {nodes} nodes, {primaries} primaries", reader.follow("resize", commands)
        )
        assert reader.read_keys() == KEYS


def test_promote_a_replica_and_switch_back(reader):
    [entry] = re.findall(r"list it as `(.*?)`", PAGES["resize"])
    for chosen, former in ((4, 1), (1, 4)):
        others = ", ".join(f"10.0.0.{number}:6379" for number in range(1, 7) if number != chosen)
        nodes = f"[{others}, {entry.replace('.4,', f'.{chosen},')}]"
        rest = "replicas: 1, auth: {password_env: REDIS_PASSWORD}"
        reader.run(f"echo '{{version: 1, nodes: {nodes}, {rest}}}' > orders.yaml")
        reader.follow("resize")
        assert reader.servers[former].call(0, "ROLE")[1] == f"{reader.network}{chosen}"
        assert reader.read_keys() == KEYS


def test_replace_a_running_node(reader):
    reader.edit("replace", 1)
    assert "retired and stopped" in reader.follow("replace", 1)
    assert reader.read_keys() == KEYS


def test_the_health_check_fails_until_a_dead_node_is_replaced(reader):
    assert reader.follow("monitor", 1) == "OK: all slots served\n"
    reader.run("cp orders.yaml before.yaml")
    reader.edit("replace")
    reader.run("ssh 10.0.0.1 sudo systemctl stop redis-server")
    reader.run("until clusterboot status before.yaml 2>&1 | grep 'retire: '; do :; done")
    reader.run(blocks(PAGES["monitor"], "sh")[1].replace("orders", "before"), status=1)
    assert "● Ready in " in reader.follow("replace")
    assert reader.follow("monitor", 1) == "OK: all slots served\n"
    assert reader.read_keys() == KEYS


@pytest.mark.parametrize("entry", ["10.0.0.9:6379", "{host: 10.0.0.9, port: 6379, role: replica}"])
def test_replace_a_dead_node_in_a_file_that_is_generated_after_its_death(reader, entry):
    reader.run("ssh 10.0.0.1 sudo systemctl stop redis-server")
    retire = reader.run("until clusterboot status orders.yaml 2>&1 | grep -o 'retire: .*]'; do :; done")
    [init] = re.findall(r"`(clusterboot init .*?)`", PAGES["replace"])
    reader.run(f"rm orders.yaml; {init} --password-env REDIS_PASSWORD")
    reader.run(f"sed -i.bak 's/{{host: 10.0.0.1,.*/{entry}/' orders.yaml; echo '{retire}' >> orders.yaml")
    assert re.search("Ready in .*: 6 nodes, 3 primaries, 3 replicas", reader.follow("replace"))
    assert reader.servers[9].call(0, "ROLE")[1] == f"{reader.network}4"
    assert reader.read_keys() == KEYS


def test_restart_all_nodes(reader):
    def run_ids():
        return {re.search(r"run_id:\w+", reader.servers[number].call(0, "INFO"))[0] for number in range(1, 7)}

    before = run_ids()
    reader.follow("upgrade")
    assert before.isdisjoint(run_ids())
    assert reader.read_keys() == KEYS


def test_back_up_and_restore_one_tenant(reader):
    reader.follow("backup")
    with reader.client() as client:
        client.delete("tenant:42:1", "tenant:7:1")
    reader.follow("backup", 1)
    reader.follow("restore", 1)
    assert reader.read_keys() == {key: value for key, value in KEYS.items() if key != "tenant:7:1"}
