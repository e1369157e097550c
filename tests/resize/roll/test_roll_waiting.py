"""How long `roll` waits for a restarting server, and how it tells the user to continue."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from clusterboot.cli.commands import roll as command
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.core.results import RollResult
from clusterboot.errors import Exit, Interrupted, NodeFailed, Problem, Urgency, UsageError
from clusterboot.events import Event, Note
from clusterboot.render.words import format_advice
from clusterboot.resize.roll import failovers, restart_group
from clusterboot.resize.roll.restarted_node import failed_command_problem, wait_for_group, wait_until_back
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Command, Reply
from tests.models import virtual_clock
from tests.models.world import topology

BEFORE = View("a", "192.0.2.1", parse_nodes(f"{1:040x} 192.0.2.1:6379@16379 myself,master - 0 0 1 connected"))


class Restarting:
    """A server with one problem after another, each for 40 seconds, and then another process."""

    def __init__(self, *codes: str) -> None:
        self.codes = codes

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        place = int((asyncio.get_running_loop().time() - 1000) / 40)
        if place < len(self.codes):
            raise NodeFailed(Problem(self.codes[place], "It fails.", node=name, exit=Exit.NODE))
        return ["run_id:new", "loading:0"]


def wait_for(*codes: str) -> list[Event]:
    events: list[Event] = []
    virtual_clock.run(wait_until_back(Restarting(*codes), BEFORE, 60, events.append))
    return events


def test_another_problem_than_before_is_progress() -> None:
    events = wait_for("name-not-resolved", "connection-refused", "connection-lost")
    assert events == [Note("waiting until a is back")]


def test_the_same_problem_again_is_none() -> None:
    with pytest.raises(NodeFailed):
        wait_for("connection-refused", "connection-lost", "connection-refused", "connection-lost")


@pytest.mark.parametrize(
    ("remedy", "shown"),
    [
        ({}, "continue with:\nresume"),
        ({"hint": "start it"}, "start it; then continue with:\nresume"),
        ({"hint": "start it, then rerun the same command"}, "start it, then run the command below\nresume"),
        ({"hint": "rerun the same command in 30 seconds"}, "run the command below in 30 seconds\nresume"),
        (
            {"hint": "free space", "remarks": ("then rerun the same command",)},
            "free space; then run the command below\nresume",
        ),
        (
            {"hint": "set it; then rerun the same command", "commands": ("CONFIG SET",)},
            "set it; then continue as shown below\nCONFIG SET\nthen continue with:\nresume",
        ),
        (
            {"hint": "lower it:", "commands": ("lower",), "extra_lines": ("lower", "afterward:", "raise")},
            "lower it:\nlower\nthen continue with:\nresume\nafterward:\nraise",
        ),
        (
            {"hint": "hold the copy:", "commands": ("save keys",), "urgency": Urgency.KEYS_IN_DANGER},
            "hold the copy:\nsave keys",
        ),
        (
            {"hint": "run:", "remarks": ("check it",), "commands": ("save",)},
            "run:\nsave\ncheck it; then continue with:\nresume",
        ),
        (
            {"hint": "allow it:", "extra_lines": ("ACL SETUSER",)},
            "allow it:\nACL SETUSER\nthen continue with:\nresume",
        ),
    ],
)
def test_the_command_that_continues_never_comes_between_a_hint_and_its_lines(remedy, shown):
    assert advice_of_failed_roll(remedy, ("continue with:", "resume")) == shown


def advice_of_failed_roll(remedy, resumption):
    failed = NodeFailed(Problem("fails", "It fails.", exit=Exit.NODE, **remedy))
    failed.partial_result = RollResult(topology("a"), (), (), ())
    shell = SimpleNamespace(fail=lambda name, problems, document: format_advice(problems[0]))
    return command._fail(shell, failed, SimpleNamespace(begun=True, resumption=resumption))


@pytest.mark.parametrize(
    ("remedy", "shown"),
    [
        ({}, "RERUN"),
        ({"hint": "start it"}, "start it; then RERUN"),
        ({"hint": "start it, then rerun the same command"}, "start it, then RERUN"),
        ({"hint": "allow it:", "extra_lines": ("ACL SETUSER",)}, "allow it:\nACL SETUSER\nthen RERUN"),
    ],
)
@pytest.mark.parametrize("words", ["rsync -a conf/ {host}:", "restart {host} s3cret"])
def test_a_command_that_may_have_a_password_is_not_repeated(remedy, shown, words):
    advice = advice_of_failed_roll(remedy, command._resumption(words.split(), 0, ["s3cret"]))
    since = command._format_time(0)
    assert advice == shown.replace("RERUN", f"rerun the same command with '--since {since}' before '--'")


@pytest.mark.parametrize(
    ("replies", "state"),
    [
        (["connection-lost", "connection-refused"], "and the node is down"),
        (["connect-timeout"], "and the node does not answer"),
        (["connection-lost", "run_id:new"], "but the node has restarted"),
        (["run_id:"], "and the node has not restarted"),
    ],
)
def test_a_failed_command_says_what_became_of_the_node(replies: list[str], state: str) -> None:
    remaining = iter(replies)

    async def ask(name: str, *commands: Command) -> list[Reply]:
        if (reply := next(remaining)).startswith("run_id"):
            return [reply]
        raise NodeFailed.of(reply, "It fails.")

    problem = virtual_clock.run(failed_command_problem(SimpleNamespace(ask=ask), Views(a=BEFORE), 7))
    assert problem.message == f"the command for a failed with exit status 7, {state}."
    assert problem.advice.startswith("1. start it") == ("restarted" not in state)


@pytest.mark.parametrize(
    ("words", "hint"),
    [("{prot}", "did you mean {port}?"), ("{HOST}", "did you mean {host}?"), ("{ip}", "use {host}, ")],
)
def test_a_wrong_placeholder_is_named(words: str, hint: str) -> None:
    with pytest.raises(UsageError, match="is not a placeholder") as raised:
        command._restart_commands(["echo", words], (), topology("a", "b"))
    assert raised.value.problems[0].advice.startswith(hint)


def test_the_commands_own_braces_are_kept() -> None:
    own = "${PORT} -I{PORT} { name } {print} {{.Name}} {{Name}} {}"
    assert command._restart_commands(["echo", "{name}", own], (), topology("a", "b")).argv_by_name["a"] == [
        "echo",
        "a",
        own,
    ]


def test_the_cluster_must_still_be_ready_after_the_wait_for_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restart_group, "wait_until_unused", AsyncMock(return_value=True))
    monkeypatch.setattr(
        restart_group, "run_up", AsyncMock(side_effect=NodeFailed.of("connection-lost", "It fails."))
    )
    monkeypatch.setattr(restart_group, "current_views", AsyncMock())
    monkeypatch.setattr(restart_group, "_wait_for_aofs", AsyncMock())
    with pytest.raises(NodeFailed):
        virtual_clock.run(restart_group.drain(Mock(), Restart("a"), MagicMock(), {"a": {}}))


GROUP = Views(a=BEFORE, b=replace(BEFORE, name="b"))


async def test_a_node_counts_as_restarted_as_soon_as_it_is_back() -> None:
    fleet = SimpleNamespace(ask=AsyncMock(side_effect=[["run_id:new"], Interrupted()]))
    restarted = []
    with pytest.raises(Interrupted):
        await wait_for_group(fleet, GROUP, ["a", "b"], 60, Mock(), restarted.append)
    assert restarted == ["a"]


async def test_a_reboot_that_ends_ssh_is_not_answered_with_starting_the_servers() -> None:
    fleet = SimpleNamespace(ask=AsyncMock(side_effect=NodeFailed.of("connect-timeout", "It fails.")))
    problem = await failed_command_problem(fleet, GROUP, 255)
    assert (
        problem.message == "the command for a and b failed with exit status 255, and the nodes do not answer."
    )
    assert problem.advice.startswith("if a reboot ended ssh, wait")


@pytest.mark.parametrize(("info", "pause"), [({}, 30), ({"valkey_version": "8.1.1"}, 0)])
async def test_a_primary_is_replaced_again_only_once_the_others_would_vote(monkeypatch, info, pause) -> None:
    times = []
    monkeypatch.setattr(failovers, "fail_over", AsyncMock(side_effect=lambda *_, **__: times.append(now())))
    monkeypatch.setattr(failovers, "Saver", lambda *_: AsyncMock())
    monkeypatch.setattr(failovers, "check_successors", AsyncMock())
    monkeypatch.setattr(failovers, "read_usage", AsyncMock(return_value={}))
    views = Views({name: replace(view, info=info) for name, view in GROUP.items()})
    run = failovers.Failovers(Mock(), Mock())
    for step in (Failover("b", "a"), Failover("a", "b"), Failover("b", "a")):
        await run.run(step, views)
    assert [round(time - times[0]) for time in times] == [0, 0, pause]


@pytest.mark.parametrize(
    ("delays", "restarted", "seconds"),
    [({"a": 0, "b": 999}, "a", 0), ({"a": 2, "b": 10}, "ab", 10), ({"a": 2, "b": 999}, "a", 62)],
)
async def test_a_neighbor_gets_time_to_restart_if_the_command_works_in_the_background(
    delays, restarted, seconds
):
    start, recorded = now(), []

    async def ask(name, *commands):
        return ["run_id:new" if now() - start >= delays[name] else "run_id:"]

    await wait_for_group(SimpleNamespace(ask=ask), GROUP, ["a"], 60, Mock(), recorded.append)
    assert ("".join(recorded), round(now() - start)) == (restarted, seconds)
