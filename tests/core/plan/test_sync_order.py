"""While replicas change shards, each shard keeps one if it can."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from clusterboot.core.plan.steps import Replicate
from clusterboot.core.plan.sync_order import in_sync_order, sync_batches


def fewest_replicas(steps, primary_of, owners):
    """Return the lowest number of replicas in sync that any owner has while `steps` run."""
    primary_of = dict(primary_of)
    lowest = []
    for batch in sync_batches(steps):
        syncing = {step.node for step in batch}
        counts = Counter(primary for name, primary in primary_of.items() if name not in syncing)
        lowest += [counts[owner] for owner in owners]
        primary_of |= {step.node: step.primary for step in batch}
    return min(lowest, default=1)


@given(st.permutations("AABBCCDD"), st.randoms())
def test_with_two_replicas_each_no_shard_is_ever_without_one(primaries, random):
    primary_of = dict(zip("abcdefgh", "AABBCCDD", strict=True))
    pairs = zip(primary_of, primaries, strict=True)
    steps = [Replicate(name, primary) for name, primary in pairs if primary != primary_of[name]]
    random.shuffle(steps)
    ordered = in_sync_order(steps, primary_of, "ABCD")
    assert sorted(ordered) == sorted(steps)
    assert fewest_replicas(ordered, primary_of, "ABCD") >= 1


def test_a_shard_gets_a_replica_before_it_gives_up_its_last():
    primary_of = {"a": "A", "b": "B", "c": "B"}
    steps = [Replicate("a", "C"), Replicate("b", "A")]
    assert in_sync_order(steps, primary_of, "ABC") == steps[::-1]
    assert in_sync_order(steps, primary_of, "BC") == steps, "A has no slots"


def test_the_new_replicas_of_one_primary_share_a_snapshot():
    steps = [Replicate("a", "C"), Replicate("x", "D"), Replicate("b", "C")]
    batches = sync_batches(in_sync_order(steps, {"a": "A", "b": "B"}, owners=()))
    assert [[step.node for step in batch] for batch in batches] == [["a", "b"], ["x"]]


def test_two_shards_can_still_swap_their_only_replicas():
    steps = [Replicate("a", "B"), Replicate("b", "A")]
    assert in_sync_order(steps, {"a": "A", "b": "B"}, "AB") == steps
