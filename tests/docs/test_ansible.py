"""The playbook in examples/ansible, against local servers, and the page that explains it."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from redis.cluster import ClusterNode, RedisCluster

from tests.docs.pages import APPLICATION_CODES, PAGES, blocks
from tests.harness.cli import ROOT, environment, program, run, runs, signal_if_running
from tests.harness.resp import Connection
from tests.harness.servers import binary, free_ports

pytestmark = pytest.mark.server

PAGE = PAGES["own-machines"]
# Characters that are special in redis.conf, in a shell or in a template.
PASSWORD = 'a "b" \\n $c #{{ d }} é'
KEYS = {f"key:{number}": str(number) for number in range(300)}


class Example:
    """A copy of the example with free ports, and a shell in it."""

    def __init__(self, root: Path) -> None:
        self.root, self.folder = root, root / "examples/ansible"
        ignored = shutil.ignore_patterns("local", "local.yaml")
        shutil.copytree(ROOT / "examples/ansible", self.folder, ignore=ignored)
        self.ports = {f"redis{number}": port for number, port in enumerate(free_ports(6), 1)}
        self.inventory = self.folder / "local.ini"
        text = self.inventory.read_text()
        self.inventory.write_text(re.sub(r"710(\d)", lambda port: str(self.ports[f"redis{port[1]}"]), text))
        program(root / "bin/clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
        self.install("valkey91")

    def install(self, kind: str) -> None:
        """Replace the server program, as a package upgrade does."""
        program(self.root / "bin/valkey-server", f'exec {binary(kind)} "$@"')

    def hosts(self, members: str, leaving: str = "", variables: str = "") -> None:
        """Write an inventory of the hosts with these numbers. Full syncs start immediately."""
        redis, retired = (
            "".join(f"redis{number} redis_port={self.ports[f'redis{number}']}\n" for number in numbers)
            for numbers in (members, leaving)
        )
        groups = "[local:children]\nredis\nredis_leaving\n"
        self.inventory.write_text(f"[redis]\n{redis}{variables}\n[redis_leaving]\n{retired}{groups}")
        settings = self.folder / "group_vars/all.yml"
        quick = 'redis_extra_config: ["repl-diskless-sync-delay 0"]'
        settings.write_text(settings.read_text().replace("redis_extra_config: []", quick))

    def shell(self, script: str, *, fails: bool = False) -> str:
        path = os.pathsep.join((str(self.root / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]))
        variables = {"PATH": path, "REDIS_PASSWORD": PASSWORD, "LC_ALL": "C.UTF-8"}
        variables |= {"ANSIBLE_HOME": str(self.root / "home"), "ANSIBLE_REMOTE_TEMP": str(self.root / "tmp")}
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        options = {"cwd": self.root, "env": environment() | variables, "text": True, "timeout": 900}
        done = subprocess.run(["sh", "-ec", script], **options, **streams)
        print(done.stdout)
        assert bool(done.returncode) == fails
        assert "#{{ d }}" not in done.stdout, "the password is shown"
        return done.stdout

    def play(self, options: str = "", *, fails: bool = False) -> str:
        return self.shell(f"cd {self.folder}; ansible-playbook -i local.ini site.yml {options}", fails=fails)

    def processes(self) -> dict[str, int]:
        """Return the PID of each running server."""
        pids = {file.parent.name: int(file.read_text()) for file in self.folder.glob("local/*/redis.pid")}
        return {name: pid for name, pid in pids.items() if runs(pid)}

    def ask(self, name: str, *command: object):
        with Connection(f"127.0.0.1:{self.ports[name]}", password=PASSWORD) as connection:
            return connection.call(*command)

    def nodes(self, *warnings: str) -> dict[str, dict]:
        """Return the nodes of a cluster that has to be Ready, with only these of APPLICATION_CODES."""
        words = ("status", self.folder / "local.yaml", "--wait", "30", "-o", "json")
        status = run(*words, env={"REDIS_PASSWORD": PASSWORD})
        assert APPLICATION_CODES.intersection(status.codes("warnings")) == {*warnings}, status
        return {node["name"]: node for node in status.json()["nodes"]}

    def client(self) -> RedisCluster:
        seeds = [ClusterNode("127.0.0.1", self.ports[name]) for name in self.processes()]
        return RedisCluster(startup_nodes=seeds, password=PASSWORD, decode_responses=True)

    def fill(self) -> None:
        with self.client() as client:
            client.mset_nonatomic(KEYS)

    def has_all_keys(self) -> bool:
        with self.client() as client:
            return client.mget_nonatomic([*KEYS]) == [*KEYS.values()]


@pytest.fixture
def example(tmp_path: Path) -> Iterator[Example]:
    copy = Example(tmp_path)
    yield copy
    for pid in copy.processes().values():
        signal_if_running(pid, signal.SIGKILL)


def changes(output: str) -> list[int]:
    """Return the number of changes of each host, in each run."""
    return [int(number) for number in re.findall(r" : ok=\d+ +changed=(\d+)", output)]


@pytest.mark.parametrize("count", [2, pytest.param(6, marks=pytest.mark.soak)])
@pytest.mark.long
def test_the_page_forms_a_cluster_and_its_second_run_changes_nothing(example: Example, count: int) -> None:
    if count == 2:  # Ansible takes many seconds for each host
        example.hosts("12")
    start, stop, *_ = blocks(PAGE, "sh")
    output = example.shell(start.replace("pip install ansible-core\n", "") + stop)
    assert [number > 0 for number in changes(output)] == [True] * count + [False] * count, output
    assert f"● Ready: {count} nodes" in output
    assert not (example.folder / "local").exists()


@pytest.mark.long
def test_only_outdated_servers_restart_and_a_host_is_drained_before_it_stops(example: Example) -> None:
    example.hosts("1234")
    example.play()
    example.fill()
    before = example.processes()
    assert example.nodes()["redis1"]["role"] == "primary"
    leaving = next(name for name, node in example.nodes().items() if node["primary"] == "redis2")[-1]
    example.hosts("1" + {"3": "4", "4": "3"}[leaving], "2" + leaving, "redis1 redis_maxmemory=2gb")

    def files() -> dict[Path, bytes]:
        paths = (
            file for pattern in ("local.yaml", "local/*/*.conf*") for file in example.folder.glob(pattern)
        )
        return {file: file.read_bytes() for file in paths}

    written = files()
    checked = example.play("--check --diff")
    assert "+maxmemory 2gb" in checked
    assert re.search(r"TASK \[clusterboot up\].*\nchanged", checked), checked
    assert (example.processes(), files()) == (before, written)

    last_play = example.play().partition("PLAY [Servers that have left")[2]
    assert "ok: [redis2]" in last_play, "the stop command has stopped it before"
    after, nodes = example.processes(), example.nodes("settings-differ")  # only redis1 has 2gb
    assert after.keys() == nodes.keys() == before.keys() - {"redis2", f"redis{leaving}"}
    assert [name for name in after if after[name] != before[name]] == ["redis1"]
    assert (nodes["redis1"]["role"], nodes["redis1"]["maxmemory"]) == ("replica", 2 << 30)
    assert example.has_all_keys()


@pytest.mark.parametrize(("appendonly", "delay"), [("true", 0), ("false", 30)])
def test_the_page_shows_what_the_templates_write(example: Example, appendonly: str, delay: int) -> None:
    def rendered(name: str) -> list[str]:
        variables = f'{{"program": {{"stdout": "Redis server v=8.10.2"}}, "redis_appendonly": {appendonly}}}'
        arguments = f"-a 'src=templates/{name}.j2 dest={example.root}/{name}' -e '{variables}'"
        local = f"-c local -e ansible_python_interpreter={sys.executable}"
        example.shell(f"cd {example.folder}; ansible -i hosts.ini redis1 {local} -m template {arguments}")
        return (example.root / name).read_text().splitlines()

    assert f"RestartSec={delay}" in rendered("redis-cluster.service")
    assert f"`RestartSec={delay}`" in PAGE
    if not delay:
        [shown] = blocks(PAGE, "text")
        settings = [line for line in rendered("redis.conf") if line and not line.startswith(("#", "include"))]
        assert settings == [line for line in shown.splitlines() if "PASSWORD" not in line]


@pytest.mark.soak
def test_an_upgrade_restarts_every_server_and_a_typo_only_one(example: Example) -> None:
    example.install("redis810")
    example.hosts("12")
    assert all(changes(example.play("--check")))
    assert not (example.folder / "local").exists()
    example.play()
    example.fill()
    before = example.processes()

    failed = example.play("""-e '{"redis_extra_config": ["maxmemroy 1"]}'""", fails=True)
    assert "runs with the old ones again" in failed
    assert '"schema"' not in failed, "the JSON is shown"
    assert [name for name, pid in example.processes().items() if pid != before[name]] == ["redis2"]

    example.install("redis812")  # it needs a config line that older versions reject
    example.play()
    assert {node["version"].rpartition(".")[0] for node in example.nodes().values()} == {"redis 8.12"}
    assert example.has_all_keys()
    assert not any(changes(example.play()))

    before = example.processes()
    example.hosts("1234")
    example.play()
    assert before.items() < example.processes().items()
    assert [node["role"] for node in example.nodes().values()].count("primary") == 2
    assert example.has_all_keys()


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["redis812", "valkey91"])
def test_a_typo_in_the_first_run_can_be_corrected(example: Example, kind: str) -> None:
    example.install(kind)
    example.hosts("12")
    assert "did not start" in example.play("""-e '{"redis_extra_config": ["maxmemroy 1"]}'""", fails=True)
    example.play()
    assert len(example.nodes()) == 2


@pytest.mark.soak
def test_the_page_changes_the_password_and_repairs_a_replica(example: Example) -> None:
    example.hosts("12")
    example.play()
    example.fill()
    by_hand = f"cd {example.folder}; ansible-playbook -i local.ini restart.yml --limit "
    assert "redis1 may have slots" in example.shell(by_hand + "redis1", fails=True)
    # Without a timeout, the two failures take minutes.
    play = f"cd {example.folder}; CLUSTERBOOT_TIMEOUT=10 ansible-playbook -i local.ini site.yml "
    example.shell(play + """-e '{"redis_extra_config": ["masteruser nobody"]}'""", fails=True)
    example.shell(play, fails=True)
    example.shell(by_hand + "redis2")
    assert not any(changes(example.play()))

    recipe = blocks(PAGE, "sh")[-1].replace("topology.yaml", "local.yaml").replace("hosts.ini", "local.ini")
    example.shell(f'cd {example.folder}; NEW="another one"\n{recipe}')
    keys = example.shell(
        f"cd {example.folder}; REDIS_PASSWORD='another one' clusterboot call local.yaml -- DBSIZE"
    )
    assert keys.split() == ["2", "nodes", str(len(KEYS))]


@pytest.mark.soak
def test_no_server_starts_or_stops_if_that_could_cost_keys(example: Example) -> None:
    example.hosts("12")
    example.play()
    example.fill()
    before = example.processes()

    example.hosts("1")
    assert "the group redis_leaving" in example.play("-e redis_replicas=0", fails=True)
    example.hosts("1", "2")
    example.play("--limit redis2")
    assert example.processes() == before

    # With a single shard, no primary is left to elect the replica.
    os.kill(before["redis1"], signal.SIGKILL)
    example.hosts("12")
    assert "[connection-refused]" in example.play(fails=True)
    shutil.rmtree(example.folder / "local/redis1/data")
    for members, leaving in (("12", ""), ("1", "2")):
        example.hosts(members, leaving)
        assert "redis1 is not started" in example.play("-e redis_replicas=0", fails=True)
    example.shell(f"cd {example.folder}; sh local/redis2/start.sh")
    assert example.processes() == {"redis2": before["redis2"]}
    assert example.ask("redis2", "DBSIZE") == len(KEYS)


@pytest.mark.soak
def test_no_rerun_turns_off_the_aof_until_that_is_accepted(example: Example) -> None:
    example.hosts("12")
    example.play()
    example.fill()
    before = example.processes()
    for _ in range(2):
        assert "weaker-after-restart" in example.play("-e redis_appendonly=false", fails=True)
        assert [name for name, pid in example.processes().items() if pid != before[name]] == ["redis2"]
    [option] = re.findall(r"`(-e redis_accept=[a-z-]+)`", PAGE)
    example.play(f"-e redis_appendonly=false {option}")
    assert not before.items() & example.processes().items()
    assert example.has_all_keys()
