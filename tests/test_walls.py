"""What each package and module may import: the walls of the design, as data, checked by reading all imports.

docs/architecture.md describes the packages.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import pytest

from tests.harness.modules import ALL, ROOT

GROUND = "base errors events topology wire disk"
# Each package with the packages that it may import, in order. None imports one that is listed further down.
PACKAGES: dict[str, str] = {
    "base": "",
    "errors": "base",
    "events": "errors",
    "topology": "base errors",
    "wire": "base errors topology",
    "disk": "base errors topology",
    "core": "base errors events topology wire",
    "local": "base errors topology disk",
    "resize": "base errors events topology wire core",
    "data": f"{GROUND} core local",
    "testing": f"{GROUND} core local resize",
    "runner": f"{GROUND} core local resize",
    "render": "base errors events topology core resize data",
    "api": f"{GROUND} core local testing runner render",
    "cli": f"{GROUND} core local resize data testing runner render",
    "pytest_plugin": "errors api",
    "__main__": "cli",
}
# The folders of a package, in order. None imports one that is listed further on.
FOLDERS = {
    "core": "nodes application plan safety diagnosis goal keys control observe up",
    "resize": "moves rebalance roll",
    "data": "backup sources restore compare migrate",
}
# The packages and modules that may use the connections. All others get the nodes as `wire/ask.Asker`.
DOORS = {
    "wire/client": {
        "wire",
        "core/control/helper",
        "data/sources/rdb_server",
        "testing/throwaway",
        "runner",
        "cli",
    },
    "wire/connection": {"wire"},
}
LIBRARIES = {
    "yaml": {"topology/document", "topology/syntax"},
    # The API gives tests a redis-py client.
    "redis": {"wire/client", "wire/connection", "api/cluster"},
    "rich": {"render"},
    "typer": {"cli"},
}
# No I/O, no clock, no asyncio, no random numbers. So is any other module whose docstring says "Pure."
PURE = {
    *("base", "errors", "events", "topology"),
    *("core/nodes", "core/application", "core/plan", "core/safety", "core/diagnosis", "core/goal"),
    *("wire/node_commands", "wire/replies", "wire/traffic", "wire/nested"),
}
# These use the clock, processes or signals, so pure modules must not import them either.
IMPURE = {"base/background", "base/deadline", "base/signals"}
WORLD = {
    *("os", "io", "sys", "socket", "ssl", "select", "signal", "subprocess", "shutil", "tempfile", "glob"),
    *("time", "datetime", "random", "secrets", "uuid", "asyncio", "threading", "multiprocessing", "logging"),
    *("http", "urllib", "getpass", "platform", "locale", "_thread"),
}
# The packages that may read a problem's code. The rest decide by its cause, or by the data it was made from.
CODE_READERS = {"errors", "render"}
# With --accept, the user names problems by their codes.
ACCEPTS_CODES = "core/acceptance"
# Here `code` belongs to other things: entries in clusterboot/explain.md, and function libraries.
OTHER_CODES = {"cli/commands/explain", "core/keys/functions"}
PATHS = dict(ALL)
SIDE_EFFECTS = {"open", "print", "input", "exec", "eval", "breakpoint"}
# The fields in which a statement holds further statements.
BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")
Import = ast.Import | ast.ImportFrom


def package(module: str) -> str:
    return module.partition("/")[0]


def within(module: str, names: set[str]) -> bool:
    """Whether a set of folders and modules contains this module."""
    return any(module == name or module.startswith(f"{name}/") for name in names)


@functools.cache
def is_pure(module: str) -> bool:
    says_so = "Pure." in (ast.get_docstring(syntax_tree(PATHS[module])) or "")
    return says_so or (within(module, PURE) and module not in IMPURE)


@functools.cache
def source(path: Path) -> str:
    return path.read_text(encoding="utf-8")


@functools.cache
def syntax_tree(path: Path) -> ast.Module:
    return ast.parse(source(path))


@functools.cache
def expressions(path: Path) -> list[ast.Attribute | ast.Call | ast.Compare]:
    """The expressions that rules inspect. Walking a tree is slow, so all rules share this one walk."""
    kinds = (ast.Attribute, ast.Call, ast.Compare)
    return [node for node in ast.walk(syntax_tree(path)) if isinstance(node, kinds)]


def mentions(path: Path, pattern: str) -> bool:
    """Whether a module's text has this pattern. If it does not, a rule can skip its expressions."""
    return re.search(pattern, source(path)) is not None


def import_statements(block: list[Any], *, for_types: bool = False) -> Iterator[tuple[Import, bool]]:
    """Yield the imports in a block and its inner blocks, each with whether it is only for type checking."""
    for statement in block:
        if isinstance(statement, Import):
            yield statement, for_types
        elif isinstance(statement, ast.If) and is_type_checking(statement):
            yield from import_statements(statement.body, for_types=True)
            yield from import_statements(statement.orelse, for_types=for_types)
        else:
            for name in BLOCKS:
                if inner := getattr(statement, name, None):
                    yield from import_statements(inner, for_types=for_types)


def is_type_checking(statement: ast.If) -> bool:
    """Whether this is `if TYPE_CHECKING` or `if typing.TYPE_CHECKING`."""
    test = statement.test
    return "TYPE_CHECKING" in (getattr(test, "id", None), getattr(test, "attr", None))


@functools.cache
def imports_of(path: Path) -> list[tuple[Import, bool]]:
    return list(import_statements(syntax_tree(path).body))


@functools.cache
def imported(path: Path, *, types: bool = False) -> set[str]:
    """The full names that a module imports, even inside functions. Type-checking imports need `types`."""
    names: set[str] = set()
    for statement, for_types in imports_of(path):
        if for_types and not types:
            continue
        if isinstance(statement, ast.Import):
            names.update(alias.name for alias in statement.names)
            continue
        module = statement.module or ""
        if statement.level:
            parents = ["clusterboot", *path.relative_to(ROOT).parts[:-1]]
            module = ".".join([*parents[: len(parents) - statement.level + 1], *filter(None, [module])])
        names.update(f"{module}.{alias.name}" for alias in statement.names)
    return names


@functools.cache
def _is_module(root: Path, name: str) -> bool:
    path = root / name
    return path.is_dir() or path.with_suffix(".py").exists()


@functools.cache
def uses(path: Path, *, types: bool = False) -> set[str]:
    """The modules of clusterboot that a module imports, named as `modules` names them."""
    used = set()
    for name in imported(path, types=types):
        parts = name.split(".")[1:]
        if name.startswith("clusterboot.") and parts[0] != "__version__":
            # Find the name's module. a.b.c is either module c of package b, or something in module b.
            while len(parts) > 1 and not _is_module(ROOT, "/".join(parts)):
                parts = parts[:-1]
            used.add("/".join(parts))
    return used


def test_a_package_imports_only_what_it_may() -> None:
    order = list(PACKAGES)
    for module, path in ALL:
        own = package(module)
        assert {package(other) for other in uses(path)} <= {*PACKAGES[own].split(), own}, module
        for other in uses(path, types=True):
            if own != "events":  # events carry values of `core`
                assert order.index(package(other)) <= order.index(own), f"{module} imports {other} for types"
            assert other not in DOORS or within(module, DOORS[other]), f"{module} must not import {other}"


@pytest.mark.parametrize("name", FOLDERS)
def test_a_folder_imports_only_those_before_it(name: str) -> None:
    folders = [f"{name}/{folder}" for folder in FOLDERS[name].split()]
    assert set(folders) == {f"{name}/{init.parent.name}" for init in (ROOT / name).glob("*/__init__.py")}
    for index, folder in enumerate(folders):
        later = set(folders[index + 1 :])
        for module, path in ALL:
            if within(module, {folder}):
                assert not [other for other in uses(path, types=True) if within(other, later)], module


def test_no_modules_import_each_other_in_a_cycle() -> None:
    imports = {module: uses(path, types=True) - {package(module)} for module, path in ALL}
    TopologicalSorter(imports).prepare()  # raises CycleError, which lists the modules


def test_only_the_owner_of_a_library_imports_it() -> None:
    for module, path in ALL:
        for name in imported(path):
            owners = LIBRARIES.get(name.partition(".")[0])
            assert owners is None or within(module, owners), f"{module} must not import {name}"


def test_a_module_imports_modules_and_not_whole_folders() -> None:
    """Importing a folder does not import its modules, except for `render`."""
    names = set().union(*(imported(path) for _, path in ALL))
    folders = {name for name in names if (ROOT.parent / name.replace(".", "/")).is_dir()}
    for module, path in ALL:
        assert imported(path) & folders <= {"clusterboot.render"}, module


def test_a_pure_module_touches_nothing_outside() -> None:
    for module, path in ALL:
        if is_pure(module):
            assert [other for other in uses(path) if not is_pure(other)] == [], module
            names = imported(path) - {"io.BytesIO"}  # which reads only memory
            assert not {name.partition(".")[0] for name in names} & WORLD, module
            if mentions(path, rf"(?:{'|'.join(SIDE_EFFECTS)})[\s)]*\("):
                calls = [node for node in expressions(path) if isinstance(node, ast.Call)]
                assert not {getattr(call.func, "id", "") for call in calls} & SIDE_EFFECTS, module


def test_the_table_is_in_order_and_names_every_package() -> None:
    order = list(PACKAGES)
    for name, allowed in PACKAGES.items():
        assert set(allowed.split()) <= set(order[: order.index(name)])
    assert {package(module) for module, _ in ALL} == PACKAGES.keys()


def test_only_what_shows_problems_compares_their_codes() -> None:
    comparisons = [
        f"{path}:{node.lineno}: {ast.unparse(node)}"
        for module, path in ALL
        if not within(module, {*CODE_READERS, ACCEPTS_CODES, *OTHER_CODES}) and mentions(path, r"\.\s*code\b")
        for node in expressions(path)
        if isinstance(node, ast.Compare) and re.search(r"\.code\b", ast.unparse(node))
    ]
    assert not comparisons, "\n".join(comparisons)


def might_edit_hints(path: Path) -> bool:
    return mentions(path, r"\.\s*hint\b") or (mentions(path, "_replace") and mentions(path, r"hint\s*="))


def test_no_hint_is_edited() -> None:
    """Only what shows a hint reads it. Other code adds remarks, or replaces it with `with_hint`."""
    edits = [
        f"{path}:{node.lineno}: {ast.unparse(node)}"
        for module, path in ALL
        if not within(module, {*CODE_READERS, "api/results"}) and might_edit_hints(path)
        for node in expressions(path)
        if (isinstance(node, ast.Attribute) and node.attr == "hint")
        or (
            isinstance(node, ast.Call)
            and getattr(node.func, "attr", "") == "_replace"
            and any(keyword.arg == "hint" for keyword in node.keywords)
        )
    ]
    assert not edits, "\n".join(edits)


def test_the_reader_of_imports_finds_every_kind_of_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes imports inside functions and relative imports, and type-only imports on request."""
    monkeypatch.setattr("tests.test_walls.ROOT", tmp_path)
    module = tmp_path / "topology" / "x.py"
    for path in (module, tmp_path / "nodes" / "views.py", tmp_path / "plan" / "steps.py"):
        path.parent.mkdir(exist_ok=True)
        path.touch()
    module.write_text(
        "import os.path as p\nfrom . import y\nfrom ..nodes.views import View\n"
        "def f():\n    from clusterboot.plan import steps\n    import redis\n"
        "if TYPE_CHECKING:\n    import typer\n    from clusterboot.forming import run\n"
        "else:\n    import rich.table\n"
    )
    assert imported(module) == {
        *(
            "os.path",
            "clusterboot.topology.y",
            "clusterboot.nodes.views.View",
            "clusterboot.plan.steps",
        ),
        *("redis", "rich.table"),
    }
    assert uses(module) == {"topology", "nodes/views", "plan/steps"}
    assert uses(module, types=True) == {"topology", "nodes/views", "plan/steps", "forming"}


def test_the_map_names_every_folder_and_only_files_that_exist() -> None:
    text = (ROOT.parent / "docs" / "architecture.md").read_text()
    picture = text.split("```")[1]
    folders = {init.parent.name for init in ROOT.glob("*/**/__init__.py")}
    assert set(re.findall(r"^ *(\w+)/", picture, re.MULTILINE)) == folders
    for name in re.findall(r"`([a-z]+/[a-z0-9_./]+)", text):
        assert name.rstrip("/") in PATHS or (ROOT.parent / name).exists(), f"there is no {name}"
