"""Lists the names that users write into their scripts, code and files. A record has one of them on each line.

A line names only what a user can depend on, so that adding an option, a field or a keyword changes no line.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

import yaml
from _pytest.config.argparsing import Parser
from typer.main import get_command

import clusterboot
from clusterboot import pytest_plugin
from clusterboot.cli.app import app
from clusterboot.errors import Exit
from tests.harness.cli import ROOT


def names() -> list[str]:
    """Return all lines, each once."""
    parts = (_files, _commands, _exit_statuses, _json_fields, _topology_keys, _python, _pytest, _ci)
    return list(dict.fromkeys(line for part in parts for line in part()))


def _files() -> Iterator[str]:
    places = [
        *("topologies/*", "examples/**/*.*", "*.yml", "clusterboot/**/*.json"),
        ".pre-commit-hooks.yaml",
    ]
    files = {str(file.relative_to(ROOT)) for place in places for file in ROOT.glob(place)}
    for name in sorted(files):
        # Running an example leaves these behind.
        if not re.search(r"/(\.|__pycache__|node_modules|package-lock)", name):
            yield f"file {name}"


def _commands() -> Iterator[str]:
    group = get_command(app)
    for name, command in {"clusterboot": group, **group.commands}.items():
        yield f"command {name}"
        for parameter in command.params:
            for option in parameter.opts:
                if option.startswith("-"):
                    yield f"option {name} {option}{'' if parameter.is_flag else ' VALUE'}"
            if parameter.envvar:
                yield f"variable {parameter.envvar} for {name}"


def _exit_statuses() -> Iterator[str]:
    for status in Exit:
        yield f"exit status {status.value}"


def _json_fields() -> Iterator[str]:
    """Yield the fields in the manual's examples, which tests/render compares with the real documents.

    They include fields that only rare situations produce, and so no recorded command line.
    """
    for section in re.split(r"^## ", (ROOT / "docs/json.md").read_text(), flags=re.MULTILINE):
        for example in re.findall(r"```json\n(.*?)```", section, re.DOTALL):
            yield from (f"json {path}" for path in _paths(json.loads(example), _subject(section)))


def _subject(section: str) -> str:
    return section.partition("\n")[0].lower()


def _paths(value: Any, path: str) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            kind = item.get("kind", "") if isinstance(item, dict) else ""
            yield from _paths(item, f"{path}[{kind}]")
    elif isinstance(value, dict):
        for key, item in value.items():
            inner = f"{path}.{'*' if path.endswith('placement') else key}"
            yield inner
            yield from _paths(item, inner)


def _topology_keys() -> Iterator[str]:
    schema = json.loads((ROOT / "clusterboot/topology/schema.json").read_text())

    def keys(part: dict[str, Any], path: str) -> Iterator[str]:
        if "$ref" in part:
            _, group, name = part["$ref"].split("/")
            yield from keys(schema[group][name], path)
        for value in part.get("enum", ()):
            yield f"topology value {path}: {value}"
        for key, inner in part.get("properties", {}).items():
            inner_path = f"{path}.{key}".lstrip(".")
            yield f"topology key {inner_path}"
            yield from keys(inner, inner_path)
        for inner in (*part.get("anyOf", ()), *part.get("oneOf", ())):
            yield from keys(inner, path)
        if "items" in part:
            yield from keys(part["items"], path)

    return keys(schema, "")


def _python() -> Iterator[str]:
    for name in clusterboot.__all__:
        public = getattr(clusterboot, name)
        yield f"python {name}"
        if inspect.isfunction(public):
            yield from _parameters(name, public)
        elif dataclasses.is_dataclass(public):
            yield from (f"python {name}.{field.name}" for field in dataclasses.fields(public))
        elif issubclass(public, clusterboot.ClusterbootError):
            yield f"python {name} is a ClusterbootError"
        else:
            for method, function in inspect.getmembers(public, inspect.isfunction):
                if not method.startswith("_"):
                    yield f"python {name}.{method}"
                    yield from _parameters(f"{name}.{method}", function)


def _parameters(name: str, function: Callable[..., object]) -> Iterator[str]:
    parameters = [item for item in inspect.signature(function).parameters.values() if item.name != "self"]
    for position, parameter in enumerate(parameters, start=1):
        yield f"python {name} takes {parameter.name}"
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            yield f"python {name} takes {parameter.name} as argument {position}"
        if parameter.default is not parameter.empty:
            yield f"python {name} takes {parameter.name}, by default {parameter.default!r}"


def _pytest() -> Iterator[str]:
    parser = Parser(_ispytest=True)
    pytest_plugin.pytest_addoption(parser)
    for option in parser.getgroup("clusterboot").options:
        yield from (f"pytest option {name}" for name in option.names())
    yield from (f"pytest setting {name}" for name in parser._inidict)


def _ci() -> Iterator[str]:
    action, compose, hooks = (
        yaml.safe_load((ROOT / name).read_text())
        for name in ("action.yml", "docker-compose.yml", ".pre-commit-hooks.yaml")
    )
    yield from (f"input {name}, by default {entry['default']!r}" for name, entry in action["inputs"].items())
    yield from (f"output {name}" for name in action["outputs"])
    yield from (f"service {name}" for name in compose["services"])
    yield from (f"hook {hook['id']}" for hook in hooks)
    for name, default in re.findall(r"\$\{(\w+):-(.*?)\}", (ROOT / "docker/cluster.sh").read_text()):
        yield f"container variable {name}, by default {default!r}"
