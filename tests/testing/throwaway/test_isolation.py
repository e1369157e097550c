"""No test with `clean_redis_cluster` suffers from what an earlier test did."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import clusterboot
from clusterboot.api import cleaner, clients
from clusterboot.api.fixture import clean
from clusterboot.local import process
from tests.conftest import need
from tests.harness.resp import call
from tests.harness.servers import any_kind, binary

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.server

LIBRARY = "#!lua name=shop\nredis.register_function('price', function() return 7 end)"


@pytest.mark.parametrize("server_kind", ["redis62", "redis70", "redis810", "valkey91"], indirect=True)
@pytest.mark.parametrize(
    ("tests", "harm_every", "workers"),
    [
        (100, 12, 0),
        pytest.param(2000, 50, 0, marks=pytest.mark.soak),
        pytest.param(2000, 50, 3, marks=pytest.mark.soak),
    ],
)
def test_a_long_suite_passes_with_256_files_and_reports_new_starts_once(
    server_kind, tests, harm_every, workers, pytester, run, monkeypatch
):
    monkeypatch.setenv("TESTS", str(tests))
    monkeypatch.setenv("HARM_EVERY", str(harm_every))
    pytester.makepyfile(test_shop=Path(__file__).with_name("long_suite.py").read_text())
    result = run(f"--redis-cluster-server={binary(server_kind)}", f"-n{workers}")
    result.assert_outcomes(passed=tests)
    assert result.stdout.str().count("it was started again") == 1


def test_clients_and_fixtures_that_outlive_a_test_keep_working(pytester, run):
    pytester.makepyfile(
        test_shop=f"""
        import queue, clusterboot, pytest, redis

        app = {{}}

        @pytest.fixture(scope="session")
        def redis_cluster():
            with clusterboot.throwaway_cluster(1, 1, {binary(any_kind())!r}) as cluster:
                yield cluster

        @pytest.fixture(scope="class")
        def shared(redis_cluster):
            client = redis_cluster.client()
            assert client.set("key", 1)
            return client

        class TestClass:
            def test_first(self, clean_redis_cluster, shared):
                app["shared"] = shared
                app["shared id"] = shared.client_id()
                app["connects"] = []
                app["own"] = clean_redis_cluster.client(redis_connect_func=app["connects"].append)
                app["forgotten"] = app["own"].pubsub()
                app["forgotten"].subscribe("old")
                assert app["forgotten"].get_message(timeout=60)
                app["connects"].clear()

            def test_only_the_test_s_client_was_disconnected(self, clean_redis_cluster, shared):
                assert shared.client_id() == app["shared id"]
                assert app["own"].publish("old", 1) == 0
                assert len(app["connects"]) == 1

        def test_the_fixture_s_client_is_disconnected_after_its_scope(clean_redis_cluster):
            assert app["shared"].client_id() != app["shared id"]
            app["messages"] = queue.Queue()
            subscriber = clean_redis_cluster.client().pubsub()
            subscriber.subscribe(news=app["messages"].put)
            assert subscriber.get_message(timeout=60)
            app["thread"] = subscriber.run_in_thread(sleep_time=0.01, daemon=True)

        def test_a_thread_keeps_its_connection(clean_redis_cluster):
            assert app["own"].publish("news", "tea") == 1
            assert app["messages"].get(timeout=60)["data"] == b"tea"
            app["thread"].stop()
            app["thread"].join()

        def test_lock_out(clean_redis_cluster):
            for node in clean_redis_cluster.nodes:
                with redis.Redis(*node.split(":")) as connection:
                    connection.config_set("requirepass", "forgotten")

        def test_a_wider_fixture_gets_a_working_cluster(clean_redis_cluster, shared):
            assert app["own"].incr("key") == 1
        """
    )
    result = run("-n1")
    result.assert_outcomes(passed=6)
    result.stdout.fnmatch_lines(["test_shop.py::test_lock_out", "*it was started again*"], consecutive=True)


def test_a_new_start_keeps_everything_but_what_broke_the_cluster():
    settings = {"user": ["ann on >one +@all ~*", "gone on >two"], "hz": 20}
    server = binary(need("redis70"))
    with clusterboot.throwaway_cluster(1, 1, server, settings, tls=True, auth=True) as cluster:
        admin = cluster.client(decode_responses=True)

        def everywhere(*command):
            return admin.execute_command(*command, target_nodes="all")

        def setup():
            patterns = ("hz", "notify-*", "min-replicas-*")
            return everywhere("ACL LIST"), everywhere("CONFIG GET", *patterns), admin.fcall("price", 1, "key")

        everywhere("ACL SETUSER", "bob", "on", ">three", "+get", "~a:*", "&news", "(+set ~b:*)")
        everywhere("ACL DELUSER", "gone")
        admin.config_set("notify-keyspace-events", "KEA", target_nodes="replicas")
        admin.function_load(LIBRARY)
        admin.set("key", 1)
        before = setup()
        admin.cluster_reset(soft=False, target_nodes="replicas")
        assert clean(cluster).endswith("with its libraries, settings and users.")
        assert (setup(), admin.get("key")) == (before, None)

        everywhere("CONFIG SET", "min-replicas-to-write", 5)
        everywhere("CONFIG REWRITE")
        assert clean(cluster).endswith("of the last clean cluster.")
        assert setup() == before
        assert cluster.client(username="ann", password="one").set("key", 1)
        assert clean(cluster) is None
    assert not cluster.topology.parent.exists()


def test_a_cluster_that_can_never_be_cleaned_is_started_again_only_once():
    with clusterboot.throwaway_cluster(
        1, 0, binary(any_kind()), {"rename-command": 'FLUSHALL ""'}
    ) as cluster:
        ids = set()
        for _ in range(2):
            with pytest.raises(clusterboot.NodeFailed, match="FLUSHALL"):
                clean(cluster)
            ids.add(call(cluster.nodes[0], "CLUSTER", "MYID"))
        assert len(ids) == 1


def test_on_macos_a_harmless_test_starts_ps_three_times(monkeypatch):
    process.boot_id()  # the cache must get this system's real answer
    started = []
    real = process._command_output
    monkeypatch.setattr(process, "IS_LINUX", False)
    monkeypatch.setattr(process, "_command_output", lambda *argv: started.append(argv[0]) or real(*argv))
    with clusterboot.throwaway_cluster(server=binary(any_kind())) as cluster:
        cluster.kill(cluster.nodes[-1])
        cluster.pause(cluster.nodes[-2])
        assert clean(cluster) is None
        started.clear()
        clean(cluster)
        assert cluster.client().set("key", 1)
        assert started == ["ps"] * 3


def test_harm_before_the_first_cleaning_costs_neither_users_nor_a_wider_fixture(pytester, run):
    pytester.makepyfile(
        """
        import pytest

        @pytest.fixture(scope="module")
        def order(redis_cluster):
            assert redis_cluster.client().set("order", 1)

        def test_first(redis_cluster):
            redis_cluster.client().acl_setuser("ann")
            redis_cluster.client().config_set("maxmemory", 1)

        def test_second(order, clean_redis_cluster):
            assert "ann" in clean_redis_cluster.client().acl_users()
        """
    )
    shape = ("--redis-cluster-primaries=1", "--redis-cluster-replicas=0")
    run(f"--redis-cluster-server={binary(any_kind())}", *shape).assert_outcomes(passed=2)


def test_a_cleaning_that_was_interrupted_does_not_take_as_long_again(monkeypatch):
    real = cleaner.apply_fault
    limits = []

    async def interrupt_once(*arguments):
        limits.append(arguments[-1].seconds)
        if len(limits) == 1:
            pytest.fail("Timeout")
        return await real(*arguments)

    monkeypatch.setattr(cleaner, "apply_fault", interrupt_once)
    with clusterboot.throwaway_cluster(1, 0, binary(any_kind()), timeout=600) as cluster:
        with pytest.raises(pytest.fail.Exception):
            clean(cluster)
        assert (clean(cluster), clean(cluster)) == (None, None)
    assert limits == [6, 3, 6]


def test_a_thread_that_is_older_than_the_test_keeps_its_subscription():
    with clusterboot.throwaway_cluster(1, 0, binary(any_kind())) as cluster, ThreadPoolExecutor(1) as worker:
        worker.submit(print).result()
        test = clients.Owner()
        with clients.owned_by(test):
            subscriber = worker.submit(cluster.client).result().pubsub()
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=60)
        test.finish()
        clients.disconnect_finished()
        assert call(cluster.nodes[0], "PUBLISH", "news", "tea") == 1
