"""The Kubernetes manifests are valid and fit together, and their servers form a cluster."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from redis.cluster import RedisCluster

from clusterboot.topology import load
from tests.clients.writer import Verifier
from tests.docs.images import Containers
from tests.docs.pages import APPLICATION_CODES
from tests.harness.cli import ROOT, clusterboot, program
from tests.harness.marked import wait_until
from tests.harness.servers import parts
from tests.harness.threads import repeating
from tests.models.kubectl import ControlPlane, expand

Manifest = dict[str, Any]

FOLDER = ROOT / "examples/kubernetes"
PAGE = (ROOT / "docs/kubernetes.md").read_text()
TOPOLOGY = (FOLDER / "topology.yaml").read_text()
TEXT = "---\n".join((FOLDER / name).read_text() for name in ("redis.yaml", "clusterboot.yaml"))


def by_name(text: str) -> dict[tuple[str, str], Manifest]:
    manifests = yaml.safe_load_all(text)
    return {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in manifests}


MANIFESTS = by_name(TEXT)
NODES: Manifest = MANIFESTS["StatefulSet", "redis"]["spec"]
JOB: Manifest = MANIFESTS["CronJob", "clusterboot"]
POD: Manifest = JOB["spec"]["jobTemplate"]["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]


@pytest.mark.skipif(not shutil.which("kubectl"), reason="kubectl not found")
def test_kubectl_renders_the_manifests_and_the_topology() -> None:
    rendered = by_name(subprocess.check_output(["kubectl", "kustomize", FOLDER], text=True, timeout=60))
    (volume,) = POD["volumes"]
    assert rendered.pop(("ConfigMap", volume["configMap"]["name"]))["data"] == {"topology.yaml": TOPOLOGY}
    assert rendered.keys() == MANIFESTS.keys()


@pytest.mark.slow
def test_the_manifests_are_valid_and_fit_together() -> None:
    for manifest in MANIFESTS.values():
        for version in ("1.29", kubernetes_validate.latest_version()):
            kubernetes_validate.validate(manifest, version, strict=True)
    names = [f"redis-{index}.{NODES['serviceName']}" for index in range(NODES["replicas"])]
    assert [node.host for node in load(TOPOLOGY, "topology.yaml").nodes] == names
    selected = re.findall(r"(?:selector|matchLabels): {(app.*?)}", TEXT)
    assert set(selected) == set(re.findall(r"\blabels: {(.*?)}", TEXT))
    assert "--rebalance" not in CONTAINER["args"], "slots move only on request"


def test_the_page_waits_for_pods_that_just_start_and_adds_valid_keys_to_the_topology() -> None:
    runs = re.findall(r"kubectl apply.*\nsh .*run.sh up(.*)", PAGE)
    assert [("--wait" in run) for run in runs] == [True] * 4
    changes = [{}, *map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL))]
    topologies = [yaml.safe_dump(yaml.safe_load(TOPOLOGY) | change) for change in changes]
    assert [load(text, "kubernetes.md").warnings for text in topologies] == [()] * 3


SHELLS = [shell for shell in ("dash", "bash", "busybox sh") if shutil.which(shell.split()[0])]
RUNNING, DONE = {"phase": "Running"}, {"phase": "Succeeded", "job": "Complete", "exit": 0}
FAILED = {"phase": "Failed", "exit": 5, "log": "a\nb\nc\nd\n"}
CUT, OUTSIDE = RUNNING | {"cut": True}, "stopped from outside"
QUOTA = {"warnings": {"": "exceeded quota"}}
IMAGE = {"phase": "Pending", "node": "a", "warnings": {"-x7k2p": "Failed to pull image"}}
MOMENTS = [
    *({"phase": "Pending"}, QUOTA, QUOTA, IMAGE, CUT | {"log": "a\nb"}, {"down": True}),
    *(RUNNING | {"log": "a\nb\nc\n"}, FAILED, FAILED | {"job": "Failed"}),
]


@pytest.fixture(params=["sh", *(pytest.param(shell, marks=pytest.mark.soak) for shell in SHELLS)])
def shell(request: pytest.FixtureRequest) -> str:
    """One shell is enough to test what run.sh does. Shells differ in how they handle the arguments."""
    return str(request.param)


def start(control: ControlPlane, command: str, *words: str) -> subprocess.Popen[str]:
    """Start a shell command in which $0 is run.sh."""
    arguments, out = ["sh", "-c", command, FOLDER / "run.sh", *words], subprocess.PIPE
    env = control.environment
    return subprocess.Popen(arguments, env=env, text=True, start_new_session=True, stdout=out, stderr=out)


@pytest.mark.parametrize("interpreter", SHELLS)
@pytest.mark.slow
def test_run_sh_passes_its_arguments_as_they_were_typed(tmp_path: Path, interpreter: str) -> None:
    typed = ["", "two  words", "\"'", "|&;<>*", "\\n\\", "a\nb\n", "$(REDIS_PASSWORD)$$", "é", "-"]
    control = ControlPlane(tmp_path, JOB, [DONE])
    process = start(control, f'{interpreter} "$0" up "$@"', *typed)
    assert process.communicate(timeout=120)[0] == ""
    assert process.returncode == 0
    job = control.created
    (container,) = job["spec"]["template"]["spec"]["containers"]
    arguments = [expand(argument, {"REDIS_PASSWORD": "secret"}) for argument in container["args"]]
    assert arguments == ["up", "/topology/topology.yaml", *typed]
    assert container == CONTAINER | {"args": container["args"]}
    kubernetes_validate.validate(job, "1.29", strict=True)
    assert re.fullmatch(r"clusterboot-up-\d{10,}-\d+", job["metadata"]["name"]), "two runs have two names"
    assert "ownerReferences" not in job["metadata"], "the CronJob would delete it"
    assert "activeDeadlineSeconds" not in job["spec"]
    assert job["spec"]["ttlSecondsAfterFinished"] >= 24 * 3600, "its log is there the next morning"


@pytest.mark.parametrize(
    ("moments", "status", "out", "messages"),
    [
        (MOMENTS, 5, "a\nb\nc\nd\n", ["exceeded quota", "Failed to pull image", "Unable to connect"]),
        ([CUT, {"job": "Failed", "warnings": {"-x7k2p": "no memory"}}], 1, "", ["no memory", OUTSIDE]),
        ([CUT, {"job": "deleted"}], 1, "", [OUTSIDE]),
    ],
    ids=["late failure", "machine gone", "Job deleted"],
)
@pytest.mark.slow
def test_run_sh_says_what_happens_to_its_job(
    tmp_path: Path, shell: str, moments: list[Manifest], status: int, out: str, messages: list[str]
) -> None:
    process = start(ControlPlane(tmp_path, JOB, moments), f'{shell} "$0" up')
    output, errors = process.communicate(timeout=120)
    assert (process.returncode, output) == (status, out), errors
    _, *lines = errors.splitlines()  # the first line has the name of the Job
    assert len(lines) == len(messages) == sum(words in errors for words in messages), errors


@pytest.mark.slow
def test_run_sh_exits_when_nobody_reads_its_output(tmp_path: Path, shell: str) -> None:
    control = ControlPlane(tmp_path, JOB, [DONE | {"log": "a\n" * 100000}])
    assert start(control, f'{shell} "$0" status | head -n 1').communicate(timeout=120)[0] == "a\n"


@pytest.mark.slow
def test_after_ctrl_c_the_job_of_run_sh_continues(tmp_path: Path, shell: str) -> None:
    control = ControlPlane(tmp_path, JOB, [RUNNING | {"log": "moving\n"}])
    process = start(control, f'exec {shell} "$0" up')
    assert process.stdout.readline() == "moving\n"
    os.killpg(process.pid, signal.SIGINT)
    _, errors = process.communicate(timeout=120)
    name = control.created["metadata"]["name"]
    assert process.returncode == 130
    assert re.search(f"{name} is still running.*kubectl delete job {name}", errors)


class Pods(Containers):
    """The pods' containers as local processes. `secret` is the password that a new container starts with."""

    def __init__(self, kind: str, tools: Path, redis_cli: str, count: int = NODES["replicas"]) -> None:
        (self._container,) = NODES["template"]["spec"]["containers"]
        self._started_with: dict[int, str] = {}
        self.secret = "pw-before-the-change"
        entrypoint = [expand(word, {}) for word in self._container["command"]]
        super().__init__(kind, count, entrypoint, self._arguments, tools)
        self.password = self.secret
        self.tools = tools
        # The images have either redis-cli or valkey-cli.
        program(tools / f"{parts(kind)[0]}-cli", f'exec {redis_cli} -p "$PORT" "$@"')
        for tool in ("sed", "head", "tail", "sleep"):
            (tools / tool).symlink_to(str(shutil.which(tool)))

    def _arguments(self, index: int) -> list[str]:
        self._started_with[index] = self.secret
        variables = {"POD_IP": "127.0.0.1", "REDISCLI_AUTH": self.secret}
        arguments = [expand(argument, variables) for argument in self._container["args"]]
        # By default a sync waits 5 s for more replicas.
        return [*arguments, "--repl-diskless-sync-delay", "0", "--cluster-node-timeout", "5000"]

    def _run(self, index: int, command: list[str]) -> int:
        env = {"PATH": str(self.tools), "PORT": str(self.ports[index])}
        env["REDISCLI_AUTH"] = self._started_with[index]
        return subprocess.run(command, env=env, capture_output=True, timeout=30, check=False).returncode

    def ready(self) -> list[int]:
        """The pods that Kubernetes sends clients to."""
        probe = self._container["readinessProbe"]["exec"]["command"]
        return [index for index in range(len(self)) if self._run(index, probe) == 0]

    def replace(self, index: int) -> None:
        """Stop a pod as Kubernetes does, and start it again with the same volume."""
        self._run(index, self._container["lifecycle"]["preStop"]["exec"]["command"])
        assert self.call(index, "ROLE")[0] == "slave", "its replica has not taken over"
        assert self.terminate(index) == 0
        self.restart(index)
        wait_until(lambda: index in self.ready(), "the pod is back", 30)

    def up(self, *options: str, **keys: object) -> None:
        file = self.folder / "topology.yaml"
        file.write_text(yaml.safe_dump(yaml.safe_load(TOPOLOGY) | {"nodes": self.addresses} | keys))
        command, _, *usual = CONTAINER["args"]
        done = clusterboot(command, file, *usual, *options, env={"REDIS_PASSWORD": self.secret})
        assert done.exit == 0, done
        assert not any(code in done.err for code in APPLICATION_CODES), done


@pytest.mark.about("starting")
def test_a_pod_starts_with_each_image(server_kind: str, tmp_path: Path, redis_cli: str) -> None:
    with Pods(server_kind, tmp_path / "tools", redis_cli, 1) as pod:
        assert "cluster_enabled:1" in pod.call(0, "INFO", "cluster")
        assert pod.secret.encode() not in Path(f"/proc/{pod.processes[0].pid}/cmdline").read_bytes()
        assert pod.terminate(0) == 0


QUICK = pytest.param("redis812", marks=pytest.mark.server)
SOAK = pytest.param("valkey91", marks=[pytest.mark.server, pytest.mark.soak])


@pytest.fixture(params=[QUICK, SOAK])
def pods(
    request: pytest.FixtureRequest, require: Callable[[str], str], tmp_path: Path, redis_cli: str
) -> Iterator[Pods]:
    with Pods(require(request.param), tmp_path / "tools", redis_cli) as pods:
        assert pods.ready() == [], "no client gets a pod before the cluster is formed"
        pods.up()
        yield pods


def test_clients_get_only_pods_that_are_in_the_cluster(pods: Pods) -> None:
    assert pods.ready() == [0, 1, 2, 3, 4, 5]
    pods.wipe(5)
    assert pods.ready() == [0, 1, 2, 3, 4], "a volume is lost"
    _, _, ((_, port, _),) = pods.call(0, "ROLE")
    replica = pods.ports.index(int(port))
    pods.kill(0)
    wait_until(lambda: replica not in pods.ready(), "the replica has lost its primary")
    wait_until(lambda: replica in pods.ready(), "the replica has taken over", 30)


@pytest.mark.soak
def test_the_password_changes_while_clients_write_and_pods_leave(pods: Pods, redis_cli: str) -> None:
    commands = PAGE.partition("## Change the password")[2].partition("```sh\n")[2].partition("```")[0]
    for kubernetes_words, local_words in {
        "$(kubectl get pods --selector app=redis --output name)": " ".join(map(str, pods.ports)),
        'kubectl exec --stdin "$pod" -- redis-cli': f'{redis_cli} -p "$pod"',
        "kubectl patch secret redis --patch": "printf %s",
    }.items():
        commands = commands.replace(kubernetes_words, local_words)
    assert "kubectl" not in commands, "it would change a cluster of this user"
    env = os.environ | {"REDISCLI_AUTH": pods.secret}
    parts = subprocess.check_output(["sh", "-c", commands], env=env, text=True).split("{", 1)
    assert parts[0].split() == ["OK"] * 12
    pods.secret = json.loads("{" + parts[1])["stringData"]["password"]
    pods.password = pods.secret
    client = RedisCluster(port=pods.ports[0], host="127.0.0.1", password=pods.secret, decode_responses=True)
    writer = Verifier(client, "w")
    with repeating(writer.step, lambda: 0.001):
        for index in reversed(range(len(pods))):
            pods.replace(index)
    assert (writer.finish() > 100, writer.problems) == (True, [])
    assert "WRONGPASS" in pods.call(0, "AUTH", "pw-before-the-change")

    # Now 3 to 5 are the primaries. The retiring replicas belong to two shards, so a primary becomes a
    # replica.
    nodes = [pods.addresses[2], {"host": "127.0.0.1", "port": pods.ports[3], "role": "replica"}]
    pods.up("--rebalance", nodes=nodes + pods.addresses[4:], retire=pods.addresses[:2])
    assert pods.ready() == [2, 3, 4, 5]
