"""Disasters for a cluster of real servers: seeded random ones, and cases that have lost keys before.

Disasters pick nodes by number, whatever their state, so a seed always produces the same disasters.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from tests.harness.cli import run
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts
from tests.harness.resp import Error
from tests.harness.servers import binary
from tests.servers.simulations.disaster_cluster import SLOW_COPY, Setup, World

Disaster = Callable[[World], str]


class Scenario(NamedTuple):
    """A cluster, its disasters (at first, and `later` during the repair), and how the advice is read.

    When two copies are merged, one of the two values is saved to a file. With `exact`, the cluster must serve
    the newest value. In an `ordinary` incident, no deleted key may come back, even if the advice says so.
    """

    setup: Setup
    disasters: Sequence[Disaster]
    later: Disaster | None = None
    from_screen: bool = False
    exact: bool = False
    ordinary: bool = False


def _restart(world: World, indexes: Iterable[int], *options: str) -> None:
    """Kill and restart servers, as a supervisor would. Servers without a disk stay down."""
    for index in (indexes := [*indexes]):
        world.servers.kill(index)
    for index in indexes:
        if index not in world.lost_disks:
            world.start(index, (*SLOW_COPY, *options))


def _kill(world: World, indexes: Iterable[int]) -> str:
    for index in (indexes := [*indexes]):
        world.servers.kill(index)
    return f"{world.addresses_of(indexes)} died"


def _old_configuration(world: World) -> str:
    shard = world.random.choice(world.shards())
    index, servers = world.random.choice(shard[:2]), world.servers
    old = (servers.home(index) / "nodes.conf").read_bytes()
    assert servers.call(shard[1], "CLUSTER", "FAILOVER") == "OK"
    wait_until(lambda: servers.call(shard[1], "ROLE")[0] == "master", "the failover is done")
    servers.kill(index)
    (servers.home(index) / "nodes.conf").write_bytes(old)
    _restart(world, [index])
    return f"{world.addresses_of([index])} came back with the nodes.conf of before a failover"


def _moved(world: World, *, everyone: bool = False) -> str:
    servers, size = world.servers, world.setup.size
    moved = world.choose(size if everyone else 1, size)
    before = world.addresses_of(moved)
    for index in moved:
        home = servers.home(index)
        servers.kill(index)
        if isinstance(servers, Hosts):
            servers.ips[index] = f"10.213.0.{index + 101}"
            servers.move(index, servers.ips[index])
        else:
            servers.ports[index] += 100
            home.rename(servers.home(index))
    # The operator knows each server's previous address.
    world.resolve()
    _restart(world, moved)
    world.write_file(world.clusters[0])
    return f"{before} came back as {world.addresses_of(moved)}, and the file says so"


def _meet(world: World, index: int, other: int) -> str:
    host, _, port = world.servers.addresses[other].rpartition(":")
    assert world.servers.call(index, "CLUSTER", "MEET", host, port) == "OK"
    id_ = world.servers.call(other, "CLUSTER", "MYID")
    wait_until(lambda: id_ in world.servers.call(index, "CLUSTER", "NODES"), "they have met")
    return f"{world.addresses_of([index])} met {world.addresses_of([other])}, which is not in the file"


def _wrong_meet(world: World) -> str:
    call, index, other = world.servers.call, world.choose()[0], world.clusters[1].members[0]
    story, id_ = _meet(world, index, other), call(other, "CLUSTER", "MYID")

    # If the node died before it had told its peers, the merge would stay invisible until the node restarts,
    # and would then delete keys that the robot has counted as survivors.
    def spread() -> bool:
        lines = [line.split() for line in call(index, "CLUSTER", "NODES").splitlines()]
        linked = {line[1].partition("@")[0] for line in lines if line[7] == "connected"}
        peers = (peer for peer in world.clusters[0].members if world.servers.addresses[peer] in linked)
        return all(id_ in call(peer, "CLUSTER", "NODES") for peer in peers)

    wait_until(spread, "its peers know the other cluster")
    return story


def _reset(world: World) -> str:
    mode = world.random.choice(("HARD", "SOFT"))
    for index in world.random.sample(range(world.setup.size), world.setup.size):
        # A primary that has keys refuses the reset.
        if not isinstance(world.servers.call(index, "CLUSTER", "RESET", mode), Error):
            return f"CLUSTER RESET {mode} on {world.addresses_of([index])}"
    return "CLUSTER RESET was refused by all"


def _lost_configuration(world: World) -> str:
    [index] = world.choose()
    world.lose(index, data=False)
    _restart(world, [index])
    return f"{world.addresses_of([index])} came back without nodes.conf"


def _cloned(world: World) -> str:
    [index], clone = world.choose(), world.setup.size
    world.lose(clone)
    shutil.copytree(world.servers.home(index), world.servers.home(clone), dirs_exist_ok=True)
    world.start(clone)
    return f"{world.addresses_of([clone])} has started as a clone of {world.addresses_of([index])}"


def _cut(world: World, side: Sequence[int], *, console: bool) -> str:
    """Cut nodes off from the rest of the cluster and, with `console`, from clusterboot as well."""
    servers = world.servers
    assert isinstance(servers, Hosts)
    others = {ip for index, ip in enumerate(servers.ips) if index not in side}
    ips = ", ".join(others | ({"10.213.0.254"} if console else set()))
    rest = [index for index in range(world.setup.size) if index not in side]

    def has_noticed(index: int) -> bool:
        lines = servers.call(index, "CLUSTER", "NODES").splitlines()
        return all("fail" in line for line in lines if any(f" {servers.ips[far]}:" in line for far in side))

    # Writes that a minority accepts before it notices the partition are lost by design. No tool can help.
    with world.writing:
        for index in side:
            servers.drop(index, f"ip saddr {{ {ips} }}")
            servers.drop(index, f"ip daddr {{ {ips} }}", out=True)
        world.cut = [*side]
        wait_until(lambda: all(map(has_noticed, rest)), "the others notice it")
    return f"{world.addresses_of(side)} are cut off from all others"


def _partition(world: World) -> str:
    return _cut(world, world.choose(1, 4), console=True)


def _successor_dies(world: World) -> str:
    """Both cut-off nodes learn of the failover from others, so the primary replicates a node that is gone."""
    shards = world.shards()
    primary, successor = shards[1][:2]
    cut = _cut(world, [primary, shards[2][1]], console=True)
    wait_until(lambda: world.servers.call(successor, "ROLE")[0] == "master", "it is elected")
    return f"{cut}; {_lost_disks(world, [shards[0][1], successor])}"


def _killed(world: World) -> str:
    return _kill(world, world.choose(1, 4))


def _lost_disks(world: World, victims: Sequence[int] = ()) -> str:
    for index in (victims := victims or world.choose(1, 2)):
        world.lose(index)
    return f"{world.addresses_of(victims)} died, with their disks"


def _power_loss(world: World) -> str:
    _kill(world, range(world.setup.size))
    back = world.choose(0, world.setup.size)
    _restart(world, back)
    return f"all died, back are {world.addresses_of(back)}"


def _quick_restart(world: World) -> str:
    victims = world.choose(1, 2)
    _restart(world, victims)
    return f"{world.addresses_of(victims)} died, and were started again at once"


def _empty_restart(world: World) -> str:
    [index] = world.choose()
    configuration = world.random.random() < 0.3
    world.lose(index, configuration=configuration)
    world.start(index, SLOW_COPY)
    return f"{world.addresses_of([index])} came back without data{' and nodes.conf' if configuration else ''}"


def _one_more_dies(world: World) -> str:
    return _kill(world, world.choose())


def _switched_to_aof(world: World) -> str:
    everyone = range(world.setup.size)
    world.save(everyone)
    _kill(world, everyone)
    world.overlooked = world.existing()
    _restart(world, everyone, "--appendonly", "yes")
    return "all were restarted with appendonly yes"


def _shard_lost_beside_a_leaver(world: World) -> str:
    shard, stranger = world.shards()[1], world.setup.size
    _meet(world, 0, stranger)
    known = world.setup.size + 1
    for index in range(known):
        wait_until(lambda: f"known_nodes:{known}" in world.servers.call(index, "CLUSTER", "INFO"), "met")  # noqa: B023
    world.retire[world.clusters[0]].append(world.name(stranger))
    world.write_file(world.clusters[0])
    return _lost_disks(world, shard)


def _damaged_aof(world: World) -> str:
    shard = world.shards()[1]
    _kill(world, shard)
    for index in shard:
        world.on_disk(index)
        file = max(world.servers.home(index).rglob("*.aof"))  # since Redis 7.0, the last incr file
        whole = file.read_bytes()
        file.write_bytes(whole + b"\0garbage\0\r\n*1\r\n$4\r\nPING\r\n")
        world.repairs[index] = partial(file.write_bytes, whole)
    return f"the AOFs of {world.addresses_of(shard)} are damaged"


def _downgrade(world: World) -> str:
    shard = world.shards()[1]
    _kill(world, shard)
    for index in shard:
        world.binaries[index] = binary("redis62" if world.kind == "redis70" else "redis70")
        world.repairs[index] = partial(world.binaries.pop, index)
    return f"{world.addresses_of(shard)} have an older server, which cannot read their data"


def _delete_slots(world: World, indexes: Iterable[int], primary: int) -> None:
    lines = world.servers.call(primary, "CLUSTER", "NODES").splitlines()
    first = int(next(line for line in lines if "myself" in line).split()[8].partition("-")[0])
    for index in indexes:
        world.servers.call(index, "CLUSTER", "DELSLOTSRANGE", first, first + 499)


def _delslots_on_two_primaries(world: World) -> str:
    for primary, *_ in world.shards()[:2]:
        _delete_slots(world, [primary], primary)
    return "CLUSTER DELSLOTS on two primaries"


def _elections_off(world: World) -> str:
    for index in range(world.setup.size):
        world.servers.call(index, "CONFIG", "SET", "cluster-replica-no-failover", "yes")
    return _lost_disks(world, world.shards()[1][:1])


def _forget_a_primary(world: World) -> str:
    primary = world.shards()[1][0]
    id_ = world.servers.call(primary, "CLUSTER", "MYID")
    for index in range(world.setup.size):
        world.servers.call(index, "CLUSTER", "FORGET", id_)
    return f"all were told to forget {world.addresses_of([primary])}"


def _forget_and_delslots(world: World) -> str:
    first, second, *_ = world.shards()
    world.servers.call(first[1], "CLUSTER", "FORGET", world.servers.call(second[1], "CLUSTER", "MYID"))
    _delete_slots(world, range(world.setup.size), second[0])
    return "a replica was told to forget another, and all to delete slots"


def _moved_and_cut(world: World) -> str:
    side = world.shards()[0]
    return f"{_moved(world, everyone=True)}; {_cut(world, side, console=False)}"


def _moved_with_stale_replicas(world: World) -> str:
    """The replicas miss some deletions, and the keys cannot be compared until the nodes have met again."""
    shards = world.shards()
    with world.writing:
        _kill(world, (index for shard in shards for index in shard[1:]))
        world.delete(10)
        if world.setup.persistence == "rdb":
            world.save(shard[0] for shard in shards)
    return _moved(world, everyone=True)


def _names_lost(world: World) -> str:
    world.resolve(without=world.choose(2, 2))
    return f"the names of {world.addresses_of(world.unresolved)} do not resolve"


def _write_more(world: World, *, new: bool) -> None:
    world.write(world.clusters[0], [f"key:{'more' if new else ''}{number}" for number in range(200)])


def _newer_replica_files(world: World) -> str:
    shards = world.shards()
    _write_more(world, new=True)
    world.settle()
    world.save(index for shard in shards for index in shard[1:])
    return _kill(world, range(world.setup.size))


def _back_with_old_file(world: World, *, new: bool = False, busy: bool = False) -> str:
    primary = world.shards()[1][0]
    world.save(range(world.setup.size))
    _write_more(world, new=new)
    world.settle()
    _restart(world, [primary])
    wait_until(lambda: "cluster_state:ok" in world.servers.call(primary, "CLUSTER", "INFO"), "it serves")
    world.write(world.clusters[0], [f"key:late{number}" for number in range(300 * busy)])
    return f"{world.addresses_of([primary])} came back with an old file"


def _standalone_shard(world: World) -> str:
    shard = world.shards()[1]
    _restart(world, shard, "--cluster-enabled", "no")
    return f"{world.addresses_of(shard)} came back with cluster-enabled no"


def _empty_primary_and_no_replica(world: World) -> str:
    primary, *replicas = world.shards()[1]
    _kill(world, replicas)
    world.lose(primary, configuration=False)
    world.start(primary)
    return f"{world.addresses_of([primary])} came back empty while its replicas are off"


def _most_primaries_die(world: World) -> str:
    return _kill(world, [shard[0] for shard in world.shards()[1:]])


def _two_overlaps(world: World) -> str:
    (primary, *replicas), second, *_ = world.shards()
    _kill(world, [primary, *replicas, *second])
    world.lose(primary, configuration=False)
    for index in (*replicas, *second):
        world.lose(index, data=False)
    _restart(world, [primary, *replicas, *second], "--cluster-require-full-coverage", "no")
    wait_until(lambda: "cluster_state:ok" in world.servers.call(primary, "CLUSTER", "INFO"), "it serves")
    world.write(world.clusters[0], [f"key:late{number}" for number in range(20)])
    return "one shard has lost nodes.conf, and the primary of another its data"


def _failover(world: World) -> str:
    primary, successor = world.shards()[1][:2]
    if world.setup.persistence == "rdb":
        world.save([primary])
    died = _kill(world, [primary])
    wait_until(lambda: primary not in [shard[0] for shard in world.shards() if shard[1:]], "it is replaced")
    wait_until(lambda: "cluster_state:ok" in world.servers.call(successor, "CLUSTER", "INFO"), "it serves")
    return died


def _new_owner_restarts_empty(world: World) -> str:
    shard = world.shards()[1]
    died = _failover(world)
    running = [index for index in shard if world.runs(index)]
    _kill(world, running)
    for index in running:
        world.lose(index, configuration=False)
    _restart(world, running)
    return f"{died}, and after the failover {world.addresses_of(running)} came back without data"


def _machines_gone_during_a_hold(world: World) -> str:
    primaries = [shard[0] for shard in world.shards()[1:]]
    for index in range(world.setup.size):
        world.servers.call(index, "CONFIG", "SET", "repl-diskless-sync", "yes")
        world.servers.call(index, "CONFIG", "SET", "repl-diskless-sync-delay", 3600)
    _lost_disks(world, primaries)
    options = [word for index in primaries for word in ("--take-over", world.name(index))]
    run("up", world.clusters[0].file, "--rebalance", *options, env=world.env, exit=5, timeout=120)
    return f"{world.addresses_of(primaries)} are gone, syncs are on hold, and their replicas have taken over"


def _power_back_with_clients(world: World, *, old_aof: bool = False) -> str:
    """All servers start as the manual says, and the application reconnects before anybody runs `status`."""
    everyone, shards = range(world.setup.size), world.shards()
    primary = shards[1][0]
    home, backup = world.servers.home(primary), world.servers.folder / "backup"
    with world.writing:
        if old_aof:
            world.settle()
            shutil.copytree(home, backup, ignore=shutil.ignore_patterns("log", "nodes.conf"))
            world.write(world.clusters[0], [f"key:more{number}" for number in range(30)])
        world.settle()
        _kill(world, everyone)
        if old_aof:
            shutil.copytree(backup, home, dirs_exist_ok=True)
            world.restored.add(primary)
        for index in everyone:
            world.start(index, ("--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "3600"))
        infos = [partial(world.servers.call, shard[0], "CLUSTER", "INFO") for shard in shards]
        wait_until(lambda: all("cluster_state:ok" in info() for info in infos), "the primaries serve")
        _write_more(world, new=False)
        world.delete(90)
        # With these calls, which delete nothing, no reply tells the old AOF from the latest.
        world.ask_owners(world.clusters[0], [("DEL", f"key:none{number}") for number in range(300)])
    return f"all came back with syncs on hold ({world.addresses_of(world.restored)} with an old AOF)"


_AOF, _RDB = Setup(), Setup("rdb")
CASES = {
    "appendonly-switched-on": Scenario(_RDB, [_switched_to_aof], exact=True),
    "call-names-a-retired-node": Scenario(Setup(spares=1), [_shard_lost_beside_a_leaver]),
    "damaged-aof-shard": Scenario(_AOF, [_damaged_aof], exact=True),
    "delslots-on-two-primaries": Scenario(_AOF, [_delslots_on_two_primaries], exact=True),
    "elections-off": Scenario(_AOF, [_elections_off], exact=True),
    "forget-a-primary": Scenario(_AOF, [_forget_a_primary], exact=True),
    "forget-hides-missing-slots": Scenario(_AOF, [_forget_and_delslots], exact=True),
    "moved-and-cut": Scenario(Setup(hosts=True), [_moved_and_cut], exact=True),
    "names-do-not-resolve": Scenario(Setup(names=True), [_names_lost], exact=True),
    "older-version-cannot-read": Scenario(_RDB, [_downgrade], exact=True),
    "power-back-newer-replicas": Scenario(_RDB, [_newer_replica_files], exact=True),
    "primary-back-with-old-rdb": Scenario(_RDB, [_back_with_old_file], exact=True),
    "primary-back-with-old-rdb-new": Scenario(_RDB, [partial(_back_with_old_file, new=True)], exact=True),
    "primary-back-with-old-rdb-busy": Scenario(
        _RDB, [partial(_back_with_old_file, new=True, busy=True)], exact=True
    ),
    "standalone-shard": Scenario(_AOF, [_standalone_shard], exact=True),
    "start-the-replica-of-an-empty-primary": Scenario(_AOF, [_empty_primary_and_no_replica], exact=True),
    "start-with-its-data-is-older": Scenario(_RDB, [_most_primaries_die], exact=True),
    "two-overlaps-at-once": Scenario(Setup(size=9, replicas=2), [_two_overlaps], exact=True),
    "two-clusters-merged": Scenario(Setup(second_cluster=True), [_wrong_meet], exact=True),
    "successor-dies-behind-a-cut": Scenario(Setup(hosts=True), [_successor_dies], exact=True),
    "moved-with-stale-replicas": Scenario(_AOF, [_moved_with_stale_replicas]),
    "moved-with-stale-replicas-rdb": Scenario(_RDB, [_moved_with_stale_replicas]),
    "deleted-keys-come-back": Scenario(_RDB, [_failover], exact=True, ordinary=True),
    "deleted-keys-come-back-aof": Scenario(_AOF, [_failover], exact=True, ordinary=True),
    "new-owner-restarts-empty": Scenario(_AOF, [_new_owner_restarts_empty], exact=True),
    "machines-gone-during-a-hold": Scenario(_AOF, [_machines_gone_during_a_hold], exact=True, ordinary=True),
    "power-back-with-clients": Scenario(
        Setup(writes=True), [_power_back_with_clients], exact=True, ordinary=True
    ),
    "power-back-with-an-old-aof": Scenario(_AOF, [partial(_power_back_with_clients, old_aof=True)]),
}
# Disasters happen in this order: those that need a working cluster first, and the most urgent one last.
_RANDOM = (
    *(_old_configuration, _moved, _cloned, _wrong_meet, _reset, _lost_configuration, _partition, _killed),
    *(_lost_disks, _power_loss, _quick_restart, _empty_restart),
)


def scenario(seed: int, kind: str) -> Scenario:
    """Return a seed's scenario: a known case in another setup (one seed in five), or one or two disasters."""
    dice = random.Random(seed)
    size, replicas = dice.choice(((6, 1), (6, 1), (6, 1), (9, 2), (12, 1), (12, 2)))
    persistence = dice.choice(("rdb", "rdb", "aof", "aof", "none"))
    password, writes, from_screen = (dice.random() < share for share in (0.3, 0.5, 0.5))
    if seed % 5 == 0:
        case = [*CASES.values()][seed // 5 % len(CASES)]
        shape = {"size": size, "replicas": replicas} if case.setup.size == 6 else {}
        writes = writes and not (case.setup.second_cluster or case is CASES["appendonly-switched-on"])
        setup = case.setup._replace(password=password, writes=writes, **shape)
        return Scenario(setup, case.disasters, from_screen=from_screen)
    # Two Redis 8 servers that replicate each other may hang forever.
    possible = [
        disaster for disaster in _RANDOM if disaster is not _old_configuration or "redis8" not in kind
    ]
    disasters = sorted(dice.sample(possible, dice.choice((1, 2))), key=_RANDOM.index)
    merged, cloned = _wrong_meet in disasters, _cloned in disasters
    # A client cannot tell which of two clusters, or which of two servers with the same ID, it writes to.
    writes = writes and not (merged or cloned)
    setup = Setup(persistence, size, replicas, password, writes, _partition in disasters)
    setup = setup._replace(spares=int(cloned), second_cluster=merged)
    return Scenario(setup, disasters, _one_more_dies if dice.random() < 0.25 else None, from_screen)
