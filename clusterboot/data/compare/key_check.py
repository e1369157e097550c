"""Finds the differences among some keys. Each step costs more per key, and gets only the keys left over.

1. The TTLs, which also show the keys that one side lacks.
2. The dumps. Equal values may still have different dumps, because encodings and orders vary.
3. The elements of small values, with one command for each key.
4. The full checks of `differences`. Only they can find that two values differ.
"""

from __future__ import annotations

import asyncio

from clusterboot.base.slots import slots_of
from clusterboot.core.keys import differences
from clusterboot.core.keys.differences import MISSING, PIECE_BYTES, Check, Key
from clusterboot.core.keys.rdb_types import may_have_inner_ttls
from clusterboot.data.compare.listings import Listing, listing_for
from clusterboot.data.compare.sides import Keys, Readers
from clusterboot.wire.ask import now
from clusterboot.wire.raw import encode_command
from clusterboot.wire.replies import Rejected

# Two TTLs count as equal if they differ by at most this much, plus the time that it took to read them.
_TOLERANCE_MS = 1000

# Whether a key's fields or members may have TTLs on the source, and on the target.
_InnerTtls = tuple[bool, bool]
_ON_BOTH_SIDES = (True, True)


async def find_differences(readers: Readers, keys: Keys, sizes: list[int]) -> dict[bytes, str]:
    """Return the kind of difference for each key that differs. `sizes` has the keys' memory on the source."""
    start = now()
    source_ttls, target_ttls = await readers.ask_both("PTTL", keys)
    tolerance = _TOLERANCE_MS + int(1000 * (now() - start))
    differing = {}
    unsettled: dict[bytes, _InnerTtls] = {}
    not_dumped = set()
    for key, size, source_ttl, target_ttl in zip(keys.names, sizes, source_ttls, target_ttls, strict=True):
        difference = differences.NO_DIFFERENCE
        if source_ttl != target_ttl:
            difference = differences.ttl_difference(source_ttl, target_ttl, tolerance)
        if source_ttl == MISSING or target_ttl == MISSING:
            not_dumped.add(key)
            if not difference:
                continue
            holder, other = reversed(readers) if source_ttl == MISSING else readers
            # A key that exists on only one side may be a hash whose fields have all expired, so check it.
            if holder.supports_field_ttls and not other.is_empty:
                unsettled[key] = _ON_BOTH_SIDES
            else:
                differing[key] = difference
            continue
        if difference:
            differing[key] = difference  # if the values differ too, that replaces this entry below
        if size > PIECE_BYTES:  # check a big key by value, because its DUMP would block the server
            not_dumped.add(key)
            unsettled[key] = _ON_BOTH_SIDES
    unsettled |= await _compare_small_values(readers, keys.without(not_dumped))
    if not unsettled:
        return differing
    size_by_key = dict(zip(keys.names, sizes, strict=True))
    checks = {}
    source, target = readers
    for key, (on_source, on_target) in unsettled.items():
        facts = Key(
            name=key,
            size=size_by_key[key],
            tolerance=tolerance,
            field_ttls=(on_source and source.supports_field_ttls, on_target and target.supports_field_ttls),
            member_ttls=(
                on_source and source.supports_member_ttls,
                on_target and target.supports_member_ttls,
            ),
        )
        checks[key] = differences.check_value(facts)
    return differing | await _run_checks(readers, checks)


async def _compare_small_values(readers: Readers, keys: Keys) -> dict[bytes, _InnerTtls]:
    """Return the keys that neither their dumps nor their elements show to be equal."""
    source_dumps, target_dumps = await readers.ask_both("DUMP", keys)
    unsettled = {}
    listings = {}
    for index in differences.different_dumps(source_dumps, target_dumps):
        key = keys.names[index]
        source_dump = source_dumps[index]
        target_dump = target_dumps[index]
        if listing := listing_for(source_dump, target_dump):
            listings[key] = listing
        else:
            unsettled[key] = (
                may_have_inner_ttls(source_dump, readers.source.server_kind),
                may_have_inner_ttls(target_dump, readers.target.server_kind),
            )
    for key in await _compare_elements(readers, listings):
        unsettled[key] = (False, False)  # a value with such TTLs has no listing
    return unsettled


async def _compare_elements(readers: Readers, listings: dict[bytes, Listing]) -> list[bytes]:
    """Return the keys for which the two sides do not list the same elements."""
    if not listings:
        return []
    slots = slots_of(list(listings))
    names = [listing.command for listing in listings.values()]
    encoded = [encode_command(listing.command, key, *listing.options) for key, listing in listings.items()]
    source_replies, target_replies = await asyncio.gather(
        readers.source.ask_nested(names, slots, encoded), readers.target.ask_nested(names, slots, encoded)
    )
    rows = zip(listings.items(), source_replies, target_replies, strict=True)
    return [key for (key, listing), source, target in rows if not listing.is_same(source, target)]


async def _run_checks(readers: Readers, checks: dict[bytes, Check]) -> dict[bytes, str]:
    """Run all checks side by side, and return the differences.

    A check is a generator. It yields a pair of commands, one for each side, and receives the two replies.
    When it is done, it returns the difference, if there is one.
    """
    differing = {}
    commands = {key: next(check) for key, check in checks.items()}  # each key's next command for both sides
    while commands:
        keys = list(commands)
        source_commands = [words for words, _ in commands.values()]
        target_commands = [words for _, words in commands.values()]
        source_replies, target_replies = await asyncio.gather(
            readers.source.run(keys, source_commands), readers.target.run(keys, target_commands)
        )
        commands = {}
        for key, source_reply, target_reply in zip(keys, source_replies, target_replies, strict=True):
            if isinstance(source_reply, Rejected) or isinstance(target_reply, Rejected):
                differing[key] = differences.VALUE_DIFFERS
                continue
            try:
                commands[key] = checks[key].send((source_reply, target_reply))
            except StopIteration as done:
                difference = done.value
                if difference:
                    differing[key] = difference
    return differing
