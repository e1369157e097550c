"""The GitHub Action: its file is consistent, and its steps, run locally, start a cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import redis

from tests.conftest import need
from tests.docs.pages import ACTION, INSTALL, UP
from tests.harness.certs import Pki
from tests.harness.cli import ROOT, clusterboot, environment, program
from tests.harness.servers import any_kind, binary, ports_in_a_row


def run_step(step: dict[str, Any], folder: Path, **inputs: str) -> subprocess.CompletedProcess[str]:
    """Run the script of a step as the runner does, with `clusterboot` on PATH as after the install step."""
    values = {name: str(entry["default"]) for name, entry in ACTION["inputs"].items()} | inputs
    program(folder / "path/clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    env = environment() | {
        "GITHUB_ACTIONS": "true",
        "GITHUB_OUTPUT": str(folder / "output"),
        "GITHUB_PATH": str(folder / "added"),
        "GITHUB_SERVER_URL": "https://git.example",
        "GITHUB_STEP_SUMMARY": str(folder / "summary.md"),
        "PATH": f"{folder / 'path'}{os.pathsep}{os.environ['PATH']}",
        "RUNNER_TEMP": str(folder),
        "RUNNER_TRACKING_ID": f"github_{folder}",
    }
    for name, value in step["env"].items():
        value = value.replace("${{ github.action_path }}", str(ROOT))
        env[name] = re.sub(r"\$\{\{ inputs\.([\w-]+) \}\}", lambda match: values[match[1]], value)
    (folder / "step.sh").write_text(step["run"])
    command = ["bash", "--noprofile", "--norc", "-eo", "pipefail", folder / "step.sh"]
    return subprocess.run(command, capture_output=True, text=True, env=env, timeout=180, check=False)


def outputs(folder: Path) -> dict[str, str]:
    return dict(line.split("=", 1) for line in (folder / "output").read_text().splitlines())


def test_the_composite_action_is_consistent() -> None:
    assert ACTION["runs"]["using"] == "composite"
    assert {name: output["value"] for name, output in ACTION["outputs"].items()} == {
        name: f"${{{{ steps.{UP['id']}.outputs.{name} }}}}"
        for name in ("nodes", "url", "topology", "password", "tls-ca", "tls-cert", "tls-key")
    }
    assert all(step["shell"] == "bash" for step in (INSTALL, UP))
    # Inputs are passed in the environment, because in the text of a script they would run as code.
    assert not any("${{" in step["run"] for step in (INSTALL, UP))


@pytest.mark.parametrize(("alpine", "version"), [(False, ""), (True, "0.1.0")])
def test_the_action_installs_the_embedded_server_except_on_alpine(
    alpine: bool, version: str, tmp_path: Path
) -> None:
    program(tmp_path / "path/python3", "")
    program(tmp_path / "clusterboot/bin/python", 'echo "$@"')  # what `python3 -m venv` would make
    if alpine:
        program(tmp_path / "path/apk", "")
    done = run_step(INSTALL, tmp_path, version=version)
    assert done.returncode == 0, done
    assert ("[embedded]" in done.stdout, "git+" in done.stdout) == (not alpine, version != "")


@pytest.mark.server
def test_numbers_start_a_cluster_that_outlives_the_step_but_not_the_job(tmp_path: Path) -> None:
    port = ports_in_a_row(3) + 1
    # While the servers start, another job that wants the same ports finds them in use.
    claim = f'import socket; socket.socket(type=socket.SOCK_DGRAM).bind(("127.0.0.1", {port + 10000}))'
    tried = f"[ \"$1\" = --version ] || {sys.executable} -ISc '{claim}' 2>>{tmp_path}/claims"
    program(tmp_path / "server", f'{tried}\nexec {binary(any_kind())} "$@"')
    inputs = {"primaries": "1", "port": str(port), "server": str(tmp_path / "server")}
    job, other = tmp_path / "job", tmp_path / "other"
    try:
        done = run_step(UP, job, **inputs)
        assert done.returncode == 0, done
        assert (tmp_path / "claims").read_text().count("Address already in use") == 2
        nodes = [f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"]
        file = job / f"clusterboot/ci-{port}.yaml"
        assert outputs(job) == {"nodes": ",".join(nodes), "url": f"redis://{nodes[0]}", "topology": str(file)}
        assert "::group::" in done.stderr
        assert (job / "summary.md").read_text().startswith(f"### ✅ Cluster ci-{port}: Ready")

        done = run_step(UP, other, **inputs | {"port": str(port - 1)})
        assert done.returncode == 2
        assert done.stdout.startswith(f"::error::port {port} is in use"), done
        # The documented last step for a job on a self-hosted runner stops only that job's servers.
        last = re.findall(r"`(clusterboot down [^`]+)`", (ROOT / "docs/ci.md").read_text())[0]
        assert run_step({"env": {}, "run": last.replace("7001", str(port - 1))}, other).returncode == 0
        (cluster,) = clusterboot("ls", "-o", "json").json()["clusters"]
        assert cluster["running"] == 2
        if sys.platform == "linux":
            # A self-hosted runner kills processes with this variable at the end of a job (JobExtension.cs).
            for node in cluster["nodes"]:
                variables = Path(f"/proc/{node['pid']}/environ").read_text().split("\0")
                assert f"RUNNER_TRACKING_ID=github_{job}" in variables

        # The next job on the same runner stops them first.
        assert run_step(UP, job, **inputs | {"server": "none"}).returncode == 2
        assert clusterboot("ls", "-o", "json").json()["clusters"] == []
    finally:
        clusterboot("down", job / f"clusterboot/ci-{port}.yaml")


@pytest.mark.server
def test_tls_a_password_and_settings_reach_the_servers_and_the_outputs(tmp_path: Path) -> None:
    port = ports_in_a_row(2)
    config = "maxmemory=1mb\n maxmemory = 64mb\n\nuser=ann on >one +@all\nuser=bob on >two +@all\n"
    inputs = {"primaries": "1", "port": str(port), "server": binary(need("redis70")), "config": config}
    passwords = set()
    try:
        for _ in range(2):  # the next job on the same runner
            done = run_step(UP, tmp_path, **inputs, tls="true", auth="true")
            assert done.returncode == 0, done
            given = outputs(tmp_path)
            passwords.add(given["password"])
            assert done.stdout.startswith(f"::add-mask::{given['password']}\n")
            assert (done.stdout + done.stderr).count(given["password"]) == 1
            assert given["url"] == f"rediss://default:{given['password']}@127.0.0.1:{port}"
            files = {"ssl_ca_certs": "tls-ca", "ssl_certfile": "tls-cert", "ssl_keyfile": "tls-key"}
            with redis.from_url(given["url"], **{name: given[key] for name, key in files.items()}) as client:
                assert client.config_get("maxmemory") == {"maxmemory": str(64 << 20)}
                assert sorted(client.acl_users()) == ["ann", "bob", "default"]
        assert len(passwords) == 2
        assert clusterboot("fault", "failover", "key", given["topology"]).out == f"127.0.0.1:{port + 1}\n"
    finally:
        clusterboot("down", tmp_path / f"clusterboot/ci-{port}.yaml")


@pytest.mark.server
def test_a_job_brings_its_own_password_and_certificates(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("SECRET", "canary@1")
    pki = Pki(tmp_path / "my tls")
    cert, key = pki.issue("node")
    port = ports_in_a_row(2)
    inputs = {"primaries": "1", "port": str(port), "server": binary(need("redis70"))}
    inputs |= {"password-env": "SECRET", "tls-ca": str(pki.ca), "tls-cert": str(cert), "tls-key": str(key)}
    try:
        done = run_step(UP, tmp_path, **inputs)
        assert done.returncode == 0, done
        assert done.stdout.startswith("::add-mask::canary@1\n::add-mask::canary%25401\n")
        assert (done.stdout + done.stderr).count("canary") == 2
        given = outputs(tmp_path)
        assert given["password"] == "canary@1"
        with redis.from_url(given["url"], ssl_ca_certs=str(pki.ca), ssl_check_hostname=False) as client:
            assert client.set("key", 1)
        assert clusterboot("fault", "restart", f"127.0.0.1:{port}", given["topology"]).exit == 0
    finally:
        clusterboot("down", tmp_path / f"clusterboot/ci-{port}.yaml")


@pytest.mark.parametrize(
    ("inputs", "message"),
    [
        ({"tls-ca": "ca.pem"}, "but tls-cert and tls-key are missing"),
        ({"topology": "x.yaml", "password-env": "SECRET"}, "::error::with a topology"),
        ({"tls": "yes"}, "::error::tls and auth are true or false"),
        ({"config": "maxmemory 1gb"}, "::error::each line of config is NAME=VALUE"),
        (
            {"topology": "x.yaml", "auth": "true"},
            "::error::with a topology, set servers.config, tls and auth",
        ),
        ({"primaries": "3; id"}, "::error::primaries, replicas and port are numbers, not '3id'"),
        ({"port": ""}, "::error::primaries, replicas and port are numbers"),
        ({"topology": "x.yaml", "server": "x"}, "::error::name the server in the topology"),
        ({"topology": str(ROOT / "action.yml")}, "::error file="),
    ],
)
def test_wrong_inputs_fail_the_step(tmp_path: Path, inputs: dict[str, str], message: str) -> None:
    done = run_step(UP, tmp_path, **inputs)
    assert (done.returncode, (tmp_path / "output").exists()) == (2, False)
    assert message in done.stdout + done.stderr, done
