"""The public API, as a user's program sees it."""

import asyncio
import dataclasses
import re
import signal
import socket
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

import clusterboot
from clusterboot.api.blocking import run_blocking
from tests.conftest import need
from tests.docs.pages import PAGES
from tests.harness.cli import environment, run
from tests.harness.marked import wait_until
from tests.harness.servers import binary, free_ports, module, ports_in_a_row

ERRORS = ["ClusterbootError", "NodeFailed", "OutOfTime", "Refused", "TopologyError", "UsageError"]
CLUSTER = "client close environment failover flush heal kill migrating move_slot nodes pause primary_of"
CLUSTER += " restart resume topology url"


def test_the_public_names_are_these_and_all_are_documented():
    others = [
        "Node",
        "Problem",
        "RedisCluster",
        "StatusResult",
        "UpResult",
        "status",
        "throwaway_cluster",
        "up",
    ]
    assert clusterboot.__all__ == sorted(ERRORS + others)
    for name in clusterboot.__all__:
        assert getattr(clusterboot, name).__name__ == name
    assert all(issubclass(getattr(clusterboot, name), clusterboot.ClusterbootError) for name in ERRORS)
    assert clusterboot.Problem.__module__ == "clusterboot.api.results"
    methods = {name for name in vars(clusterboot.RedisCluster) if not name.startswith("_")}
    assert methods | {"environment", "nodes", "topology", "url"} == {*CLUSTER.split()}
    for name in (*clusterboot.__all__, *CLUSTER.split()):
        assert re.search(rf"`(\w*\.)?{name}\b", PAGES["api"]), name
    assert not hasattr(clusterboot, "load_access")


def test_importing_the_package_imports_nothing_else():
    code = "import sys; before = {*sys.modules}; import clusterboot; print({*sys.modules} - before)"
    done = subprocess.run(
        [sys.executable, "-S", "-c", code], capture_output=True, text=True, env=environment()
    )
    assert done.stdout == "{'clusterboot'}\n"


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"primaries": "3"}, "primaries must be a whole number"),
        ({"replicas": -1}, "zero or more replicas"),
        ({"port": 55531}, "use a first port from 1 to 55530"),
        ({"settings": ["maxmemory=1gb"]}, "settings must be a mapping"),
        ({"settings": {"save": ["60 1", "10 5"]}}, "save cannot be repeated"),
        ({"settings": {"requirepass": "canary"}}, "use password_env or password_file"),
        ({"auth": "canary"}, "must be True or False"),
        ({"server": 1}, "server must be the path"),
        ({"server": "./nothing"}, "does not exist"),
    ],
)
def test_wrong_arguments_raise_a_usage_error(options, said):
    with (
        pytest.raises(clusterboot.UsageError, match=said) as raised,
        clusterboot.throwaway_cluster(**options),
    ):
        pass
    assert raised.value.exit == 2
    assert "canary" not in str(raised.value) + repr(raised.value.problems)


@pytest.mark.slow
def test_errors_have_the_problems_of_the_command_and_each_thread_names_its_own_file(tmp_path):
    files = [tmp_path / f"{number}.yaml" for number in range(3)]
    for file, port in zip(files, free_ports(3), strict=True):
        file.write_text(f"version: 1\nnodes: [127.0.0.1:{port}]\n")
    with ThreadPoolExecutor() as pool:
        errors = [future.exception() for future in [pool.submit(clusterboot.up, file) for file in files]]
    for file, error in zip(files, errors, strict=True):
        assert isinstance(error, clusterboot.NodeFailed)
        assert f"clusterboot up {file} --spawn" in str(error)
    [expected] = run("up", files[0], "-o", "json", exit=5).json()["errors"]
    assert as_json(errors[0].problems[0]) == expected | {"exit": 5}
    assert not clusterboot.status(files[0]).ready

    files[0].write_text("version: 1\nnodes: 7\n")
    with pytest.raises(clusterboot.TopologyError, match=re.escape(f"{files[0]}:2:8: ")):
        clusterboot.status(files[0])
    with pytest.raises(clusterboot.UsageError, match="must be the path"):
        clusterboot.up({"nodes": []})
    with pytest.raises(clusterboot.UsageError, match="timeout must be"):
        clusterboot.up(files[1], timeout="60")


def as_json(value):
    fields = dataclasses.asdict(value)
    return {name: list(field) if isinstance(field, tuple) else field for name, field in fields.items()}


def test_an_interrupted_call_cleans_up_before_it_raises():
    steps = []

    async def work():
        try:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            steps.append("cleaned up")

    # Tests that run a command in this process leave the command's handler installed.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        run_blocking(work())
    assert steps == ["cleaned up"]


@pytest.mark.smoke
def test_up_and_status_return_what_the_commands_print_even_in_an_event_loop(
    any_server, servers, tmp_path, capfd
):
    file = tmp_path / "topology.yaml"
    file.write_text(servers(any_server, 2).topology(replicas=1))

    def names(result):
        return {field.name for field in dataclasses.fields(result)} | {"schema", "command", "errors"}

    async def main():
        preview = clusterboot.up(file, dry_run=True)
        assert (preview.ready, preview.changed, preview.steps) == (False, True, ())
        document = run("up", file, "--dry-run", "-o", "json").json()
        assert (names(preview), preview.plan) == (document.keys(), document["plan"])
        return clusterboot.up(str(file)), clusterboot.up(file, rebalance=True), clusterboot.status(file)

    formed, again, status = asyncio.run(main())
    assert (formed.ready, formed.changed, again.ready, again.changed) == (True, True, True, False)
    assert (status.ready, status.reasons) == (True, ())
    assert [problem.code for problem in status.warnings] == ["few-primaries"]
    assert [(node.role, node.slots) for node in status.nodes] == [("primary", "0-16383"), ("replica", "")]
    document = run("status", file, "-o", "json").json()
    assert (names(status), as_json(status.nodes[0]).keys()) == (document.keys(), document["nodes"][0].keys())
    assert capfd.readouterr() == ("", "")


def test_a_program_that_is_killed_during_up_leaves_no_setting_lowered(any_server, servers, tmp_path):
    live, file = servers(any_server, 3), tmp_path / "topology.yaml"
    file.write_text(live.topology())

    def timeouts():
        return {live.call(index, "CONFIG", "GET", "cluster-node-timeout")[1] for index in range(3)}

    live.call(0, "CONFIG", "SET", "cluster-announce-bus-port", str(free_ports(1)[0]))  # so that it never ends
    code = f"import clusterboot; clusterboot.up({str(file)!r}, wait=60)"
    with subprocess.Popen([sys.executable, "-c", code], env=environment()) as program:
        wait_until(lambda: "15000" not in timeouts(), "the timers are lowered")
        program.kill()
    wait_until(lambda: timeouts() == {"15000"}, "the timers are restored")


@pytest.mark.server
def test_a_cluster_has_tls_a_password_settings_and_fixed_ports(monkeypatch):
    port, server = ports_in_a_row(2), binary(need("redis70"))
    monkeypatch.chdir(Path(module()).parent)
    settings = {"user": ["ann on >one +@all ~*", "bob on >two"], "loadmodule": Path(module()).name}
    settings |= {"lazyfree-lazy-expire": True, "hz": 20}
    with clusterboot.throwaway_cluster(1, 1, server, settings, tls=True, auth=True, port=port) as cluster:
        variables = cluster.environment
        assert cluster.nodes == (f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}")
        assert cluster.url == f"rediss://default:{variables['CLUSTERBOOT_PASSWORD']}@127.0.0.1:{port}"
        assert variables["CLUSTERBOOT_PASSWORD"] not in repr(cluster) + cluster.topology.read_text()
        assert cluster.client(username="ann", password="one").set("key", 1)
        with redis.from_url(cluster.url, ssl_ca_certs=variables["CLUSTERBOOT_TLS_CA"]) as client:
            assert sorted(client.acl_users()) == ["ann", "bob", "default"]
            assert [loaded["name"] for loaded in client.info("modules")["modules"]] == ["ft"]
            assert client.config_get("lazyfree-lazy-expire", "hz") == {
                "lazyfree-lazy-expire": "yes",
                "hz": "20",
            }
        # As strict as Python 3.13 is by default.
        context = ssl.create_default_context(cafile=variables["CLUSTERBOOT_TLS_CA"])
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_cert_chain(variables["CLUSTERBOOT_TLS_CERT"], variables["CLUSTERBOOT_TLS_KEY"])
        with context.wrap_socket(
            socket.create_connection(("127.0.0.1", port)), server_hostname="localhost"
        ) as link:
            link.sendall(b"PING\r\n")
            assert link.recv(7) == b"-NOAUTH"
        assert run("status", cluster.topology, "-o", "json").codes("warnings") == ["few-primaries"]

        with pytest.raises(clusterboot.NodeFailed, match=f"port {port + 1} is in use"):
            clusterboot.throwaway_cluster(1, 0, server, port=port + 1).__enter__()
        assert cluster.client().get("key") == b"1"
    assert not cluster.topology.parent.exists()
    with pytest.raises(clusterboot.Refused, match="no longer running"):
        cluster.heal()


@pytest.mark.parametrize("server_kind", ["redis62", "valkey91"], indirect=True)
def test_a_server_without_tls_says_what_to_install(server_kind):
    with pytest.raises(clusterboot.UsageError, match="apt install redis-server") as raised:
        clusterboot.throwaway_cluster(server=binary(server_kind), tls=True).__enter__()
    assert [problem.code for problem in raised.value.problems] == ["server-without-tls"]
