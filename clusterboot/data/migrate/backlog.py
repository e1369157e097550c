"""Tracks the writes to one source primary that a migration's target lacks, and plans how to apply them. Pure.

A changed key is simply copied again. That is too slow for a big key that keeps changing, so such a key is
copied once at a known replication offset, and the commands after that offset are replayed. This module calls
that a replayed key.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from clusterboot.base.slots import slot_of_bytes
from clusterboot.core.keys.dumps import BIG_KEY_BYTES
from clusterboot.data.migrate import writes
from clusterboot.data.migrate.replay_budget import ReplayBudget
from clusterboot.data.migrate.writes import CommandTable, Words
from clusterboot.data.parts import parts_by_size

# A key is huge if its dump has at least this size. The lower limit for a big key is `BIG_KEY_BYTES`.
_HUGE_KEY_BYTES = 2**20
# If copying cannot keep up, keys count as big from this size on. See `Backlog.count_as_big`.
MEDIUM_KEY_BYTES = 2**10
# The max number of such keys, as a multiple of the keys that may be replayed. It limits the memory use.
_MEDIUM_KEYS_FACTOR = 10
# After a huge key has been copied this many times, its next copy waits until the key is quiet or writes are
# paused. The reason is that each DUMP of a huge key blocks the source.
_MAX_COPIES = 3
# A key is quiet once it has not been rewritten for this long.
_QUIET_SECONDS = 5.0
# The estimated time for DUMP and RESTORE. It is used for a key whose copy has not been timed yet.
_SECONDS_PER_BYTE = 1e-7
_BATCH_KEYS = 1000

# A command to replay, as (the keys that it changes, its words). This is a plain tuple for speed, because one
# is created for each replayed write.
Replay = tuple[Words, Words]
# Keys that must be read at the same replication offset. Most groups have only one key.
Group = list[bytes]


class Obstacle(Exception):
    """A command whose effect cannot be followed."""

    def __init__(self, command: bytes, database: int) -> None:
        super().__init__(command, database)
        self.command = command
        self.database = database


class Work(NamedTuple):
    """What to do, in this order: send the `replays`, copy the `batches`, and copy the groups for replay."""

    replays: list[Replay]
    batches: list[list[bytes]]
    group_batches: list[list[Group]]


class Backlog:
    """The writes that are not on the target yet.

    `changed`: the keys to copy.
    `waiting`: the huge keys whose copy is put off, each with the time at which its wait began.
    `replayed`: for each replayed key, the replication offset at which the key was copied.
    `lengths`: for a replayed key, the command that returns the key's length, such as LLEN.
    `writes`: how many write commands have been added.
    `cross_slot`: how often the source ran each command that the target would have rejected.
    """

    def __init__(
        self,
        commands: CommandTable,
        sizes: dict[bytes, int],
        max_replayed: int,
        *,
        target_has_slots: bool = True,
    ) -> None:
        """Take the source's command table and the sizes of the big keys. The caller keeps `sizes` current.

        Huge keys are replayed even beyond `max_replayed`.
        """
        self._target_has_slots = target_has_slots
        self._budget = ReplayBudget(max_replayed)
        self._medium_keys_left = _MEDIUM_KEYS_FACTOR * max_replayed
        self._now = 0.0  # the time of the last `take`
        self._positions = commands.positions
        self._sizes = sizes
        self.changed: set[bytes] = set()
        self.waiting: dict[bytes, float] = {}
        self.replayed: dict[bytes, int] = {}
        self.lengths: dict[bytes, bytes] = {}
        self.writes = 0
        self.functions_changed = False
        self.cross_slot: Counter[str] = Counter()
        self._replays: list[Replay] = []
        self._candidates: set[bytes] = set()  # the changed big keys that are worth replaying
        self._linked: dict[bytes, set[bytes]] = {}  # the lists that LMOVE connects to a big list
        self._rewritten: set[bytes] = set()  # the keys passed to `copy_again` since the last `take`
        self._never_replayed: set[bytes] = set()
        self._copy_seconds: dict[bytes, deque[float]] = {}  # how long the last copies of a huge key took
        self._database = 0
        self._transaction: list[tuple[bytes, Words]] | None = None

    def add(self, words: Words, start: int, end: int) -> None:
        """Add a command, given the offsets at which it starts and ends. Raises Obstacle."""
        name = words[0].upper()
        positions = self._positions.get(name)
        if positions is None or name in writes.HARMLESS:
            self._add_keyless(name, words)
            return
        # Only writes to database 0 can be followed.
        if self._database:
            raise Obstacle(name, self._database)
        self.writes += 1
        keys = words[positions.keys]
        if len(keys) == 1 and not positions.movable:
            named_keys = keys
        else:
            # This command may also name keys that it only reads, so keep in `keys` only what it may change.
            keys = writes.changed_keys(name, words, positions)
            named_keys = writes.named_keys(name, words, positions)
            self._count_cross_slot(name.decode(), named_keys)
        if self._transaction is not None:
            self._transaction.append((name, named_keys))
        command_size = end - start
        for key in keys:
            size_per_key = command_size // len(keys)
            if size_per_key >= BIG_KEY_BYTES:  # a command this big makes its keys big
                self._sizes.setdefault(key, size_per_key)
            if key in self._sizes or key in self.replayed:
                plain_name, plain_words = writes.plain_form(name, words, key)
                self._add_big(key, plain_name, plain_words, offset=end)
            else:
                self.changed.add(key)

    def _add_keyless(self, name: bytes, words: Words) -> None:
        if name == b"SELECT":
            self._database = int(words[1])
        elif name == b"MULTI":
            self._transaction = []
        elif name == b"EXEC":
            self._end_transaction()
        elif name == b"FUNCTION":
            self.functions_changed = True
        elif name not in writes.HARMLESS:
            raise Obstacle(name, database=0)  # the command itself is the obstacle, in whichever database

    def _end_transaction(self) -> None:
        commands = self._transaction or []
        self._transaction = None
        if len(commands) < 2:
            return  # `add` has already checked the slots of a single write
        named_keys: list[bytes] = []
        for name, keys in commands:
            # Ignore deletions. If keys expire during a single command, the server also wraps their deletions
            # in a transaction, although no client sent one.
            if name not in (b"DEL", b"UNLINK"):
                named_keys += keys
        self._count_cross_slot("MULTI or a script", named_keys)

    def _count_cross_slot(self, label: str, keys: Iterable[bytes]) -> None:
        if self._spans_slots(keys):
            self.cross_slot[label] += 1

    def _spans_slots(self, keys: Iterable[bytes]) -> bool:
        return self._target_has_slots and len({slot_of_bytes(key) for key in keys}) > 1

    def _add_big(self, key: bytes, name: bytes, words: Words, offset: int) -> None:
        copied_at = self.replayed.get(key)
        if copied_at is not None and offset <= copied_at:
            return  # the key's copy already includes this command
        if name in writes.LIST_MOVES:
            self._add_move(key, words, offset)
        elif name in writes.LENGTH_COMMANDS:
            self._replay(words, key, length_command=writes.LENGTH_COMMANDS[name])
        elif name in writes.TTL_CHANGES:
            if key not in self.replayed:  # a replayed key gets its TTL at the cutover
                self._propose(key)
        else:
            self.copy_again([key])

    def _add_move(self, key: bytes, words: Words, offset: int) -> None:
        """Add the effect of an LMOVE on `key`, which is one of the command's two lists.

        If this method is called for both lists, the call for the source list comes first.
        """
        from_list = words[1]
        to_list = words[2]
        same_slot = not self._spans_slots((from_list, to_list))
        # A list needs this command only if it is replayed, and was copied before the command.
        from_list_needs_move = from_list in self.replayed and self.replayed[from_list] < offset
        to_list_needs_move = to_list in self.replayed and self.replayed[to_list] < offset
        if same_slot and from_list_needs_move and to_list_needs_move:
            if self._replays:
                _, last_words = self._replays[-1]
                if last_words is words:  # the call for the source list has already queued this command
                    return
            self._replay(words, from_list, to_list, length_command=b"LLEN")
        elif key == from_list and from_list != to_list:
            # For the source list alone, the move is just a pop.
            self._replay(writes.pop_of(words), key, length_command=b"LLEN")
        elif same_slot:
            # Link the two lists, so that they are copied together and then both replayed. The command does
            # not name the moved element, so the element has to come from the source list.
            from_group = self._linked.get(from_list, {from_list})
            to_group = self._linked.get(to_list, {to_list})
            linked = from_group | to_group
            for member in linked:
                self._linked[member] = linked
            self._propose(key)
        else:
            self.copy_again([key])

    def _replay(self, words: Words, *keys: bytes, length_command: bytes) -> None:
        """Queue a command for replay. If its first key is not replayed yet, propose that key instead."""
        first_key = keys[0]
        if first_key in self.replayed:
            self._replays.append((keys, words))
            for key in keys:
                self.lengths[key] = length_command
                self._budget.note_write(key, self._now, is_stream=length_command == b"XLEN")
        else:
            self._propose(first_key)

    def _propose(self, key: bytes) -> None:
        """Schedule another copy of a key. After that copy, the key is replayed if the budget allows."""
        self._stop_replay(key)
        self.changed.add(key)
        self._candidates.add(key)

    def copy_again(self, keys: Iterable[bytes]) -> None:
        """Add keys that have changed in a way that cannot be replayed."""
        for key in keys:
            self._stop_replay(key)
            self.changed.add(key)
            self._rewritten.add(key)

    def start_replay(self, group: Group, offset: int) -> None:
        """Record that a group was copied at this offset. No later command may have been added yet."""
        has_huge_key = any(self._is_huge(key) for key in group)
        for key in group:
            self.replayed[key] = offset
            # Commands may have been added since `take`, but the copy includes them.
            self.changed.discard(key)
            self._candidates.discard(key)
            if not has_huge_key:
                self._budget.add(key, self._now)

    def _stop_replay(self, key: bytes) -> None:
        self.replayed.pop(key, None)
        self.lengths.pop(key, None)
        self._budget.remove(key)

    def never_replay(self, keys: Iterable[bytes]) -> None:
        """Give these keys only plain copies from now on."""
        self._never_replayed.update(keys)

    def count_as_big(self, key: bytes, size: int) -> None:
        """Treat a medium key as big, so that it can be replayed from its next write on."""
        if self._medium_keys_left and key not in self._sizes:
            self._medium_keys_left -= 1
            self._sizes[key] = size

    def may_be_replayed(self, keys: set[bytes]) -> set[bytes]:
        """Return those of the keys that are replayed, or are big enough for it."""
        return (self.replayed.keys() & keys) | (self._sizes.keys() & keys)

    def note_deleted(self, keys: set[bytes]) -> None:
        """Forget the sizes of keys that are gone."""
        for key in self._sizes.keys() & keys:
            del self._sizes[key]

    def note_copy(self, key: bytes, seconds: float) -> None:
        """Record how long it took to copy a key on its own."""
        if self._is_huge(key):
            self._copy_seconds.setdefault(key, deque(maxlen=_MAX_COPIES)).append(seconds)

    def _is_huge(self, key: bytes) -> bool:
        return self._sizes.get(key, 0) >= _HUGE_KEY_BYTES

    def slow_keys(self) -> dict[bytes, float]:
        """Return the huge keys that have to be copied, with the seconds that each copy is likely to take."""
        changed_big = self._sizes.keys() & self.changed
        seconds = {}
        for key in changed_big | self.waiting.keys():
            if not self._is_huge(key):
                continue
            if key in self._copy_seconds:
                # Other work can make a copy slower than it would be in the pause, but never faster.
                seconds[key] = min(self._copy_seconds[key])
            else:
                seconds[key] = self._sizes[key] * _SECONDS_PER_BYTE
        return seconds

    def take_plain_copies(self) -> list[bytes]:
        """Return the changed keys, and forget them. This starts no replay.

        The keys that are huge or worth replaying stay, because each further write would mean another copy.
        """
        huge = {key for key in self._sizes.keys() & self.changed if self._is_huge(key)}
        staying = huge | (self._candidates & self.changed)
        taken = list(self.changed - staying)
        self.changed = staying
        self._rewritten = set()
        return taken

    def take_replays(self) -> list[Replay]:
        """Return the commands to replay, and forget them."""
        replays = self._replays
        self._replays = []
        return replays

    def take(self, now: float, *, everything: bool = False) -> Work:
        """Return the work that is due, and forget it. With `everything`, no huge key waits."""
        self._now = now
        changed = self.changed
        self.changed = set()
        for key in self._copy_seconds.keys() & changed:
            copy_count = len(self._copy_seconds[key])
            if copy_count >= _MAX_COPIES:
                changed.remove(key)
                if key in self._rewritten or key not in self.waiting:  # only a rewrite restarts the wait
                    self.waiting[key] = now
        for key, since in list(self.waiting.items()):
            if everything or now - since >= _QUIET_SECONDS:
                del self.waiting[key]
                changed.add(key)
        if not everything:  # writes may be paused, so add no work
            candidates = (self._candidates & changed) - self._never_replayed
            changed.update(self._budget.make_room(len(candidates), now))
        groups = self._take_groups(changed)
        # The keys that `_take_groups` has left in `changed` get a plain copy. The replication offset of such
        # a copy is unknown, so these keys can no longer be replayed.
        for key in self.replayed.keys() & changed:
            self._stop_replay(key)
        self._rewritten = set()
        group_sizes = [sum(self._sizes.get(key, BIG_KEY_BYTES) for key in group) for group in groups]
        group_batches = [groups[part] for part in parts_by_size(group_sizes, _HUGE_KEY_BYTES)]
        return Work(self.take_replays(), list(self._batches(changed)), group_batches)

    def _take_groups(self, changed: set[bytes]) -> list[Group]:
        """Return the groups of keys to replay from now on, and remove those keys from `changed`."""
        groups = []
        room = self._budget.room
        biggest_first = sorted(self._candidates & changed, key=lambda key: -self._sizes.get(key, 0))
        for key in biggest_first:
            self._candidates.remove(key)
            if key not in changed:  # the key is already in an earlier group
                continue
            if key in self._never_replayed:
                continue
            if room <= 0 and not self._is_huge(key):
                continue
            group = self._linked.get(key, {key})
            room -= len(group)
            changed -= group
            for member in group:
                self.waiting.pop(member, None)
                self._stop_replay(member)  # a command queued from now on could also be in the new copy
            groups.append(list(group))
        return groups

    def _batches(self, keys: set[bytes]) -> Iterator[list[bytes]]:
        """Yield the small keys in batches limited by count, then the big keys in batches limited by size."""
        big = self._sizes.keys() & keys
        small = list(keys - big)
        for start in range(0, len(small), _BATCH_KEYS):
            yield small[start : start + _BATCH_KEYS]
        smallest_first = sorted(big, key=self._sizes.__getitem__)
        sizes = [self._sizes[key] for key in smallest_first]
        for part in parts_by_size(sizes, _HUGE_KEY_BYTES):
            yield smallest_first[part]
