"""Warns about keys that reached a target late, and so may have reappeared after a client deleted them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from clusterboot.base.wording import count_of, join_few
from clusterboot.core.keys.node_keys import ask_per_key, batches
from clusterboot.core.nodes.views import View, group_pairs
from clusterboot.errors import Kind, NodeFailed, warning
from clusterboot.resize.moves.conflicting_values import Warn
from clusterboot.resize.moves.key_sender import WindowState
from clusterboot.resize.moves.slot_owners import command_calls
from clusterboot.wire.ask import Asker, poll_while

# The target has finished storing keys once this many polls in a row show the same number of RESTORE-ASKINGs.
_STABLE_POLLS = 3
# Seconds between these polls.
_POLL_SECONDS = 0.02
# Polling stops after this many seconds.
_MAX_WAIT_SECONDS = 5.0
# Max keys in one pipeline.
_BATCH_KEYS = 1000
# The warning shows at most this many characters of a key.
_MAX_KEY_CHARS = 60


async def warn_of_resurrected(
    fleet: Asker, source: View, target: View, state: WindowState, warn: Warn
) -> None:
    """Warn about keys that exist only on the target after an unanswered MIGRATE (`state.unanswered`).

    A target that answers too late still stores the keys that it was sent, while the source keeps them as
    well. If a client then deletes such a key on the source, the target's copy survives.

    But a key that is only on the target may also be valid. The key may have arrived in time, because a
    multi-key MIGRATE deletes from the source each key that the target acknowledges. Or a client may have
    recreated the key. There is no way to tell, so the keys are named in a warning rather than deleted.

    If a node does not answer, all unanswered keys are named. `target` must still be importing their slots.
    """
    keys = tuple(state.unanswered)
    if not keys:
        return
    restore_counts: list[str] = []  # the result of each poll

    async def is_receiving() -> bool:
        """Return whether the target is still storing keys. It stores only a few per event loop iteration."""
        restore_counts.append(await command_calls(fleet, target.name, "restore-asking"))
        if len(restore_counts) < _STABLE_POLLS:
            return True
        latest_counts = set(restore_counts[-_STABLE_POLLS:])
        return len(latest_counts) > 1

    with suppress(NodeFailed):  # `keys` then still has all unanswered keys
        await poll_while(is_receiving, _MAX_WAIT_SECONDS, _POLL_SECONDS)
        keys = await _keys_only_on_target(fleet, source, target, keys)
    if not keys:
        return
    names = []
    for database, key in keys:
        name = f'"{key[:_MAX_KEY_CHARS]}"'
        if database != 0:
            name += f" in database {database}"
        names.append(name)
    message = f"{target.name} answered too late while receiving {count_of(len(keys), 'key')} from "
    message += f"{source.name}. If clients deleted any of these keys at that time, they may have come back: "
    message += f"{join_few(names)}."
    hint = "if your application deletes keys, check which of these should not exist, and delete them again"
    warn(warning("keys-may-be-back", message, source.name, target.name, hint, kind=Kind.KEYS_AT_RISK))


async def _keys_only_on_target(
    fleet: Asker, source: View, target: View, keys: Sequence[tuple[int, str]]
) -> tuple[tuple[int, str], ...]:
    """Return the `keys` that are on the target but not on the source."""
    only_on_target: list[tuple[int, str]] = []
    for database, database_keys in group_pairs(keys).items():
        for batch in batches(database_keys, _BATCH_KEYS):
            source_replies = await ask_per_key(fleet, source.name, database, "EXISTS", batch, asking=False)
            target_replies = await ask_per_key(fleet, target.name, database, "EXISTS", batch)
            for key, on_source, on_target in zip(batch, source_replies, target_replies, strict=True):
                # An error or redirection proves nothing, so it does not rule the key out.
                may_be_gone_from_source = on_source != 1
                may_be_on_target = on_target != 0
                if may_be_gone_from_source and may_be_on_target:
                    only_on_target.append((database, key))
    return tuple(only_on_target)
