"""A user's suite of TESTS tests, in which every HARM_EVERY-th harms the cluster by hand and does not wait.

`test_isolation` runs it in a separate pytest.
"""

import os
import resource

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))

LIBRARY = "#!lua name=shop\nredis.register_function('price', function() return 7 end)"
KEYS = "abc"  # one in each shard
# As an application or a failed test would, this keeps the garbage collector away from the clients.
kept = []


def send(node, *command):
    with redis.Redis(node.host, node.port, retry=Retry(NoBackoff(), 0)) as connection:
        connection.execute_command(*command)


def shut_down(node):
    with pytest.raises(redis.ConnectionError):
        send(node, "SHUTDOWN", "NOSAVE")


def reset_primary(client):
    send(client.get_node_from_key("a"), "FLUSHALL")
    send(client.get_node_from_key("a"), "CLUSTER", "RESET", "SOFT")


HARMS = [
    lambda client: send(client.get_replicas()[0], "CLUSTER", "FAILOVER"),
    lambda client: send(client.get_replicas()[0], "CLUSTER", "RESET", "HARD"),
    lambda client: shut_down(client.get_node_from_key("b")),
    lambda client: send(client.get_node_from_key("c"), "CLUSTER", "DELSLOTS", client.keyslot("c")),
    lambda client: send(client.get_replicas()[0], "CLUSTER", "FAILOVER", "TAKEOVER"),
    reset_primary,
    lambda client: [shut_down(node) for node in client.get_nodes()],
    lambda client: send(client.get_replicas()[0], "CLUSTER", "FAILOVER", "FORCE"),
]


@pytest.fixture(scope="session")
def admin(redis_cluster):
    for node in redis_cluster.nodes:
        with redis.Redis(*node.split(":")) as connection:
            connection.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
            connection.config_set("hz", 11)
    return redis_cluster.client()


@pytest.fixture(scope="session")
def has_library(admin):
    if admin.info()["redis_version"].startswith("6"):
        return False
    admin.function_load(LIBRARY)
    return True


@pytest.mark.parametrize("number", range(1, int(os.environ["TESTS"]) + 1))
def test_orders(clean_redis_cluster, admin, has_library, number):
    client = clean_redis_cluster.client(username="app", password="secret")
    kept.append(client)
    assert len(client.get_replicas()) == 3
    for key in KEYS:
        assert client.incr(key) == 1
        assert admin.incr(key) == 2
        assert kept[len(kept) // 2].incr(key) == 3
        assert not has_library or client.fcall("price", 1, key) == 7
    assert all(config == {"hz": "11"} for config in client.config_get("hz", target_nodes="all").values())
    turn, remainder = divmod(number, int(os.environ["HARM_EVERY"]))
    if remainder == 0:
        HARMS[(turn - 1) % len(HARMS)](client)
