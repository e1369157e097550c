"""The pytest fixtures under `clusterboot run`, and under variables that only look like those of `run`."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from clusterboot import throwaway_cluster
from clusterboot.api.functions import plan_cluster
from clusterboot.api.under_run import choose
from clusterboot.errors import ClusterbootError
from clusterboot.local.cleanup import DIRECTORY_PREFIX
from clusterboot.testing.run_record import find_record, write_record
from clusterboot.testing.security import SecurityOptions
from tests.conftest import need
from tests.harness.cli import clusterboot
from tests.harness.resp import call
from tests.harness.servers import Servers, any_kind, binary
from tests.testing.throwaway.plugin import LOAD
from tests.testing.throwaway.traced_run import Running

pytest_plugins = ["pytester"]
pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(sys.platform != "linux", reason="what is left of a run is looked for in /proc"),
]
Start = Callable[..., Running]
PYTEST = (sys.executable, "-m", "pytest", "-W", "error", "-p", "no:hypothesispytest", *LOAD)
NOT_USED = "clusterboot: the fixtures do not use the cluster of 'clusterboot run'"
ONE = ("--primaries", "1", "--replicas", "0")


def test_suites_in_a_row_use_the_cluster_of_run_and_leave_it_working(
    pytester: pytest.Pytester, start: Start
) -> None:
    """The second run of the suite can create its library and its user again."""
    suite = pytester.makepyfile(
        """
        import os, pytest

        LIBRARY = "#!lua name=shop\\nredis.register_function('price', function() return 7 end)"

        @pytest.fixture(scope="session", autouse=True)
        def library(redis_cluster):
            client = redis_cluster.client()
            assert sorted(client.acl_users()) == ["default", "seeded"]
            client.function_load(LIBRARY)
            client.acl_setuser("ann", target_nodes="all")

        def test_keys_stay(redis_cluster):
            assert redis_cluster.client().get("seed") == b"1"

        def test_faults(clean_redis_cluster):
            assert clean_redis_cluster.environment.items() <= os.environ.items()
            clean_redis_cluster.client().set("key", 1)
            clean_redis_cluster.kill(clean_redis_cluster.primary_of("key"))

        def test_healed(clean_redis_cluster):
            client = clean_redis_cluster.client()
            assert client.get("key") is None and client.fcall("price", 1, "tea") == 7
            for users in client.acl_users(target_nodes="all").values():
                assert sorted(users) == ["ann", "default", "seeded"]
            client.set("seed", 1)
            client.config_set("maxmemory", 1, target_nodes="all")
            clean_redis_cluster.pause(clean_redis_cluster.nodes[0])
        """
    )
    script = f"""
        cb() {{ verb=$1; shift; {sys.executable} -m clusterboot $verb -q "$CLUSTERBOOT_TOPOLOGY" "$@"; }}
        cb call -- ACL SETUSER seeded
        cb call --primaries -- SET seed 1
        for turn in 1 2; do {shlex.join([*PYTEST, str(suite)])}; cb status; done
        echo done; sleep 600
    """
    server = binary(need("redis70"))
    run = start("--server", server, "--primaries", "1", "--auth", "--", "sh", "-ec", script)
    output = ""
    while not output.endswith("\ndone\n") and run.process.poll() is None:
        output += run.line(timeout=300) + "\n"
    assert output.count("3 passed in") == 2, output
    assert "clusterboot:" not in output
    run.kill()
    run.check_nothing_left(deadline=30)


def test_the_cluster_of_run_is_started_again_and_keeps_its_logs(
    pytester: pytest.Pytester, start: Start
) -> None:
    suite = pytester.makepyfile(
        """
        import os

        def test_harm(clean_redis_cluster):
            client = clean_redis_cluster.client()
            client.eval("redis.log(redis.LOG_WARNING, 'from the first test')", 1, "key")
            client.execute_command("ACL SETUSER", "default", "off", target_nodes="all")

        def test_after(clean_redis_cluster):
            assert clean_redis_cluster.url == os.environ["REDIS_URL"]
            client = clean_redis_cluster.client()
            assert client.config_get("hz") == {"hz": "17"}
            client.eval("redis.log(redis.LOG_WARNING, 'from the second test')", 1, "key")
            assert False
        """
    )
    logs = pytester.path / "logs"
    options = ("--server", binary(any_kind()), "--set", "hz=17", "--keep-logs", logs)
    ended = start(*ONE, *options, "--", *PYTEST, suite).end(timeout=300)
    assert ended.exit == 1, ended
    assert b"1 failed, 1 passed" in ended.out
    assert b"it was started again" in ended.out
    assert b"# from the second test" in ended.out
    assert b"# from the first test" not in ended.out
    [log] = logs.iterdir()
    assert "from the first test" in log.read_text()
    assert "from the second test" in log.read_text()
    ended.run.check_nothing_left()


def test_workers_start_clusters_like_that_of_run(pytester: pytest.Pytester, start: Start) -> None:
    shape = pytester.makefile(
        ".yaml",
        shape="""
        version: 1
        nodes: [{name: left, host: a, port: 1, slots: 0-99}, {name: right, host: b, port: 1}]
        servers: {config: {hz: 17}}
        """,
    )
    suite = pytester.makepyfile(
        """
        import os, redis, clusterboot

        def test_it(clean_redis_cluster):
            nodes = clusterboot.status(clean_redis_cluster.topology).nodes
            runs = clusterboot.status(os.environ["CLUSTERBOOT_TOPOLOGY"]).nodes
            for own, other in zip(nodes, runs, strict=True):
                assert (own.name, own.slots, own.version) == (other.name, other.slots, other.version)
                assert own.address != other.address
            assert clean_redis_cluster.url.startswith(f"rediss://default:{os.environ['CLUSTERBOOT_PASSWORD']}@")
            ca = os.environ["CLUSTERBOOT_TLS_CA"]
            with redis.Redis.from_url(clean_redis_cluster.url, ssl_ca_certs=ca) as client:
                assert client.config_get("hz", "maxmemory") == {"hz": "17", "maxmemory": "77000000"}
        """
    )
    logs = pytester.path / "logs"
    options = ("--server", binary(need("redis70")), "--set", "maxmemory=77m", "--tls", "--auth")
    command = shlex.join([*PYTEST, "-q", "--dist=each", "--tx=2*popen", str(suite)])
    run = start(shape, *options, "--keep-logs", logs, "--", "sh", "-c", f"{command} && exit 7")
    ended = run.end(timeout=300)
    assert ended.exit == 7, ended
    assert ended.out.decode().count(f"{NOT_USED}; each xdist worker starts one with the same") == 1
    assert sorted(log.parent.name[:3] for log in logs.glob("*/left.log")) == ["gw0", "gw1"]
    run.check_nothing_left()


def test_run_keeps_the_logs_of_other_clusters_even_if_pytest_dies_or_they_do_not_start(
    pytester: pytest.Pytester, start: Start
) -> None:
    suite = pytester.makepyfile(
        """
        import os

        def test_it(redis_cluster):
            redis_cluster.client().eval("redis.log(redis.LOG_WARNING, ARGV[1])", 1, "key", redis_cluster.url)
            os._exit(1)  # as pytest-timeout does
        """
    )
    server = binary(any_kind())
    options = [
        f"--redis-cluster-{word}" for word in ("primaries=1", "replicas=0", f"server={server}", "auth")
    ]
    command = shlex.join([*PYTEST, *options, str(suite)])
    script = f"{command}; {command} --redis-cluster-config=maxmemory=much"
    logs = pytester.path / "logs"
    ended = start(*ONE, "--server", server, "--keep-logs", logs, "--", "sh", "-c", script).end(timeout=300)
    assert ended.exit == 1, ended
    texts = [file.read_text() for file in logs.glob("*/*")]
    has_lines = [("redis://default:*****@" in text, "maxmemory much" in text) for text in texts]
    assert sorted(has_lines) == [(False, True), (True, False)]


def live_run(start: Start) -> tuple[Running, Path, str]:
    """Start a run that waits for a line. Return it with its topology file and its only node."""
    script = 'echo "$CLUSTERBOOT_TOPOLOGY"; echo "$CLUSTERBOOT_NODES"; read line'
    live = start(*ONE, "--server", binary(any_kind()), "--", "sh", "-c", script)
    return live, Path(live.line()), live.line()


@pytest.mark.smoke
def test_only_a_live_run_is_trusted_and_only_those_who_take_turns_share_its_cluster(
    tmp_path: Path, start: Start
) -> None:
    live, file, node = live_run(start)
    own_file = tmp_path / "own.yaml"
    own_file.write_text(f"version: 1\nnodes: [localhost:{node.rpartition(':')[2]}]")

    def gets(claims: ExitStack, topology: Path | None = None, *, is_worker: bool = False) -> str:
        environment = {"CLUSTERBOOT_TOPOLOGY": str(file)}
        choice = choose(environment, [], topology and str(topology), claims, is_worker=is_worker)
        if choice.record:
            return "the cluster" if choice.is_claimed else "a copy"
        return "a turn" if topology else "a new cluster"

    with ExitStack() as claims:
        assert gets(claims, is_worker=True) == "a copy"
        assert gets(claims) == "the cluster"
        assert [gets(claims), gets(claims, file), gets(claims, own_file)] == ["a copy"] * 3
        assert choose({}, [], str(file), claims, is_worker=False).record, (
            "as under tox, without the variables"
        )
    with ExitStack() as claims:
        assert [gets(claims, file), gets(claims, own_file, is_worker=True)] == ["a turn"] * 2
        assert gets(claims) == "a copy"

    # A killed job leaves the record, but no guardian.
    copy = tmp_path / f"{DIRECTORY_PREFIX}copy"
    shutil.copytree(file.parent, copy, symlinks=True, ignore=shutil.ignore_patterns("requests"))
    os.mkfifo(copy / "requests")
    assert find_record(copy / file.name) is None
    assert find_record(Path(shutil.copy(file, file.with_name("other.yaml")))) is None
    record = file.with_name("run.json")
    document = json.loads(record.read_text())
    for path, text in (
        (file, file.read_text().replace("127.0.0.1", "127.0.0.2")),
        (record, json.dumps(document | {"format": "1.99.0"})),
        (record, json.dumps(document | {"binary": [*document["binary"], "one more field"]})),
        (record, json.dumps({"format": 1})),
        (record, "[]"),
    ):
        original = path.read_text()
        path.write_text(text)
        assert find_record(file) is None
        path.write_text(original)
    assert find_record(file) is not None
    assert live.end(b"\n").exit == 0
    with ExitStack() as claims:
        assert gets(claims) == "a new cluster"


def test_a_second_pytest_gets_a_copy_and_only_users_of_the_fixtures_get_a_note(
    pytester: pytest.Pytester,
    run: Callable[..., pytest.RunResult],
    start: Start,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    live, file, node = live_run(start)
    call(node, "SET", "key", "kept")
    monkeypatch.setenv("CLUSTERBOOT_TOPOLOGY", str(file))
    pytester.makepyfile("def test_it(clean_redis_cluster): assert len(clean_redis_cluster.nodes) == 1")
    with ExitStack() as claims:
        assert choose(os.environ, [], None, claims, is_worker=False).is_claimed
        for options in ((), (f"--redis-cluster-topology={file}",)):
            second = run(*options)
            second.assert_outcomes(passed=1)
            second.stdout.fnmatch_lines([f"{NOT_USED}, because another pytest is using it; *"])
    other = run("-q", "--redis-cluster-primaries=1", "--redis-cluster-replicas=0")
    other.stdout.fnmatch_lines([f"{NOT_USED}, because redis_cluster_primaries and * are set"])
    assert call(node, "GET", "key") == "kept"
    for option in ("--redis-cluster-timeout=300", f"--redis-cluster-topology={file}"):
        assert "clusterboot:" not in run(option).stdout.str()
    assert live.end(b"\n").exit == 0

    monkeypatch.delenv("CLUSTERBOOT_TOPOLOGY")
    monkeypatch.setenv("REDIS_CLUSTER_NODES", node)
    pytester.makepyfile("def test_it(): pass")
    assert "clusterboot:" not in run().stdout.str()


@pytest.mark.parametrize("moment", ["before the suite", "after the suite"])
def test_pytest_says_when_the_keys_of_run_are_lost(
    pytester: pytest.Pytester, start: Start, moment: str
) -> None:
    harm = ("ACL", "SETUSER", "default", "-@dangerous")
    body = f"redis_cluster.client().execute_command(*{harm}, target_nodes='all')"
    script = "true"
    if moment == "before the suite":
        body = "pass"
        script = f'{sys.executable} -m clusterboot call "$CLUSTERBOOT_TOPOLOGY" -- {shlex.join(harm)}'
    suite = pytester.makepyfile(f"def test_it(redis_cluster): {body}")
    script += f" && {shlex.join([*PYTEST, str(suite)])}"
    ended = start(*ONE, "--server", binary(any_kind()), "--", "sh", "-c", script).end(timeout=300)
    assert ended.exit == 0, ended
    assert ended.out.count(b"so it was started again without its keys") == 1


def test_a_plugin_that_a_test_module_loads_uses_the_cluster_of_run(
    pytester: pytest.Pytester, start: Start
) -> None:
    suite = pytester.makepyfile(
        """
        import os
        pytest_plugins = ["clusterboot.pytest_plugin"]
        def test_it(redis_cluster): assert redis_cluster.url == os.environ["REDIS_URL"]
        """
    )
    command = ("env", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", sys.executable, "-m", "pytest", suite)
    ended = start(*ONE, "--server", binary(any_kind()), "--", *command).end(timeout=300)
    assert ended.exit == 0, ended


def test_a_nested_run_passes_on_nothing_of_the_outer_cluster(start: Start) -> None:
    options = (*ONE, "--server", str(binary(need("redis70"))))
    inner = shlex.join([sys.executable, "-m", "clusterboot", "run", *options, "--", "env"])
    ended = start(*options, "--tls", "--auth", "--", "sh", "-c", f"OUTER=$REDIS_URL {inner}").end(timeout=300)
    variables = dict(line.partition("=")[::2] for line in ended.out.decode().splitlines())
    assert not [name for name in variables if name.startswith(("CLUSTERBOOT_PASSWORD", "CLUSTERBOOT_TLS"))]
    assert variables["REDIS_URL"] == f"redis://{variables['CLUSTERBOOT_NODES']}"
    assert variables["OUTER"].startswith("rediss://default:")


def test_a_record_that_cannot_be_written_points_to_tmpdir() -> None:
    with plan_cluster(1, 0, str(binary(any_kind())), (), SecurityOptions(), timeout=None) as cluster:
        cluster.wait()
        (cluster.directory / "run.json").mkdir()
        with pytest.raises(ClusterbootError, match="directory cannot be used") as raised:
            write_record(cluster, {})
    assert "TMPDIR" in raised.value.problems[0].hint


def test_the_keys_of_a_cluster_that_is_not_from_run_are_safe(
    pytester: pytest.Pytester, run: Callable[..., pytest.RunResult], monkeypatch: pytest.MonkeyPatch
) -> None:
    with throwaway_cluster(1, 0, binary(any_kind())) as cluster:
        assert find_record(cluster.topology) is None
    pytester.makepyfile("def test_it(clean_redis_cluster): clean_redis_cluster.client().set('new', 1)")
    with Servers(any_kind(), 1) as servers:
        file = pytester.mkdir(f"{DIRECTORY_PREFIX}production") / "topology.yaml"
        file.write_text(servers.topology())
        assert clusterboot("up", file).exit == 0
        servers.call(0, "SET", "key", "kept")
        monkeypatch.setenv("CLUSTERBOOT_TOPOLOGY", str(file))
        result = run("-q", "--redis-cluster-timeout=300")
        assert servers.call(0, "KEYS", "*") == ["key"]
    result.assert_outcomes(passed=1)
    result.stdout.fnmatch_lines(
        ["clusterboot: the fixtures do not use the cluster in CLUSTERBOOT_TOPOLOGY, *"]
    )
