"""`clusterboot fault`: its arguments, and the servers that it may touch."""

import pytest

from tests.harness.cli import clusterboot, run, runs
from tests.harness.resp import call
from tests.harness.servers import binary, free_ports


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("", "name a fault, as in"),
        ("stop 127.0.0.1:1", "stop is not a fault"),
        ("kill", "use: clusterboot fault kill NODE [FILE]"),
        ("failover t.yaml", "'failover' needs a key as its first argument"),
        ("heal t.yaml x", "too many arguments"),
        ("kill a --to b", "--to names the target"),
        ("heal", "run it inside 'clusterboot run'"),
    ],
)
def test_wrong_arguments_get_a_short_answer(words, said, tmp_path):
    (tmp_path / "t.yaml").touch()
    assert said in run("fault", *words.split(), cwd=tmp_path, env={"CLUSTERBOOT_TOPOLOGY": None}, exit=2).err


@pytest.mark.smoke
def test_faults_are_refused_on_servers_that_clusterboot_did_not_start(any_server, servers, tmp_path):
    live = servers(any_server, 1)
    (tmp_path / "clusterboot-run-0").mkdir()
    for file in (tmp_path / "live.yaml", tmp_path / "clusterboot-run-0/topology.yaml"):
        file.write_text(live.topology())
        for words in (["kill", live.addresses[0]], ["failover", "key"], ["heal"]):
            assert run("fault", *words, file, "-o", "json", exit=3).codes() == ["not-a-test-cluster"]
    assert not any(live.changing(0))
    assert live.call(0, "PING") == "PONG"


def test_spawned_servers_stay_on_record_through_every_fault(any_server, servers, tmp_path):
    ports, file = free_ports(2), tmp_path / "topology.yaml"
    nodes = [
        f"{{name: {name}, host: localhost, port: {port}}}" for name, port in zip("ab", ports, strict=True)
    ]
    text = f"version: 1\nreplicas: 1\nservers: {{command: {binary(any_server)}}}\nnodes: [{', '.join(nodes)}"
    file.write_text(text + "]\n")
    run("up", "--spawn", file)
    call(f"127.0.0.1:{ports[0]}", "SET", "key", "value")
    assert run("fault", "failover", "key", cwd=tmp_path).out == f"localhost:{ports[1]}\n"
    for node in ("a", f"127.0.0.1:{ports[1]}"):
        assert run("fault", "kill", node, file).out == ""
    healed = run("fault", "heal", "-o", "json", env={"CLUSTERBOOT_TOPOLOGY": str(file)}).json()
    assert (healed["verb"], healed["changed"], healed["warnings"]) == ("heal", True, [])
    assert run("fault", "heal", file, "-o", "json").json()["changed"] is False
    assert call(f"127.0.0.1:{ports[1]}", "GET", "key") == "value"
    [spawned] = run("ls", "-o", "json").json()["clusters"]
    assert spawned["running"] == 2

    for node in "ab":
        run("fault", "kill", node, file)
    run("up", "--spawn", file)
    assert call(f"127.0.0.1:{ports[1]}", "GET", "key") == "value"

    # The keys that 'down --keep-data' has saved are never taken for old ones.
    run("down", "--keep-data", file)
    assert "up " in run("fault", "heal", file, exit=3).err
    run("up", "--spawn", file)
    assert call(f"127.0.0.1:{ports[1]}", "GET", "key") == "value"

    # One foreign node makes the whole cluster foreign.
    mixed = servers(any_server, 1)
    file.write_text(f"{text}, {mixed.addresses[0]}]\n".replace("replicas: 1", "replicas: 0"))
    assert run("fault", "kill", "a", file, "-o", "json", exit=3).codes() == ["not-a-test-cluster"]
    file.write_text(text + "]\n")

    run("fault", "restart", "a", file)
    run("fault", "pause", "b", file)
    pids = [node["pid"] for node in clusterboot("ls", "-o", "json").json()["clusters"][0]["nodes"]]
    assert sorted(run("down", file, "-o", "json").json()["stopped"]) == ["a", "b"]
    assert not any(map(runs, pids))


def test_a_kill_with_a_wrong_password_leaves_the_server_running(any_server, tmp_path):
    node, file = f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "topology.yaml"
    servers = f"{{command: {binary(any_server)}}}"
    file.write_text(f"version: 1\nnodes: [{node}]\nauth: {{password_env: PW}}\nservers: {servers}\n")
    run("up", "--spawn", file, env={"PW": "right"})
    refused = run("fault", "kill", node, file, "-o", "json", env={"PW": "wrong"}, exit=5)
    assert (refused.codes(), refused.json()["changed"]) == (["wrong-password"], False)
    assert call(node, "SET", "key", "value", password="right") == "OK"
