"""Refuses to move keys out of a shard in which `rename-command` has disabled or renamed DEL.

A source logs and replicates a moved key as DEL. An AOF with an unknown command does not load, and a replica
skips that command and keeps the key. ACL rules apply to neither, so `-del` does no harm.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from clusterboot.base.wording import with_verb
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import Replicate
from clusterboot.errors import Problem, refusal
from clusterboot.wire.ask import Asker, ask_each
from clusterboot.wire.replies import Rejected, Reply


async def disabled_del_refusals(
    fleet: Asker, sources: Iterable[str], views: Views, attaching: Collection[Replicate] = ()
) -> list[Problem]:
    """Return a refusal if any node in the shards of `sources` lacks DEL. Raises NodeFailed.

    `attaching` has the steps that will give shards new replicas.
    """
    affected = set()
    for source in set(sources):
        shard = views.shard_of(views[source])
        shard |= {step.node for step in attaching if step.primary in shard}
        has_replicas = len(shard) > 1
        if has_replicas or views[source].info.get("aof_enabled") != "0":
            affected |= shard
    # Without a key, DEL deletes nothing, and needs no permission.
    replies = await ask_each(fleet, [name for name in views if name in affected], ("DEL",))
    lacking = [name for name, reply in replies.items() if _is_unknown(reply)]
    if not lacking:
        return []
    message = f"{with_verb(lacking, 'lacks')} the command DEL, so moving keys would damage AOFs and replicas."
    # Restarted by hand, a primary without persistence would empty its replicas.
    hint = (
        "remove 'rename-command DEL' on all nodes, and restart them, with 'roll' if they have replicas. If "
        "DEL has a secret name, first stop using it, and rewrite each AOF (BGREWRITEAOF). Give applications "
        "the ACL rule -del instead"
    )
    return [refusal("del-disabled", message, lacking[0], hint=hint)]


def _is_unknown(reply: Reply) -> bool:
    return isinstance(reply, Rejected) and reply.denied_or_unknown and not reply.denied
