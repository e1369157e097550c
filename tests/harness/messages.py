"""Every message in the product, read from its source: code and text, with … for the variable parts."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

_CODE = re.compile(r"[a-z]+(-[a-z]+)*")
_SOURCE = Path(__file__).resolve().parents[2] / "clusterboot"
# The usual ways to write a code: as the first argument of a function that makes a problem, after `code =`, or
# as a key of the table in clusterboot/wire/replies.py.
_USUAL_CODE = re.compile(
    r'''(?:\b(?:\w*[pP]roblem|of|warning|\w*refusal|not_ready|symptom)\(\s*|\bcode ?= ?)"([a-z-]+)"'''
    r'''|^    "([a-z-]+)": \(\n +r"''',
    re.MULTILINE,
)


class Message(NamedTuple):
    """One message; `text` is empty where the source has only the code."""

    code: str
    text: str
    file: str
    line: int


@functools.cache
def messages(source: Path = _SOURCE) -> list[Message]:
    """Return every message in the order of the files."""
    return [message for path in sorted(source.rglob("*.py")) for message in _messages_of(path, source.parent)]


def usual_codes() -> dict[str, str]:
    """Return nearly all codes, each with a file that has it. Unlike `messages`, this parses no source."""
    files = {}
    for path in sorted(_SOURCE.rglob("*.py")):
        for argument, key in _USUAL_CODE.findall(path.read_text()):
            files[argument or key] = str(path.relative_to(_SOURCE.parent))
    return files


def _messages_of(path: Path, root: Path) -> Iterator[Message]:
    tree = ast.parse(path.read_text())
    _inline_texts(tree)
    # `problem` is a method of `local.server.Server`, and `of` is a method of all exceptions. The rest are in
    # `errors` and `diagnosis`.
    makers = {"Problem", "problem", "of", "warning", "refusal", "not_ready", "node_problem"}
    makers |= {"symptom", "bus_problem", "urgent_problem", "key_loss_problem", *_makers(tree)}
    for statement in tree.body:
        match statement:
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Call(args=[ast.Name(id=base)])):
                makers |= {name} if base in makers else set()
    values = dict(_values_of_names(tree))
    for node in ast.walk(tree):
        for code, text in _codes_and_texts(node, makers, values):
            yield Message(code, text, str(path.relative_to(root)), node.lineno)


def _inline_texts(tree: ast.Module) -> None:
    """Replace names in calls by the texts that were assigned to them earlier in the same block."""
    for node in reversed([*ast.walk(tree)]):
        texts: dict[str, ast.expr] = {}
        body = getattr(node, "body", None)
        for statement in body if isinstance(body, list) else ():
            for call in ast.walk(statement):
                if isinstance(call, ast.Call):
                    call.args = [texts.get(getattr(argument, "id", ""), argument) for argument in call.args]
            match statement:
                case ast.Assign(targets=[ast.Name(id=name), *_], value=value) if _text(value):
                    texts[name] = value


def _makers(tree: ast.Module) -> Iterator[str]:
    """The functions of a module whose first parameter is `code`, which they pass on."""
    for node in ast.walk(tree):
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            names = [argument.arg for argument in node.args.args if argument.arg != "self"]
            if names[:1] == ["code"]:
                yield node.name


def _values_of_names(tree: ast.Module) -> Iterator[tuple[str, list[ast.expr]]]:
    """The values of names in assignments such as `a, b = 1, 2`, and in `for` loops over tables."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=names)], value=ast.Tuple(elts=values)):
                rows = [values]
            case ast.For(target=ast.Tuple(elts=names), iter=ast.Tuple(elts=elements)):
                rows = [row.elts for row in elements if isinstance(row, ast.Tuple)]
            case _:
                continue
        for index, name in enumerate(names):
            if isinstance(name, ast.Name):
                yield name.id, [row[index] for row in rows]


def _codes_and_texts(
    node: ast.AST, makers: set[str], values: Mapping[str, list[ast.expr]]
) -> Iterator[tuple[str, str]]:
    if isinstance(node, ast.Call):
        function = node.func
        name = function.attr if isinstance(function, ast.Attribute) else getattr(function, "id", "")
        keywords = {keyword.arg: keyword.value for keyword in node.keywords}
        if name in makers and (node.args or "code" in keywords):
            argument = keywords.get("code") or node.args[0]
            expressions = values.get(argument.id, []) if isinstance(argument, ast.Name) else [argument]
            codes = [code for expression in expressions for code in _codes(expression)]
            texts = [keywords["message"]] if "message" in keywords else node.args[1:]
            text = next((text for text in map(_text, texts) if " " in text), "")
            yield from ((code, text) for code in codes)
        elif name == "replace" and "code" in keywords:
            yield from ((code, _text(keywords["message"])) for code in _codes(keywords["code"]))
    elif isinstance(node, ast.Dict):
        # The table in clusterboot/wire/replies.py maps each code to a pattern, a sentence and a hint.
        for key, row in zip(node.keys, node.values, strict=True):
            text = _text(row.elts[1]) if isinstance(row, ast.Tuple) and len(row.elts) == 3 else ""
            if key is not None and "{node}" in text:
                yield _text(key), re.sub(r"\{\w+\}", "…", text)


def _codes(node: ast.expr) -> Iterator[str]:
    """The code, or both codes of a conditional expression."""
    if isinstance(node, ast.IfExp):
        yield from _codes(node.body)
        yield from _codes(node.orelse)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str) and _CODE.fullmatch(node.value):
        yield node.value


def _text(node: ast.expr) -> str:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        parts = [str(part.value) if isinstance(part, ast.Constant) else "…" for part in node.values]
        return re.sub("…+", "…", "".join(parts))
    if isinstance(node, ast.BinOp):
        return _text(node.left) + _text(node.right)
    return ""
