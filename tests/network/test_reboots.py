"""Hosts are rebooted or taken out as documented, while a client keeps an exact model of its keys."""

from __future__ import annotations

import os
import random
import re
import shlex
import subprocess
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path

import pytest
import yaml

from clusterboot.render.manual import read_topics
from tests.docs.pages import PAGES, blocks
from tests.harness.cli import launch, run
from tests.harness.marked import wait_until
from tests.harness.servers import AOF, RDB
from tests.harness.shards import shards
from tests.harness.threads import repeating
from tests.network.rebooting_hosts import Application, Availability, RebootingHosts
from tests.servers.pool import finish, read_until

_, COMMAND, SCRIPT, *_ = blocks(PAGES["upgrade"], "sh")
DISKS = {"aof": AOF, "rdb": RDB, "no persistence": (), "no volume": ()}
OUTSIDE_SOAK = [(2, "aof", 10), (3, "no volume", 10), (3, "rdb", 0)]
CASES = [
    pytest.param(*case, marks=() if case in OUTSIDE_SOAK else pytest.mark.soak)
    for case in product((2, 3), DISKS, (0, 10))
]


def primary_hosts(hosts):
    return sorted(shard.address.partition(":")[0] for shard in shards(hosts.addresses[0]))


def roll_and_kill(hosts, kills, seed):
    """Kill the run at random moments, and continue each time with the command that it has printed."""
    options = {"cwd": hosts.folder, "env": {"PATH": f"{hosts.folder}:{os.environ['PATH']}"}}
    words = shlex.split(COMMAND)[1:]
    moments = random.Random(seed)
    for _ in range(kills):
        with launch(*words, **options) as process:
            if "--since" not in words:
                output = read_until(process, process.stderr, "--since")
                words = shlex.split(re.search(r"clusterboot (roll .*)", output)[1])
            with suppress(subprocess.TimeoutExpired):
                process.wait(moments.uniform(0.3, 7))
            process.kill()
            outcome = finish(process)  # this also waits for the user's command, which has the same stderr
        print(outcome)
        assert outcome.exit in (0, -9)
    return run(*words, timeout=400, **options)


@pytest.mark.long
@pytest.mark.parametrize(("per_host", "disk", "kills"), CASES)
@pytest.mark.parametrize("server_kind", ["redis70", "redis810", "valkey91"], indirect=True)
def test_hosts_reboot_one_at_a_time_without_a_loss_or_an_outage(server_kind, per_host, disk, kills):
    with ExitStack() as stack:
        hosts = stack.enter_context(
            RebootingHosts(server_kind, per_host, DISKS[disk], wipe=disk == "no volume")
        )
        stack.enter_context(hosts.inside())
        file = hosts.folder / "orders.yaml"
        file.write_text(hosts.topology(replicas=per_host - 1))
        script = hosts.folder / "patch-and-reboot.sh"
        script.write_text(SCRIPT)
        script.chmod(0o755)
        run("up", file)
        assert primary_hosts(hosts) == hosts.ips
        application = Application(hosts.running, seed=1)
        application.write_cold_keys()
        stack.enter_context(application.working())
        availability = Availability(hosts)
        with hosts.accepting_ssh(), repeating(availability.check, lambda: 0.05):
            outcome = roll_and_kill(hosts, kills, seed=f"{server_kind} {per_host} {disk}")
        print(outcome, f"{application.writes} writes, {availability.rounds} rounds of reads")
        assert hosts.why_not_ready() is None
        assert sorted(hosts.rebooted) == primary_hosts(hosts) == hosts.ips
        assert "majority-at-risk" not in outcome.err
        assert availability.rounds
        assert availability.outages == []
        with application.paused:
            wait_until(lambda: not application.differences(), "all nodes match the model", 20)
        run("status", file, "--strict")


@pytest.mark.parametrize(
    ("server_kind", "disk"),
    [("redis70", "aof"), ("redis810", "rdb"), ("valkey91", "no persistence")],
    indirect=["server_kind"],
)
def test_a_host_is_taken_out_and_brought_back_without_a_lost_write(server_kind, disk):
    section = read_topics()["upgrade/take-a-host-out-for-some-hours"].markdown
    lines = "".join(blocks(section, "sh")).splitlines()
    preview, take_out, wait, bring_back = (shlex.split(line)[1:] for line in lines)
    pin = yaml.safe_load(re.search(r"`({host: .*?})`", section)[1])
    warning = re.search("`(WARNING.*?)`", section)[1]
    options = (*DISKS[disk], "--repl-diskless-sync-delay", "0")
    with RebootingHosts(server_kind, 2, options) as hosts, hosts.inside():
        file = Path("orders.yaml")
        file.write_text(hosts.topology(replicas=1))
        run("up", file)
        application = Application(hosts.running, seed=1)
        with application.working():
            pinned = [pin | {"host": hosts.ips[2], "port": port} for port in hosts.ports[4:]]
            file.write_text(hosts.topology(replicas=1, nodes=[*hosts.addresses[:4], *pinned]))
            assert "plan: 1 FAILOVER\n" in run(*preview).err
            warnings = re.findall(r"(?m)^warning: .* \[(.*)\]$", run(*take_out).err)
            assert [code for code in warnings if f"`{code}`" not in section] == []
            assert hosts.ips[2] not in primary_hosts(hosts)

            hosts.switch_off(2)
            writes = application.writes
            assert run("status", file, "--check", exit=1).out.startswith(warning)
            assert application.writes > writes

            hosts.switch_on(2)
            file.write_text(hosts.topology(replicas=1))
            run(*wait)
            run(*bring_back)
            assert primary_hosts(hosts) == hosts.ips
            wait_until(lambda: run("status", file, "--check", exit=None).exit == 0, "the check is OK", 60)
            with application.paused:
                wait_until(lambda: not application.differences(), "all nodes match the model", 20)
                if disk == "aof":
                    for index in range(len(hosts)):
                        hosts.crash(index)
                    for index in range(len(hosts)):
                        hosts.restart(index)
                    run("status", file, "--wait", "60")
                    assert application.differences() == []
