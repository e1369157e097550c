"""A run stops clearly and in time when nodes send false, slow or endless replies or escapes, or hang up."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
import time
import unicodedata
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console

from clusterboot import render
from clusterboot.cli.commands import status as status_command
from clusterboot.cli.commands import up as up_command
from clusterboot.cli.shell import Shell
from clusterboot.core.status import status
from clusterboot.errors import Exit
from clusterboot.topology import load
from tests.models.fake_node import ID, Answer, Fake, array, bulk, info
from tests.models.world import examples

EVIL = "\x1b]0;owned\x07\x1b[2J\x9b31m\r\x08\x7f\u202e\u2066\u200b\ufeff\ud800"
LINE = f"{ID} 127.0.0.1:7001@17001 myself,master - 0 0 0 connected"


def hang_up(connection: socket.socket) -> None:
    connection.sendall(b"$100\r\nhalf of")
    connection.shutdown(socket.SHUT_RDWR)


def nodes_text(**change: str) -> bytes:
    """CLUSTER NODES with one field replaced."""
    fields = dict(
        zip(("id", "where", "flags", "primary", "ping", "pong", "epoch", "link"), LINE.split(), strict=True)
    )
    return bulk(" ".join({**fields, **change}.values()) + "\n")


NODES, CLUSTER, INFO, CONFIG = ("CLUSTER", "NODES"), ("CLUSTER", "INFO"), ("INFO",), ("CONFIG", "GET")
LIES: dict[str, dict[tuple[str, ...], Answer]] = {
    "no lines": {NODES: bulk("")},
    "null": {NODES: b"$-1\r\n"},
    "a number": {NODES: b":5\r\n"},
    "an array": {NODES: array(b":1\r\n", array(b"$-1\r\n"))},
    "binary": {NODES: bulk(bytes(range(256)) * 20)},
    "one field": {NODES: bulk("x\n")},
    "id of another length": {NODES: nodes_text(id="1" * 39)},
    "two of myself": {NODES: bulk(f"{LINE}\n{LINE}\n")},
    "no myself": {NODES: nodes_text(flags="master")},
    "slots that do not exist": {NODES: nodes_text(link="connected 0-99999999999999999999")},
    "slots backwards": {NODES: nodes_text(link="connected 9-1")},
    "every slot a thousand times": {NODES: nodes_text(link="connected" + " 0-16383" * 1000)},
    "an epoch beyond all numbers": {NODES: nodes_text(epoch="9" * 400)},
    "a port beyond all numbers": {NODES: nodes_text(where="127.0.0.1:" + "9" * 400 + "@1")},
    "aux fields without end": {NODES: nodes_text(where="127.0.0.1:1@2,host" + ",a=b" * 50_000)},
    "30,000 lines": {
        NODES: bulk("".join(f"{i:040x} :0@0 master - 0 0 0 connected\n" for i in range(30_000)))
    },
    "a bulk too large": {NODES: b"$9999999\r\n"},
    "an array too large": {NODES: b"*2147483647\r\n"},
    "nested without end": {NODES: b"*1\r\n" * 10_000},
    "hangs up in the middle": {NODES: hang_up},
    "INFO is binary": {INFO: bulk(bytes(range(256)) * 100)},
    "INFO is a number": {INFO: b":1\r\n"},
    "INFO is empty": {INFO: bulk(""), ("INFO", "REPLICATION"): bulk("")},
    "INFO has a version of words": {INFO: info(redis_version="a.b.c" * 100)},
    "INFO has endless keys": {INFO: info(db0="keys=" + "9" * 400)},
    "CLUSTER INFO is an error": {CLUSTER: b"-\r\n"},
    "CLUSTER INFO lies about its size": {CLUSTER: bulk("cluster_known_nodes:99999999999999999999999\r\n")},
}


# Text that a terminal must not obey. Only `up` reads and sends the contents of the second table.
EVIL_ANSWERS: dict[str, dict[tuple[str, ...], Answer]] = {
    "INFO": {INFO: info(redis_version=EVIL, run_id=EVIL, role=EVIL)},
    "flags": {NODES: nodes_text(flags=f"myself,master,{EVIL}".replace("\r", ""))},
    "hostname": {NODES: nodes_text(where=f"{EVIL}:1@2,{EVIL},{EVIL}={EVIL}".replace("\r", ""))},
    "stranger": {
        NODES: bulk(f"{LINE}\n{'3' * 40} {EVIL}:1@2,{EVIL} master - 0 0 0 connected 5\n".replace("\r", ""))
    },
    "an error of CLUSTER": {CLUSTER: b"-ERR \x1b]0;owned\x07\x1b[2J\xe2\x80\xae\x9b31m\r\n"},
}
ONLY_UP: dict[str, dict[tuple[str, ...], Answer]] = {
    "CONFIG GET is a number": {CONFIG: b":1\r\n"},
    "CONFIG GET is uneven": {CONFIG: array(bulk("cluster-node-timeout"))},
    "CONFIG GET of words": {CONFIG: array(bulk("cluster-node-timeout"), bulk("soon"))},
    "CONFIG GET announces nonsense": {CONFIG: array(bulk("cluster-announce-ip"), bulk("x y\r\nz"))},
    "an evil error of MEET": {("CLUSTER", "MEET"): b"-ERR \x1b[2J\xe2\x80\xae\r\n"},
    "an evil error of ADDSLOTS": {("CLUSTER", "ADDSLOTSRANGE"): b"-ERR \x1b[2J\xe2\x80\xae\x07\r\n"},
    "evil that it announces": {CONFIG: array(bulk("cluster-announce-ip"), bulk("\x1b[2J\u202e"))},
}


@pytest.mark.parametrize(
    ("command", "lie"),
    [*(("status", lie) for lie in (LIES | EVIL_ANSWERS)), *(("up", lie) for lie in (EVIL_ANSWERS | ONLY_UP))],
)
@pytest.mark.slow
def test_false_replies_end_in_a_clear_problem_without_escape_sequences(
    command: str, lie: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Fake((LIES | EVIL_ANSWERS | ONLY_UP)[lie]) as fake:
        for as_json in (False, True):
            status, out, err = run(command, fake, tmp_path, capsys, json=as_json)
            assert status in (Exit.REFUSED, Exit.NOT_READY, Exit.NODE), (out, err)
            fit_for_a_terminal(out + err)
        assert json.loads(out)["exit"] == status


def run(
    command: str, fake: Fake, folder: Path, capsys: pytest.CaptureFixture[str], *, json: bool
) -> tuple[Exit, str, str]:
    """Run a command in this process, without the half second that a new one takes to start."""
    shell, file = Shell(json=json), folder / "topology.yaml"
    file.write_text(f"version: 1\nnodes: ['{fake.address}']\n")
    work = {
        "status": lambda: status_command.status(shell, file, timeout=0.3),
        "up": lambda: up_command.up(shell, file, timeout=0.3, no_boost=True),
    }[command]
    status = shell.run_command(command, work)
    return status, *capsys.readouterr()


def fit_for_a_terminal(shown: str) -> None:
    for char in shown:
        assert char in "\n✓✗·→…" or unicodedata.category(char) not in ("Cc", "Cf", "Cs", "Co", "Cn"), (
            f"{char!r} in {shown!r}"
        )


@pytest.mark.parametrize("command", ["status", "up"])
def test_a_reply_that_drips_is_waited_for_no_longer_than_the_time_limit(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended = threading.Event()

    def drip(connection: socket.socket) -> None:
        for _ in range(300):
            connection.sendall(b"$")
            time.sleep(0.1)
        ended.set()

    with Fake({NODES: drip}) as fake:
        assert run(command, fake, tmp_path, capsys, json=False)[0] in (Exit.NOT_READY, Exit.NODE)
        assert not ended.is_set()


WORDS = st.one_of(
    st.text(max_size=10),
    st.sampled_from(
        [ID, "3" * 40, "-", "0", "1", "myself,master", "slave", "fail?", "handshake", "noaddr", "connected",
         "disconnected", "127.0.0.1:7001@17001", ":0@0", "::1:7001@17001,h,a=b", "0-16383", "5", "[5->-x]",
         "9" * 30, EVIL]
    ),
)  # fmt: skip
NODE_LINES = st.lists(st.lists(WORDS, min_size=7, max_size=12).map(" ".join), max_size=4)
FIELDS = st.dictionaries(
    st.sampled_from(["redis_version", "valkey_version", "run_id", "role", "master_link_status", "db0", "x"]),
    WORDS,
)


CLUSTER_FIELDS = st.dictionaries(
    st.sampled_from(["cluster_state", "cluster_known_nodes", "cluster_size"]), WORDS
)


def _judge(lines: list[str], cluster: dict[str, str], info: dict[str, str]) -> None:
    def fields(given: dict[str, str]) -> str:
        return "".join(f"{name}:{value}\r\n" for name, value in given.items())

    said = {("CLUSTER", "NODES"): "\n".join((LINE, *lines, "")), ("CLUSTER", "INFO"): fields(cluster)}

    class Said:
        """A fleet of one node with these replies."""

        def __init__(self) -> None:
            self.peer_cache: dict[Any, Any] = {}
            self.distance = 0.0

        def addresses(self, name: str) -> list[str]:
            return [self.ip(name)]

        def ip(self, name: str) -> str:
            return "127.0.0.1"

        async def ask(self, name: str, *commands: tuple[str, ...], **_: object) -> list[object]:
            return [
                said.get(command[:2], fields(info) if command[0] == "INFO" else []) for command in commands
            ]

    fleet: Any = Said()
    result = asyncio.run(status(load("version: 1\nnodes: ['127.0.0.1:7001']\n", "t.yaml"), fleet))
    render.json.dumps(render.json.status(result))
    screen = StringIO()
    page = render.page.Page(Console(file=screen, width=100))
    render.text.status(page, result)
    page.print()
    fit_for_a_terminal(screen.getvalue())


@examples(50)
@given(NODE_LINES, CLUSTER_FIELDS, FIELDS)
@pytest.mark.slow
def test_whatever_a_node_says_ends_in_a_verdict_fit_for_a_terminal(
    lines: list[str], cluster: dict[str, str], info: dict[str, str]
) -> None:
    _judge(lines, cluster, info)


@pytest.mark.soak
@settings(max_examples=10_000, database=None, deadline=None)
@given(NODE_LINES, CLUSTER_FIELDS, FIELDS)
def test_any_replies_for_longer(lines: list[str], cluster: dict[str, str], info: dict[str, str]) -> None:
    _judge(lines, cluster, info)
