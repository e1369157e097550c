"""The `Topology` that a valid file loads into."""

from __future__ import annotations

from pathlib import Path

import pytest

from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.topology import Announce, Auth, Node, RetireEntry, Secret, Servers, Tls, Topology, load
from tests.topology.samples import FULL


def nodes(*lines: str, more: str = "") -> Topology:
    """Load a file with these entries under `nodes`."""
    return load("version: 1\nnodes:\n" + "".join(f"  - {line}\n" for line in lines) + more, "t.yaml")


def names(topology: Topology) -> list[str]:
    return [node.name for node in topology.nodes]


def test_every_key_of_the_format_is_read() -> None:
    topology = load(FULL, "deploy/orders.yaml")
    shared = Auth("default", password_file=Path("deploy/secret/redis"))
    assert names(topology) == [
        "127.0.0.1:7001", "127.0.0.1:7002", "[::1]:7001", "a", "10.0.0.2:6379", "10.0.0.3:6379",
    ]  # fmt: skip
    first, _, six, a, b, c = topology.nodes
    assert (first.host, first.port, first.bus_port, first.auth) == ("127.0.0.1", 7001, None, shared)
    assert (six.host, six.port, six.bus_port, six.address) == ("::1", 7001, 17001, "[::1]:7001")
    assert (a.host, a.port, a.bus_port, a.zone, a.role) == ("10.0.0.1", 6379, 16379, "eu-1a", "primary")
    assert a.slots == Slots.parse("0-5460")
    assert a.announce == Announce("203.0.113.7", 30001, 40001)
    assert a.auth == Auth("ops", password_env="REDIS_A")
    assert (b.role, b.replica_of, b.zone, b.slots) == ("replica", "a", "eu-1b", None)
    assert (c.role, c.weight) == (None, 2.0)
    assert (topology.name, topology.replicas, topology.slots) == ("orders", 1, "auto")
    assert (topology.strategy, topology.hub) == ("star", "a")
    assert (topology.boost, topology.extra_meets) == (False, False)
    assert topology.tls == Tls(
        Path("deploy/ca.pem"), Path("deploy/c.pem"), Path("/abs/k.pem"), False, "redis.example", "1.3"
    )
    assert topology.servers == Servers(
        "redis-server", (("maxmemory", "64mb"), ("appendonly", "yes"), ("hz", "20"), ("save", ""))
    )


def test_members_that_leave_are_reached_like_all_others() -> None:
    topology = load(FULL, "t.yaml")
    shared = Auth("default", password_file=Path("secret/redis"))
    first, second, only_id, named, with_id, lost = topology.retire
    assert first.node == Node("10.0.0.7:7001", "10.0.0.7", 7001, 17101, auth=shared)
    assert (second.name, second.id, second.line) == ("10.0.0.7:7002", None, 19)
    node_id = "0f3bfa9ea8a4dcd4aeb0d02dd59ad0e7a4ab3f36"
    assert only_id == RetireEntry(node_id, node_id, None, 20)
    auth = Auth(password=Secret("x"))
    assert named == RetireEntry("gone", None, Node("gone", "::2", 6379, 16379, auth=auth), 21)
    assert (with_id.name, with_id.id) == ("10.0.0.8:6379", "1e3bfa9ea8a4dcd4aeb0d02dd59ad0e7a4ab3f36")
    assert with_id.node is not None
    assert (lost.name, lost.id, lost.node) == ("lost", "2e3bfa9ea8a4dcd4aeb0d02dd59ad0e7a4ab3f36", None)
    assert topology.all_nodes == (*topology.nodes, first.node, second.node, named.node, with_id.node)


def test_the_smallest_file_has_all_defaults() -> None:
    for text in ("", "retire: []\n"):
        topology = nodes("h:1", more=text)
        assert topology == Topology((Node("h:1", "h", 1),))
        assert topology.all_nodes == topology.nodes


@pytest.mark.parametrize(
    ("short", "expanded"),
    [
        ("127.0.0.1:7001-7003", ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]),
        ("redis-{0..2}.svc:6379", ["redis-0.svc:6379", "redis-1.svc:6379", "redis-2.svc:6379"]),
        ("h{08..11}:1", ["h08:1", "h09:1", "h10:1", "h11:1"]),
        ("h{8..11}:1", ["h8:1", "h9:1", "h10:1", "h11:1"]),
        ("h{0..1}:1-2", ["h0:1", "h0:2", "h1:1", "h1:2"]),
        ("127.0.0.1:{7001..7003}", ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]),
        ("h{0..1}:{1..2}", ["h0:1", "h0:2", "h1:1", "h1:2"]),
        ('"[::{1..2}]:{1..2}"', ["[::1]:1", "[::1]:2", "[::2]:1", "[::2]:2"]),
        ("r{1..2}-n{1..2}:1", ["r1-n1:1", "r1-n2:1", "r2-n1:1", "r2-n2:1"]),
        ("10.0.0.{1..2}:1", ["10.0.0.1:1", "10.0.0.2:1"]),
        ('"[2001:DB8:0::1]:7001-7002"', ["[2001:db8::1]:7001", "[2001:db8::1]:7002"]),
        ('"[fd00::{1..2}]:1"', ["[fd00::1]:1", "[fd00::2]:1"]),
        ("redis_1.example.:1", ["redis_1.example.:1"]),
        ("Redis-A:1", ["Redis-A:1"]),
        ("h{1..20}:1-100", [f"h{host}:{port}" for host in range(1, 21) for port in range(1, 101)]),
    ],
)
def test_short_forms_expand_in_order(short: str, expanded: list[str]) -> None:
    assert names(nodes(short)) == expanded


_SLOTS = Slots.parse("0-100,200")


@pytest.mark.parametrize(
    ("key", "expected", "entries"),
    [
        ("bus_port", [17101], ["h:7001@17101"]),
        ("bus_port", [17101, 17102], ["h:7001-7002@17101-17102"]),
        ("bus_port", [17101, 17102], ["h:{7001..7002}@{17101..17102}"]),
        ("bus_port", [50000, None], ["h:60000@50000", "h:55535"]),
        ("bus_port", [None], ["{host: h, port: 60000, announce: {host: n, bus_port: 40000}}"]),
        ("slots", [Slots.parse("0"), None], ["{host: h, port: 1, slots: 0}", "h:2"]),
        ("slots", [Slots.parse("0-100"), None], ["{host: h, port: 1, slots: 0-100}", "h:2"]),
        ("slots", [_SLOTS, None], ['{host: h, port: 1, slots: " 200, 0-100"}', "h:2"]),
        ("slots", [_SLOTS, None], ["{host: h, port: 1, slots: [0-100, 200]}", "h:2"]),
        ("slots", [_SLOTS, None], ["host: h\n    port: 1\n    slots: 0-100,200", "h:2"]),
        ("slots", [NO_SLOTS, None], ["{host: h, port: 1, slots: none}", "h:2"]),
        ("slots", [NO_SLOTS, None], ["{host: h, port: 1, slots: [NONE]}", "h:2"]),
        ("name", ["h:1", "h:2"], ['{name: "h:1", host: h, port: 1}', "h:2"]),
        ("role", ["primary", "replica", "primary"], ["h:1", "{host: h, port: 2, role: replica}", "h:3"]),
        ("port", [1, 2, 3], ["&a {host: h, port: 1}", "{<<: *a, port: 2}", "{port: 3, <<: [{zone: z}, *a]}"]),
        ("zone", ["y", "z"], ["&a {host: h, port: 1, zone: y}", "{port: 2, <<: [{zone: z}, *a]}"]),
    ],
)
def test_keys_of_nodes_are_read(key: str, expected: list[object], entries: list[str]) -> None:
    assert [getattr(node, key) for node in nodes(*entries).nodes] == expected


@pytest.mark.parametrize(
    "zone", ["2024-01-01", "12:30", "007", "y", "n", "1_000", "0o7", "=", "a b", "!!str 7", "+1", ".inf"]
)
def test_a_zone_is_any_text(zone: str) -> None:
    assert nodes(f"{{host: h, port: 1, zone: {zone}}}").nodes[0].zone == zone.removeprefix("!!str ")


@pytest.mark.parametrize("text", ["1", "0123", "1.10", "1e3", "no", "True", "Master", "1" * 40])
def test_text_stays_as_it_was_typed(text: str) -> None:
    topology = nodes(
        f"{{name: {text}, host: h, port: 1, zone: {text}}}",
        f"{{host: h, port: 2, replica_of: {text}}}",
        f"{{host: h, port: 3, shard: {text}}}",
        more=f"name: {text}\nplan: {{hub: {text}}}\nauth: {{username: {text}, password: {text}}}\n",
    )
    first, second, third = topology.nodes
    assert {topology.name, topology.hub, first.name, first.zone, second.replica_of, third.shard} == {text}
    assert first.auth == Auth(text, password=Secret(text))


@pytest.mark.parametrize(
    ("usual", "other"),
    [
        ("version: 1", 'version: "1"'),
        ("port: 6379", "port: '6379'"),
        ("port: 6379", "port: !!str 6379"),
        ("replicas: 1", 'replicas: "1"'),
        ("weight: 2", 'weight: "2.0"'),
        ("boost: false", 'boost: "False"'),
        ("verify: false", 'verify: "no"'),
        ("role: primary", "role: Primary"),
        ("role: primary", "role: MASTER"),
        ("replica_of:", "role: slave, replica_of:"),
        ("slots: auto", "slots: Auto"),
        ("strategy: star", "strategy: STAR"),
        ('min_version: "1.3"', "min_version: 1.3"),
    ],
)
def test_another_spelling_of_a_number_a_switch_or_a_choice_means_the_same(usual: str, other: str) -> None:
    assert usual in FULL
    assert load(FULL.replace(usual, other), "t.yaml") == load(FULL, "t.yaml")


def test_each_key_reads_an_alias_in_its_own_way() -> None:
    topology = nodes("{host: h, port: &n 7001, zone: *n, name: &s off}", more="plan: {boost: *s}\n")
    (node,) = topology.nodes
    assert (node.port, node.zone, node.name, topology.boost) == (7001, "7001", "off", False)


def test_a_node_id_may_look_like_a_number() -> None:
    ids = ["1" * 40, "1" * 37 + "e12"]
    topology = nodes("h:1", more=f"retire: [{ids[0]}, {{id: {ids[1]}}}]\n")
    assert [member.id for member in topology.retire] == ids


@pytest.mark.parametrize(
    ("text", "value"),
    [("On", "yes"), ("'on'", "on"), *((text, text) for text in ("+5", "-0", "1.10", "1e3", "0700", "1e999"))],
)
def test_a_setting_stays_as_typed_unless_it_is_a_switch_without_quotes(text: str, value: str) -> None:
    config = f"{{a: {text}, user: {text}, loadmodule: [{text}]}}"
    expected = (("a", value), ("user", value), ("loadmodule", value))
    assert nodes("h:1", more=f"servers: {{config: {config}}}\n").servers.config == expected


def test_none_is_text_in_quotes_or_in_another_spelling() -> None:
    topology = nodes('{host: h, port: 1, zone: "None", name: NONE}', more='slots: "None"\n')
    assert (topology.nodes[0].zone, topology.nodes[0].name, topology.slots) == ("None", "NONE", "none")


def test_names_and_addresses_in_any_spelling_say_who_is_a_primary() -> None:
    topology = nodes(
        "{name: a, host: REDIS-A, port: 1}",
        '{host: h, port: 2, replica_of: "redis-a:1"}',
        "{host: h, port: 3, slots: 0-9}",
        '{host: "::1", port: 1, role: replica}',
        more='replicas: 1\nplan: {hub: "[0:0::1]:1"}\n',
    )
    assert [node.role for node in topology.nodes] == ["primary", "replica", "primary", "replica"]
    assert (topology.nodes[1].replica_of, topology.hub) == ("a", "[::1]:1")


def test_servers_behind_one_forwarding_address_differ_by_what_they_announce() -> None:
    node = "{{host: localhost, port: {0}, announce: {{host: n{0}, port: 6379, bus_port: 16379}}}}"
    assert names(nodes(node.format(1), node.format(2))) == ["localhost:1", "localhost:2"]


@pytest.mark.parametrize(
    ("text", "tls"),
    [("true", Tls()), ("'yes'", Tls()), ("false", None), ("{}", Tls()), ("{verify: no}", Tls(verify=False))],
)
def test_tls_is_a_switch_or_a_mapping(text: str, tls: Tls | None) -> None:
    assert nodes("h:1", more=f"tls: {text}\n").tls == tls


@pytest.mark.parametrize("password", ["'1234'", '"a b"', "'é'", r'"\n"', "'@x'", "1.2.3", "0x1F", "a@b:c"])
def test_passwords_are_taken_as_they_are_and_never_printed(password: str) -> None:
    topology = nodes("h:1", more=f"auth: {{password: {password}}}\n")
    text = password.strip("'\"").replace(r"\n", "\n")
    assert topology.nodes[0].auth == Auth(password=Secret(text))
    assert text not in repr(topology.nodes[0].auth) + str(topology.nodes[0].auth)


@pytest.mark.parametrize("text", ["eu–1", "“eu”", "eu：1", "a • b", "{{ eu }}", "${EU}", "port:1", "зона"])
def test_a_valid_file_may_hold_what_is_often_a_typing_error(text: str) -> None:
    auth = f"{{password: '{text}\u200b\u00a0'}}"
    (node,) = nodes(f"{{host: h, port: 1, zone: '{text}', auth: {auth}}} # {text}").nodes
    assert (node.zone, node.auth) == (text, Auth(password=Secret(f"{text}\u200b\u00a0")))
