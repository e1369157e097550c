"""What `status` says about a standalone server. tests/servers checks that it is true."""

from __future__ import annotations

import shlex

import pytest

from clusterboot.core.goal.standalone import Standalone, conversion_report
from clusterboot.topology import load
from tests.harness.problem_cases import codes_of

INFO = "redis_version:7.0.15\r\nconfig_file:/etc/redis.conf\r\nrole:master\r\ndb0:keys=5,expires=0\r\n"
REDIS_812 = INFO.replace("7.0.15", "8.12.0")
BUS = "cluster-bus-port-protected-mode"
OPEN = f"'cluster-enabled yes' and '{BUS} no'"
TOPOLOGY = load("version: 1\nnodes: [10.0.0.1:6379]\n", "t.yaml")


@pytest.mark.parametrize(
    ("server", "codes", "text"),
    [
        (Standalone(INFO), [], "in /etc/redis.conf, and change nothing else"),
        (Standalone(INFO, config={"save": "", "appendonly": "no"}), [], "(its keys are only in memory)"),
        (Standalone(INFO, config={"save": "", "appendonly": "yes"}), [], "(this keeps its keys)"),
        (Standalone(INFO, config={BUS: "yes", "tls-cluster": "no"}), [], f"set {OPEN} in /etc/redis.conf"),
        (
            Standalone(REDIS_812, config={BUS: "yes", "tls-cluster": "yes"}),
            [],
            "set 'cluster-enabled yes' in",
        ),
        (
            Standalone(REDIS_812, config={BUS: "no"}),
            [],
            "start empty servers with 'cluster-enabled yes'. Add",
        ),
        # The user may not run CONFIG.
        (Standalone(REDIS_812), [], f"start empty servers with {OPEN}. Add"),
        (
            Standalone(f"{REDIS_812}connected_slaves:1\n"),
            ["replicas-stay"],
            f"replica empty, with {OPEN} but",
        ),
        (Standalone(f"{INFO}db2:keys=1234,expires=0\n"), ["other-databases"], "-n 2 --no-raw --scan | sed"),
        (
            Standalone(f"{INFO}valkey_version:9.1.2\ndb2:keys=1,expires=0\n"),
            [],
            "set 'cluster-enabled yes' and 'cluster-databases 3' in /etc/redis.conf",
        ),
        (
            Standalone(f"{INFO}valkey_version:9.1.2\ndb2:keys=1,expires=0\n", config={"databases": "16"}),
            [],
            "'cluster-databases 16' in /etc/redis.conf",
        ),
        (Standalone(INFO, sentinels=3), ["sentinel-watches"], "3 Sentinels monitor 10.0.0.1:6379"),
        (Standalone(f"{INFO}connected_slaves:2\n"), ["replicas-stay"], "2 replicas will keep replicating"),
        (Standalone(f"{INFO}module:name=search,ver=20,api=1\n"), ["modules-needed"], "modules: search."),
        (Standalone(INFO, libraries=1), ["functions-needed"], "1 function library"),
        (
            Standalone(
                f"{INFO}cmdstat_get:calls=9,usec=1\ncmdstat_mget:calls=1200,usec=1\ncmdstat_eval:calls=3,u=1\n",
                [
                    ["get", 2, ["fast"], 1, 1, 1],
                    ["mget", -2, [], 1, -1, 1],
                    ["eval", -3, ["movablekeys"], 0, 0, 0],
                ],
            ),
            ["commands-limited"],
            "clients use MGET (1,200 calls) and EVAL (3 calls). In a cluster, all keys",
        ),
        (
            Standalone(f"{INFO}cmdstat_keys:calls=1\n", [None]),
            ["commands-limited"],
            "KEYS (1 call). In a cluster, each primary",
        ),
    ],
)
def test_status_says_what_to_do_and_what_changes(server: Standalone, codes: list[str], text: str) -> None:
    result = conversion_report(TOPOLOGY, server)
    problems = (*result.reasons, *result.warnings)
    assert codes_of(problems) == ["cluster-disabled", *codes]
    assert text in " ".join(f"{problem.message} {problem.advice}" for problem in problems)
    assert (result.nodes[0].keys or 0) >= 5


@pytest.mark.parametrize(
    ("version", "text"),
    [
        ("7.0.15", "'cluster-enabled yes' and 'cluster-port 50000' in /etc/redis.conf"),
        ("7.0.15", "'clusterboot init 10.0.0.1:60000@50000'"),
        ("6.2.14", "before Redis 7.0, the bus port is always port + 10000"),
    ],
)
def test_a_port_above_55535_needs_its_own_bus_port(version: str, text: str) -> None:
    topology = load("version: 1\nnodes: [10.0.0.1:60000@50000]\n", "t.yaml")
    hint = conversion_report(topology, Standalone(INFO.replace("7.0.15", version))).reasons[0].advice
    assert text in hint
    assert ("cluster-port" in hint) == (version != "6.2.14")


def test_the_suggested_commands_log_in_as_status_did() -> None:
    hint = conversion_report(TOPOLOGY, Standalone(INFO), login=" --password-env PW").reasons[0].advice
    assert f"'clusterboot init {TOPOLOGY.nodes[0].address} --password-env PW', then" in hint
    assert "'clusterboot up topology.yaml --ask-pass'" in (
        conversion_report(TOPOLOGY, Standalone(INFO), ask_pass=True).reasons[0].advice
    )


@pytest.mark.parametrize(("other", "blamed"), [("get", True), ("dump", False), ("move", False)])
def test_calls_that_copied_keys_are_not_blamed_on_clients(other: str, blamed: bool) -> None:
    stats = "".join(f"cmdstat_{name}:calls=4\n" for name in ("scan", "select", other))
    warnings = conversion_report(TOPOLOGY, Standalone(INFO + stats)).warnings
    assert {problem.message.startswith("clients use") for problem in warnings} == {blamed}


def test_every_other_database_is_named() -> None:
    server = Standalone(f"{INFO}db2:keys=1,expires=0\ndb5:keys=1,expires=0\n")
    assert "(in db2 and db5)" in conversion_report(TOPOLOGY, server).reasons[1].message


@pytest.mark.parametrize("config", [{}, {"min-replicas-to-write": "1000000"}])
def test_the_host_of_a_primary_stays_one_word_in_a_command(config):
    host = "x; touch $(id)"
    info = f"{INFO}role:slave\nmaster_host:{host}\nmaster_port:1\n"
    [problem] = conversion_report(TOPOLOGY, Standalone(info, config=config)).reasons
    line = problem.advice.partition("clusterboot ")[2].removesuffix("' for the steps")
    assert shlex.split(line)[1] == f"{host}:1"
