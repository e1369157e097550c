"""Resolves keys that have two values because the source or target of a move died.

Normally, the value on the slot's owner is kept, because clients see that value. The other value is saved to a
file. There is one exception: the owner took over from a dead primary without learning that the key had moved.
The owner's value is then outdated, so the other node's value is kept.
"""

from __future__ import annotations

from base64 import b64encode
from collections import defaultdict
from collections.abc import Callable, Container
from functools import partial
from shlex import quote

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import note_progress
from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.control.replica_wait import read_replication
from clusterboot.core.keys import node_keys
from clusterboot.core.keys.big_keys import max_dump_bytes
from clusterboot.core.keys.compare_values import has_same_value
from clusterboot.core.nodes.ports import peer_port
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.results import SaveValue
from clusterboot.errors import ClusterbootError, Kind, NodeFailed, Problem, Refused, refusal, warning
from clusterboot.wire.ask import Asker, as_text

# How much a primary's replication offset grows with zero to three PINGs to its replicas, at 14 bytes each.
# Growth by one of these amounts means that nothing was written. Even a single write adds more than three
# PINGs do, because a SELECT is sent before the write.
_PING_BYTES = (0, 14, 28, 42)
# Max characters of a key name to show.
_MAX_KEY_CHARS = 60
# The start of a hint. `_save_refusal` appends the alternative.
_STATE_DIRECTORY_HINT = "set CLUSTERBOOT_STATE to a writable directory; or, "

Warn = Callable[[Problem], None]
OutdatedKeys = dict[tuple[int, int], list[str]]
"""Keys by database and slot."""


async def outdated_keys(
    fleet: Asker, source: View, target: View, slots: Slots, copies: Container[tuple[int, str]] = ()
) -> OutdatedKeys:
    """Return the keys in the open `slots` that `source` still has even though they have moved.

    `source` is a promoted replica. Its primary died before the move had been replicated. The values on
    `target` are known to be newer only if `source` has had no write since its promotion. Otherwise, no keys
    are returned.

    The (database, key) pairs in `copies` are left out, because their MIGRATE got no reply. The target may
    have received these keys late, while the source was still serving them.
    """
    outdated: defaultdict[tuple[int, int], list[str]] = defaultdict(list)
    if not await _is_unwritten_since_promotion(fleet, source.name):
        return outdated
    source_keyspace = await node_keys.read_keyspace(fleet, source)
    target_keyspace = await node_keys.read_keyspace(fleet, target)
    used_on_both = source_keyspace.keys() & target_keyspace.keys()
    for database in sorted({0, *used_on_both}):
        commands = node_keys.count_commands(slots)
        counts = await node_keys.ask_in_db(fleet, source.name, database, *commands, raw=True)
        key_count_by_slot = {
            slot: count for slot, count in zip(slots, counts, strict=True) if isinstance(count, int)
        }
        async for keys in node_keys.iter_keys(fleet, source.name, database, slots, key_count_by_slot):
            exists_at_target = await node_keys.ask_per_key(fleet, target.name, database, "EXISTS", keys)
            for key, moved in zip(keys, exists_at_target, strict=True):
                # `moved` is the reply to EXISTS: a key that the target has too counts as moved.
                if moved == 1 and (database, key) not in copies:
                    outdated[database, slot_of(key)].append(key)
    return outdated


async def _is_unwritten_since_promotion(fleet: Asker, name: str) -> bool:
    fields = await read_replication(fleet, name)
    promoted_at = to_int(fields.get("second_repl_offset", ""))
    # second_repl_offset is the first byte after the promotion, but master_repl_offset is the last byte so
    # far. Adding 1 makes the two comparable.
    next_offset = to_int(fields.get("master_repl_offset", "")) + 1
    written = next_offset - promoted_at
    # If the node was never promoted, its second_repl_offset is not positive.
    return promoted_at > 0 and written in _PING_BYTES


class ConflictingValues:
    """Saves one of a key's two values to a file, and then deletes that value from its node.

    `warn` is called once, with a warning that names the file.
    """

    def __init__(self, fleet: Asker, save_value: SaveValue | None, warn: Warn = lambda problem: None) -> None:
        self._fleet = fleet
        self._save_value = save_value
        self._warn = warn
        self._warned = False

    async def prefer_target(self, source: View, target: View, slots: Slots) -> None:
        """Save and remove each value on `source` that is outdated and differs from the one on `target`.

        `outdated_keys` decides which values are outdated.
        """
        outdated = await outdated_keys(self._fleet, source, target, slots)
        for (database, _slot), keys in outdated.items():
            for key in keys:
                is_same = await has_same_value(self._fleet, source, target, database, key)
                if not is_same:
                    await self.save_and_remove(source, owner=target, database=database, key=key)

    async def save_and_remove(self, view: View, owner: View, database: int, key: str) -> None:
        """Save the value that the node `view` has for `key` to a file, and delete the key from that node.

        `owner` is the slot's current or future owner. If the value cannot be saved, the key is kept and
        Refused is raised.
        """
        [size] = await node_keys.ask_per_key(self._fleet, view.name, database, "MEMORY USAGE", [key])
        if isinstance(size, int) and size > max_dump_bytes(owner):
            raise Refused(_save_refusal(view, owner, database, key, reason="it is too large"))
        async with node_keys.unwatch_on_exit(self._fleet, view.name):
            await self._remove_watched(view, owner, database, key)

    async def _remove_watched(self, view: View, owner: View, database: int, key: str) -> None:
        ask = partial(node_keys.ask_in_db, self._fleet, view.name, database)
        delete_reply = None
        while delete_reply is None:  # EXEC replies nil if a client changed the key after WATCH
            _, dump, ttl = await ask(("WATCH", key), ("DUMP", key), ("PTTL", key), asking=True)
            if dump is None:
                return  # the key has expired
            raw_dump = as_text(dump).encode(errors="surrogateescape")
            value = {
                "dump": b64encode(raw_dump).decode(),
                "database": database,
                "key": key,
                "slot": slot_of(key),
                "ttl": node_keys.restore_ttl(ttl),
                "node": view.name,
            }
            try:
                if self._save_value is None:
                    raise Refused  # having no file is handled like a failure to write the file
                file = self._save_value(value)
            except ClusterbootError as error:
                reason = str(error)
                problem = _save_refusal(view, owner, database, key, reason, hint_prefix=_STATE_DIRECTORY_HINT)
                raise Refused(problem) from error
            if not self._warned:
                self._warned = True
                self._warn(_values_saved_warning(view, file))
            try:
                # A single ASKING before MULTI covers the whole transaction, so `asking=True` is not used.
                replies = await ask(node_keys.ASKING, ("MULTI",), ("DEL", key), ("EXEC",))
                delete_reply = replies[-1]  # the reply to EXEC
            except NodeFailed as error:
                if error.problems[0].cause is not Cause.OUT_OF_MEMORY:
                    raise
                # A node that is out of memory rejects commands after MULTI, so send a plain DEL. That is
                # safe: the node also rejects clients' writes, so no client can have changed the key.
                [delete_reply] = await ask(("DEL", key), asking=True)
        note_progress()


def _values_saved_warning(view: View, file: str) -> Problem:
    message = "some keys had two values, or were on a node that does not own their slot. The values that "
    message += f"clients could not see were saved to {file}, one per line."
    restore_command = f"{view.kind}-cli -c -h {view.ip} -p {peer_port(view, tls=False)} -x RESTORE NEW-KEY 0"
    # The dump is the first field of a line, so it is the fourth piece between double quotes.
    pipeline = f"sed -n 1p {quote(file)} | cut -d'\"' -f4 | base64 -d | {restore_command}"
    hint = f"to restore the value on line 1 as NEW-KEY, run: {pipeline}"
    return warning("values-kept", message, hint=hint, kind=Kind.KEYS_AT_RISK)


def _save_refusal(
    view: View, owner: View, database: int, key: str, reason: str, hint_prefix: str = ""
) -> Problem:
    slot = slot_of(key)
    shown_key = key if len(key) <= _MAX_KEY_CHARS else key[:_MAX_KEY_CHARS] + "…"
    location = f" in database {database}" if database else ""
    select = f"'SELECT {database:d}', " if database else ""
    message = f'{view.name} has a value for the key "{shown_key}"{location} that clients cannot see and that '
    message += f"cannot be saved to a file: {reason.removesuffix('.')}. Slot {slot} was left as it is."
    hint = f"{hint_prefix}if you do not need this value, open one {view.kind}-cli session to {view.name} "
    hint += f"and run {select}'CLUSTER SETSLOT {slot:d} IMPORTING {owner.id}', 'ASKING' and "
    hint += f"'DEL {_quote_key(key)}'; then rerun the same command"
    return refusal("key-differs", message, node=view.name, peer=owner.name, hint=hint)


def _quote_key(key: str) -> str:
    """Return a key quoted for redis-cli."""
    quoted = ""
    for byte in key.encode(errors="surrogateescape"):
        is_printable = ord(" ") <= byte <= ord("~")
        if is_printable and byte not in b'"\\':
            quoted += chr(byte)
        else:
            quoted += f"\\x{byte:02x}"
    return f'"{quoted}"'
