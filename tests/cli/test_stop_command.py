"""The stop command of `up`: where it begins, what is refused without connecting, and how it is shown."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from clusterboot.base.passwords import mask_command
from tests.harness.cli import run
from tests.harness.servers import free_ports


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("FILE -- true {port}", "usage", "needs --rebalance"),
        ("FILE --rebalance -- true {host}", "usage", "would also stop"),
        ("FILE --rebalance --dry-run -- true {port} {hots}", "usage", "did you mean {host}?"),
        ("FILE --rebalance -- true {port} {zone}", "usage", "use {host}, {port} or {name}"),
        ("FILE --rebalance -- no-such-program {port}", "command-not-found", "no-such-program"),
        ("--rebalance -- true {port}", "usage", "comes after the file"),
        ("FILE --rebalance true {port}", "usage", "comes after the file"),
        ("FILE other --rebalance -- true {port}", "usage", "unexpected argument: other"),
        ("--rebalance -- FILE", "connection-refused", "cannot be reached"),
        ("FILE --", "connection-refused", "cannot be reached"),
        ("FILE --rebalance -- true --help -- {port}", "connection-refused", "cannot be reached"),
    ],
)
def test_the_command_line(tmp_path: Path, line: str, code: str, text: str) -> None:
    file, (stays, leaves) = tmp_path / "t.yaml", free_ports(2)
    file.write_text(f"version: 1\nnodes: [127.0.0.1:{stays}]\nretire: [127.0.0.1:{leaves}]\n")
    outcome = run("-o", "json", "up", *line.replace("FILE", str(file)).split(), exit=None)
    [error] = outcome.json()["errors"]
    assert (error["code"], outcome.exit == 2) == (code, code != "connection-refused")
    assert text in f"{error['message']} {error['hint']}"


@pytest.mark.parametrize(
    "line",
    [
        "ssh -p 22 root@db1 systemctl stop known-server",
        "redis-cli -a s3cret -h db1 shutdown",
        "redis-cli --pass s3cret -h db1 shutdown",
        "redis-cli -u redis://ops:s3cret@db1:6379 shutdown",
        "env REDISCLI_AUTH=s3cret redis-cli shutdown",
        "sshpass -p s3cret ssh db1 halt",
        "sh -c 'stop db1 -a s3cret'",
        "curl -H 'Authorization: Bearer s3cret' db1",
        "stop known db1",
        "mysql -ps3cret-at-length",
    ],
)
def test_only_passwords_are_masked(line: str) -> None:
    expected = line.replace("-at-length", "").replace("s3cret", "*****").replace("known ", "***** ")
    assert shlex.split(mask_command(shlex.split(line), ["known", "s3cret-at-length"])) == shlex.split(
        expected
    )
