"""Reading a topology file and its passwords yields a topology or a problem, whatever is at the path."""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path

import pytest

from clusterboot.disk import topology_file
from clusterboot.errors import Exit, Location, Problem, TopologyError, UsageError
from clusterboot.topology import load
from clusterboot.topology.document import decode
from clusterboot.topology.file_problems import Problems

LEAVING = """
version: 1
nodes: [h:1]
auth: {password_file: shared}
retire:
  - h:2
  - {host: h, port: 3, auth: {username: ops, password_env: CLUSTERBOOT_TEST_LEAVING}}
  - 0f3bfa9ea8a4dcd4aeb0d02dd59ad0e7a4ab3f36
"""

NOT_REGULAR = "it is not a regular file; save the topology to a file, or pipe it to -"


def problem_at(path: str | Path) -> Problem:
    with pytest.raises(TopologyError) as caught:
        topology_file.read(path)
    (problem,) = caught.value.problems
    assert (problem.exit, problem.location.file) == (Exit.USAGE, str(path))
    return problem


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_is_read_and_its_paths_are_relative_to_it(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "t.yaml"
    file.write_text("version: 1\nnodes: [h:1]\ntls: {ca: ca.pem}\n", encoding)
    topology = topology_file.read(file)
    assert topology.tls.ca == tmp_path / "ca.pem"
    assert topology_file.read(str(file)) == topology
    file.write_text("version: 1\nnodes: [h]\n", encoding)
    assert problem_at(file).location == Location(str(file), 2, 9)


def test_the_hint_for_a_missing_file_names_the_one_with_the_other_ending(tmp_path: Path) -> None:
    (tmp_path / "live.yaml").touch()
    for name in ("live.yml", "live"):
        assert problem_at(tmp_path / name).hint == f"did you mean {tmp_path / 'live.yaml'}?"


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("missing.yaml", "there is no such file"),
        ("a" * 300, "its name is too long"),
        ("file/t.yaml", "there is no such file"),
        ("loop", "its symbolic links form a loop"),
        ("", "it is a directory"),
        ("nul\0", "its name contains characters that are not allowed in file names"),
        ("half\ud800", "its name contains characters that are not allowed in file names"),
        ("fifo", NOT_REGULAR),
        ("zero", NOT_REGULAR),  # a device that never reaches EOF
    ],
)
def test_a_path_that_cannot_be_read_is_reported_with_the_reason(
    tmp_path: Path, name: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "zero").symlink_to("/dev/zero")
    os.mkfifo("fifo")
    problem = problem_at(f"{tmp_path}/{name}")
    assert problem.code == "topology-unreadable"
    assert problem.message == f"cannot read the topology file: {reason}"


def test_a_socket_is_reported_in_the_words_of_the_system() -> None:
    """Linux and macOS refuse to open a socket with different errors."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
        with pytest.raises(OSError, match="'socket'") as refused:
            Path("socket").read_bytes()
        problem = problem_at("socket")
    assert problem.code == "topology-unreadable"
    assert problem.message == f"cannot read the topology file: {refused.value.strerror}"


@pytest.mark.parametrize(
    ("call", "code", "reason"),
    # Root can read any file, so file modes cannot trigger these errors.
    [
        ("open", errno.EACCES, "you do not have permission to read it"),
        ("fstat", errno.EIO, "Input/output error"),
    ],
)
def test_an_error_while_reading_is_reported(
    call: str, code: int, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    (tmp_path / "t.yaml").touch()
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        problem = problem_at(tmp_path / "t.yaml")
    assert problem.message == f"cannot read the topology file: {reason}"


def test_a_huge_file_is_not_read_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "t.yaml"
    with file.open("wb") as stream:
        stream.truncate(10 * 1024 * 1024 * 1024)
    read: list[int] = []

    def counting(data: bytes, problems: Problems) -> str:
        read.append(len(data))
        return decode(data, problems)

    monkeypatch.setattr("clusterboot.topology.loader.decode", counting)
    assert problem_at(file).code == "topology-too-large"
    assert read == [1024 * 1024 + 1]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_members_that_leave_have_passwords(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    (tmp_path / "shared").write_text("one\r\n", encoding, newline="")
    topology = load(LEAVING, str(tmp_path / "t.yaml"))
    with pytest.raises(UsageError, match="CLUSTERBOOT_TEST_LEAVING"):
        topology_file.read_passwords(topology)
    monkeypatch.setenv("CLUSTERBOOT_TEST_LEAVING", "two")
    passwords = {"h:1": (None, "one"), "h:2": (None, "one"), "h:3": ("ops", "two")}
    assert topology_file.read_passwords(topology) == passwords


def test_a_password_of_a_retired_member_that_others_can_read_is_a_warning(tmp_path: Path) -> None:
    file = tmp_path / "t.yaml"
    file.write_text("version: 1\nnodes: [h:1]\nretire: [{host: h, port: 2, auth: {password: x}}]\n")
    topology = topology_file.read(file)
    for mode, codes in ((0o644, ["password-readable"]), (0o600, [])):
        file.chmod(mode)
        warnings = topology_file.security_warnings(topology, file)
        assert [warning.code for warning in warnings] == codes
