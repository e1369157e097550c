"""The baskets survive what happens to a cluster in production. clean_redis_cluster heals it afterward."""

from basket import Baskets

from clusterboot import RedisCluster


def test_a_basket_survives_a_failover(clean_redis_cluster: RedisCluster) -> None:
    baskets = Baskets(clean_redis_cluster.client())
    baskets.put("ann", "tea")
    old_primary = clean_redis_cluster.primary_of("basket:{ann}")
    assert clean_redis_cluster.failover("basket:{ann}") != old_primary
    assert baskets.show("ann") == {"tea": 1}
    baskets.put("ann", "tea")
    assert baskets.articles("ann") == 2


def test_a_basket_survives_the_crash_of_its_primary(clean_redis_cluster: RedisCluster) -> None:
    baskets = Baskets(clean_redis_cluster.client())
    baskets.put("ann", "tea")
    clean_redis_cluster.kill(clean_redis_cluster.primary_of("basket:{ann}"))
    # This replaces the dead primary at once. On their own, the nodes would need cluster-node-timeout.
    clean_redis_cluster.failover("basket:{ann}")
    assert baskets.show("ann") == {"tea": 1}


def test_a_basket_is_found_while_its_slot_moves(clean_redis_cluster: RedisCluster) -> None:
    baskets = Baskets(clean_redis_cluster.client())
    baskets.put("ann", "tea")
    with clean_redis_cluster.migrating("basket:{ann}"):
        # The basket is on the target, so the client has to follow ASK. The total is still on the source.
        assert baskets.show("ann") == {"tea": 1}
        assert baskets.articles("ann") == 1
