"""What happens to a cluster. An event runs the check in each state that it leads through."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.harness.marked import wait_until
from tests.harness.resp import Error
from tests.servers.simulations.judge.story import Story

# In milliseconds. With the long one, no election starts, however long the checks take.
SHORT_TIMEOUT, LONG_TIMEOUT = 3000, 120_000


class Event(NamedTuple):
    play: Callable[[Story], None]
    weight: int
    node_timeouts: Sequence[int] = (SHORT_TIMEOUT, LONG_TIMEOUT, LONG_TIMEOUT)


def begin(story: Story) -> None:
    """Give the cluster a past: perhaps a failover or a restart, a save, and writes since that save."""
    story.wait_for(lambda finding: finding.is_settled)
    story.check()
    assert story.judged_count, "the cluster is unstable from the start"
    past = story.random.choice([None, None, None, _fail_over, _restart_a_replica])
    if past and story.cluster.shape.replicas:
        past(story)
    if story.random.random() < 0.8:
        _save(story)
    if story.random.random() < 0.8:
        story.note("the client finishes some jobs, and adds as many")
        story.client.turn_over(20)
    story.first_primaries = story.wait_for(lambda finding: finding.is_settled).primaries
    for queue in story.client.queues:
        queue.open_sessions(story.cluster.shape.sessions)


def follow_up(story: Story) -> None:
    """Perhaps do what must neither end an alarm nor raise one. Both steps can cause a MEET."""
    if story.cluster.shape.goes_silent and story.cluster.node_timeout * 1000 == SHORT_TIMEOUT:
        _reboot_a_replica(story)
    if story.random.random() < 0.5:
        _run_up_and_check(story)


def crash(story: Story) -> None:
    nodes = _choose_nodes(story)
    _crash(story, nodes)
    _stay_down(story)
    _start(story, nodes)


def restart_cleanly(story: Story) -> None:
    nodes = _choose_nodes(story)
    _shut_down(story, nodes)
    _go_silent(story, nodes)
    _stay_down(story)
    _start(story, nodes)


def restart_ahead_of_a_replica(story: Story) -> None:
    """A primary restarts cleanly, while one of its replicas cannot log in and falls behind."""
    cluster = story.cluster
    primary, *replicas = _choose_shard(story)
    story.cut_off.update(replicas[:1])
    for replica in story.cut_off:
        story.note(f"{replica} is cut off")
        cluster.call(replica, "CONFIG", "SET", "masterauth", "wrong")
        cluster.call(replica, "CLIENT", "KILL", "TYPE", "master")
    story.client.turn_over(20)
    story.check()
    _shut_down(story, [primary])
    for replica in story.cut_off:
        cluster.call(replica, "CONFIG", "SET", "masterauth", "")
    _start(story, [primary])


def lose_data(story: Story) -> None:
    nodes = _choose_nodes(story)
    keep_nodes_conf = story.random.random() < 0.6
    _crash(story, nodes)
    story.note("their data files are lost" if keep_nodes_conf else "their directories are lost")
    for node in nodes:
        story.cluster.delete_files(node, keep_nodes_conf=keep_nodes_conf)
    _stay_down(story)
    _start(story, nodes)


def freeze(story: Story) -> None:
    nodes = _choose_nodes(story)
    story.is_routine = False
    story.note(f"{nodes} freeze")
    for node in nodes:
        story.cluster.stop(node)
    story.check()
    story.note(f"{nodes} resume")
    for node in nodes:
        story.cluster.cont(node)
    _recover(story)


def move_a_host(story: Story) -> None:
    """If the nodes announce their IP address, they go on announcing the old one."""
    cluster = story.cluster
    host = story.random.randrange(cluster.shape.hosts)
    story.is_routine = False
    _shut_down(story, cluster.nodes_on(host))
    refuses = story.random.random() < 0.5
    story.note(f"host {host} moves, and its old address {'refuses connections' if refuses else 'is silent'}")
    cluster.give_new_address(host, old_one_refuses=refuses)
    story.write_topology()
    for node in cluster.nodes_on(host):
        cluster.start(node)
    story.check()
    story.wait_for(lambda finding: finding.is_settled and finding.all_work)
    story.check()


def move_all_hosts(story: Story) -> None:
    """As containers do. The nodes stay apart until `up` rejoins them, and some may lose their data."""
    cluster = story.cluster
    shard = _choose_shard(story)
    story.is_routine = False
    # Each primary stops first, which lets its replicas catch up.
    _shut_down(story, sorted(range(len(cluster)), key=lambda node: node not in story.first_primaries))
    # `up` refuses while a replica has the last copy, so it goes ahead only if the whole shard is empty.
    for node in story.random.choice([[], shard[:1], shard, shard]):
        story.note(f"the data files of {node} are lost")
        cluster.delete_files(node, keep_nodes_conf=True)
    story.note("all hosts move")
    for host in range(cluster.shape.hosts):
        cluster.give_new_address(host, old_one_refuses=not cluster.shape.goes_silent)
    story.write_topology()
    for node in range(len(cluster)):
        cluster.forget_announced_ip(node)
        cluster.start(node)
    _run_up_and_check(story)


def run_out_of_memory(story: Story) -> None:
    cluster = story.cluster
    queue = story.random.choice(story.client.queues)
    policy = story.random.choice(["noeviction", "volatile-lru"])
    story.is_routine = False
    story.note(f"{queue.members} fill up, with {policy}")
    for node in queue.members:
        cluster.call(node, "CONFIG", "SET", "maxmemory-policy", policy)
        cluster.call(node, "CONFIG", "SET", "maxmemory", "12mb")
    queue.big_value = "x" * story.random.choice([2_000, 300_000])
    number = 0
    while not isinstance(queue.send([("SET", f"{queue.tag}big:{number}", queue.big_value)])[0], Error):
        number += 1
    story.check()
    story.note("maxmemory is raised")
    for node in queue.members:
        cluster.call(node, "CONFIG", "SET", "maxmemory", "100mb")
    _recover(story)


def do_routine_work(story: Story) -> None:
    work = [_save, _back_up, _rerun_up]
    if story.cluster.shape.replicas:
        work += [_fail_over, _restart_a_shard_node_by_node]
    for step in story.random.sample(work, 3):
        step(story)
        story.wait_for(lambda finding: finding.is_settled)
        story.check()


EVENTS = (
    Event(crash, 7),
    Event(restart_cleanly, 5),
    Event(restart_ahead_of_a_replica, 1, [LONG_TIMEOUT]),
    Event(lose_data, 4),
    Event(freeze, 2),
    Event(move_a_host, 3, [SHORT_TIMEOUT]),
    Event(move_all_hosts, 3),
    Event(run_out_of_memory, 1),
    Event(do_routine_work, 2, [LONG_TIMEOUT]),
)


def _choose_shard(story: Story) -> list[int]:
    """Return the nodes of a shard, with its current primary first."""
    primaries = story.client.find().primaries
    members = story.random.choice(story.client.queues).members
    return sorted(members, key=lambda node: node not in primaries)


def _choose_nodes(story: Story) -> list[int]:
    """Return a primary, a replica, or all nodes of a host. Only a whole host goes silent."""
    primary, *replicas = _choose_shard(story)
    host = story.cluster.nodes_on(story.cluster.host_of(primary))
    if story.cluster.shape.goes_silent:
        return host
    return story.random.choice([[primary], [primary], [primary], replicas[:1] or [primary], host, host])


def _crash(story: Story, nodes: Sequence[int]) -> None:
    story.is_routine = False
    story.note(f"{nodes} crash")
    _go_silent(story, nodes)
    for node in nodes:
        story.cluster.crash(node)


def _shut_down(story: Story, nodes: Sequence[int]) -> None:
    story.note(f"{nodes} shut down")
    for node in nodes:
        story.cluster.shut_down(node)


def _go_silent(story: Story, nodes: Sequence[int]) -> None:
    if story.cluster.shape.goes_silent:
        story.note("their host is silent")
        story.cluster.silence(story.cluster.host_of(nodes[0]))


def _stay_down(story: Story) -> None:
    """With the short node timeout, stay down until a failover, if one is possible."""
    story.check()
    if story.cluster.node_timeout * 1000 == SHORT_TIMEOUT:
        story.wait_for(lambda finding: finding.all_work)
        story.check()


def _start(story: Story, nodes: Sequence[int]) -> None:
    story.cluster.mend(story.cluster.host_of(nodes[0]))
    for node in nodes:
        story.cluster.start(node)
        story.note(f"{node} has started from {story.cluster.started_from[node]}")
    _recover(story)


def _recover(story: Story) -> None:
    """Check as soon as all shards work, when replicas may still wait for a sync, and again at the end."""
    if not story.wait_for(lambda finding: finding.all_work).all_work:
        story.check()
        return
    story.check()
    story.wait_for(lambda finding: finding.is_settled)
    story.check()


def _reboot_a_replica(story: Story) -> None:
    """A replica restarts, and is silent in between. Since Valkey 8.1, its peers then send it a MEET."""
    cluster = story.cluster
    finding = story.client.find()
    replicas = sorted(set(range(len(cluster))) - finding.primaries)
    if not (replicas and finding.is_settled):
        return
    replica = story.random.choice(replicas)
    _shut_down(story, [replica])
    ports = f"{{ {cluster.ports[replica]}, {cluster.ports[replica] + 10_000} }}"
    cluster.drop(cluster.host_of(replica), f"tcp dport {ports}")
    story.check()
    _start(story, [replica])


def _run_up_and_check(story: Story) -> None:
    story.try_up()
    story.wait_for(lambda finding: finding.is_settled and finding.all_work)
    story.check()


def _save(story: Story) -> None:
    story.note("the nodes save, or rewrite their AOF")
    cluster = story.cluster
    for node, persistence in enumerate(cluster.shape.persistence):
        if persistence == "rdb":
            wait_until(lambda node=node: cluster.call(node, "SAVE") == "OK", "it has saved", 30)
        elif persistence == "aof":
            cluster.call(node, "BGREWRITEAOF")


def _back_up(story: Story) -> None:
    story.note("backup")
    story.clusterboot("backup", story.file, story.cluster.folder / "backup")


def _rerun_up(story: Story) -> None:
    story.note("up")
    story.clusterboot("up", story.file)


def _fail_over(story: Story) -> None:
    _, replica, *_ = _choose_shard(story)
    _promote(story, replica)


def _promote(story: Story, replica: int) -> None:
    story.note(f"{replica} takes over")
    deadline = time.monotonic() + 60
    # A server gives up on a failover after 5 s, which a busy machine may need.
    while replica not in story.client.find().primaries:
        assert time.monotonic() < deadline, "no failover"
        story.cluster.call(replica, "CLUSTER", "FAILOVER")
        story.wait_for(lambda finding: replica in finding.primaries and finding.is_settled)


def _restart_a_replica(story: Story) -> None:
    _restart(story, _choose_shard(story)[1])


def _restart_a_shard_node_by_node(story: Story) -> None:
    primary, *replicas = _choose_shard(story)
    for replica in replicas:
        _restart(story, replica)
    _promote(story, replicas[0])
    _restart(story, primary)


def _restart(story: Story, replica: int) -> None:
    _shut_down(story, [replica])
    story.cluster.start(replica)
    story.wait_for(lambda finding: finding.is_settled)
