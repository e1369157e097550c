"""No command ever prints a password, no matter how it exits, even with --debug or JSON output."""

from __future__ import annotations

import json
import os
import shlex
import socket
import stat
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import pytest
from redis.crc import key_slot

from clusterboot.cli.commands import down, ls, plan, status, up, validate
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit
from tests.harness import resp
from tests.harness.cli import Outcome
from tests.harness.resp import Connection
from tests.harness.servers import binary, free_ports
from tests.models.fake_node import Answer, Fake
from tests.servers.conftest import Start
from tests.servers.pool import run

# Letters and digits only, so that quoting cannot disguise a password.
RIGHT, WRONG = "CanaryRight7f3a", "CanaryWrong91bc"
Search = Callable[..., dict[str, Exit]]
FORMS: tuple[dict[str, bool], ...] = ({"json": True, "verbose": True}, {"debug": True})


def clean(text: str, source: object) -> None:
    for canary in (RIGHT, WRONG):
        assert canary not in text, f"{canary} in {source}: {text}"


@pytest.fixture
def search(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Search:
    """Run every command except `but` on a topology, and check that none prints a password.

    Return each command's exit status.
    """

    def run_all(
        topology: str | dict[str, object],
        seconds: float = 1.5,
        forms: Sequence[dict[str, bool]] = FORMS,
        but: str = "",
    ) -> dict[str, Exit]:
        file = tmp_path / "topology.yaml"
        file.write_text(topology if isinstance(topology, str) else json.dumps({"version": 1, **topology}))
        for options in forms:
            shell = Shell(**options)
            works: dict[str, Callable[[], Exit]] = {
                "validate": partial(validate.validate, shell, [file]),
                "plan": partial(plan.plan, shell, file, "table"),
                "script": partial(plan.plan, shell, file, "commands"),
                "status": partial(status.status, shell, file, timeout=seconds),
                "dry run": partial(up.up, shell, file, timeout=seconds, dry_run=True),
                "up": partial(up.up, shell, file, timeout=seconds),
                "down": partial(down.down, shell, file, timeout=seconds, reset=True, yes=True),
                "ls": partial(ls.ls, shell),
            }
            ends = {name: shell.run_command(name, work) for name, work in works.items() if name != but}
            out, err = capfd.readouterr()
            clean(out + err, options)
        return ends

    return run_all


def test_no_command_shows_a_password_however_it_ends(
    search: Search, start: Start, tmp_path: Path, state_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = start(1, password=RIGHT).addresses
    for password, end in ((RIGHT, Exit.DONE), (WRONG, Exit.NODE)):
        monkeypatch.setenv("CANARY", password)
        (tmp_path / "secret").write_text(password)
        sources = {"password_env": "CANARY"}, {"password_file": "secret"}, {"password": password}
        for source, form in zip(sources, (*FORMS, FORMS[0]), strict=True):
            ends = search({"nodes": nodes, "auth": source}, 30, [form])
            assert (ends["up"], ends["down"]) == (end, end)
    nobody = {"username": "nobody", "password": WRONG}
    assert search({"nodes": nodes, "auth": nobody})["up"] == Exit.NODE
    for path in state_folder.rglob("*"):
        clean(_text(path), path)


@pytest.mark.parametrize("how", ["no password there", "AUTH renamed away", "rules missing"])
def test_no_refusal_of_a_server_shows_a_password(how: str, search: Search, start: Start) -> None:
    node = start(1, extra=["--rename-command", "AUTH", "gone"] if how == "AUTH renamed away" else [])
    auth = {"password": RIGHT}
    if how == "rules missing":
        node.ok(0, "ACL", "SETUSER", "ops", "on", f">{RIGHT}", "-@all", "+info")
        auth["username"] = "ops"
    assert search({"nodes": node.addresses, "auth": auth})["up"] == Exit.NODE


ECHO = f"-ERR I was told {RIGHT} by somebody\r\n".encode()
ODD: dict[str, dict[tuple[str, ...], Answer]] = {
    "repeats it in the error of AUTH": {("AUTH",): ECHO},
    "repeats it in every error": {("CLUSTER",): ECHO, ("INFO",): ECHO, ("CONFIG",): ECHO},
    "repeats it in the error of a change": {("CLUSTER", "MEET"): ECHO, ("CLUSTER", "ADDSLOTSRANGE"): ECHO},
    "answers AUTH with nonsense": {("AUTH",): f"+{RIGHT}\r\n".encode()},
    "answers AUTH with an array": {("AUTH",): b"*1\r\n" + f"+{RIGHT}\r\n".encode()},
    "hangs up on AUTH": {("AUTH",): lambda connection: connection.shutdown(socket.SHUT_RDWR)},
}


@pytest.mark.parametrize("how", ODD)
@pytest.mark.slow
def test_no_misbehaving_node_makes_a_password_visible(how: str, search: Search) -> None:
    with Fake(ODD[how]) as fake:
        topology = {"nodes": [fake.address], "auth": {"password": RIGHT}, "plan": {"boost": False}}
        ends = search(topology, 0.5, but="down")  # `down` would not wait for its helper
    assert {ends["up"], ends["status"]} <= {Exit.NODE, Exit.NOT_READY}


def test_spawned_servers_read_their_password_from_a_private_file(
    any_server: str, tmp_path: Path, state_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CANARY", RIGHT)
    nodes, file = [f"127.0.0.1:{port}" for port in free_ports(2)], tmp_path / "topology.yaml"
    keys = {"auth": {"password_env": "CANARY"}, "servers": {"command": binary(any_server)}}
    file.write_text(json.dumps({"version": 1, "nodes": nodes, "replicas": 1, **keys}))
    up = run("up", file, "--spawn", "--debug")
    listed = run("ls", "-o", "json")
    for server in listed.json()["clusters"][0]["nodes"]:
        for file_name in ("environ", "cmdline"):
            clean(_text(Path(f"/proc/{server['pid']}/{file_name}")), f"the {file_name} of {server}")
    assert resp.call(nodes[0], "PING", password=RIGHT) == "PONG"
    holders = [path for path in state_folder.rglob("*") if RIGHT in _text(path)]
    assert {path.name for path in holders} == {"server.conf"}, holders
    for path in (*holders, *(parent for holder in holders for parent in holder.parents)):
        if path.is_relative_to(state_folder):
            assert not stat.S_IMODE(path.stat().st_mode) & 0o077, path
    down = run("down", file, "--debug")
    for outcome in (up, listed, down):
        clean(outcome.out + outcome.err, outcome.args[0])
    assert [path for path in state_folder.rglob("*") if RIGHT in _text(path)] == []


@pytest.mark.parametrize(
    "config",
    [
        {"primaryauth": f"{RIGHT} x"},
        {"MasterAuth": f"{RIGHT} x "},
        {"tls-key-file-pass": f"{RIGHT} x"},
        {"search-oss-global-password": RIGHT},
        {"user": f"bob on >{RIGHT} +nonsense"},
        {"user": f"bob on <{RIGHT}"},
    ],
    ids=str,
)
def test_a_setting_that_a_server_rejects_is_shown_without_its_password(
    config: dict[str, str], server_kind: str, tmp_path: Path
) -> None:
    file, servers = tmp_path / "topology.yaml", {"command": binary(server_kind), "config": config}
    file.write_text(
        json.dumps({"version": 1, "nodes": [f"127.0.0.1:{free_ports(1)[0]}"], "servers": servers})
    )
    outcome = run("up", file, "--spawn", "-o", "json", exit=None)
    clean(outcome.out + outcome.err, "up")
    assert outcome.exit, outcome


@pytest.mark.parametrize(
    "setting", ["primaryauth={}", "tls-key-file-pass={} x", "primaryauth {}", "requirepass {}=="]
)
def test_run_shows_and_keeps_no_password_of_a_setting(setting: str, any_server: str, tmp_path: Path) -> None:
    options = (
        "--server",
        binary(any_server),
        "--set",
        setting.format(RIGHT.lower()),
        "--keep-logs",
        tmp_path,
    )
    outcome = run("run", *options, "--", "true", exit=125)
    assert RIGHT.lower() not in outcome.err + "".join(map(_text, tmp_path.glob("*.log")))


REPEATING = [
    *("{}", "up t.yaml {}", "up t.yaml --strategy={}", "up {}", "status {}", "down {}", "restore {} t.yaml"),
    *("init - {}", "call t.yaml --node {} -- PING", "call t.yaml -- {}", "roll t.yaml --node {} -- true"),
    *("roll t.yaml --since {} -- true", "up t.yaml --rebalance --take-over {}"),
]


@pytest.mark.parametrize("form", ["redis://bob:it's\\{1}@{0}", "{0} -a {1}", "{0},password={1}"])
def test_an_argument_is_repeated_without_its_password(form: str, start: Start, tmp_path: Path) -> None:
    two = start(2, node_timeout=500)
    two.up(two.file("t.yaml"))
    argument, log = form.format(two.addresses[0], RIGHT), tmp_path / "log"

    def check(line: str) -> str:
        words = [word.format(argument) for word in line.split()]
        outcome = run("-v", "--log", log, "-o", "json", *words, cwd=two.folder, exit=None)
        clean(outcome.out + outcome.err + _text(log), line)
        assert outcome.exit in (0, 2), outcome
        return outcome.out

    assert "no takeover is needed" in [*map(check, REPEATING)][-1]
    two.servers.kill(1)
    two.until(lambda: "fail" in two.ok(0, "CLUSTER", "NODES"), "the other node is lost")
    assert "no member knows this node" in check(REPEATING[-1])


def test_a_password_after_ask_pass_is_not_repeated() -> None:
    assert run("status", "t.yaml", "--ask-pass", RIGHT, exit=2).err.startswith("error: --ask-pass takes no")


@pytest.mark.parametrize("config", ["CONFIG", "renamed"])
def test_call_shows_no_password_from_its_command(
    config: str, server_kind: str, start: Start, tmp_path: Path
) -> None:
    renamed = ["--rename-command", "CONFIG", config] if config != "CONFIG" else []
    file, log = start(1, kind=server_kind, extra=renamed, slowlog=False).file(), tmp_path / "log"
    for command in (
        *(
            "CONFIG SET masterauth {}",
            "CONFIG GET MasterAuth",
            "CONFIG GET *auth",
            "CONFIG 'SET masterauth {}'",
        ),
        *("ACL SETUSER bob <{}", "ACL SETUSER bob on {}", "MIGRATE 127.0.0.1 1 '' 0 1 AUTH {} KEYS none"),
    ):
        outcome = run("call", file, "-v", "--log", log, "--", *shlex.split(command.format(RIGHT)), exit=None)
        clean(outcome.out + outcome.err + _text(log), command)


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def test_a_password_that_is_not_text_is_named_by_its_source(tmp_path: Path) -> None:
    file = tmp_path / "topology.yaml"
    file.write_text("version: 1\nnodes: [127.0.0.1:1]\nauth: {password_env: CANARY}\n")
    env = {"CANARY": os.fsdecode(RIGHT.encode() + b"\xff")}
    outcome = run("up", file, "--debug", env=env, exit=2)
    assert "the password environment variable CANARY is not UTF-8 text." in outcome.err
    clean(outcome.out + outcome.err, "up")


# Every secret contains RIGHT.
@pytest.mark.about("clusterboot")
def test_no_password_and_no_data_is_shown_in_any_run(server_kind: str, start: Start, tmp_path: Path) -> None:
    three = start(3, kind=server_kind, password=f"{RIGHT}-default", node_timeout=2000)
    log = tmp_path / "log"
    for index in range(3):
        three.ok(index, "ACL", "SETUSER", "ops", "on", f">{RIGHT}-ops", "~*", "&*", "+@all")
    # One slot moves, and it holds all the keys.
    slot, auth = key_slot(RIGHT.encode()), {"username": "ops", "password_env": "OPS"}

    def ends(command: str, *slots: str, flags: Sequence[str] = ()) -> Outcome:
        file = three.file(nodes=three.entries(slots=slots), auth=auth)
        return run(command, file, *flags, "-v", "--log", log, env={"OPS": f"{RIGHT}-ops"})

    outcomes = [ends("up", f"0-{slot}", f"{slot + 1}-16382", "16383")]
    if three.kind != "redis62":
        body = f"redis.register_function('{RIGHT}', function() return '{RIGHT}' end)"
        three.ok(0, "FUNCTION", "LOAD", f"#!lua name={RIGHT}\n{body}")
    with Connection(three.addresses[0], password=f"{RIGHT}-default") as connection:
        for number in range(300):
            assert connection.call("SET", f"{{{RIGHT}}}{number}", RIGHT) == "OK"
    after = (f"0-{slot - 1}", f"{slot + 1}-16382", f"{slot},16383")
    outcomes += [ends("up", *after, flags=["--rebalance"]), ends("status", *after)]
    assert three.ok(2, "DBSIZE") == 300
    outcomes.append(ends("down", *after, flags=["--reset", "--yes", "--flush"]))
    assert [outcome for outcome in outcomes if RIGHT in outcome.err] == []
    assert RIGHT not in log.read_text()
    entries = [json.loads(line) for line in log.read_text().splitlines()]
    assert [line["exit"] for line in entries if "exit" in line] == [0, 0, 0, 0]
    sent = {line["command"] for line in entries if "command" in line}
    assert sent >= {f"CONNECT {three.addresses[0]} AUTH ops (hidden)", "FLUSHALL"}
    assert any("MIGRATE" in command for command in sent)
    assert all(command in outcomes[-1].err for command in ("CLUSTER RESET HARD → OK", "FLUSHALL → OK"))


@pytest.mark.parametrize("output", ["text", "json"])
def test_roll_shows_no_password_from_the_users_command(output: str, start: Start, tmp_path: Path) -> None:
    nodes = start(2, password=RIGHT)
    file = nodes.file(replicas=1, auth={"password": RIGHT})
    nodes.up(file)
    log = tmp_path / "log"
    failing = ("--", "sh", "-c", "exit 1", "{port}", RIGHT, "-a", WRONG)
    outcomes = [
        run("roll", file, "-o", output, "--dry-run", *failing),
        run("roll", file, "-o", output, "--log", log, *failing, exit=5),
        run("roll", file, "-o", output, "--", f"./restart {{port}} {RIGHT}", exit=None),
        run("roll", file, "-o", output, "--", f"REDISCLI_AUTH={RIGHT}", "redis-cli", "{port}", exit=None),
    ]
    for outcome in outcomes:
        clean(outcome.out + outcome.err, outcome)
    clean(log.read_text(), log)
    failed = outcomes[1].out + outcomes[1].err
    assert "rerun the same command with '--since " in failed
    assert "clusterboot roll" not in failed
