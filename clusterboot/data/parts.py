"""Splits keys into parts that each fit in one request. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence


def parts_by_size(sizes: Sequence[int], limit: int) -> Iterator[slice]:
    """Split a list into parts whose `sizes` add up to at most `limit`. A bigger item is a part of its own."""
    if sizes and sum(sizes) <= limit:  # the usual case, which needs no loop
        yield slice(0, len(sizes))
        return
    start = 0
    total = 0
    for index, size in enumerate(sizes):
        if total + size > limit and index > start:
            yield slice(start, index)
            start = index
            total = 0
        total += size
    if sizes:
        yield slice(start, len(sizes))
