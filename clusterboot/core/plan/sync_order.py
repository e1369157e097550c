"""The order in which replicas change shards. Pure.

The steps run in batches. A batch gives one primary new replicas, which share one snapshot. They leave their
old shards together, and the next batch begins once they are in sync.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby

from clusterboot.core.plan.steps import Replicate


def in_sync_order(
    steps: Sequence[Replicate], primary_of: Mapping[str, str], owners: Collection[str]
) -> list[Replicate]:
    """Return `steps` in batches, so that each of the slot `owners` keeps a replica if it can.

    A step that takes a shard's last replica waits until that shard has another. If only such steps are left,
    as when two shards swap their only replicas, the first one goes ahead.
    """
    replica_counts = Counter(primary_of.values())
    ordered: list[Replicate] = []
    pending = list(steps)
    while pending:
        batch: list[Replicate] = []
        for step in pending:
            old_primary = primary_of.get(step.node, "")
            is_last_replica = old_primary in owners and replica_counts[old_primary] == 1
            if not is_last_replica and (not batch or step.primary == batch[0].primary):
                batch.append(step)
                replica_counts[old_primary] -= 1
        if not batch:
            batch.append(pending[0])
            replica_counts[primary_of[pending[0].node]] -= 1
        replica_counts[batch[0].primary] += len(batch)
        ordered += batch
        pending = [step for step in pending if step not in batch]
    return ordered


def sync_batches(steps: Iterable[Replicate]) -> Iterator[list[Replicate]]:
    """Yield the batches of `steps`: the runs of steps with the same primary."""
    for _, batch in groupby(steps, key=lambda step: step.primary):
        yield list(batch)
