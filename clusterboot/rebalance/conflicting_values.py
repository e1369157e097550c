"""Keys with two values, after an end of a move has died: which value stays, and where the other one goes.

The value of the node that serves the slot stays, because clients see it, and the other one goes into a file.
But a value that this node has only as the former replica of a dead primary is outdated: then the value of the
other node stays.
"""

from __future__ import annotations

from base64 import b64encode
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Sequence
from shlex import quote

from clusterboot.errors import Cause, ClusterbootError, Kind, NodeFailed, Problem, Refused, refusal, warning
from clusterboot.loop.compare_values import MAX_DUMPED, same_value
from clusterboot.loop.node_keys import ASKING, ask_each, ask_in, batches, counts, keys_in, restored
from clusterboot.loop.request import Keep
from clusterboot.nodes.ports import port
from clusterboot.nodes.views import View, number
from clusterboot.rebalance.slot_owners import replication
from clusterboot.slots import Slots, slot_of
from clusterboot.wire.ask import Asker, text
from clusterboot.wire.replies import Command
from clusterboot.wording import count

# By how much up to three PINGs to replicas raise the offset; a first write is longer, with its SELECT.
_PINGS = (0, 14, 28, 42)
# Max keys that are brought to their owner at once.
_AT_ONCE = 64
# Characters of a key that are shown.
_MAX_SHOWN = 60
_WRITABLE = "set CLUSTERBOOT_STATE to a folder that can be written; or, "


async def outdated_keys(
    fleet: Asker, source: str, target: str, slots: Slots, copies: Container[tuple[int, str]] = ()
) -> dict[int, list[str]]:
    """Return the keys of half moved `slots` that `source` has though they have moved, by slot.

    It is a promoted replica, and its primary died before it could tell it that they have moved. Until it gets
    its first write, the values of `target` are newer, except for `copies`, which the target may have received
    late.
    """
    outdated: defaultdict[int, list[str]] = defaultdict(list)
    if await _unwritten(fleet, source):
        counted = zip(slots, await ask_in(fleet, source, 0, *counts(slots)), strict=True)
        sizes = {slot: keys for slot, keys in counted if isinstance(keys, int)}
        async for keys in keys_in(fleet, source, 0, slots, sizes):
            at_target = await ask_each(fleet, target, 0, "EXISTS", keys)
            for key, moved in zip(keys, at_target, strict=True):
                if moved == 1 and (0, key) not in copies:
                    outdated[slot_of(key)].append(key)
    return outdated


async def _unwritten(fleet: Asker, name: str) -> bool:
    fields = await replication(fleet, name)
    promoted_at = number(fields.get("second_repl_offset", ""))
    written = number(fields.get("master_repl_offset", "")) + 1 - promoted_at
    return promoted_at > 0 and written in _PINGS


class ConflictingValues:
    """Removes one of two values of a key; `warn` gets a warning that names the file.

    `loaded` are nodes that had keys and have just joined: keys that no other node has are served from now on.
    If a member has such a key, clients may have deleted it at its owner. `progress` is called when some slots
    are done.
    """

    def __init__(
        self, fleet: Asker, keep: Keep | None, warn: Callable[[Problem], None] = lambda problem: None
    ) -> None:
        self._fleet = fleet
        self._keep = keep
        self._warn = warn
        self._warned = False
        self._brought: Counter[str] = Counter()
        self.loaded: frozenset[str] = frozenset()
        self.progress: Callable[[], object] = lambda: None

    async def prefer_target(self, source: View, target: View, slots: Slots) -> None:
        """Remove the values of `source` that `outdated_keys` finds, because those of `target` are newer."""
        for keys in (await outdated_keys(self._fleet, source.name, target.name, slots)).values():
            for key in keys:
                if not await same_value(self._fleet, source, target, 0, key):
                    await self.give_way(source, target, 0, key)

    async def give_way(self, view: View, owner: View, database: int, key: str) -> None:
        """Write the value that `view` has of `key` into the file, and delete it there.

        `owner` serves its slot, or gets it. Raises Refused when the value cannot be written: it stays.
        """
        where = (self._fleet, view.name, database)
        [size] = await ask_in(*where, ("MEMORY", "USAGE", key), asking=True)
        if isinstance(size, int) and size > MAX_DUMPED:
            raise Refused(_not_kept(view, owner, database, key, "it is too large"))
        done = None
        while done is None:  # a client has changed the key after WATCH
            _, dump, ttl = await ask_in(*where, ("WATCH", key), ("DUMP", key), ("PTTL", key), asking=True)
            if dump is None:
                return  # it has expired
            value = {
                "dump": b64encode(text(dump).encode(errors="surrogateescape")).decode(),
                "database": database,
                "key": key,
                "slot": slot_of(key),
                "ttl": ttl if isinstance(ttl, int) and ttl > 0 else 0,
                "node": view.name,
            }
            try:
                if self._keep is None:
                    raise Refused
                file = self._keep(value)
            except ClusterbootError as failed:
                raise Refused(_not_kept(view, owner, database, key, str(failed), _WRITABLE)) from failed
            if not self._warned:
                self._warned = True
                self._warn(_value_kept(view, file))
            try:
                *_, done = await ask_in(*where, ASKING, ("MULTI",), ("DEL", key), ("EXEC",))
            except NodeFailed as failed:
                if failed.problems[0].cause is not Cause.OUT_OF_MEMORY:
                    raise
                # A full node queues no commands, and takes no writes that could be lost here.
                [done] = await ask_in(*where, ("DEL", key), asking=True)

    async def bring(self, view: View, owner: View, database: int, keys: Sequence[str]) -> frozenset[str]:
        """Give `owner` the `keys` of a loaded node that it lacks; returns those that it has taken."""
        brought: set[str] = set()
        # A killed run may have joined it: a node without an epoch has served no slot since.
        loaded = view.name in self.loaded or not view.me.epoch
        for batch in batches(keys if loaded else [], _AT_ONCE):
            sizes = await ask_each(self._fleet, view.name, database, "MEMORY USAGE", batch)
            weighed = zip(batch, sizes, strict=True)
            light = [key for key, size in weighed if isinstance(size, int) and size <= MAX_DUMPED]
            reading: list[Command] = [(command, key) for key in light for command in ("PTTL", "DUMP")]
            values = await ask_in(self._fleet, view.name, database, *reading, asking=True)
            brought |= await restored(self._fleet, owner.name, database, light, values)
        self._brought[view.name] += len(brought)
        return frozenset(brought)

    def report_brought(self) -> None:
        """Warn of the keys that only the data of a loaded node had."""
        for name, keys in (+self._brought).items():
            message = (
                f"{count(keys, 'key')} came only from the data of {name}: writes that no other node had, "
                "but also keys that clients have deleted since it left the cluster."
            )
            hint = "if your application deletes keys, check whether any of them have come back"
            self._warn(warning("keys-brought-back", message, name, hint=hint, kind=Kind.KEYS_AT_RISK))
        self._brought.clear()


def _value_kept(view: View, file: str) -> Problem:
    message = "keys had two values, or were at a node that does not serve them: what clients did not see is "
    message += f"in the file {file}, one value a line."
    restore = f"{view.kind}-cli -c -h {view.ip} -p {port(view, tls=False)} -x RESTORE NEW-KEY 0"
    line = f"sed -n 1p {quote(file)} | cut -d'\"' -f4 | base64 -d | {restore}"
    hint = f"to put the value of line 1 back as NEW-KEY: {line}"
    return warning("values-kept", message, hint=hint, kind=Kind.KEYS_AT_RISK)


def _not_kept(view: View, owner: View, database: int, key: str, why: str, first: str = "") -> Problem:
    slot = slot_of(key)
    shown = key if len(key) <= _MAX_SHOWN else key[:_MAX_SHOWN] + "…"
    where = f" of database {database}" if database else ""
    select = f"'SELECT {database}', " if database else ""
    message = f'{view.name} has a value of the key "{shown}"{where} that clients do not see, and it cannot '
    message += f"be written into a file: {why.removesuffix('.')}. Slot {slot} stays as it is."
    hint = f"{first}if nobody needs this value, send in one {view.kind}-cli to {view.name} {select}"
    hint += f"'CLUSTER SETSLOT {slot} IMPORTING {owner.id}', 'ASKING' and 'DEL {_quoted(key)}'; "
    hint += "then run the same command again"
    return refusal("key-differs", message, view.name, owner.name, hint)


def _quoted(key: str) -> str:
    """Return a key as redis-cli reads it."""
    raw = key.encode(errors="surrogateescape")
    plain = (chr(byte) if 32 <= byte < 127 and byte not in b'"\\' else f"\\x{byte:02x}" for byte in raw)
    return f'"{"".join(plain)}"'
