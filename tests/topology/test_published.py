"""The schema, the documentation and the example files all match the format."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from clusterboot.disk import topology_file
from clusterboot.topology import RESERVED_SETTINGS, load
from clusterboot.topology.keys import SECTIONS, json_schema

ROOT = Path(__file__).parents[2]
DOCUMENT = (ROOT / "docs" / "topology.md").read_text()
EXAMPLES = re.findall(r"```yaml\n(.*?)```", DOCUMENT, re.DOTALL)
FILES = sorted((ROOT / "topologies").glob("*.yaml"))


def test_the_published_schema_is_current() -> None:
    published = (ROOT / "clusterboot" / "topology" / "schema.json").read_text()
    assert published == json.dumps(json_schema(), indent=2) + "\n", "run 'make schema'"


def test_the_schema_describes_every_key_and_takes_no_null() -> None:
    schema = json_schema()
    for part in (schema, *schema["$defs"].values()):
        assert part["additionalProperties"] is False
        for key, says in part["properties"].items():
            assert says.get("description") or "$ref" in says, key
    assert "null" not in json.dumps(schema)
    assert schema["required"] == ["version", "nodes"]
    assert "$id" not in schema, "editors would try to fetch that URL"


@pytest.mark.parametrize("text", EXAMPLES)
def test_every_example_of_the_documentation_loads(text: str) -> None:
    assert load(text, "docs/topology.md").warnings == ()


@pytest.mark.parametrize("text", [*EXAMPLES, *(file.read_text() for file in FILES)])
def test_switches_are_what_editors_take_for_switches(text: str) -> None:
    """Editors use YAML 1.2, where yes, no, on and off are text."""
    assert not re.search(r": *(yes|no|on|off)\b", text, re.IGNORECASE)


def test_the_documentation_names_every_key() -> None:
    for section in SECTIONS.values():
        for key in section.keys:
            assert re.search(rf"^\|[^|]*`{key}`", DOCUMENT, re.MULTILINE), key
    for setting in RESERVED_SETTINGS:
        assert f"`{setting}`" in DOCUMENT


@pytest.mark.parametrize(
    "short", [text.strip('"') for text in re.findall(r"^\| `([^`]*:[0-9{][^`]*)` \|", DOCUMENT, re.MULTILINE)]
)
def test_every_short_form_of_the_documentation_loads(short: str) -> None:
    load(yaml.safe_dump({"version": 1, "nodes": [short]}), "docs/topology.md")


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_every_example_file_loads_without_a_warning(file: Path) -> None:
    topology = topology_file.read(file)
    assert topology.name == file.stem
    assert topology.warnings == ()
    schema = re.match(r"# yaml-language-server: \$schema=(\S+)\n", file.read_text())
    assert schema
    assert (file.parent / schema[1]).samefile(ROOT / "clusterboot/topology/schema.json")


def test_all_example_files_are_found() -> None:
    assert {"local", "chain", "bus-port", "zones", "weights", "tls", "credentials"} <= {
        file.stem for file in FILES
    }
    assert len(EXAMPLES) >= 7


@pytest.mark.slow
def test_helm_is_a_source_of_addresses(tmp_path: Path) -> None:
    """Uses the installed yq. Without `-o yaml`, helm prints a heading above the values."""
    if shutil.which("yq") is None:
        pytest.skip("there is no yq")
    [line] = re.findall(r"^helm get values .*$", DOCUMENT, re.MULTILINE)
    helm = tmp_path / "helm"
    helm.write_text(
        "#!/bin/sh\n"
        '[ "$*" = "get values orders -o yaml" ] || echo "USER-SUPPLIED VALUES:"\n'
        "echo 'redis: {nodes: [\"redis-{0..5}.redis.svc:6379\"]}'\n"
    )
    helm.chmod(0o755)
    line = line.replace("clusterboot up -", f"{sys.executable} -m clusterboot -o json validate -")
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(["sh", "-c", line], cwd=ROOT, env=env, capture_output=True, text=True, check=True)
    nodes = json.loads(done.stdout)["nodes"]
    assert [node["address"] for node in nodes] == [f"redis-{index}.redis.svc:6379" for index in range(6)]


def test_the_types_alone_do_not_import_yaml() -> None:
    code = "import sys, clusterboot.topology, clusterboot.disk.topology_file; print('yaml' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"
