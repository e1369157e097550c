"""Which node serves which slots, read over plain sockets: owners, open slots, running jobs, shares."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from tests.harness.resp import Connection, Error, call, pairs

SLOTS = 16384
# The final states of a Valkey slot migration job.
_FINAL = {"success", "failed", "cancelled"}


@dataclass(frozen=True)
class Shard:
    """A primary: its address, its ID, its slots, and its replicas' addresses."""

    address: str
    id: str
    slots: frozenset[int]
    replicas: tuple[str, ...]


def shards(address: str) -> list[Shard]:
    """Return all primaries as one node sees them, including those without slots unless they are dead."""
    lines = [line.split() for line in _ask(address, "CLUSTER", "NODES").splitlines()]
    primaries = []
    for fields in lines:
        if "master" in fields[2] and (len(fields) > 8 or "fail" not in fields[2].split(",")):
            replicas = tuple(_address(other[1]) for other in lines if other[3] == fields[0])
            slots = frozenset(_slots(part for part in fields[8:] if not part.startswith("[")))
            primaries.append(Shard(_address(fields[1]), fields[0], slots, replicas))
    return primaries


def hidden_keys(addresses: Iterable[str]) -> list[str]:
    """Return the nodes with keys in slots that they do not serve, as reported by Redis 8.2 and later.

    Since 8.4 SCAN, DBSIZE and GETKEYSINSLOT leave such keys out.
    """
    problems = []
    for address in addresses:
        with Connection(address) as connection:
            connection.call("MULTI")
            connection.call("INFO", "keyspace")
            connection.call("CLUSTER", "SLOT-STATS", "SLOTSRANGE", 0, SLOTS - 1)
            replies = connection.call("EXEC")
        if isinstance(replies, Error) or isinstance(replies[1], Error):
            continue
        keyspace, slots = replies
        keys = sum(
            int(line.partition("keys=")[2].partition(",")[0]) for line in keyspace.split() if "keys=" in line
        )
        if hidden := keys - sum(stats[1] for _, stats in slots):
            problems.append(f"{address} has {hidden} keys of slots that it does not serve")
    return problems


def owners(address: str) -> dict[int, str]:
    """Return the address of the primary of each slot, as one node sees it."""
    return {slot: shard.address for shard in shards(address) for slot in shard.slots}


def counts(address: str) -> dict[str, int]:
    """Return how many slots each primary serves, by address."""
    return {shard.address: len(shard.slots) for shard in shards(address)}


def open_slots(addresses: Iterable[str]) -> list[str]:
    """Return every open slot and every running job, with the node that reports it."""
    marks = []
    for address in addresses:
        for line in _ask(address, "CLUSTER", "NODES").splitlines():
            if "myself" in line.split()[2]:
                marks += [f"{address} {part}" for part in line.split()[8:] if part.startswith("[")]
        jobs = call(address, "CLUSTER", "GETSLOTMIGRATIONS")
        if isinstance(jobs, list):
            jobs = [job for job in map(pairs, jobs) if job["state"] not in _FINAL]
            marks += [f"{address} job {job['name']}" for job in jobs]
    return marks


def off_shares(address: str, weights: Mapping[str, float]) -> list[str]:
    """Return the primaries that are more than 2 % off the share of their weight (0: no slots)."""
    slots, whole = counts(address), sum(weights.values())
    problems = []
    for primary in sorted({*slots, *weights}):
        share, count = SLOTS * weights.get(primary, 0) / whole, slots.get(primary, 0)
        if abs(count - share) > max(1.0, share * 0.02):
            problems.append(f"{primary} serves {count} slots, its share is {share:.0f}")
    return problems


def views(addresses: Sequence[str]) -> dict[str, list[str]]:
    """Return each node's view of all nodes: ID, address, role, primary, slots and open slots.

    Times, epochs and `nofailover` are left out, because gossip spreads changes to them with a delay.
    """
    views_by_node = {}
    for address in addresses:
        lines = [line.split() for line in _ask(address, "CLUSTER", "NODES").splitlines()]
        for fields in lines:
            fields[2] = ",".join(flag for flag in fields[2].split(",") if flag != "nofailover")
        views_by_node[address] = sorted(" ".join([*fields[:4], *fields[8:]]) for fields in lines)
    return views_by_node


def _ask(address: str, *command: str) -> str:
    reply = call(address, *command)
    assert not isinstance(reply, Error), f"{address} answers {command} with {reply}"
    return str(reply)


def _address(text: str) -> str:
    return text.partition("@")[0]


def _slots(parts: Iterable[str]) -> Iterable[int]:
    for part in parts:
        low, _, high = part.partition("-")
        yield from range(int(low), int(high or low) + 1)
