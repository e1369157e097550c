"""The shell script from `plan --format commands` does what it says on real servers."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import plan_steps
from clusterboot.render.script import connect_command, script
from clusterboot.topology import Announce, Auth, Node, Secret, Tls, Topology
from tests.harness.ready import why_not_ready
from tests.harness.servers import Servers
from tests.render.paper import golden, local, named
from tests.servers.acl_users import SECRET, allow, documented
from tests.servers.pool import Nodes

QUICK = {"node_timeout": 1000, "extra": ("--repl-diskless-sync-delay", "0")}
SHELLS = [shell for shell in ("sh", "dash", "bash") if shutil.which(shell)]


def made(topology: Topology) -> str:
    placement = place_nodes(topology)
    return script(topology, plan_steps(topology, placement), "topologies/local.yaml")


def run(
    text: str, *, shell: str = "sh", env: Mapping[str, str] | None = None, timeout: float = 90.0
) -> subprocess.CompletedProcess[str]:
    """Run a script the way users do: piped into a shell."""
    return subprocess.run(
        [shell],
        input=text,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        timeout=timeout,
    )


def topology_of(servers: Servers, host: str | None = None, **options: object) -> Topology:
    host = host or servers.host
    nodes = tuple(Node(f"n{index}", host, port) for index, port in enumerate(servers.ports))
    return Topology(nodes, **options)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("node", "tls", "password", "options"),
    [
        (Node("a", "127.0.0.1", 7001), None, False, "-p 7001"),
        (Node("a", "::1", 1, auth=Auth("o ps")), None, True, "-h ::1 -p 1 --user 'o ps' --askpass"),
        (
            Node("a", "h", 1),
            Tls(Path("my ca.pem"), verify=False, server_name="x"),
            True,
            "-h h -p 1 --askpass --tls --cacert 'my ca.pem' --insecure --sni x",
        ),
    ],
)
def test_the_command_to_connect_has_the_options_of_the_node(
    node: Node, tls: Tls | None, password: bool, options: str
) -> None:
    assert connect_command("valkey-cli", node, tls, password=password) == f"valkey-cli -c {options}"


@pytest.mark.usefixtures("redis_cli")
class TestOnServers:
    def test_forms_the_cluster_with_the_fewest_meets(
        self, servers: Callable[..., Servers], server_kind: str
    ) -> None:
        nodes = servers(server_kind, 6, **QUICK)
        outcome = run(made(topology_of(nodes, "localhost", replicas=1)))
        assert (outcome.returncode, outcome.stderr, outcome.stdout) == (0, "", "6 nodes: Ready\n")
        assert why_not_ready(nodes.addresses) is None
        assert sum(words[1] == "MEET" for index in range(6) for words in nodes.changing(index)) == 5

    @pytest.mark.about("forming")
    def test_the_minimal_user_is_enough_and_a_missing_rule_changes_nothing(
        self, servers: Callable[..., Servers], server_kind: str, tmp_path: Path
    ) -> None:
        two = Nodes(servers(server_kind, 2, **QUICK), 2, tmp_path)
        auth = Auth("ops", password_env="OPS")
        members = tuple(node._replace(auth=auth) for node in topology_of(two.servers).nodes)
        text = made(Topology(members, replicas=1))
        needed = [rule for rule in documented(server_kind) if "config|" not in rule]
        for missing in needed:
            allow(two, needed, without=missing)
            outcome = run(text, env={"OPS": SECRET})
            assert (outcome.returncode, two.changes()) == (1, {}), outcome
            assert missing.rpartition("|")[2].lstrip("+").upper() in outcome.stderr
        allow(two, needed)
        outcome = run(text, env={"OPS": SECRET})
        assert (outcome.returncode, outcome.stderr, two.why_not_ready()) == (0, "", None)

    @pytest.mark.parametrize("source", ["odd-env", "file"])
    def test_passwords_come_from_outside_of_the_script(
        self, servers: Callable[..., Servers], any_server: str, source: str, tmp_path: Path
    ) -> None:
        password = "s3cret $(touch oops) `x` \"'"
        nodes = servers(any_server, 2, **QUICK, password=password)
        path = tmp_path / "pass word"
        path.write_text(password + "\n")
        auth, env = {
            "odd-env": (Auth("default", password_env="MY-PASS'WORD"), {"REDISCLI_AUTH": password}),
            "file": (Auth(None, password_file=path), {}),
        }[source]
        topology = topology_of(nodes)
        topology = topology._replace(nodes=tuple(node._replace(auth=auth) for node in topology.nodes))
        outcome = run(made(topology), env=env)
        assert (outcome.returncode, outcome.stderr) == (0, "")
        assert why_not_ready(nodes.addresses, password=password) is None


FRESH = "cluster_slots_assigned:0 cluster_known_nodes:1 "


@pytest.mark.parametrize(
    ("info", "other", "why"),
    [
        ("cluster_slots_assigned:0 cluster_known_nodes:2 ", "", "a already knows other nodes"),
        ("cluster_slots_assigned:1 cluster_known_nodes:1 ", "", "a already owns slots"),
        ("NOAUTH no.", "", "a replied to CLUSTER INFO with: NOAUTH no."),
        ("", "", "a replied to CLUSTER INFO with: no answer"),
        (FRESH, "ERR unknown subcommand", "a does not allow CLUSTER NODES: ERR unknown subcommand"),
        (FRESH, "ERR used", "a replied to CLUSTER SET-CONFIG-EPOCH with: ERR used"),
        (FRESH, "OK", "timed out: a sees 0 of 2 nodes; can the nodes reach each other's bus ports?"),
    ],
)
def test_gives_up_and_says_why(info: str, other: str, why: str, tmp_path: Path) -> None:
    """A fake redis-cli has one reply for CLUSTER INFO and one for everything else. No reply is a failure."""
    client = tmp_path / "client"
    client.write_text(
        f'#!/bin/sh\ncase "$*" in *INFO*) answer="{info}" ;; *) answer="{other}" ;; esac\n'
        'printf %s "$answer"\n[ -n "$answer" ]\n'
    )
    client.chmod(0o755)
    text = made(Topology((Node("a", "127.0.0.1", 1), Node("b", "127.0.0.1", 2))))
    outcome = run(text, env={"REDIS_CLI": str(client), "CLUSTER_TIMEOUT": "1"})
    assert (outcome.returncode, outcome.stderr) == (1, f"error: {why}\n")


def syntax(text: str) -> None:
    for shell in SHELLS:
        outcome = subprocess.run([shell, "-n"], input=text, capture_output=True, text=True, timeout=30)
        assert (outcome.returncode, outcome.stderr) == (0, "")


def test_is_valid_shell_at_every_size() -> None:
    for topology in (local(1), local(6, replicas=1), local(200, replicas=1), named(), local(3, slots="none")):
        syntax(made(topology))


def test_every_node_has_its_own_address_and_credentials() -> None:
    auths = (Auth("ops", password_env="REDIS_A"), Auth(None, password_env="REDIS_B"))
    nodes = [node._replace(auth=auth) for node, auth in zip(named().nodes, (*auths, auths[0]), strict=True)]
    golden("script", made(named()._replace(nodes=tuple(nodes))))


def test_an_unset_password_is_said_before_anything_is_sent() -> None:
    auth = Auth(None, password_env="CLUSTERBOOT_TEST_UNSET")
    topology = Topology(tuple(node._replace(auth=auth) for node in local(2).nodes))
    outcome = run(made(topology), env={"REDIS_CLI": "false"})
    assert outcome.returncode != 0
    assert "CLUSTERBOOT_TEST_UNSET: must hold the password of 127.0.0.1:7001" in outcome.stderr


def test_nothing_from_the_topology_becomes_code(tmp_path: Path) -> None:
    evil = f"x'\"`touch {tmp_path}/a`$(touch {tmp_path}/b)\n;touch {tmp_path}/c #\\0033[31m\x1b[31m\u202e}}\\"
    node = Node(evil, evil, 7001, auth=Auth(evil, password_env=evil), announce=Announce(evil, 7001))
    files = Node(evil + "2", evil, 7002, auth=Auth(evil, password_file=Path(evil)))
    literal = Node(evil + "3", evil, 7003, auth=Auth(evil, password=Secret(evil)))
    topology = Topology((node, files, literal), tls=Tls(Path(evil), None, None, True, evil))
    text = script(topology, plan_steps(topology, place_nodes(topology)), evil)
    syntax(text)
    assert "\x1b" not in "\n".join(line for line in text.splitlines() if line.startswith("#"))
    run(text, env={"REDIS_CLI": "true", "REDISCLI_AUTH": "x", evil: "x"})
    # Once more, without anything that stops it early.
    fewer = Topology(tuple(node._replace(auth=None) for node in topology.nodes))
    outcome = run(script(fewer, plan_steps(fewer, place_nodes(fewer)), evil), env={"REDIS_CLI": "true"})
    assert "\x1b" not in outcome.stderr
    assert list(tmp_path.iterdir()) == []
