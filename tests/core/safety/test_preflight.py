"""What forbids a run, and its warnings: facts in, exact problems out (tests/harness/cases/preflight.txt)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.goal.examine import mid_run_problems
from clusterboot.core.nodes.clones import same_id_refusal
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.placement import Place, Placement
from clusterboot.core.plan.steps import Failover, Restart, plan_steps
from clusterboot.core.safety.held_syncs import OLD_KEYS_CAUTION, hold_warnings
from clusterboot.core.safety.preflight import (
    database_refusals,
    databases_needed,
    describe_databases,
    missing_databases,
    node_refusals,
    node_warnings,
    replication_refusals,
    stale_slot_warnings,
)
from clusterboot.errors import Exit, Kind, not_ready, refusal
from clusterboot.resize.roll.refusals import restart_refusals
from clusterboot.topology import Topology
from clusterboot.topology.model import RetireEntry
from tests.harness.problem_cases import codes_of, sections, shown
from tests.models.world import Server, World, build, fresh, node, sketch, slots, stranger, topology

THREE = topology("a", "b", "c")
EIGHT = topology(*"abcdefgh")
VERSIONS = ("versions-cannot-replicate", "failover-not-followed")


def tell(world: World, names: str, **line: Any) -> None:
    """Let each of `names` list one more node."""
    for name in names:
        world[name].lines = (*world[name].lines, stranger(len(world[name].lines) + 1, **line))


FAILED, NO_ADDRESS = {"flags": ("master", "fail")}, {"flags": ("master", "noaddr"), "ip": ""}
SAME_PLACE = {"ip": "10.0.0.1", "port": 7003}  # as c
# By case name: the topology, which nodes list which others, and which of our nodes know each other.
LISTED: dict[str, tuple[Topology, list[tuple[str, dict[str, Any]]], str]] = {
    "fresh nodes": (THREE, [], ""),
    "a handshake is no stranger": (THREE, [("ab", {"flags": ("handshake",)})], ""),
    "a stranger": (THREE, [("ac", {})], ""),
    "a node of another cluster among fresh ones": (THREE, [("c", {})], ""),
    "many strangers known to many and one known to one": (
        EIGHT,
        [*(("abcdefgh", {"port": port}) for port in range(6379, 6386)), ("b", {"ip": "2001:db8::1"})],
        "",
    ),
    "a stranger that one node finds failed and another does not": (THREE, [("a", FAILED), ("b", {})], ""),
    "a failed stranger with slots is no ghost": (THREE, [("ab", FAILED | {"slots": slots("0-5460")})], ""),
    "a suspected stranger is no ghost": (THREE, [("b", {"flags": ("master", "fail?")})], ""),
    "a ghost without address is forgotten by all who list it": (EIGHT, [("abcdefgh", NO_ADDRESS)], ""),
    "a failed node without slots is a ghost": (THREE, [("abc", {"flags": ("slave", "fail")})], ""),
    "a ghost whose address another node has now": (THREE, [("ab", FAILED | SAME_PLACE)], ""),
    "a node that has just come back empty": (
        THREE,
        [("ab", SAME_PLACE | {"connected": False, "slots": slots("0-5460")})],
        "ab",
    ),
    "a living node of another network with the address of one of us": (THREE, [("ab", SAME_PLACE)], ""),
    "a ghost without address beside one node that knows no other": (THREE, [("ab", NO_ADDRESS)], "ab"),
}


@pytest.mark.parametrize("name", LISTED)
def test_ids_outside_the_topology_are_refused(name: str) -> None:
    top, lines, joined = LISTED[name]
    world = build(top, "", joined)
    for names, line in lines:
        tell(world, names, **line)
    assert shown(node_refusals(top, world.views())) == sections("preflight.txt")[name]
    adopt_cluster(top, world.views())  # whatever is wrong, status still wants a target


def test_a_loopback_address_is_on_the_host_of_the_node_that_lists_it() -> None:
    world = fresh(THREE)
    world["c"].ip = "127.0.0.1"
    tell(world, "ab", ip="127.0.0.1", port=7003, connected=False)
    expected = sections("preflight.txt")["a loopback address is one of the tellers own host"]
    assert shown(node_refusals(THREE, world.views())) == expected


def test_a_ghost_that_may_have_keys_of_a_half_moved_slot_is_not_to_be_forgotten() -> None:
    world = fresh(THREE)
    tell(world, "ab", **FAILED)
    views = world.views()
    me = views["a"].me._replace(migrating=((7, world["a"].lines[0].id),))
    views["a"] = replace(views["a"], peers=(me, *views["a"].peers[1:]))
    (problem,) = node_refusals(THREE, views)
    assert problem.code == "ghost"
    assert "retire: [" in (problem.hint or "")
    assert not any("FORGET" in command for command in problem.commands)
    assert str(problem.server_steps).startswith("if you have a backup of its data")


def test_a_ghost_with_a_replica_among_us() -> None:
    world = fresh(THREE)
    tell(world, "bc", **NO_ADDRESS, slots=slots("0-5460"))
    world["c"].flags = frozenset({"slave"})
    world["c"].info = {"role": "slave", "master_link_status": "down", "slave_repl_offset": "14"}
    views = world.views()
    peers = (views["c"].me._replace(primary_id=world["c"].lines[0].id), *views["c"].peers[1:])
    views["c"] = replace(views["c"], peers=peers)
    expected = sections("preflight.txt")["a ghost with a replica among us"]
    assert shown(node_refusals(THREE, views)) == expected
    of_b, of_c = (not_ready("replica-out-of-sync", "it lags.", name) for name in "bc")
    assert prioritize((of_b, of_c, *node_refusals(THREE, views)))[1:] == (of_b,), "the ghost explains c"


def test_a_clone_does_not_hide_a_member_outside_the_topology() -> None:
    world = build(THREE, "", "abc")
    tell(world, "abc")
    views = world.views()
    clone = same_id_refusal(views["a"], {Endpoint("10.0.0.9", 7009): views["a"]})
    assert codes_of(prioritize((*node_refusals(THREE, views), clone))) == ["same-id", "stranger"]


@pytest.mark.parametrize(
    ("name", "ids", "processes"),
    [
        ("one server listed twice", "b", {"b": "run-a"}),
        ("one server listed three times", "bc", {"b": "run-a", "c": "run-a"}),
        ("a copied nodes conf", "c", {}),
        ("one id without run ids", "c", {"a": "", "c": ""}),
        ("a copied nodes conf and a server listed twice", "bc", {"b": "run-a"}),
    ],
)
def test_nodes_with_the_id_or_the_process_of_a(name: str, ids: str, processes: dict[str, str]) -> None:
    top = topology(*"abcd") if "and" in name else THREE
    world = fresh(top)
    for node_name in ids:
        world[node_name].id = world["a"].id
    for node_name, run_id in processes.items():
        world[node_name].info["run_id"] = run_id
    problems = node_refusals(top, world.views())
    assert shown(problems) == sections("preflight.txt")[name]
    for problem in problems:
        assert (problem.kind is Kind.LISTED_TWICE) == (problem.code == "same-server")


def test_servers_of_different_kinds_and_versions() -> None:
    world = fresh(topology(*"abcd"))
    for name, key, version in (("b", "redis", "6.2.14"), ("c", "valkey", "9.1.2"), ("d", "redis", "")):
        world[name].info[f"{key}_version"] = version
    expected = sections("preflight.txt")["servers of different kinds and versions"]
    assert shown(node_warnings(world.views(), {})) == expected


def test_versions_that_misread_each_other_are_refused_with_the_rest() -> None:
    world = fresh(topology("a", "b"))
    for name, version in (("a", "7.4.1"), ("b", "6.2.14")):
        world[name].info["redis_version"] = version
    assert [problem.code for problem in node_refusals(topology("a", "b"), world.views())] == [
        "versions-cannot-meet"
    ]


def test_held_copies_are_a_warning() -> None:
    world = build(THREE, "a:0-99", "abc")
    held = {"repl-diskless-sync-delay": "3600"}
    views = Views({name: replace(view, config=held) for name, view in world.views().items()})
    [held_back] = hold_warnings(views)
    assert held_back in [*node_warnings(views, {})]


def test_only_the_hint_about_living_members_lets_them_leave() -> None:
    world = build(THREE, "", "abc")
    tell(world, "abc", flags=("slave", "fail"))
    tell(world, "abc", port=6380)
    gone, alive = node_refusals(THREE, world.views())
    assert (gone.code, alive.code) == ("ghost", "stranger")
    assert f"""add 'retire: ["{stranger(1).id}"]' to""" in str(gone.hint)
    assert f"""add 'retire: ["{stranger(1).id}", "10.9.9.9:6380"]' to""" in str(alive.hint)
    assert (
        alive.server_steps
        == "if the unlisted node should stay, add it to 'nodes' and skip the remaining steps"
    )
    others = THREE._replace(retire=(RetireEntry(stranger(9).id),))
    assert not {gone.hint, alive.hint} & {problem.hint for problem in node_refusals(others, world.views())}, (
        "add them there"
    )


def test_a_node_that_is_away_is_no_stranger() -> None:
    world = fresh(THREE)
    tell(world, "ab")
    views = world.views("ab")
    assert [problem.code for problem in node_refusals(THREE, views)] == ["stranger"]
    assert node_refusals(THREE, views, {stranger(1).id}) == ()


@pytest.mark.parametrize(
    ("name", "top", "old"),
    [
        ("an older replica by the file", sketch("a b>a"), "b"),
        (
            "older replicas by the file",
            sketch(" ".join(f"{name}={'primary' if name < 'h' else 'replica'}" for name in "abcdefghijklmn")),
            "hijklmn",
        ),
        ("older nodes are primaries where nothing is spelled out", sketch("a b c d", replicas=1), "cd"),
    ],
)
def test_versions_that_cannot_replicate(name: str, top: Topology, old: str) -> None:
    world = fresh(top)
    for node_name in old:
        world[node_name].info["redis_version"] = "6.2.14"
    target = adopt_cluster(top, world.views()).target
    problems = (*replication_refusals(target.primary_of, world.views()), *target.warnings)
    assert (
        shown(problem for problem in problems if problem.code in VERSIONS) == sections("preflight.txt")[name]
    )


@pytest.mark.parametrize(
    ("link", "since", "may_stay"), [("up", "", True), ("down", "7", True), ("down", "-1", False)]
)
def test_an_older_replica_that_was_in_sync_may_stay(link: str, since: str, *, may_stay: bool) -> None:
    """With partial syncs it may work indefinitely. Only a replica that was never in sync is sure to fail.

    No hint suggests letting it take over again.
    """
    top = topology(*"abcd", replicas=1)
    world = build(top, "a:0-8191 b:8192-16383 c>a d>b", "abcd")
    info = {"redis_version": "6.2.14", "master_link_status": link, "master_link_down_since_seconds": since}
    world["c"].info = world["d"].info = info
    adopted = adopt_cluster(top, world.views())
    codes = [problem.code for problem in replication_refusals(adopted.target.primary_of, world.views())]
    assert (adopted.refusals, codes) == ((), [] if may_stay else ["versions-cannot-replicate"])
    warned = [problem for problem in adopted.target.warnings if problem.code in ("failed-over", *VERSIONS)]
    assert shown(warned) == (sections("preflight.txt")["older replicas go on"] if link == "up" else "")


def config(view: View, **settings: str) -> View:
    return replace(view, config={name.replace("_", "-"): value for name, value in settings.items()})


def test_a_replica_without_a_password_for_its_primary() -> None:
    top = topology("a", "b", replicas=1)
    views = fresh(top).views()
    target = adopt_cluster(top, views).target
    views = Views({"a": config(views["a"], requirepass="set"), "b": config(views["b"], masterauth="")})
    assert shown(replication_refusals(target.primary_of, views)) == sections("preflight.txt")["no masterauth"]
    views["b"] = config(views["b"], masterauth="set")
    assert replication_refusals(target.primary_of, views) == ()
    views["b"] = config(views["b"])
    assert replication_refusals(target.primary_of, views) == (), "unknown where CONFIG is refused"


def test_primaries_that_could_not_replicate_their_replicas_are_a_warning_before_a_failover() -> None:
    top = topology(*"abcdef", replicas=1)
    world = fresh(top)
    target = adopt_cluster(top, world.views()).target

    def warned(views: Views, pairs: Mapping[str, str]) -> str:
        return shown([problem for problem in node_warnings(views, pairs) if "masterauth" in problem.code])

    views = Views(
        {
            name: config(view, requirepass="set", masterauth="set" if name in "def" else "")
            for name, view in world.views().items()
        }
    )
    assert warned(views, {}) == "", "nobody replicates anybody yet"
    assert warned(views, target.primary_of) == sections("preflight.txt")["no masterauth on primaries"]
    world.do(*plan_steps(top, target).steps)
    views = Views({name: replace(view, config=views[name].config) for name, view in world.views().items()})
    assert warned(views, primary_by_replica(views)) == sections("preflight.txt")["no masterauth on primaries"]
    steps = [Failover("d", "a"), Restart("a")]
    assert [(problem.code, problem.node, problem.peer) for problem in restart_refusals(steps, views, {})] == [
        ("masterauth-missing", "a", "d")
    ]
    views |= {name: config(views[name], requirepass="set", masterauth="set") for name in "bc"}
    views["d"] = config(views["d"], requirepass="set", masterauth="set", masteruser="replication")
    assert (
        warned(views, primary_by_replica(views))
        == sections("preflight.txt")["no masterauth, and another user"]
    )
    views["d"] = config(views["d"], requirepass="", masterauth="set")
    assert warned(views, primary_by_replica(views)) == "", "d asks for none"


FT = "module:name=ft,ver="


UNFORTUNATE: dict[str, dict[str, dict[str, str]]] = {
    "INFO is refused by two": {"a": {}, "b": {}},
    "INFO is refused by one": {"a": {}},
    "a module is missing": {
        "a": {"module": f"module:name=lua,ver=1\n{FT}1"},
        "b": {"module": "module:name=vectorset,ver=1"},
    },
    "an older module": {"a": {"module": f"{FT}2"}, "b": {"module": f"{FT}2"}, "c": {"module": f"{FT}1"}},
    "different major versions": {"b": {"redis_version": "8.0.6"}},
    "a save has failed": {"b": {"aof_last_write_status": "err"}},
    "a snapshot has failed": {"b": {"rdb_last_bgsave_status": "err"}},
    "an AOF rewrite has failed, also where the AOF is now off": {
        "a": {"aof_enabled": "0", "aof_last_bgrewrite_status": "err"},
        "b": {"aof_enabled": "1", "aof_last_bgrewrite_status": "err"},
        "c": {"aof_enabled": "1", "aof_last_bgrewrite_status": "ok"},
    },
    "the first AOF rewrite has failed": {
        "b": {"aof_enabled": "1", "aof_last_bgrewrite_status": "err", "aof_rewrite_scheduled": "1"},
    },
}


@pytest.mark.parametrize("name", UNFORTUNATE)
def test_problems_that_forbid_nothing_are_warnings(name: str) -> None:
    views = fresh(THREE).views()
    assert not [*node_warnings(views, {})]
    for node_name, fields in UNFORTUNATE[name].items():
        info = {**views[node_name].info, **fields} if fields else {}
        views[node_name] = replace(views[node_name], info=info)
    assert shown(node_warnings(views, {})) == sections("preflight.txt")[name]


def test_replicas_whose_keys_could_not_be_compared_are_a_warning() -> None:
    views = fresh(THREE).views()
    for name in "cb":
        views[name] = replace(views[name], compare_error=f"{name} refuses to count its keys.")
    [unchecked] = node_warnings(views, {})
    assert (unchecked.code, unchecked.node) == ("keys-unchecked", "b")
    lacking = "b and c may have keys that the primary lacks, which a full sync would delete"
    assert unchecked.message == f"{lacking}: b refuses to count its keys."
    assert str(unchecked.hint).startswith("allow clusterboot's user to run CLUSTER COUNTKEYSINSLOT")


def test_slots_on_the_move_are_a_warning() -> None:
    """Only the primaries' marks count, because Valkey replicas repeat them."""
    world = build(THREE, "c>a", "abc")
    views = world.views()
    marks = {"migrating": ((1, world["b"].id), (2, world["b"].id)), "importing": ((7, "x"),)}
    for name, case in (("c", ""), ("a", "slots on the move")):
        views = views.with_views({name: replace(views[name], peers=(views[name].me._replace(**marks),))})
        assert shown(node_warnings(views, {})) == (case and sections("preflight.txt")[case])
    marked = [*stale_slot_warnings({"c": slots("1-2")})]
    assert shown(marked) == sections("preflight.txt")["marks of a replica"]
    assert {problem.kind for problem in (*node_warnings(views, {}), *marked)} == {Kind.NEEDS_REBALANCE}
    assert not [*stale_slot_warnings({})]


@pytest.mark.parametrize(("state", "move"), [("migrating", "from a to x"), ("importing", "from x to a")])
def test_an_open_slot_names_an_unlisted_node_by_its_id(state: str, move: str) -> None:
    """If no node is migrating the slot, old keys may be the cause, and the hint adds that."""
    views = build(THREE, "", "abc").views()
    views["a"] = replace(views["a"], peers=(views["a"].me._replace(**{state: ((7, "x"),)}),))
    [problem] = node_warnings(views, {})
    assert f"slot 7 {move}." in problem.message
    assert str(problem.hint).startswith("run 'clusterboot up TOPOLOGY --rebalance' to finish")
    assert (OLD_KEYS_CAUTION in str(problem.hint)) == (state == "importing")


@pytest.mark.parametrize("known", [True, False])
def test_a_node_that_was_replaced_during_the_run_is_named_and_its_consequences_are_not(known: bool) -> None:
    world = build(THREE, "", "abc")
    ids = {name: world[name].id for name in "abc"}
    former = ids["c"] = "f" * 40
    if known:
        world["a"].lines = (stranger(1)._replace(id=former),)
    also = [refusal(code, "it is so.", "a") for code in ("ghost", "stranger", "same-id")]
    problems = mid_run_problems(ids, world.views(), also, acted=False)
    name = "a node that was replaced" + (", which another one still lists" if known else "")
    assert shown(problems) == sections("preflight.txt")[name]
    assert [problem.exit for problem in mid_run_problems(ids, world.views(), also, acted=True)] == [
        Exit.NODE
    ] * 2
    assert mid_run_problems({}, world.views(), also, acted=False) == tuple(also)


def test_a_ghost_has_the_address_of_its_best_line_and_its_successor_announces_it() -> None:
    world = fresh(THREE)
    gone = stranger(1, flags=("master", "fail"), ip="192.0.2.7", port=7001)
    world["a"].lines = (gone._replace(ip="", port=0),)
    world["b"].lines = (gone,)
    views = world.views()
    views["c"] = replace(views["c"], peers=(views["c"].me._replace(ip="192.0.2.7", port=7001),))
    (ghost,) = node_refusals(THREE, views)
    assert (ghost.code, ghost.peer) == ("ghost", "c")
    assert "192.0.2.7:7001" in ghost.message


def test_of_two_nodes_with_one_id_the_newly_started_node_is_the_copy() -> None:
    """The other nodes list the ID at the address of the copy, which pinged them last."""
    world = fresh(THREE)
    world["c"].id = world["a"].id
    world["b"].knows = {"c"}
    for name, uptime in {"a": "900", "c": "3"}.items():
        world[name].keys, world[name].info["uptime_in_seconds"] = 5, uptime
    (same_id,) = node_refusals(THREE, world.views())
    assert str(same_id.server_steps).startswith("run SAVE on c, stop it")


@pytest.mark.parametrize(("version", "refused"), [("3.2.13", "a"), ("4.0.0", ""), ("", "")])
def test_since_redis_4_any_bus_port_is_allowed(version: str, refused: str) -> None:
    top = topology("c", node("a", bus_port=9001), node("b", bus_port=17002))
    world = fresh(top)
    for name in "abc":
        world[name].info["redis_version"] = version
    problems = [
        problem for problem in node_refusals(top, world.views()) if problem.code == "bus-port-too-old"
    ]
    assert shown(problems) == (
        sections("preflight.txt")["a bus port of its own on redis 3"] if refused else ""
    )


def test_after_a_failover_one_primary_cannot_replicate() -> None:
    top = topology("a", node("b", replica_of="a"))
    world = fresh(top)
    world["a"].info["redis_version"] = "6.2.14"
    (warned,) = (
        problem
        for problem in adopt_cluster(top, world.views()).target.warnings
        if problem.code == VERSIONS[1]
    )
    assert warned.message.startswith("after a failover a cannot replicate b:")


def test_no_replica_lacks_a_database_in_which_there_are_keys() -> None:
    """Valkey 9 would write them to another database. Here b is a primary, c a replica, d and e are free."""
    world = World(
        Server("a", slots=slots("0-99")),
        Server("b", slots=slots("100-16383")),
        Server("c", primary="a"),
        Server("d"),
        Server("e"),
    )
    views = Views(
        {
            name: replace(view, config={"cluster-databases": "2" if name == "a" else "1"})
            for name, view in world.views().items()
        }
    )
    spots = {
        "a": Place("primary"),
        "b": Place("primary"),
        "c": Place("replica", "a"),
        "d": Place("replica", "b"),
    }

    def lacking(target: Placement) -> list[tuple[str, str | None, bool]]:
        problems = [*database_refusals(target.primary_of, views)]
        assert {problem.peer for problem in problems} <= {"a"}
        change = "set 'cluster-databases 2' in the config file, "
        empty = "run 'SHUTDOWN SAVE', move dump.rdb and appendonlydir to another directory, "
        hints = {
            "d": f"on d and e, {change}and start the server again",
            "c": f"on c, {change}{empty}and start the server again",
        }
        assert all(problem.server_steps == hints[str(problem.node)] for problem in problems)
        return [(problem.code, problem.node, "dump.rdb" in str(problem.server_steps)) for problem in problems]

    [differ] = node_warnings(views, {})
    assert (differ.code, differ.node) == ("databases-differ", "b")
    assert differ.message.startswith("b, c, d and e have fewer databases than other nodes. Once clients use ")
    assert differ.hint == "set 'cluster-databases 2' in every node's config file"
    assert lacking(Placement(spots)) == []
    views["a"] = replace(views["a"], databases={0: 5, 1: 3})
    wrong = ("too-few-databases", "c", True)
    assert lacking(Placement(spots)) == [("too-few-databases", "d", False), wrong]
    assert lacking(Placement(spots | {"d": Place("primary")})) == [wrong]


@pytest.mark.parametrize(("config", "needed"), [({"cluster-databases": "16"}, 16), ({}, 4)])
def test_the_hint_names_the_most_databases_that_any_node_has(config: dict[str, str], needed: int) -> None:
    """Where CONFIG is refused, only the keys show how many are needed."""
    views = World(Server("a", slots=slots("0-16383")), Server("b", primary="a")).views()
    views["a"] = replace(views["a"], config=config, databases={1: 5, 3: 1})
    views["b"] = replace(views["b"], config={"cluster-databases": "1"})
    [problem] = database_refusals({"b": "a"}, views)
    assert str(problem.server_steps).startswith(f"on b, set 'cluster-databases {needed}' in the config file")


def test_without_nodes_one_database_is_enough() -> None:
    assert databases_needed([]) == 1


@pytest.mark.parametrize(("primary_keys", "emptied"), [(None, False), (0, False), (4, False), (5, True)])
def test_a_replica_is_emptied_only_if_its_primary_has_the_keys(
    primary_keys: int | None, emptied: bool
) -> None:
    views = World(Server("a", slots=slots("0-9")), Server("b", primary="a"), Server("c")).views()
    views["a"] = replace(views["a"], databases={0: primary_keys or 0})
    views["b"] = replace(views["b"], config={"cluster-databases": "2"}, databases={0: 5}, info={})
    views["c"] = replace(views["c"], databases={1: 1, 2: 1, 5: 1})
    if primary_keys is None:
        del views["a"]
    [problem] = database_refusals({}, views)
    assert problem.message.startswith("b lacks databases 2 and 5, ")
    assert ("dump.rdb" in problem.advice, "last copy" in problem.advice) == (emptied, not emptied)


@pytest.mark.parametrize(
    ("config", "missing"),
    [
        ({"cluster-databases": "2"}, "databases 2 and 5"),
        ({"save": ""}, "databases 1, 2 and 5"),
        ({}, "database 5"),
    ],
    ids=["fewer databases", "no such setting", "CONFIG refused"],
)
def test_only_databases_that_are_certainly_missing_are_named(config: dict[str, str], missing: str) -> None:
    source = View("a", "", (), databases={0: 1, 1: 1, 2: 1, 5: 1})
    assert describe_databases(missing_databases([source], View("b", "", (), config=config))) == missing


def test_no_database_is_missing_if_the_sources_have_no_keys() -> None:
    assert missing_databases([View("a", "", (), databases={5: 0})], View("b", "", ())) == []
