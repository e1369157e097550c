"""Primaries and replicas to which slots are copied: a model that fails as soon as a key could be lost.

Every command of a move by copy is checked on arrival. Anything forbidden raises an AssertionError.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.wire.ask import Pacing
from clusterboot.wire.replies import Command, Rejected, Reply, with_command

_OTHERS: Mapping[str, Reply] = {
    **dict.fromkeys(("ASKING", "PING", "WATCH", "MULTI", "DEL"), "OK"),
    **dict.fromkeys(("PTTL", "MEMORY"), -1),
    "INFO": "db0:keys=1,expires=0\r\n",
    "CONFIG": [],
    "EXEC": [1],
}


@dataclass
class Node:
    """One primary with one replica; `keys` by slot and key, `offset` counts what it has written."""

    name: str
    id: str
    slots: set[int]
    keys: dict[int, dict[str, str]] = field(default_factory=lambda: defaultdict(dict))
    importing: dict[int, str] = field(default_factory=dict)
    migrating: dict[int, str] = field(default_factory=dict)
    epoch: int = 1
    offset: int = 0
    replicated: int = 0
    promoted_at: int = -1  # the offset after which the writes are its own
    # Keys that clients create in a slot while it is open, after all other keys were sent.
    late: dict[int, dict[str, str]] = field(default_factory=dict)

    @property
    def replica(self) -> str:
        return f"{self.name}-replica"


class Model:
    """Nodes by name, as an Asker; the slots of each are `owned`."""

    def __init__(self, *owned: Iterable[int]) -> None:
        self.peer_cache: dict[tuple[str, ...], Any] = {}
        self.distance = 0.0
        nodes = [
            Node(f"n{place}", f"{place + 1:040x}", set(slots), epoch=place + 1)
            for place, slots in enumerate(owned)
        ]
        self.nodes = {node.name: node for node in nodes}
        self.by_id = {node.id: node for node in nodes}
        self.sent: set[tuple[str, str]] = set()  # by source: keys of a MIGRATE without an answer
        self.silent: set[str] = set()  # keys whose next MIGRATE gets no answer
        self.slow: set[str] = set()  # the same, before the target has looked at them
        self.forbids_bumps = False
        self.opened: list[tuple[str, str, int]] = []
        self.asked = 0
        self.on_ask: Callable[[int], object] = lambda asked: None

    def ip(self, name: str) -> str:
        return "192.0.2.1"

    def views(self) -> Views:
        info = {"master_link_status": "up"}
        names = [name for node in self.nodes.values() for name in (node.name, node.replica)]
        return Views({name: View(name, "192.0.2.1", parse_nodes(self._listed(name)), info) for name in names})

    @property
    def marks(self) -> int:
        return sum(len(node.importing) + len(node.migrating) for node in self.nodes.values())

    def data(self) -> dict[str, str]:
        """Return all keys. Each must be in exactly one place, on the owner of its slot."""
        present: dict[str, str] = {}
        for node in self.nodes.values():
            for slot, keys in node.keys.items():
                assert not keys or slot in node.slots
                assert not keys.keys() & present.keys()
                present |= keys
        return present

    def _listed(self, asked: str) -> str:
        lines = []
        for place, node in enumerate(self.nodes.values()):
            slots = str(Slots.of((slot, slot) for slot in node.slots)).split(",")
            marks = [f"[{slot}->-{to}]" for slot, to in node.migrating.items() if node.name == asked]
            role, epoch = "myself,master" if node.name == asked else "master", node.epoch
            serves = " ".join(filter(None, [*slots, *marks]))
            lines.append(f"{node.id} 192.0.2.1:{7000 + place}@17000 {role} - 0 0 {epoch} connected {serves}")
            role = "myself,slave" if node.replica == asked else "slave"
            lines.append(f"{place + 100:040x} 192.0.2.1:8000@18000 {role} {node.id} 0 0 1 connected")
        return "\n".join(map(str.rstrip, lines))

    async def ask_raw(self, name, *commands, **options):
        return await self.ask(name, *commands, **options)

    async def ask(
        self, name: str, *commands: Command, timeout: float = 5.0, pacing: Pacing | None = None
    ) -> list[Reply]:
        self.asked += 1
        self.on_ask(self.asked)
        await asyncio.sleep(0)
        replies: list[Reply] = []
        for place, command in enumerate(commands):
            # No packet is sent after an error reply has arrived.
            size, depth, _ = pacing or Pacing(len(commands))
            known = replies[: max(0, place // size - depth + 1) * size]
            if any(isinstance(reply, Rejected) for reply in known):
                break
            replies.append(with_command(command, self._answer(name, command)))
        await asyncio.sleep(0)
        return replies

    def _answer(self, name: str, command: Command) -> Reply:
        words = tuple(str(word) for word in command)
        if name.endswith("-replica"):
            return self._of_replica(self.nodes[name.removesuffix("-replica")], words)
        node = self.nodes[name]
        match words:
            case ("CLUSTER", *what):
                return self._answer_cluster(node, what)
            case ("INFO", "replication"):
                promoted = f"second_repl_offset:{node.promoted_at}\r\n"
                return f"role:master\r\nmaster_repl_offset:{node.offset}\r\n{promoted}"
            case ("MIGRATE", _, port, *rest):
                return self._migrate(node, list(self.nodes.values())[int(port) - 7000], rest)
            case ("DEL", key):
                for held in node.keys.values():
                    held.pop(key, None)
            case ("TYPE" | "STRLEN" | "GETRANGE" | "DUMP" | "EXISTS" as kind, key, *_):
                value = next((held[key] for held in node.keys.values() if key in held), None)
                kinds = {
                    "TYPE": "string" if value else "none",
                    "STRLEN": len(value or ""),
                    "EXISTS": bool(value),
                }
                return kinds.get(kind, value)
        return _OTHERS[words[0]]

    def _answer_cluster(self, node: Node, words: Sequence[str]) -> Reply:
        match words:
            case ("SETSLOT", slot, "STABLE"):
                node.importing.pop(int(slot), None)
                node.migrating.pop(int(slot), None)
                return "OK"
            case ("SETSLOT", slot, how, other):
                return self._set(node, int(slot), how, self.by_id[other])
            case ("BUMPEPOCH",):
                if self.forbids_bumps:
                    return Rejected("NOPERM this user has no permissions to run 'cluster|bumpepoch'")
                self._bump(node)
                return f"BUMPED {node.epoch}"
            case ("GETKEYSINSLOT", slot, most):
                if int(slot) in node.migrating and not node.keys[int(slot)]:
                    node.keys[int(slot)] |= node.late.pop(int(slot), {})
                return list(node.keys[int(slot)])[: int(most)]
            case ("COUNTKEYSINSLOT", slot):
                return len(node.keys[int(slot)])
            case ("INFO",):
                highest = max(other.epoch for other in self.nodes.values())
                return f"cluster_current_epoch:{highest}\r\ncluster_my_epoch:{node.epoch}\r\n"
            case ("NODES",):
                return self._listed(node.name)
        raise AssertionError(words)

    def _of_replica(self, primary: Node, words: Sequence[str]) -> Reply:
        if words[0] == "CLUSTER":
            return self._listed(primary.replica)
        # The replica catches up over several looks.
        primary.replicated = min(primary.offset, primary.replicated + 1 + primary.offset // 4)
        return f"role:slave\r\nmaster_link_status:up\r\nslave_repl_offset:{primary.replicated}\r\n"

    def _bump(self, node: Node) -> None:
        highest = max(other.epoch for other in self.nodes.values())
        node.epoch = highest + (node.epoch != highest)

    def _set(self, node: Node, slot: int, how: str, other: Node) -> Reply:
        if how == "IMPORTING":
            node.importing[slot] = other.id
        elif how == "MIGRATING":
            if slot not in node.slots:
                return Rejected(f"ERR I'm not the owner of hash slot {slot}")
            if node.migrating.get(slot) != other.id:  # otherwise the same window continues
                self._check_opening(node, slot, other)
                node.migrating[slot] = other.id
        elif node is other:
            self._take(node, slot)
        else:
            giving = [
                source for source in self.nodes.values() if slot in source.slots & source.migrating.keys()
            ]
            assert not giving, "NODE on another one before the target"
            node.migrating.pop(slot, None)
        return "OK"

    def _check_opening(self, node: Node, slot: int, other: Node) -> None:
        assert other.importing.get(slot) == node.id, (
            "the source sends clients to a target that sends them back"
        )
        for source, target, at in self.opened:
            assert (source, target) != (node.name, other.name) or other.replicated >= at, (
                "the next window before replicas have the last one"
            )
        # Only then would they be promoted if the target died.
        for _, target, at in self.opened[:1] if other.slots else []:
            assert target != other.name or other.replicated >= at, "the first window is not alone"
        if not other.slots:
            open_targets = [target for source in self.nodes.values() for target in source.migrating.values()]
            assert other.id not in open_targets, "the first window is not alone"
        both = node.importing or other.migrating
        assert not both, "it takes slots meanwhile: its new epoch would count for those it gives away"

    def _take(self, node: Node, slot: int) -> None:
        owner = next(owner for owner in self.nodes.values() if slot in owner.slots)
        if slot in node.importing:
            self._bump(node)
        assert owner is node or node.epoch > owner.epoch, "the source takes the slot back"
        if owner is not node:
            assert not owner.keys[slot], f"the keys of slot {slot} are lost: the source has some"
            owner.slots.discard(slot)
            self.opened.append((owner.name, node.name, node.offset))
        node.slots.add(slot)
        node.importing.pop(slot, None)

    def _migrate(self, source: Node, target: Node, rest: Sequence[str]) -> Reply:
        keys = rest[rest.index("KEYS") + 1 :]
        slot = next((slot for slot, held in source.keys.items() if held.keys() & {*keys}), None)
        if slot is None:
            return "NOKEY"
        assert source.migrating.get(slot) == target.id, "keys of a slot that is not open"
        at_source, at_target = source.keys[slot], target.keys[slot]
        if late := self.slow & {*keys}:
            self.slow -= late
            return Rejected("IOERR error or timeout reading to target instance")
        # Only the keys that the target rejects stay.
        busy = at_target.keys() & {*keys} if "REPLACE" not in rest else set()
        for key in [key for key in keys if key in at_source and key not in busy]:
            sent_before = (source.name, key) in self.sent
            assert sent_before or at_target.get(key, at_source[key]) == at_source[key], (
                f"{key} is overwritten"
            )
            at_target[key] = at_source[key]
            target.offset += 1
            if key in self.silent:
                self.silent.discard(key)
                self.sent.add((source.name, key))
                return Rejected("IOERR error or timeout reading to target instance")
            del at_source[key]
        return Rejected("ERR Target instance replied with error: BUSYKEY Target key name") if busy else "OK"
