"""Obstacles to moves are reported immediately. Also, the commands both ends of an atomic Redis move need."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

import pytest

from clusterboot.core.nodes.views import View
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.errors import ClusterbootError
from clusterboot.resize.moves.measure import _copy_reason, job_login_problem, measure_moves
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.models.world import Server, World, slots

WRITE = ("restore", "hset", "xgroup|create", "newest", "flushall", "flushdb", "migrate", "restore-asking")


class Nodes:
    """Two nodes with all commands, except as set in `says`: replies by first word, or entries by name."""

    def __init__(self, says: Mapping[tuple[str, str], Reply]) -> None:
        self.says = says

    async def ask_raw(self, name, *commands, **options):
        return await self.ask(name, *commands, **options)

    async def ask(self, name: str, *commands: Command) -> list[Reply]:
        return [self._reply(name, command) for command in commands]

    def _reply(self, name: str, command: Command) -> Reply:
        if (name, command[0]) in self.says:
            return self.says[name, command[0]]
        if command[0] == "ACL":
            return [*WRITE]
        return [self.says.get((name, word), [word, -2] if word else None) for word in command[2:]]


def why(says: Mapping[tuple[str, str], Reply]) -> str:
    views = World(*(Server(name, info={"redis_version": "8.10.2"}) for name in "ab")).views()
    return asyncio.run(
        _copy_reason(Nodes(says), views["a"], views["b"], views, attaching=(), known_commands={})
    )


@pytest.mark.parametrize("node", ["a", "b"])
def test_slots_are_copied_if_a_command_that_writes_is_renamed(node: str) -> None:
    assert why({}) == ""
    for name in (*WRITE[:4], "select"):
        shown = name.upper().replace("|", " ")
        assert why({(node, name): None}) == f"{node} lacks {shown}, which atomic slot migration needs"
    assert why({(node, name): None for name in WRITE[4:]}) == "", "no target gets these"


def test_slots_are_copied_if_two_commands_have_swapped_names() -> None:
    swapped: dict[tuple[str, str], Reply] = {("b", "hset"): ["restore"], ("b", "restore"): ["hset"]}
    assert why(swapped) == "b lacks HSET and RESTORE, which atomic slot migration needs"


@pytest.mark.parametrize("reply", [None, "OK", 5, [], [None], [[]], Rejected("BUSY Redis is busy")])
def test_slots_are_copied_if_a_node_gives_an_unexpected_reply(reply: Reply) -> None:
    assert why({("a", "ACL"): reply})
    for node in "ab":
        assert why({(node, "COMMAND"): reply}).startswith(f"{node} lacks HSET, NEWEST, ")


def test_slots_are_copied_if_a_node_refuses_to_answer() -> None:
    for node, container in (("a", "ACL"), ("a", "COMMAND"), ("b", "COMMAND")):
        reason = why({(node, container): Rejected("NOPERM no", "ops", f"{container} X")})
        assert reason == (
            f"{node} does not allow the user ops to run {container} X. "
            "All members need +cluster|migration, +command|info and +acl|cat for atomic slot migration"
        )


def test_versions_permissions_and_databases_are_named_at_once() -> None:
    class Target:
        async def ask_raw(self, name, *commands, **options):
            return await self.ask(name, *commands, **options)

        async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
            return [self._reply(name, command) for command in commands]

        def _reply(self, name: str, command: Command) -> Reply:
            if command[1:2] == ("COUNTKEYSINSLOT",):
                return Rejected("NOPERM no", "ops", "CLUSTER COUNTKEYSINSLOT")
            return Rejected("ERR DB index is out of range") if (name, command[0]) == ("c", "SELECT") else "OK"

    versions = {"a": "9.1.0", "b": "9.1.0", "c": "8.1.0"}
    owned = {"a": slots("0-99"), "b": slots("100-16383"), "c": slots("")}
    servers = (Server(name, slots=owned[name], info={"valkey_version": versions[name]}) for name in "abc")
    views = World(*servers).views()
    views["a"] = replace(views["a"], databases={1: 1, 2: 1}, config={"cluster-databases": "16"})
    views["b"] = replace(views["b"], databases={3: 1})
    steps = [MoveSlots("a", "c", slots("0")), MoveSlots("b", "c", slots("100"))]
    with pytest.raises(ClusterbootError) as refused:
        asyncio.run(measure_moves(Target(), steps, views))
    problems = refused.value.problems
    codes = ["versions-cannot-move"] * 2 + ["too-few-databases"] + ["no-permission"] * 3
    assert [problem.code for problem in problems] == codes
    assert problems[2].message.startswith("b has keys in database 3, which c does not have")
    assert str(problems[2].server_steps).startswith("set cluster-databases to 16 in the config file of c,")


@pytest.mark.parametrize(
    ("config", "certificate_login", "user"),
    [
        ({"masteruser": "ops", "masterauth": "set"}, "CN", "ops"),
        ({"masteruser": "", "masterauth": "set"}, "off", "default"),
        ({"masteruser": "ops", "masterauth": ""}, "off", "default"),
        ({"masteruser": "", "masterauth": ""}, "CN", None),
        ({}, "off", None),  # it rejects CONFIG
    ],
)
async def test_only_a_user_that_the_source_is_known_to_log_in_as_needs_permissions(
    config, certificate_login, user
):
    class Target:
        async def ask(self, name, *commands):
            if commands[0][0] == "CONFIG":
                return [["tls-auth-clients-user", certificate_login]]
            return ["has no permissions"] * len(commands)

    source = View("a", "", (), {"valkey_version": "9.1.0"}, config=config)
    problem = await job_login_problem(Target(), source, View("b", "", ()))
    assert (problem and problem.extra_lines[0].split()[2]) == user
