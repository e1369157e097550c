"""Records what this version offers, in a directory named after it: `make promises`.

    alone.txt, …        for each section of lines.txt: every command line with its exit status, its kind of
                        output and its problem codes; then the fields of the JSON documents, with their types
    names.txt           commands, options, variables, the Python API and so on (interface.py)
    codes.txt           problem codes
    rules.txt           the ACL users of the manual
    topologies.txt      the topologies of the manual and the examples, with their plans
    backup, keys.txt    a backup, and the commands that wrote its keys
    spawned.json,       what `up --spawn` leaves in the state directory
    server.conf

What killed runs leave in nodes is not recorded here. If its format changes, keep a sample of the old one,
like 526c3c5/marks.txt.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from clusterboot import __version__
from tests.docs.pages import PAGES, TEXTS, blocks
from tests.harness.cli import clusterboot, run
from tests.harness.messages import messages
from tests.harness.servers import binary, ports_in_a_row
from tests.promises.interface import names
from tests.promises.playing import HERE, SECTIONS, keys, planned, play, record_name, result_line, swap

# All later servers can read its backup.
KIND = "redis70"


def command_lines(section: str) -> Iterator[str]:
    """Yield the lines of a section of lines.txt. {a,b} stands for one line with a, and one with b."""
    text = (HERE / "lines.txt").read_text().partition(f"\n== {section}\n")[2].partition("\n== ")[0]
    for written in filter(None, text.splitlines()):
        parts = re.split(r"\{([^{}]*,[^{}]*)\}", written)
        choices = [part.split(",") if index % 2 else [part] for index, part in enumerate(parts)]
        for chosen in itertools.product(*choices):
            yield " ".join("".join(chosen).split())


def results(section: str, folder: Path) -> list[str]:
    lines = list(command_lines(section))
    outcomes = play(lines, folder, None if section == "alone" else KIND)
    fields = [f"{key}: {' '.join(sorted(types))}" for key, types in keys(outcomes).items()]
    return [*map(result_line, lines, outcomes), "", *fields]


def topologies(folder: Path) -> Iterator[str]:
    """Yield each complete topology that users may have copied, with its plan."""
    file = folder / "example.yaml"
    for name, text in sorted(TEXTS.items()):
        for example in [text] if name.endswith(".yaml") else blocks(text, "yaml"):
            file.write_text(example)
            outcome = clusterboot("validate", file, "-o", "json")
            if outcome.exit == 0:
                plan = json.dumps(planned(outcome.json())).replace("}, ", "},\n")
                yield f"=== {name}\n{example.rstrip()}\n---->\n{plan}"


def spawned_files(folder: Path, state: Path) -> dict[str, str]:
    """Return the files that `up --spawn` leaves, with words in capitals for what differs each time."""
    port, server = ports_in_a_row(1), binary(KIND)
    file = folder / "spawned.yaml"
    topology = {"version": 1, "nodes": [f"127.0.0.1:{port}"], "servers": {"command": server}}
    file.write_text(json.dumps(topology))
    run("up", file, "--spawn")
    name = record_name(str(file))
    stored = (state / "spawned" / f"{name}.json").read_text()
    config = (state / "servers" / name / f"127.0.0.1-{port}" / "server.conf").read_text()
    run("down", file)
    data = json.loads(stored)["data"]
    [node] = data["nodes"]
    words = {str(file): "FILE", server: "BINARY", str(port + 10000): "BUS", str(port): "PORT"}
    words |= {data["machine"]: "MACHINE", data["boot"]: "BOOT"}
    words |= {str(node["pid"]): "PID", node["started"]: "STARTED"}
    return {"spawned.json": swap(stored, words), "server.conf": swap(config, words)}


def write_record(record: Path, work: Path) -> None:
    state = work / "state"
    os.environ["CLUSTERBOOT_STATE"] = str(state)
    lines_by_file = {f"{section}.txt": results(section, work / section) for section in SECTIONS}
    lines_by_file["names.txt"] = names()
    lines_by_file["codes.txt"] = sorted({message.code for message in messages()})
    lines_by_file["rules.txt"] = re.findall(r"^ACL SETUSER (.+)$", PAGES["acl"], re.MULTILINE)
    lines_by_file["topologies.txt"] = list(topologies(work))
    for name, lines in lines_by_file.items():
        (record / name).write_text("\n".join(lines) + "\n")
    for name, text in spawned_files(work, state).items():
        (record / name).write_text(text)
    shutil.copy(HERE / "files/keys.txt", record)
    (record / "backup").mkdir()
    for file in (work / "data/backup").iterdir():
        (record / "backup" / file.name).write_bytes(
            file.read_bytes().replace(binary(KIND).encode(), b"redis-server")
        )


def main() -> None:
    record = HERE / __version__
    if record.exists():
        sys.exit(f"{record} exists. Raise the version first, or delete that record if it was never released.")
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary).resolve()
        (work / "record").mkdir()
        write_record(work / "record", work)
        shutil.copytree(work / "record", record)
    print(f"Recorded {record}. Check that each line's result is the intended one, and commit it.")


if __name__ == "__main__":
    main()
