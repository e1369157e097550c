"""Whatever users have built on clusterboot keeps working. These tests enforce its promises.

Each directory of `RELEASES` has the behavior of one release. record.py lists its files, and `make promises`
records the next release. `stored` has the oldest form of each format that users may have stored.

If a test fails, keep the promise by changing clusterboot, not the data. Only a result that was wrong may
change. In that case, add its line of data to `CORRECTED` with the reason.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from clusterboot import __version__
from clusterboot.core.nodes import borrowed
from clusterboot.core.nodes.parsing import parse_fields
from tests.harness.cli import clusterboot, run
from tests.harness.messages import messages
from tests.harness.servers import Servers, binary, ports_in_a_row
from tests.promises.interface import names
from tests.promises.playing import (
    HERE,
    STANDALONE,
    keys,
    planned,
    play,
    record_name,
    result_line,
    swap,
    write_keys,
)

RELEASES = sorted(file.parent.name for file in HERE.glob("*/codes.txt"))
# The command lines and problem codes whose recorded result was wrong, each with the reason.
CORRECTED: dict[str, str] = {}

each_release = pytest.mark.parametrize("record", RELEASES)
each_record = pytest.mark.parametrize("record", ["stored", *RELEASES])


def recorded(record: str, file: str) -> list[str]:
    """Return the lines of a file, without what was corrected."""
    lines = (HERE / record / file).read_text().splitlines()
    return [line for line in lines if line.rpartition(" | ")[2] not in CORRECTED]


def keeps_commands(record: str, section: str, folder: Path, kind: str | None = None) -> None:
    """Run a file's command lines. Each must exit as recorded, and no document may have lost a key."""
    promised = recorded(record, f"{section}.txt")
    middle = promised.index("")
    lines = [line.partition(" | ")[2] for line in promised[:middle]]
    outcomes = play(lines, folder, kind)
    differences = [
        f"promised: {expected}\nnow:      {result_line(line, outcome)}{outcome!r}"
        for expected, line, outcome in zip(promised, lines, outcomes, strict=False)
        if result_line(line, outcome) != expected
    ]
    assert not differences, "\n".join(differences)
    types = keys(outcomes)
    for line in promised[middle + 1 :]:
        key, _, promised_types = line.partition(": ")
        assert key in types, f"the JSON field {key} is missing"
        # A key that was always null may have a value now, and vice versa.
        assert not promised_types or types[key] <= set(promised_types.split()), key


@each_release
@pytest.mark.slow
def test_command_lines_and_documents_keep_working(record: str, tmp_path: Path) -> None:
    keeps_commands(record, "alone", tmp_path)


@each_release
def test_command_lines_and_documents_keep_working_on_servers(
    record: str, tmp_path: Path, any_server: str
) -> None:
    keeps_commands(record, "servers", tmp_path, any_server)


@each_release
@pytest.mark.parametrize("section", ["data", "faults"])
@pytest.mark.every_version
def test_copies_and_faults_keep_working(record: str, section: str, tmp_path: Path, any_server: str) -> None:
    keeps_commands(record, section, tmp_path, any_server)


def test_this_version_is_recorded() -> None:
    assert __version__ in RELEASES, "run 'make promises'"


@pytest.mark.slow
def test_problem_codes_still_exist() -> None:
    promised = {code for record in RELEASES for code in recorded(record, "codes.txt")}
    assert promised - {message.code for message in messages()} == set()


@each_release
def test_commands_options_and_other_names_still_exist(record: str) -> None:
    assert set(recorded(record, "names.txt")) - set(names()) == set()


@each_record
def test_topologies_keep_their_plans(record: str, tmp_path: Path) -> None:
    plans = []
    cases = re.split(r"^=== .*\n", "\n".join(recorded(record, "topologies.txt")), flags=re.M)[1:]
    for number, case in enumerate(cases):
        text, _, plan = case.partition("\n---->\n")
        (tmp_path / f"{number:03}.yaml").write_text(text)
        plans.append(json.loads(plan))
    documents = clusterboot("validate", *sorted(tmp_path.iterdir()), "-o", "json").json()["files"]
    for document, plan in zip(documents, plans, strict=True):
        assert document["ok"], document
        assert without_new(planned(document), plan) == plan


def without_new(value: Any, promised: Any) -> Any:
    """Return a value without the keys that were not there when it was promised."""
    if isinstance(value, dict) and isinstance(promised, dict):
        return {key: without_new(value[key], promised[key]) for key in value.keys() & promised.keys()}
    if isinstance(value, list) and isinstance(promised, list) and len(value) == len(promised):
        return [without_new(*pair) for pair in zip(value, promised, strict=True)]
    return value


@pytest.mark.skipif(
    sys.platform != "linux", reason="the records have the start of a process as Linux writes it"
)
@each_record
def test_clusters_that_older_versions_spawned_keep_working(
    record: str, tmp_path: Path, state_folder: Path, any_server: str
) -> None:
    port, server = ports_in_a_row(1), binary(any_server)
    file = tmp_path / "spawned.yaml"
    servers = {"command": server}
    file.write_text(json.dumps({"version": 1, "nodes": [f"127.0.0.1:{port}"], "servers": servers}))
    name = record_name(str(file))
    folder = state_folder / "servers" / name / f"127.0.0.1-{port}"
    for path in (state_folder, state_folder / "spawned", state_folder / "servers", folder.parent, folder):
        path.mkdir(mode=0o700)
    words = {"PORT": str(port), "BUS": str(port + 10000)}
    (folder / "server.conf").write_text(swap((HERE / record / "server.conf").read_text(), words))
    with (folder / "log").open("w") as log:
        process = subprocess.Popen([server, "server.conf"], cwd=folder, stdout=log, start_new_session=True)
    words |= {"FILE": str(file), "BINARY": server, "MACHINE": os.uname().nodename, "PID": str(process.pid)}
    words["BOOT"] = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    words["STARTED"] = Path(f"/proc/{process.pid}/stat").read_text().split()[21]
    stored = state_folder / "spawned" / f"{name}.json"
    stored.write_text(swap((HERE / record / "spawned.json").read_text(), words))

    def nodes() -> list[dict[str, Any]]:
        (cluster,) = clusterboot("ls", "-o", "json").json()["clusters"]
        assert (cluster["name"], cluster["file"]) == ("spawned", str(file))
        return [{key: node[key] for key in ("address", "pid", "running")} for node in cluster["nodes"]]

    address = f"127.0.0.1:{port}"
    assert nodes() == [{"address": address, "pid": process.pid, "running": True}]
    run("up", file, "--spawn", "--wait", "9")
    assert nodes() == [{"address": address, "pid": process.pid, "running": True}]
    process.kill()
    process.wait()
    assert nodes() == [{"address": address, "pid": process.pid, "running": False}]
    run("up", file, "--spawn")
    assert [node["running"] for node in nodes()] == [True]
    assert clusterboot("down", file, "-o", "json").json()["stopped"] == [address]
    assert not stored.exists()
    assert not folder.exists()


@each_release
def test_backups_keep_their_keys(
    record: str, tmp_path: Path, any_server: str, servers: Callable[..., Servers]
) -> None:
    original, target = servers(any_server, 1, extra=STANDALONE), servers(any_server, 1)
    write_keys(original, HERE / record / "keys.txt")
    file = tmp_path / "topology.yaml"
    file.write_text(target.topology(servers={"command": target.binary}))
    run("up", file)
    run("validate", HERE / record / "backup/topology.yaml")
    run("restore", HERE / record / "backup", file)

    def contents(server: Servers) -> tuple[dict[str, Any], Any]:
        values = {}
        for key in server.call(0, "KEYS", "*"):
            values[key] = (server.call(0, "DEBUG", "DIGEST-VALUE", key), server.call(0, "PEXPIRETIME", key))
        return values, server.call(0, "FUNCTION", "LIST", "WITHCODE")

    assert contents(target) == contents(original)


def create_users(record: str, nodes: Servers) -> None:
    for index in range(len(nodes)):
        for line in recorded(record, "rules.txt"):
            # The rules for other servers either add permissions that these do not need, or are rejected.
            user, *rules = line.replace(" -@all", "").split()
            nodes.call(index, "ACL", "SETUSER", user, *rules)


def login(user: str) -> dict[str, str]:
    return {"username": user, "password": "PASSWORD"}


@each_release
def test_users_with_older_rules_keep_working(
    record: str, tmp_path: Path, require: Callable[[str], str], servers: Callable[..., Servers]
) -> None:
    nodes = servers(require("redis70"), 2)
    create_users(record, nodes)
    file = tmp_path / "topology.yaml"
    file.write_text(nodes.topology(auth=login("clusterboot")))
    run("up", file)
    moved = nodes.entries(slots=("0-8189", "8190-16383"))
    file.write_text(nodes.topology(nodes=moved, auth=login("clusterboot")))
    run("up", file, "--rebalance")


@each_release
def test_users_with_older_rules_can_copy_keys(
    record: str, tmp_path: Path, require: Callable[[str], str], servers: Callable[..., Servers]
) -> None:
    old, new = (servers(require("redis70"), 1, extra=("--repl-diskless-sync-delay", "0")) for _ in range(2))

    def file(nodes: Servers, user: str) -> Path:
        path = tmp_path / f"{nodes.ports[0]}-{user}.yaml"
        path.write_text(nodes.topology(auth=login(user), servers={"command": nodes.binary}))
        return path

    for nodes in (old, new):
        create_users(record, nodes)
        run("up", file(nodes, "clusterboot"))
    assert old.call(0, "SET", "key", "value") == "OK"
    run("backup", file(old, "backup"), tmp_path / "backup")
    copies = [
        ("restore", tmp_path / "backup", file(new, "restore")),
        ("restore", file(old, "source"), file(new, "restore")),
        ("migrate", file(old, "migrate-source"), file(new, "migrate-target"), "--yes"),
    ]
    for command in copies:
        assert new.call(0, "FLUSHALL") == "OK"
        run(*command)
        assert new.call(0, "GET", "key") == "value"
    run("compare", file(old, "compare"), file(new, "compare"))


def marks() -> Iterator[tuple[dict[str, str], dict[str, str]]]:
    """Yield a node's original settings, and its settings while a run has lowered or holds some."""
    names, *lines = recorded("stored", "marks.txt")
    for line in lines:
        own, _, lowered = line.partition(" -> ")
        yield tuple(dict(zip(names.split(), values.split(), strict=True)) for values in (own, lowered))


def test_marks_of_older_versions_are_understood() -> None:
    for own, lowered in marks():
        assert lowered | borrowed.values_to_revert(lowered) == own


def leave_marks(nodes: Servers, state_folder: Path) -> list[dict[str, str]]:
    """Leave marks on the nodes, as killed runs do. Return each node's original settings."""
    usual = ["15000", "5", "disabled", "no", "yes", "1"]
    marked = [pair for pair in marks() if list(pair[0].values()) == usual]
    for index in range(len(nodes)):
        for item in marked[index][1].items():
            assert nodes.call(index, "CONFIG", "SET", *item) == "OK"
    return [own for own, _ in marked]


def leave_record(nodes: Servers, state_folder: Path) -> list[dict[str, str]]:
    """Leave lowered nodes and the record of their original settings, as a killed run of 0.1.0 does."""
    words, settings = {}, ("cluster-replica-no-failover", "repl-diskless-sync-delay", "cluster-node-timeout")
    lowered = dict(zip(settings, ("yes", "0", "537"), strict=True))
    for index, address in enumerate(nodes.addresses):
        for item in lowered.items():
            assert nodes.call(index, "CONFIG", "SET", *item) == "OK"
        run_id = parse_fields(nodes.call(index, "INFO", "server"))["run_id"]
        words |= {f"NODE{index + 1}": address, f"RUN{index + 1}": run_id}
    record = json.loads(swap((HERE / "stored/borrowed.json").read_text(), words))
    folder = state_folder / "borrowed"
    folder.mkdir(parents=True, mode=0o700)
    (folder / f"{record_name(record['key'])}.json").write_text(json.dumps(record))
    return [{name: own[name] for name in lowered} for own in record["data"].values()]


@pytest.mark.parametrize("leave", [leave_record, leave_marks])
def test_settings_that_older_versions_left_lowered_are_restored(
    leave: Callable[[Servers, Path], list[dict[str, str]]],
    tmp_path: Path,
    state_folder: Path,
    any_server: str,
    servers: Callable[..., Servers],
) -> None:
    nodes = servers(any_server, 4)
    file = tmp_path / "topology.yaml"
    file.write_text(nodes.topology(replicas=1))
    run("up", file)
    own = leave(nodes, state_folder)
    run("up", file)
    for index, settings in enumerate(own):
        assert {name: nodes.call(index, "CONFIG", "GET", name)[1] for name in settings} == settings
