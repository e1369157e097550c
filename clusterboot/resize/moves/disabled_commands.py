"""Guards the shards in which `rename-command` has disabled or renamed DEL or UNLINK.

A source logs and replicates a moved key as DEL, or as UNLINK after an atomic move on Valkey. A target that
gives up an atomic move does the same. An AOF with an unknown command does not load, and a replica skips that
command and keeps the key. ACL rules apply to neither, so `-del` does no harm.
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
    lacking = await nodes_lacking(fleet, "DEL", sources, views, attaching)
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


async def nodes_lacking(
    fleet: Asker, command: str, members: Iterable[str], views: Views, attaching: Collection[Replicate]
) -> list[str]:
    """Return the nodes that lack DEL or UNLINK, in those shards of `members` that have replicas or an AOF."""
    affected = set()
    for member in set(members):
        shard = views.shard_of(views[member])
        shard |= {step.node for step in attaching if step.primary in shard}
        has_replicas = len(shard) > 1
        if has_replicas or views[member].info.get("aof_enabled") != "0":
            affected |= shard
    # Without a key, the command deletes nothing, and needs no permission.
    replies = await ask_each(fleet, [name for name in views if name in affected], (command,))
    return [name for name, reply in replies.items() if _is_unknown(reply)]


def _is_unknown(reply: Reply) -> bool:
    return isinstance(reply, Rejected) and reply.denied_or_unknown and not reply.denied
