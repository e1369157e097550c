"""Use docker-compose.yml and the image as a user would. `make containers` runs this on an engine."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from redis.cluster import RedisCluster

from tests.docs.pages import PAGES, blocks
from tests.harness.certs import Pki
from tests.harness.cli import program
from tests.harness.marked import wait_until
from tests.harness.resp import call
from tests.harness.servers import Servers

ROOT = Path(__file__).parents[2]
ENGINE = os.environ["ENGINE"]
COMPOSE = ("docker", "compose") if ENGINE == "docker" else (sys.executable, "-m", "podman_compose")
# Differs from the name in docker-compose.yml, so that the user's own cluster is left alone.
PROJECT = "clusterboot-checks"
# The name that `compose run --build` gives the image.
IMAGE = f"{PROJECT}{'-' if ENGINE == 'docker' else '_'}clusterboot"
NODES = [f"redis-{number}" for number in range(1, 7)]
# By default, podman mounts writable directories into a read-only root.
READ_ONLY = ["--read-only"] if ENGINE == "docker" else ["--read-only", "--read-only-tmpfs=false"]


@pytest.fixture(autouse=True)
def _project(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", PROJECT)


def run(*command: str, stdin: str = "") -> str:
    """Return the output of a command, which must exit with 0."""
    done = subprocess.run(command, cwd=ROOT, input=stdin, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, f"{' '.join(command)}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def containers(*filters: str) -> list[str]:
    """All of the project's containers, including stopped ones."""
    filters = (f"label=com.docker.compose.project={PROJECT}", *filters)
    return run(ENGINE, "ps", "--all", "--quiet", *(f"--filter={text}" for text in filters)).split()


def named(*services: str) -> list[str]:
    """The containers of these services."""
    label = "label=com.docker.compose.service"
    return [container for name in services for container in containers(f"{label}={name}")]


def compose_up(*options: str) -> None:
    output = run(*COMPOSE, "run", "--rm", "-T", *options, "clusterboot")
    ready = re.search("^.*Ready.*: 6 nodes.*$", output, re.MULTILINE)
    assert ready, output
    print(ready[0])


def write_and_read(password: str | None = None) -> None:
    """Act as a client on the host that follows the addresses that the nodes announce."""
    with RedisCluster(host="127.0.0.1", port=7001, password=password, decode_responses=True) as client:
        keys = {f"key-{number}": str(number) for number in range(100)}
        for key, value in keys.items():
            client.set(key, value)
        assert {key: client.get(key) for key in keys} == keys


def test_the_image_needs_neither_root_nor_a_writable_folder(
    any_server: str, servers: Callable[..., Servers]
) -> None:
    run(ENGINE, "build", "--tag", IMAGE, ".")
    size = int(run(ENGINE, "image", "inspect", "--format={{.Size}}", IMAGE))
    print(f"The image has {size / 1024**2:.0f} MB")
    assert run(ENGINE, "run", "--rm", "--entrypoint=id", IMAGE, "-u") == "10001\n"
    topology = servers(any_server, 6).topology()
    forming = [ENGINE, "run", "--rm", "--interactive", "--network=host", *READ_ONLY, IMAGE, "up", "-"]
    assert "Ready in" in run(*forming, stdin=topology)


# Only one restart per server image, because each run takes seconds.
@pytest.mark.parametrize(("image", "restarted"), [("redis:8.10", NODES[:1]), ("valkey/valkey:9.1", NODES)])
def test_compose_starts_restarts_and_removes_a_cluster(
    image: str, restarted: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("IMAGE", image)
    try:
        compose_up("--build")
        write_and_read()
        run(*COMPOSE, "restart", *restarted)
        compose_up()
        write_and_read()
        # Simulate the state after a reboot: some nodes started before `network` and failed.
        run(ENGINE, "stop", "--time=1", *containers())
        run(ENGINE, "start", *named("network", "redis-2", "redis-5"))
        compose_up()
        write_and_read()
        run(*COMPOSE, "run", "--rm", "-T", "clusterboot", "status", "/topologies/compose.yaml", "--strict")
        deadline = time.monotonic() + 60
        while len(containers("health=healthy")) < len(NODES):
            assert time.monotonic() < deadline, run(ENGINE, "ps")
            time.sleep(0.1)
    finally:
        run(*COMPOSE, "down", "--volumes")
    assert containers() == []


@pytest.fixture(scope="module")
def image() -> str:
    """The image of the target `cluster`."""
    image = f"{PROJECT}-cluster"
    # podman's own image format has no health checks.
    run(
        ENGINE,
        "build",
        *(["--format=docker"] * (ENGINE == "podman")),
        "--target=cluster",
        f"--tag={image}",
        ".",
    )
    return image


def wait_until_healthy(container: str) -> None:
    deadline = time.monotonic() + 60
    while run(ENGINE, "inspect", "--format={{.State.Health.Status}}", container) != "healthy\n":
        assert time.monotonic() < deadline, run(ENGINE, "logs", container)
        if ENGINE == "podman":  # systemd would run the check
            subprocess.run([ENGINE, "healthcheck", "run", container], capture_output=True, check=False)
        time.sleep(0.1)


@pytest.mark.parametrize(
    ("variables", "host", "first", "count"),
    [
        ({}, "127.0.0.1", 7001, 6),
        (
            {"PRIMARIES": 2, "REPLICAS": 2, "FIRST_PORT": 7101, "ANNOUNCE_HOST": "localhost"},
            "localhost",
            7101,
            6,
        ),
    ],
)
def test_one_container_is_a_cluster_for_clients_on_the_host(image, variables, host, first, count) -> None:
    ports = f"{first}-{first + count - 1}"
    options = [f"--env=CLUSTERBOOT_{name}={value}" for name, value in variables.items()]
    options += [f"--publish=127.0.0.1:{ports}:{ports}", image, "--set", "maxmemory=64mb"]
    container = run(ENGINE, "run", "--detach", *options).strip()
    try:
        for _ in range(2):
            wait_until_healthy(container)
            with RedisCluster(host=host, port=first, decode_responses=True) as client:
                assert {node.port for node in client.get_nodes()} == {*range(first, first + count)}
                assert len(client.get_primaries()) == variables.get("PRIMARIES", 3)
                slots = client.get_redis_connection(client.get_random_node()).execute_command(
                    "CLUSTER", "SLOTS"
                )
                assert {entry[2][0] for entry in slots} == {host}
                assert client.config_get("maxmemory") == {"maxmemory": str(64 << 20)}
                assert all(client.set(f"key-{number}", number) for number in range(100))
                killed = run(ENGINE, "exec", container, "clusterboot", "fault", "primary-of", "key-1").strip()
                for fault in (["kill", killed.replace("127.0.0.1", host)], ["heal"], ["move", "key-2"]):
                    run(ENGINE, "exec", container, "clusterboot", "fault", *fault)
                assert [client.get(f"key-{number}") for number in range(100)] == [*map(str, range(100))]
            # After the timeout, the engine would kill it, and the status would be 137.
            run(ENGINE, "stop", "--time=30", container)
            assert run(ENGINE, "inspect", "--format={{.State.ExitCode}}", container) == "0\n"
            assert f"Ready: {host}:{first}," in run(ENGINE, "logs", container)
            run(ENGINE, "start", container)
    finally:
        run(ENGINE, "rm", "--force", container)


@pytest.mark.parametrize("own", [False, True], ids=["new", "own"])
def test_the_container_has_tls_a_password_and_a_health_check_that_sees_an_outage(
    image, own, tmp_path
) -> None:
    arguments = [image, "--tls", "--auth"]
    if own:
        Pki(tmp_path).issue("node", names=["localhost"])
        run("chmod", "-R", "a+rX", str(tmp_path))
        options = (
            "--password-env SECRET --tls-ca /tls/ca.pem --tls-cert /tls/node.pem --tls-key /tls/node.key"
        )
        arguments = ["--env=SECRET= a $b\\c", f"--env=CLUSTERBOOT_OPTIONS={options}"]
        arguments += [f"--volume={tmp_path}:/tls:ro", image, "--set", "tls-auth-clients=yes"]
    container = run(ENGINE, "run", "--detach", "--publish=127.0.0.1:7001-7006:7001-7006", *arguments).strip()
    inside = (ENGINE, "exec", container)

    def health() -> int:
        return subprocess.run([*inside, "sh", "/usr/local/bin/health.sh"], capture_output=True).returncode

    try:
        wait_until_healthy(container)
        assert run(*inside, "id", "-u") == "10001\n"
        assert run(*inside, "valkey-cli", "--version").startswith("valkey-cli 9.")
        assert run(*inside, "clusterboot", "explain", "worst-hour").startswith("The cluster is down")
        login = {"ssl": True, "ssl_ca_certs": str(tmp_path / "ca.pem")}
        if own:
            login |= {"password": " a $b\\c", "ssl_check_hostname": False}
            login |= {"ssl_certfile": str(tmp_path / "node.pem"), "ssl_keyfile": str(tmp_path / "node.key")}
        else:
            (tmp_path / "ca.pem").write_text(run(*inside, "cat", "/tmp/cluster/ca.pem"))
            login["password"] = run(*inside, "cat", "/tmp/cluster/password").strip()
        with RedisCluster(host="127.0.0.1", port=7001, **login) as client:
            assert all(client.set(key, 1) for key in "abc")
        for node in ("127.0.0.1:7006", "127.0.0.1:7001"):
            run(*inside, "clusterboot", "fault", "kill", node)
            wait_until(lambda: health() == 1, "the check fails")
            run(*inside, "clusterboot", "fault", "heal")
            assert health() == 0
    finally:
        run(ENGINE, "rm", "--force", container)


def paste(page: str, marker: str, folder: Path, image: str = "") -> str:
    """Run the block of a page that contains `marker`, on this engine, and return its output."""
    [script] = [block for block in blocks(PAGES[page], "sh") if marker in block]
    if ENGINE == "podman":  # engine.sh has given it a network of its own, which lacks Docker's bridge
        run("ip", "address", "replace", "172.17.0.1/32", "dev", "lo")
        program(folder / "docker", 'exec podman "$@"')
    program(folder / "clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    return run("sh", "-ec", f'cd {folder}; PATH="{folder}:$PATH"\n{script.replace("IMAGE", image)}')


def test_one_container_per_node_forms_a_cluster_as_the_page_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDIS_PASSWORD", "for-this-test")
    try:
        assert "● Ready in" in paste("docker", "--cluster-announce-ip $HOST_IP", tmp_path)
        write_and_read("for-this-test")
        assert call("127.0.0.1:7001", "PING").startswith("NOAUTH")
    finally:
        run(ENGINE, "rm", "--force", "node-7001", "node-7002", "node-7003")


def test_an_application_in_a_container_uses_a_test_cluster_on_the_host(tmp_path: Path) -> None:
    run(ENGINE, "build", "--tag", IMAGE, ".")
    (tmp_path / "application.py").write_text(
        "import os, redis\n"
        "client = redis.RedisCluster.from_url(os.environ['REDIS_URL'])\n"
        "print(sum(client.set(f'key-{number}', number) for number in range(100)))\n"
    )
    (tmp_path / "application.py").chmod(0o644)
    application = (
        f"-v {tmp_path}/application.py:/application.py:ro --entrypoint python3 {IMAGE} /application.py"
    )
    assert paste("ci", "cluster-announce-ip", tmp_path, image=application) == "100\n"
