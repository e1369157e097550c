"""The two sides of a comparison or a migration, and how to read their keys."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from itertools import compress
from types import NoneType
from typing import Any, NamedTuple, cast

from clusterboot.base.slots import slot_of_bytes
from clusterboot.core.keys.differences import MISSING, Words
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.permissions import ProblemFilter, all_blocking
from clusterboot.data.router import Form, Router
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Batch
from clusterboot.data.sources.cluster_source import ClusterSource
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.live_source import ServerSource, live_source
from clusterboot.errors import odd_reply_error, raise_problems
from clusterboot.wire.ask import Asker
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.raw import any_rejected, encode_command, encode_words
from clusterboot.wire.replies import Command, Rejected, raise_errors

# The first versions with HPTTL.
_FIELD_TTLS_SINCE = {"redis": (7, 4), "valkey": (9, 0)}
# The first version with SPTTL.
_MEMBER_TTLS_SINCE_REDIS = (8, 12)
_REPLY_TYPES: dict[str, set[type]] = {
    "PTTL": {int},
    "MEMORY USAGE": {int, NoneType},
    "DUMP": {bytes, NoneType},
}
# These errors mean that a client has deleted or replaced a key or a consumer group during the comparison.
_KEY_HAS_CHANGED = "^(WRONGTYPE|NOGROUP|ERR no such key)"
# Only these commands are tested for permissions. They represent all reads, because the ACL rule that allows
# them is +@read.
_READ_PROBES = (("MEMORY", "USAGE"), ("LRANGE",))


class Side(NamedTuple):
    """A server or cluster, with the `views` of its nodes. `keys` is the object that scans its keys."""

    session: LiveSession
    keys: ServerSource | ClusterSource
    views: Views

    @property
    def owners(self) -> list[View]:
        """The nodes that serve slots."""
        return slot_owners(self.views)

    @property
    def is_cluster(self) -> bool:
        """Whether this is a cluster, and not a standalone server."""
        return isinstance(self.keys, ClusterSource)

    async def refuse_unreadable(self, *more: Command, only_blocking: ProblemFilter = all_blocking) -> None:
        """Raise NodeFailed unless the user has permission to read values and to run the `more` commands."""
        commands = (*_READ_PROBES, *more)
        needed = [(view.name, command) for view in self.owners for command in commands]
        with self.session.rewording_errors(), ExitStack() as stack:
            fleet: Asker = self.session.fleet
            if more and not self.is_cluster:
                # A standalone server would run the probe for UNLINK. Queue it in a MULTI without EXEC.
                fleet = stack.enter_context(fleet.separate_connections())
                await fleet.ask(self.owners[0].name, ("MULTI",))
            raise_problems(only_blocking(await missing_permissions(fleet, needed)))


async def look_at_side(session: LiveSession) -> Side:
    """Look at a server or cluster, and return it as a `Side`. Raises unless all its slots are served."""
    keys = await live_source(session)
    views = await keys.look()
    session.fleet.outages.depend_on(view.name for view in slot_owners(views))
    return Side(session=session, keys=keys, views=views)


class Keys(NamedTuple):
    """The `names` of keys, with their `slots`. They are `encoded` once for all commands to both sides."""

    names: list[bytes]
    slots: list[int]
    encoded: list[bytes]

    @classmethod
    def of(cls, batch: Batch) -> Keys:
        """Return the keys of a batch."""
        return cls(batch.keys, batch.slots, encode_words(batch.keys))

    def part(self, part: slice) -> Keys:
        """Return a slice of the keys."""
        return Keys(self.names[part], self.slots[part], self.encoded[part])

    def without(self, names: set[bytes]) -> Keys:
        """Return the other keys."""
        if not names:
            return self
        wanted = [name not in names for name in self.names]
        return Keys(
            list(compress(self.names, wanted)),
            list(compress(self.slots, wanted)),
            list(compress(self.encoded, wanted)),
        )


class Reader:
    """Reads keys in one database of a side. If that database `is_empty`, only `ask` may be called."""

    def __init__(self, side: Side, database: int, stack: AsyncExitStack) -> None:
        self._session = side.session
        self._router = Router(side.session, side.views, database, stack, writes=False)
        has_keys = any(view.databases.get(database) for view in side.owners)
        # An empty database is not queried, because a cluster may not even have that database. Database 0 is
        # the exception, because it always exists.
        self.is_empty = database > 0 and not has_keys
        self.supports_field_ttls = any(
            view.version[:2] >= _FIELD_TTLS_SINCE[view.kind] for view in side.owners
        )
        self.supports_member_ttls = all(
            view.kind == "redis" and view.version[:2] >= _MEMBER_TTLS_SINCE_REDIS for view in side.owners
        )
        self.server_kind = side.owners[0].kind

    async def ask(self, command: str, keys: Keys) -> list[Any]:
        """Return each key's reply to a command such as DUMP. The reply must not be a list."""
        if self.is_empty:
            reply = MISSING if command == "PTTL" else None
            return [reply] * len(keys.slots)
        with self._session.rewording_errors():
            replies = await self._router.ask(command, keys.slots, keys.encoded, Form.KEYS)
            self._check_replies(command, keys, replies)
        return replies

    def _check_replies(self, command: str, keys: Keys, replies: Sequence[object]) -> None:
        expected = _REPLY_TYPES[command]
        if expected.issuperset(map(type, replies)):  # no Python code per reply
            return
        _raise_errors(self._router, [command] * len(replies), keys.slots, replies)
        for slot, reply in zip(keys.slots, replies, strict=True):
            if type(reply) not in expected:
                raise odd_reply_error(self._router.owners[slot], f"{command} returned an unexpected type")

    async def ask_nested(
        self, names: Sequence[bytes], slots: Sequence[int], encoded: Sequence[bytes]
    ) -> list[Any]:
        """Return the replies to any encoded commands. `names` has each command's name, for error messages."""
        with self._session.rewording_errors():
            replies = await self._router.ask("read", slots, encoded, Form.NESTED)
            if any_rejected(replies):
                _raise_errors(self._router, [name.decode() for name in names], slots, replies)
        return replies

    async def run(self, keys: Sequence[bytes], commands: Sequence[Words]) -> list[Any]:
        """Send one command per key, and return the replies. An empty command is skipped, and gets None."""
        sent = [words for words in commands if words]
        slots = [slot_of_bytes(key) for key, words in zip(keys, commands, strict=True) if words]
        encoded = []
        for words in sent:
            as_bytes = [word if isinstance(word, bytes) else b"%d" % word for word in words]
            encoded.append(encode_command(*as_bytes))
        names = [cast("bytes", words[0]) for words in sent]
        replies = await self.ask_nested(names, slots, encoded)
        remaining_replies = iter(replies)  # only the commands that were sent have a reply
        return [next(remaining_replies) if words else None for words in commands]


def _raise_errors(router: Router, names: Sequence[str], slots: Sequence[int], replies: Sequence[Any]) -> None:
    """Raise NodeFailed for an error reply, unless it only means that a key has changed."""
    for name, slot, reply in zip(names, slots, replies, strict=True):
        if isinstance(reply, Rejected):
            error = Rejected(reply, user=reply.user, command=name)
            raise_errors(router.owners[slot], error, ignore=_KEY_HAS_CHANGED)


class Readers(NamedTuple):
    """A reader for each side."""

    source: Reader
    target: Reader

    async def ask_both(self, command: str, keys: Keys) -> tuple[list[Any], list[Any]]:
        """Return the source's replies, and the target's."""
        return await asyncio.gather(self.source.ask(command, keys), self.target.ask(command, keys))
