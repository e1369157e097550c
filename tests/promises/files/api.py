"""What users' code may do with the Python API and the fixtures. names.txt has the signatures."""

import pickle

import pytest

import clusterboot


def test_the_cluster(clean_redis_cluster):
    cluster = clean_redis_cluster
    assert isinstance(cluster, clusterboot.RedisCluster)
    assert len(cluster.nodes) == 6
    assert cluster.environment["CLUSTERBOOT_URL"] == cluster.url
    client = cluster.client()
    client.set("order:1", "tea")
    assert cluster.failover("order:1") == cluster.primary_of("order:1")
    assert cluster.client().get("order:1") == b"tea"
    cluster.flush()
    assert cluster.client().get("order:1") is None


def test_results(redis_cluster):
    result = clusterboot.up(redis_cluster.topology)
    assert isinstance(result, clusterboot.UpResult)
    assert result.ready
    assert not result.changed
    status = clusterboot.status(redis_cluster.topology)
    assert isinstance(status, clusterboot.StatusResult)
    assert {node.address for node in status.nodes} == set(redis_cluster.nodes)
    assert pickle.loads(pickle.dumps(status)) == status


def test_a_throwaway_cluster(pytestconfig):
    server = pytestconfig.getoption("--redis-cluster-server")
    with clusterboot.throwaway_cluster(1, 0, server, {"maxmemory": "64mb"}, auth=True) as cluster:
        [node] = clusterboot.status(cluster.topology).nodes
        assert node.maxmemory == 64 * 1024 * 1024


@pytest.mark.parametrize(
    ("file", "error", "status", "code"),
    [
        ("missing.yaml", clusterboot.TopologyError, 2, "topology-unreadable"),
        ("silent.yaml", clusterboot.NodeFailed, 5, "connection-refused"),
    ],
)
def test_errors(file, error, status, code):
    with pytest.raises(error) as caught:
        clusterboot.up(file)
    assert caught.value.exit == status
    assert caught.value.problems[0].code == code
