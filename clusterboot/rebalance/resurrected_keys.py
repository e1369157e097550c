"""Keys that a target has received too late: they may exist again after a client has deleted them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from clusterboot.errors import Kind, NodeFailed, Problem, warning
from clusterboot.loop.node_keys import ask_each, batches
from clusterboot.nodes.views import View, grouped
from clusterboot.rebalance.copying import WindowState
from clusterboot.rebalance.slot_owners import times_run
from clusterboot.wire.ask import Asker, until
from clusterboot.wording import count, shortened

# How many looks in a row have to show the same number of restored keys, the seconds between two looks, and
# the max seconds for all of them.
_SAME_LOOKS, _LOOK_SECONDS, _SECONDS = 3, 0.02, 5.0
# Max keys in one pipeline.
_MAX_ASKED = 1000
_MAX_KEY_SHOWN = 60


async def warn_of_resurrected(
    fleet: Asker, source: View, target: View, sent: WindowState, warn: Callable[[Problem], None]
) -> None:
    """Warn of the `unanswered` keys that only the target has, if there are any.

    A target that answers too late still restores the keys that it was sent. The source has these keys too,
    and a client may delete them there: the copy stays. Afterwards nothing tells whether a key on the target
    is such a copy, arrived in time (a MIGRATE with several keys deletes those that were answered), or was
    created again by a client. So no key is deleted, and the warning names them: all of them where a node does
    not answer. `target` still imports their slots.
    """
    keys = tuple(sent.unanswered)
    if not keys:
        return
    looks: list[str] = []

    async def restoring() -> bool:
        """Return whether the target is still restoring keys: it does some in each turn of its event loop."""
        looks.append(await times_run(fleet, target.name, "restore-asking"))
        return len(looks) < _SAME_LOOKS or len({*looks[-_SAME_LOOKS:]}) > 1

    try:
        await until(restoring, _SECONDS, _LOOK_SECONDS)
        keys = await _moved(fleet, source, target, keys)
    except NodeFailed:
        pass
    if not keys:
        return
    names = [
        f'"{key[:_MAX_KEY_SHOWN]}"' + (f" of database {database}" if database else "")
        for database, key in keys
    ]
    message = (
        f"{target.name} answered too late while {count(len(keys), 'key')} moved there from {source.name}: if "
        f"clients deleted any of them in these seconds, they may exist again: {shortened(names)}."
    )
    hint = "if your application deletes keys, look which of these should not exist, and delete them again"
    warn(warning("keys-may-be-back", message, source.name, target.name, hint, kind=Kind.KEYS_AT_RISK))


async def _moved(
    fleet: Asker, source: View, target: View, keys: Sequence[tuple[int, str]]
) -> tuple[tuple[int, str], ...]:
    """Return those of `keys` that are on the target and not on the source."""
    moved: list[tuple[int, str]] = []
    for database, in_database in grouped(keys).items():
        for batch in batches(in_database, _MAX_ASKED):
            at_source = await ask_each(fleet, source.name, database, "EXISTS", batch, asking=False)
            at_target = await ask_each(fleet, target.name, database, "EXISTS", batch)
            answers = zip(batch, at_source, at_target, strict=True)
            # Only 0 proves that a key is not there.
            moved += [(database, key) for key, stays, arrived in answers if stays != 1 and arrived != 0]
    return tuple(moved)
