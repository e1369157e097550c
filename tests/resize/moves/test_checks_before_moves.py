"""The checks before slots move: hidden keys, which nodes may leave, other runs that move slots, leftovers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, repeat
from typing import Any
from unittest.mock import AsyncMock

import pytest

from clusterboot import topology
from clusterboot.base.deadline import Deadline
from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots, split_by_weight
from clusterboot.core.control.replica_wait import wait_for_replicas
from clusterboot.core.keys.node_keys import add_missing_keys, count_with_hidden_keys
from clusterboot.core.keys.unserved_keys import count_unserved_keys, primaries_in_doubt
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.look import Look
from clusterboot.core.plan.open_slots import Leftover
from clusterboot.core.safety.leaving import Leaver
from clusterboot.errors import NodeFailed, Refused, UsageError
from clusterboot.resize.moves import half_moved_slots as module
from clusterboot.resize.moves.half_moved_slots import drop_leftover
from clusterboot.resize.moves.move import Mover
from clusterboot.resize.rebalance import retire
from clusterboot.resize.redirects import wait_until_unused
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.models import virtual_clock
from tests.models.fake_node import Fake, bulk
from tests.models.world import Server, World
from tests.resize.moves.copying_model import Model
from tests.wire.echo import at, use

_NODES = (
    f"{1:040x} 192.0.2.1:6379@16379 myself,master - 0 0 1 connected 0-9 [12-<-{2:040x}]\n"
    f"{2:040x} 192.0.2.2:6379@16379 master - 0 0 2 connected 10-16383"
)


class Node:
    """A node with `keys` by slot. It shows only the keys in slots that it serves or imports."""

    def __init__(self, keys: dict[int, int], *, state: str = "", forbids: bool = False) -> None:
        self.keys, self.state, self.forbids = keys, state, forbids
        self.shown = {*range(10), 12}
        self.marked: list[tuple[Command, Command]] = []  # first and last command of packets that set marks

    def view(self, version: str = "8.6.2") -> View:
        info = {"role": "master", "redis_version": version}
        return View("a", "192.0.2.1", parse_nodes(_NODES), info, databases={0: sum(self.keys.values())})

    async def ask_raw(self, name, *commands, **options):
        return await self.ask(name, *commands, **options)

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        if any(command[1:2] == ("SETSLOT",) for command in commands):
            self.marked.append((commands[0], commands[-1]))
        replies = [self._do(command) for command in commands if command not in (("MULTI",), ("EXEC",))]
        if commands[0] != ("MULTI",):
            return replies
        if self.forbids:
            return [Rejected("NOPERM no MULTI"), *replies, Rejected("ERR EXEC without MULTI")]
        return ["OK", *("QUEUED" for _ in replies), replies]

    def _do(self, command: Command) -> Reply:
        match command:
            case ("CLUSTER", "SETSLOT", slot, how, *_):
                assert int(slot) not in range(10), "it serves the slot"
                (self.shown.add if how == "IMPORTING" else self.shown.remove)(int(slot))
                return "OK"
            case ("CLUSTER", "COUNTKEYSINSLOT", slot):
                return self.keys.get(int(slot), 0) if int(slot) in self.shown else 0
            case ("INFO", "keyspace"):
                return f"db0:keys={sum(self.keys.values())},expires=0\r\n"
        return f"cluster_state:ok\r\n{self.state}"


@pytest.mark.parametrize(("version", "counts"), [("8.6.2", {5: 1, 12: 2, 500: 3}), ("8.2.3", {5: 1, 12: 2})])
def test_hidden_keys_are_counted_with_marks_inside_a_transaction(
    version: str, counts: dict[int, int]
) -> None:
    node = Node({5: 1, 12: 2, 500: 3})
    assert asyncio.run(count_with_hidden_keys(node, node.view(version), Slots(((0, 999),)))) == counts
    assert node.shown == {*range(10), 12}
    assert {*node.marked} == ({(("MULTI",), ("EXEC",))} if version == "8.6.2" else set())


@pytest.mark.parametrize(
    ("keys", "state", "forbids", "unserved_keys"),
    [
        ({5: 1, 12: 2}, "", False, {}),
        ({5: 1, 12: 2, 500: 3}, "", False, {"a": 3}),
        ({5: 1, 12: 2, 500: 3}, "", True, {"a": 3}),
        ({5: 1, 500: 3}, "cluster_slot_migration_active_tasks:1", False, {}),
        ({5: 1, 500: 3}, "cluster_slot_migration_active_trim_running:1", False, {}),
    ],
    ids=["none", "some", "without MULTI", "an atomic move brings them", "they are being deleted"],
)
def test_counting_the_keys_that_no_client_finds_sets_no_marks(
    keys: dict[int, int], state: str, forbids: bool, unserved_keys: dict[str, int]
) -> None:
    node = Node(keys, state=state, forbids=forbids)
    assert asyncio.run(count_unserved_keys(node, [node.view()])) == unserved_keys
    assert not node.marked


@pytest.mark.parametrize(
    ("stats", "in_doubt"),
    [
        ([[5, ["key-count", 1]], [6, ["cpu-usec", 9, "key-count", 3]]], False),
        ([[5, ["key-count", 1]], [6, ["cpu-usec", 3, "key-count", 0]]], True),
        ([[5, ["unknown", 4]]], True),
        (Rejected("NOPERM"), True),
    ],
)
def test_a_primary_is_cleared_only_if_its_own_slots_have_all_its_keys(stats: Reply, in_doubt: bool) -> None:
    node = Node({5: 1, 6: 3})
    usual = node._do
    node._do = lambda command: stats if "SLOT-STATS" in command else usual(command)
    assert bool(asyncio.run(primaries_in_doubt(node, [node.view()]))) == in_doubt


def test_a_node_that_refuses_to_count_its_keys_is_an_error() -> None:
    node = Node({5: 1, 500: 3})
    node._do = lambda command: Rejected("NOPERM")
    with pytest.raises(NodeFailed):
        asyncio.run(count_unserved_keys(node, [node.view()]))


def test_a_replica_that_is_catching_up_counts_as_progress() -> None:
    class Slow(Model):
        async def ask(self, name: str, *commands: Command, **options: Any) -> list[Reply]:
            await asyncio.sleep(1)
            return await super().ask(name, *commands)

    async def wait() -> float:
        model = Slow([7])
        model.nodes["n0"].offset = 1000
        async with Deadline(2.5, bounded=False).enforced():
            return await wait_for_replicas(model, model.views()["n0"], model.views())

    assert virtual_clock.run(wait()) > 2.5


def followed(world: World) -> None:
    world.add(Server("d", port=7006, primary="x"))
    world.join(*world.servers)


def of_another_cluster(world: World) -> None:
    for name in "abc":
        world[name].knows -= {"x", "y"}
        world["x"].knows.discard(name)


def reset(world: World) -> None:
    """A killed run has done the reset, and other keys have arrived since."""
    world["x"].knows, world["x"].keys = set(), 3


@pytest.mark.parametrize(
    ("change", "codes"),
    [
        (lambda world: None, []),
        (lambda world: setattr(world["x"], "slots", world["c"].slots), ["still-has-slots"]),
        (lambda world: setattr(world["x"], "keys", 3), ["has-keys"]),
        (lambda world: setattr(world["y"], "keys", 3), []),
        (followed, ["still-followed"]),
        (of_another_cluster, ["not-a-member"]),
        (reset, []),
    ],
    ids=["drained", "slots", "keys", "keys of a replica", "followed", "a stranger", "reset"],
)
def test_a_member_with_slots_keys_or_replicas_cannot_leave(
    change: Callable[[World], None], codes: list[str]
) -> None:
    """The members a, b and c stay, while x and its replica y are retiring."""
    world = World()
    for index, (name, part) in enumerate(
        zip("abcx", [*split_by_weight(ALL_SLOTS, [1.0] * 3), NO_SLOTS], strict=True), 1
    ):
        world.add(Server(name, port=7000 + index, slots=part))
    world.add(Server("y", port=7005, primary="x"))
    world.join(*world.servers)
    leaving = [Leaver(name, world[name].id, topology.Node(name, "", 0), alive=True) for name in "xy"]
    change(world)
    problems = retire._removal_refusals(
        [name for name in world.servers if name not in "xy"], leaving, world.views()
    )
    assert [problem.code for problem in problems if problem.node == "x"] == codes
    assert {problem.node for problem in problems} <= {"x", "y"}


def client(idle: int, command: str = "get") -> str:
    return f"id=9 addr=10.0.0.9:50000 name=production/orders-api age=7 idle={idle} db=0 cmd={command}\n"


@pytest.mark.parametrize(
    ("clients", "active"),
    [
        (client(5, "info") + client(0, "client|list"), False),
        (client(5) + client(0, "client|list"), True),
        (client(0) * 100_000, True),
    ],
    ids=["monitoring", "idle", "too many to read"],
)
def test_a_node_does_not_leave_while_clients_use_it(clients: str, active: bool) -> None:
    with Fake({("CLIENT", "LIST"): bulk(clients)}) as fake:
        assert (
            use(lambda fleet: wait_until_unused(fleet, ["a"], quiet_seconds=0, max_seconds=1), at(fake.port))
            == active
        )


_A, _B = f"{1:040x}", f"{2:040x}"


def looked(slot: int) -> Views:
    """Return a look at a primary with this slot open."""
    lines = [
        f"{_A} 192.0.2.1:7001@17001 myself,master - 0 0 1 connected 0-99 [{slot}->-{_B}]",
        f"{_B} 192.0.2.1:7002@17002 master - 0 0 2 connected",
    ]
    return Views({"a": View("a", "192.0.2.1", parse_nodes("\n".join(lines)), {"role": "master"})})


@pytest.mark.parametrize(
    ("slot", "calls", "busy"),
    [(8, 1, True), (7, 2, True), (7, 1, False)],
    ids=["marks change", "MIGRATE runs", "all stands still"],
)
def test_a_run_is_refused_while_another_tool_moves_slots(
    slot: int, calls: int, busy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def later(name: str, replies: Iterator[object]) -> None:
        async def reply(*args: object) -> object:
            return next(replies)

        monkeypatch.setattr(module, name, reply)

    later("look_at", chain([Look(looked(7), {})], repeat(Look(looked(slot), {}))))
    later("_migrate_calls", chain([{"a": "calls=1"}], repeat({"a": f"calls={calls}"})))
    watching = module._watch_for_moves(None, ("a",))
    if not busy:
        assert virtual_clock.run(watching)["a"].me.has_open_slots
        return
    with pytest.raises(Refused) as refused:
        virtual_clock.run(watching)
    assert refused.value.problems[0].code == "slots-moving"


class Cluster(Model):
    """`n0` serves slot 7. `n1` has keys in it, and replicated the primary `replid` until offset 499."""

    def __init__(self, owners: dict[str, str], left: dict[str, str], *, replid: str, written: int) -> None:
        super().__init__([7], [8])
        self.nodes["n0"].keys[7], self.nodes["n1"].keys[7] = owners, left
        self.replication = {
            "n0": "master_replid:a\r\nmaster_repl_offset:900\r\n",
            "n1": f"master_replid:b\r\nmaster_replid2:{replid}\r\nmaster_repl_offset:{499 + written}\r\n"
            "second_repl_offset:500\r\n",
        }

    def _answer(self, name: str, command: Command) -> Reply:
        node = self.nodes[name]
        match command:
            case ("INFO", "replication"):
                return self.replication[name]
            case ("DEL", key):
                assert 7 in node.importing, "it answers MOVED"
                node.keys[7].pop(str(key), None)
                return 1
            case ("RESTORE-ASKING", key, _, value):
                if key in node.keys[7]:
                    return Rejected("BUSYKEY Target key name already exists.")
                node.keys[7][str(key)] = str(value)
                return "OK"
        return super()._answer(name, command)

    def drop(self, *, full: bool = False, joins: bool = False) -> list[str]:
        """Delete the leftovers on `n1`, which may be joining. Returns the keys in the file."""
        views = self.views()
        marks = tuple(self.nodes["n1"].importing.items())
        own_line = tuple(peer._replace(importing=marks * peer.myself) for peer in views["n1"].peers)
        views["n1"] = replace(views["n1"], peers=own_line)
        kept: list[str] = []

        def keep(value: Mapping[str, object]) -> str:
            if full:
                raise UsageError.of("state-folder", "the disk is full.")
            assert str(value["key"]) in self.nodes["n1"].keys[7], "it is deleted before it is kept"
            kept.append(str(value["key"]))
            return "/kept/1"

        left = Leftover("n1", ("n0",), Slots(((7, 7),)))
        self.listed: list[object] = []

        def record_added(node_id: str, keys: Sequence[Mapping[str, object]]) -> None:
            assert not any(line["key"] in self.nodes["n0"].keys[7] for line in keys), "added before listed"
            self.listed += [line["key"] for line in keys]

        mover = Mover(self, lambda event: None, keep, record_added)
        mover.merge.nodes = frozenset(["n1"] if joins else [])
        stuck = asyncio.run(drop_leftover(self, views, left, mover))
        assert self.marks == 0
        assert ["the disk is full" in problem.message for problem in stuck.values()] == [True] * full
        return kept


@pytest.mark.parametrize(
    ("left", "replid", "written", "imports", "kept"),
    [
        ({"a": "1"}, "other", 0, False, []),
        ({"a": "old"}, "other", 0, False, ["a"]),
        ({"c": "3"}, "other", 0, False, ["c"]),
        ({"a": "old", "deleted": "3"}, "a", 0, False, []),
        ({"a": "newer"}, "a", 30, False, ["a"]),
        ({"a": "newer"}, "a", 0, True, ["a"]),
    ],
    ids=["a copy", "another value", "the only copy", "got as a replica", "written since", "imported"],
)
def test_leftover_values_that_may_be_the_newest_or_only_copy_are_saved(
    left: dict[str, str], replid: str, written: int, imports: bool, kept: list[str]
) -> None:
    cluster = Cluster({"a": "1", "b": "2"}, dict(left), replid=replid, written=written)
    if kept and not imports:
        assert cluster.drop(full=True) == []
        assert cluster.nodes["n1"].keys[7] == left
    if imports:
        cluster.nodes["n1"].importing[7] = cluster.nodes["n0"].id
    assert cluster.drop() == kept
    assert cluster.nodes["n1"].keys[7] == {}
    assert cluster.nodes["n0"].keys[7] == {"a": "1", "b": "2"}


def test_keys_that_only_a_joining_node_has_are_served_afterwards() -> None:
    """On a member, the key may have been deleted where clients saw it."""
    served_too, only_saved = ({"a": "1", "c": "3"}, ["a"]), ({"a": "1"}, ["a", "c"])
    # A node without an epoch joined in a run that was killed.
    for joins, epoch, (served, kept) in (
        (True, 2, served_too),
        (False, 0, served_too),
        (False, 2, only_saved),
    ):
        cluster = Cluster({"a": "1"}, {"a": "old", "c": "3"}, replid="other", written=0)
        cluster.nodes["n1"].epoch = epoch
        assert cluster.drop(joins=joins) == kept
        assert cluster.nodes["n0"].keys[7] == served
        assert cluster.listed == [*served][1:]
        assert cluster.nodes["n1"].keys[7] == {}


@pytest.mark.parametrize(("pttl", "restored"), [(-1, "0"), (0, "1"), (1, "1"), (5000, "5000")])
async def test_a_merged_key_expires_even_in_its_last_millisecond(pttl: int, restored: str) -> None:
    owner = AsyncMock()
    owner.ask.return_value = ["OK"]
    await add_missing_keys(owner, "a", 0, ["k"], [pttl, "dump"])
    assert owner.ask.call_args.args == ("a", ("RESTORE-ASKING", "k", restored, "dump"))


async def test_an_index_key_does_not_hide_the_other_leftover_keys() -> None:
    kinds = {"index": "ft_index0"} | {f"k{number}": "string" for number in range(250)}

    def reply(*command: str) -> Reply:
        match command:
            case ("CLUSTER", "GETKEYSINSLOT", _, count):
                return list(kinds)[: int(count)]
            case ("TYPE", key):
                return kinds[key]
            case ("DEL", key):
                del kinds[key]
                return 1
        return "OK"

    node = AsyncMock()
    node.ask.side_effect = lambda name, *commands, **options: [reply(*command) for command in commands]
    node.ask_raw = node.ask
    await module._drop_keys(node, View("a", "", (), {}), [], 0, Slots.of([(5, 5)]), rescuer=None)
    assert list(kinds) == ["index"]


def test_keys_are_not_restored_if_the_node_refuses_their_database() -> None:
    """In that case the node has them in database 0, so they must not be deleted elsewhere."""

    class Owner:
        async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
            refused = Rejected("ERR DB index is out of range", command="SELECT")
            return [refused if command == ("SELECT", "7") else "OK" for command in commands]

    owner: Any = Owner()
    assert asyncio.run(add_missing_keys(owner, "a", 0, ["k"], [-1, "dump"])) == {"k"}
    with pytest.raises(NodeFailed):
        asyncio.run(add_missing_keys(owner, "a", 7, ["k"], [-1, "dump"]))
