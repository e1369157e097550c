"""What applications notice while their cluster changes. `make clients` runs this."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.cli import run
from tests.harness.resp import call
from tests.harness.servers import binary, free_ports
from tests.harness.shards import counts, shards
from tests.libraries.application import (
    COMMANDS,
    PATIENCE,
    Client,
    Library,
    Reader,
    Subscribers,
    Writer,
    check,
    errors,
    working,
)
from tests.servers.conftest import Start
from tests.servers.conftest import start as start
from tests.servers.pool import Nodes
from tests.servers.roll.service_manager import Unit

# clusterboot copies slots on Redis 7.0, and Valkey 9.1 moves them atomically.
pytestmark = pytest.mark.parametrize("server_kind", ["redis70", "valkey91"], indirect=True)
RUN_SECONDS = 300


@pytest.fixture
def libraries() -> Iterator[list[Library]]:
    with ExitStack() as stack:
        started = [stack.enter_context(Library(name)) for name in COMMANDS]
        for library in started:
            library.call("heard")  # returns once the library is loaded
        yield started


@pytest.fixture
def four(start: Start, server_kind: str) -> Nodes:
    return start(4, kind=server_kind, slowlog=False, extra=["--repl-diskless-sync-delay", "0"])


def rebalance(four: Nodes, *command: str, **keys: object) -> None:
    four.up(four.file(**keys), "--rebalance", *command, timeout=RUN_SECONDS)


def rebalance_with_readers(libraries: list[Library], four: Nodes, **keys: object) -> None:
    """Writes never fail. Reads may fail while replicas change shards, but never return a wrong value."""
    writers = [Writer(library, four.ports) for library in libraries]
    four.until(
        lambda: all(len(entry) == 4 for index in range(4) for entry in four.ok(index, "CLUSTER", "SLOTS")),
        "all nodes list the replicas",
        PATIENCE,
    )
    readers = [Reader(library, four) for library in libraries]
    # Microseconds per key. A sync then takes long enough for the readers to run into it.
    four.configure({"rdb-key-save-delay": "30000"})
    with working([*writers, *readers], four.addresses[0]):
        rebalance(four, **keys)
    assert errors(writers) == set()


def test_a_client_that_connects_at_ready_reads_from_all_replicas(
    libraries: list[Library], server_kind: str, tmp_path: Path
) -> None:
    ports, server, file = free_ports(6), binary(server_kind), tmp_path / "topology.yaml"
    addresses = [f"127.0.0.1:{port}" for port in ports]
    file.write_text(f"version: 1\nreplicas: 1\nnodes: {addresses}\nservers: {{command: {server}}}\n")
    run("up", file, "--spawn")
    clients = [Client(library, ports, replicas=True) for library in libraries]
    replicas = [replica for shard in shards(addresses[0]) for replica in shard.replicas]
    for client in clients:
        for replica in replicas:
            call(replica, "CONFIG", "RESETSTAT")
        assert client.use_all_keys(), client.errors
        used = [replica for replica in replicas if "cmdstat_get:" in call(replica, "INFO", "commandstats")]
        assert len(used) == 3, client.library.name


def test_no_call_fails_while_a_shard_is_added(libraries: list[Library], four: Nodes) -> None:
    four.up(four.file(nodes=four.addresses[:2], replicas=1))
    writers = [Writer(library, four.ports[:2]) for library in libraries]
    with working(writers, four.addresses[0]):
        rebalance(four, replicas=1)
    assert errors(writers) == set()
    assert [*counts(four.addresses[0]).values()] == [8192, 8192]


def test_all_clients_recover_once_retired_servers_are_stopped(libraries: list[Library], four: Nodes) -> None:
    """Calls may fail at the stop. Idle writers and subscribers get no redirect that would warn them."""
    four.up(four.file(replicas=1))
    staying, leaving = four.addresses[::2], four.addresses[1::2]
    busy, idle = ([Writer(library, four.ports) for library in libraries] for _ in range(2))
    subscribers = [Subscribers(library, four.ports, leaving) for library in libraries]
    unit = Unit(four)
    unit.restart = four.servers.kill
    with unit.working(), working(busy, staying[0]):
        rebalance(four, *unit.command, nodes=staying, retire=leaving, replicas=1)
    check(idle, staying[0])
    for group in subscribers:
        group.wait_hearing(staying[0], "after")
    assert sorted(unit.restarted) == sorted(leaving)


def test_replicas_that_swap_shards_never_answer_nil(libraries: list[Library], four: Nodes) -> None:
    four.up(four.file(nodes=four.entries(replica_of=[None, None, "a", "b"])))
    rebalance_with_readers(libraries, four, nodes=four.entries(replica_of=[None, None, "b", "a"]))
    assert four.info(2, "replication")["master_port"] == str(four.ports[1])


def test_a_drained_shard_never_answers_nil(libraries: list[Library], four: Nodes) -> None:
    four.up(four.file(replicas=1))
    rebalance_with_readers(libraries, four, primaries=1, replicas=3)
    assert len(shards(four.addresses[0])) == 1


def test_no_call_of_a_quiet_client_fails_during_a_roll(libraries: list[Library], four: Nodes) -> None:
    file = four.file(replicas=1)
    four.up(file)
    writers = [Writer(library, four.ports) for library in libraries]
    subscribers = [Subscribers(library, four.ports, four.addresses) for library in libraries]

    def restart_slowly(index: int) -> None:
        """Keep the server down for four rounds of writes.

        Retries then hide nothing, and the libraries back off from reconnecting as they do in production.
        """
        four.servers.kill(index)
        goal = {writer: writer.rounds + 4 for writer in writers}
        four.until(lambda: all(writer.rounds >= goal[writer] for writer in writers), "they write", PATIENCE)
        four.servers.restart(index)

    unit = Unit(four)
    unit.restart = restart_slowly
    with unit.working(), working(writers, four.addresses[0], pause=1.0):
        run("roll", file, *unit.command, timeout=RUN_SECONDS)
    assert errors(writers) == set()
    for group in subscribers:
        group.wait_hearing(four.addresses[0], "after")
