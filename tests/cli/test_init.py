"""`clusterboot init` without a cluster: what it writes and where, and how it reports invalid options."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from clusterboot.cli.commands import init
from clusterboot.cli.shell import Shell
from clusterboot.errors import UsageError
from clusterboot.topology import load
from tests.harness.cli import clusterboot

WIDE = {"COLUMNS": "200", "NO_SUCH": None}


def test_without_options_init_writes_a_file_for_six_local_nodes(tmp_path: Path) -> None:
    outcome = clusterboot("init", cwd=tmp_path)
    assert (outcome.exit, outcome.err) == (0, ""), outcome
    assert outcome.out.splitlines() == [
        "topology.yaml written: 6 nodes, 3 primaries, 3 replicas",
        "  → clusterboot up --spawn topology.yaml",
    ]
    topology = load((tmp_path / "topology.yaml").read_text(), "topology.yaml")
    assert [node.port for node in topology.nodes] == list(range(7001, 7007))
    assert (topology.replicas, topology.warnings) == (1, ())


@pytest.mark.parametrize(
    ("words", "command"), [("--local 3", "up --spawn"), ("--tls", "up"), ("127.0.0.1:7001", "up")]
)
def test_init_suggests_spawn_only_where_no_server_can_run_yet(
    tmp_path: Path, words: str, command: str
) -> None:
    assert clusterboot("init", *words.split(), cwd=tmp_path).out.endswith(
        f"clusterboot {command} topology.yaml\n"
    )


def test_an_existing_file_is_only_replaced_by_force(tmp_path: Path) -> None:
    file = tmp_path / "topology.yaml"
    file.write_text("mine")
    outcome = clusterboot("init", file, env=WIDE)
    assert (outcome.exit, outcome.out, file.read_text()) == (2, "", "mine"), outcome
    assert outcome.err.startswith(f"error: {file} already exists."), outcome
    assert clusterboot("init", file, "--force").exit == 0
    assert load(file.read_text(), "topology.yaml")
    assert list(tmp_path.iterdir()) == [file]


def test_force_follows_links_keeps_permissions_and_replaces_only_files(tmp_path: Path) -> None:
    file, link, fifo = (tmp_path / name for name in ("topology.yaml", "link", "fifo"))
    file.write_text("mine")
    file.chmod(0o600)
    link.symlink_to(file)
    os.mkfifo(fifo)
    assert clusterboot("init", link, "--force").exit == 0
    assert link.is_symlink()
    assert load(file.read_text(), "topology.yaml")
    assert file.stat().st_mode & 0o777 == 0o600
    outcome = clusterboot("init", fifo, "--force", env=WIDE)
    assert (outcome.exit, fifo.is_fifo()) == (2, True)
    assert "--force" not in outcome.err


def test_a_dash_is_stdout_and_json_has_the_text(tmp_path: Path) -> None:
    outcome = clusterboot("init", "-", "--nodes", "10.0.0.{1..3}:6379, a:1", "--nodes", "b:1", cwd=tmp_path)
    assert (outcome.exit, outcome.err) == (0, ""), outcome
    topology = load(outcome.out, "topology.yaml")
    assert [node.name for node in topology.nodes][2:] == ["10.0.0.3:6379", "a:1", "b:1"]
    assert topology.replicas == 0
    document = clusterboot("-o", "json", "init", "-", "--local", "6", cwd=tmp_path).json()
    assert (document["file"], len(load(document["topology"], "t.yaml").nodes)) == (None, 6)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--nodes x", "--nodes: 'x' has no port; use host:port"),
        ("--nodes a:1,a:1", "--nodes: 'a:1' is listed twice."),
        ("--local 3 --replicas 3", "replicas: 3 needs at least 4 nodes, but the file lists 3."),
        ("--local 0", "Invalid value for '--local': Input should be greater than or equal to 1."),
        ("--local 3 --nodes a:1", "--nodes and --local cannot be combined."),
        ("--from a:1 --replicas 1", "--from and --replicas cannot be combined."),
        ("--from a:1-2", "--from accepts only one address."),
        ("--from a:1 --ask-pass --password-env X", "--ask-pass and --password-env cannot be combined."),
        ("--ask-pass", "--ask-pass needs --from."),
        ("a.yaml b.yaml", "'init' writes one file, but 2 were given: a.yaml and b.yaml."),
        ("redis-1 redis-2:1", "redis-1 is neither HOST:PORT nor a file that ends in .yaml."),
        ("--from a:1 b:1", "--from accepts only one address."),
        ("--local 3 a:1", "node arguments and --local cannot be combined."),
        ("10.0.0.1 10.0.0.2:1", "'10.0.0.1' has no port; use host:port"),
        ("a:1–3", "found U+2013 (en dash) instead of '-'; the port must be a number"),
        ("redis://u:hunter2@a:1", "an address must be host:port, without a scheme or credentials;"),
        ("--nodes u:hunter2,x@a:1@2,h", "--nodes: only a bus port may follow '@'"),
        ("u:hunter2,x@a:1", "only a bus port may follow '@'"),
        ("--nodes a:1@2,7002", "--nodes: '7002' has no port;"),
        ("--username ops", "--username needs a password."),
        ("--tls-cert a.pem", "'tls' has 'cert' without 'key';"),
        ("--from a:1 --tls-ca none.pem", "--tls-ca (none.pem) cannot be used: it does not exist."),
        ("--from a:1 --tls-ca /no/tls.cert", "--tls-ca (/no/tls.cert) cannot be used: it does not exist."),
        ("--username= --password-env X", "--username must be a single line of text"),
        ("a:1@b:1", "only a bus port may follow '@', as in 10.0.0.1:7001@17001; use --username and"),
        ("--from a:1 --password-env NO_SUCH", "the password environment variable NO_SUCH is not set."),
        ("--from a:1 --password-env hunter2", "the password environment variable *** is not set."),
    ],
)
def test_options_that_do_not_fit_write_nothing(tmp_path: Path, flags: str, message: str) -> None:
    outcome = clusterboot("init", *flags.split(), env=WIDE, cwd=tmp_path)
    assert (outcome.exit, outcome.out) == (2, ""), outcome
    assert outcome.err.startswith(f"error: {message}"), outcome
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("words", "file", "nodes"),
    [
        ("10.0.0.1:6379", "topology.yaml", "10.0.0.1:6379"),
        ("a:1 b:1 c:1", "topology.yaml", "a:1 b:1 c:1"),
        ("--nodes a:1 b:1 c:1", "topology.yaml", "a:1 b:1 c:1"),
        ("prod.yaml a:1 b:1", "prod.yaml", "a:1 b:1"),
        ("a:1 b:1 prod.yaml --nodes c:1,d:1", "prod.yaml", "c:1 d:1 a:1 b:1"),
        ("a:1, [::1]:7001-7002", "topology.yaml", "a:1 [::1]:7001 [::1]:7002"),
        ("h{0..1}:{1..2}@{17001..17002}", "topology.yaml", "h0:1 h0:2 h1:1 h1:2"),
        ("a:1@2,redis-1.svc ::1:3@4,,tls-port=0", "topology.yaml", "a:1 [::1]:3"),
        ("--nodes a:1@2,redis-1,b:1@2,,c:1@2,,shard-id=2c,d:1@2,e:1", "topology.yaml", "a:1 b:1 c:1 d:1 e:1"),
        ("./a:1.yaml", "a:1.yaml", None),
        ("./a:1", "a:1", None),
        ("a:1.yaml b:1", "a:1.yaml", "b:1"),
    ],
)
def test_addresses_as_arguments_are_nodes(tmp_path: Path, words: str, file: str, nodes: str | None) -> None:
    outcome = clusterboot("init", *words.split(), cwd=tmp_path)
    assert outcome.exit == 0, outcome
    assert [path.name for path in tmp_path.iterdir()] == [file]
    names = [node.name for node in load((tmp_path / file).read_text(), file).nodes]
    assert names == (nodes.split() if nodes else [f"127.0.0.1:{port}" for port in range(7001, 7007)])


def test_relative_paths_start_at_the_folder_of_the_file(tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    options = "--nodes a:1 --password-file secret --tls-ca pki/ca.pem --tls-cert /c --tls-key /k"
    assert clusterboot("init", "conf/t.yaml", *options.split(), cwd=tmp_path).exit == 0
    text = (tmp_path / "conf" / "t.yaml").read_text()
    assert "auth: {password_file: ../secret}\ntls: {ca: ../pki/ca.pem, cert: /c, key: /k}\n" in text


def test_a_password_in_place_of_its_variable_is_noticed_before_the_first_connection(tmp_path: Path) -> None:
    outcome = clusterboot("init", "a:1", "--password-env", "hunter2", cwd=tmp_path, env=WIDE)
    assert outcome.exit == 0, outcome
    assert "warning: the password environment variable *** is not set. [no-password]" in outcome.err
    outcome = clusterboot(
        "init", "a:1", "b.yaml", "--password-env", "PW", cwd=tmp_path, env=WIDE | {"PW": "x"}
    )
    assert "password" not in outcome.err


def test_a_folder_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    assert clusterboot("init", "folder", "--force", cwd=tmp_path).exit == 2
    assert [path.name for path in tmp_path.iterdir()] == ["folder"]


@pytest.mark.parametrize("part", [":", "1:", "a:1", "://\n", "a:1@2,"])
def test_the_search_for_an_address_in_a_long_word_is_linear(tmp_path: Path, part: str) -> None:
    """A search that is not linear takes minutes on this input."""
    outcome = clusterboot("init", part * (100_000 // len(part)) + "x", cwd=tmp_path)
    assert outcome.exit == 2, outcome.err


def test_many_addresses_are_told_from_files_in_linear_time() -> None:
    compared = 0

    class Word(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            nonlocal compared
            compared += 1
            return str.__eq__(self, other)

    words = [Word(f"h{number}:1") for number in range(3000)]
    with pytest.raises(UsageError, match="at most 2,000 nodes"):
        init.init(Shell(), words)
    assert compared <= 10 * len(words)
