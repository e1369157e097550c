"""Users paste the commands in hints, so no text from a server or a user may go into one unquoted.

This reads the source, so it also covers hints that no test provokes. In a command, every inserted value must
be quoted, a number, a constant, or built only from such parts. Annotations tell which values are numbers.
"""

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2] / "clusterboot"
HOLE = "\0"
SUBCOMMANDS = "|".join(path.stem for path in (ROOT / "cli/commands").glob("*.py"))
PROGRAM = (
    rf"clusterboot (?:{SUBCOMMANDS})\b|(?:redis|valkey)-(?:cli|server) [-\0]"
    r"|(?:chmod|chown|mkdir|rm|cp|mv|cat|tail|ulimit|export|ssh|sudo|systemctl|kubectl|docker) |kill -"
    r"|(?:ACL|CLIENT|CLUSTER|CONFIG|FUNCTION) [A-Z-]+ (?!has |on )"
)
COMMANDS = re.compile(
    rf"run '[^']*"  # whatever the reader is told to run
    rf"|'(?:{PROGRAM}|[A-Z]{{3,}} |clusterboot )[^']*"
    rf"|(?:^|\0 |: )(?:{PROGRAM})(?:(?! on ).)*"
    r"|^\0? --?[a-z].*|--[a-z-]+ \0$"  # options for a command from elsewhere
)
QUOTERS = {"quote", "shlex.quote", "shlex.join", "quote_argument", "_quote_key"}
NUMBER_FUNCTIONS = {"int", "float", "len", "round", "sum", "ceil", "floor"}
NUMBER_ANNOTATION = re.compile(r"(int|float)( \| (int|float|None))*")
# Python refuses to format a text with any of these, as in `{size:,}` or `{seconds:.1f}`.
NUMBER_FORMAT = re.compile(r".*[,dfgx%]")
HOW_TO_FIX = """
These values go into a command that users paste, and may contain spaces or shell characters:
{values}
Wrap each in `quote` (for a shell) or `quote_argument` (for a server). If it is a number, annotate it as int
or float, or write {{value:d}}. If it is safe for another reason, add it to REVIEWED in this file.
"""
# A constant, a process ID or a node ID. `parse_nodes` accepts only hexadecimal node IDs.
SAFE_NAME = re.compile(r"[A-Z_]+|pid|id|(node|lost|owner|primary)_id")
# These attributes and functions are safe for a reason that the source does not show.
TRUSTED = {
    "flags": "it returns options, which are checked where they are built",
    "redis_cli_line": "it is checked where it is built",
    "definitions_line": "it only calls call_line",
    "restore_line": "it is checked where it is built",
    "call_line": "its command is checked at each call",
}
# These values are safe too, but come by a way that the test cannot follow.
REVIEWED = {
    "cli/commands/explain.py: {name}": "one of clusterboot's commands",
    "cli/commands/explain.py: {page}": "a page of the manual",
    "render/markdown.py: {page}": "from a link in the manual",
    "render/markdown.py: {anchor}": "from a link in the manual",
    "render/markdown.py: {topic}": "from a link in the manual",
    "base/command_lines.py: {command}": "checked at each call",
    "base/command_lines.py: command": "the commands for `call_lines` are checked where they are built",
    "cli/commands/roll.py: {_format_time(time.time())}": "the current time",
    "cli/main.py: {command}": "one of COMMANDS",
    "core/goal/standalone.py: {login}": "from `flags`",
    "core/keys/rejected_values.py: {first_id}": "two numbers",
    "core/keys/rejected_values.py: {_for_redis_cli(key)}": "from `quote_argument`, with escapes",
    "core/nodes/masterauth.py: {setting}": "a quoted user, or from `password_in_shell`",
    "core/nodes/ports.py: {options}": "`cli_options` quotes each value",
    "core/safety/rescue.py: {cli[name]}": "from `redis_cli_line`",
    "core/safety/rescue.py: {cli[view.name]}": "from `redis_cli_line`",
    "core/safety/rescue.py: {primary}": "a node ID",
    "core/safety/separate_clusters.py: {slots}": "numbers",
    "data/restore/standalone_advice.py: command": "`parse_call_line` quotes it again",
    "data/sources/live_session.py: {self._login}": "from `flags`",
    "data/sources/live_session.py: {self.name}": "a line of YAML with a validated address",
    "render/problems.py: {problem.code}": "a constant",
    "render/script.py: {cli_options(options, tls)}": "it quotes each value",
    "render/transfers.py: {directory}": "quoted, and then sanitized",
}


def name_of(node):
    return getattr(node, "attr", None) or getattr(node, "id", "")


def are_numbers(annotations):
    """Whether there are annotations, and all of them describe numbers."""
    texts = [ast.unparse(annotation) if annotation else "" for annotation in annotations]
    return bool(texts) and all(map(NUMBER_ANNOTATION.fullmatch, texts))


def annotations_in(functions, variable):
    for function in functions:
        for node in ast.walk(function):
            match node:
                case ast.arg(arg=name) | ast.AnnAssign(target=ast.Name(id=name)) if name == variable:
                    yield node.annotation


class Source:
    """Follows values back through variables, attributes, parameters and results, all by name."""

    def __init__(self, texts):
        self.nodes = []
        self.results = defaultdict(list)
        self.calls = defaultdict(list)
        self.annotations = defaultdict(list)  # of the fields and function results with this name
        for file, text in texts.items():
            self._index(ast.parse(text), file, scopes=())

    def _index(self, node, file, scopes):
        node.file = file
        node.scopes = scopes
        self.nodes.append(node)
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                scopes = (node, *scopes)
                self.annotations[node.name].append(node.returns)
            case ast.AnnAssign(target=target, annotation=annotation):
                self.annotations[name_of(target)].append(annotation)
            case ast.Return(value=value) | ast.Yield(value=value) if value:
                self.results[scopes[0].name].append(value)
            case ast.Assign(targets=[ast.Attribute(attr=name)], value=value):
                self.results[name].append(value)
            case ast.Call(func=function):
                self.calls[name_of(function)].append(node)
        for child in ast.iter_child_nodes(node):
            self._index(child, file, scopes)

    def inserted_values(self):
        for node in self.nodes:
            match node:
                case ast.JoinedStr(values=parts):
                    text = "".join(part.value if isinstance(part, ast.Constant) else HOLE for part in parts)
                    holes = [part for part in parts if isinstance(part, ast.FormattedValue)]
                    for command in COMMANDS.finditer(text):
                        yield from holes[text.count(HOLE, 0, command.start()) :][: command[0].count(HOLE)]
                case ast.BinOp(left=ast.Constant(value=str(text)), right=value) if re.match(PROGRAM, text):
                    yield value
                case ast.Call(func=ast.Attribute(value=ast.Constant(value=str(text)), attr="format")):
                    if COMMANDS.search(text):
                        yield from node.args + [keyword.value for keyword in node.keywords]
                case ast.Call(func=ast.Name(id="call_line"), args=[_, command]):
                    yield command
                case ast.keyword(arg="commands" | "extra_lines", value=ast.Tuple(elts=lines)):
                    yield from (line for line in lines if isinstance(line, ast.JoinedStr))

    def unquoted(self):
        unsafe = set()
        seen = set()
        pending = [(value, value) for value in self.inserted_values()]
        while pending:
            value, inserted = pending.pop()
            if (value, inserted) in seen:
                continue
            seen.add((value, inserted))
            if isinstance(value, ast.FormattedValue):
                inserted = value
            origins = self._origins(value)
            if origins is None:
                unsafe.add(f"{inserted.file}: {ast.unparse(inserted)}")
            else:
                pending += [(origin, inserted) for origin in origins]
        return unsafe

    def _origins(self, value):
        """The expressions that a value is made of, or None if it comes from elsewhere."""
        if self._is_number(value):
            return []
        match value:
            case ast.Constant():
                return []
            case ast.FormattedValue(value=inner) | ast.Starred(value=inner) | ast.Subscript(value=inner):
                return [inner]
            case ast.GeneratorExp(elt=inner) | ast.ListComp(elt=inner) | ast.DictComp(value=inner):
                return [inner]
            case ast.JoinedStr(values=parts) | ast.BoolOp(values=parts) | ast.List(elts=parts):
                return parts
            case ast.IfExp(body=first, orelse=second) | ast.BinOp(left=first, right=second):
                return [first, second]
            case ast.Call(func=function) if ast.unparse(function) in QUOTERS:
                return []
            case ast.Call(func=ast.Attribute(attr="join"), args=parts):
                return parts
            case ast.Call(func=ast.Attribute(value=inner, attr="items")):
                return [inner]
            case ast.Name() | ast.Attribute() if SAFE_NAME.fullmatch(name_of(value)):
                return []
            case ast.Call(func=named) | (ast.Attribute() as named):
                return [] if name_of(named) in TRUSTED else self._defined(named)
            case ast.Name():
                return self._assigned(value)
        return None

    def _is_number(self, value):
        match value:
            case ast.FormattedValue(format_spec=ast.JoinedStr(values=[*_, ast.Constant(value=format_spec)])):
                return NUMBER_FORMAT.fullmatch(format_spec) is not None
            case ast.BinOp(op=ast.Sub() | ast.FloorDiv() | ast.Pow()):
                return True
            case ast.Call(func=ast.Name(id=name)) if name in NUMBER_FUNCTIONS:
                return True
            case ast.Call(func=ast.Name(id="min" | "max"), args=[_, _, *_] as arguments):
                return any(map(self._is_number, arguments))  # a number cannot be compared with a text
            case ast.Constant(value=int() | float()):
                return True
            case ast.Call(func=named) | (ast.Attribute() as named):
                return are_numbers(self.annotations[name_of(named)])
            case ast.Name(id=name):
                return are_numbers([*annotations_in(value.scopes, name)])
        return False

    def _defined(self, named):
        name = name_of(named)
        if isinstance(named, ast.Attribute) and name[0] != "_":
            return None  # many classes may have this name
        in_same_file = [value for value in self.results[name] if value.file == named.file]
        return in_same_file or None

    def _assigned(self, variable):
        values = []
        for scope in variable.scopes:
            values += self._passed(scope, variable.id)
            for node in ast.walk(scope):
                match node:
                    case (
                        ast.Assign(targets=[target], value=value)
                        | ast.AugAssign(target=target, value=value)
                        | ast.AnnAssign(target=target, value=value)
                        | ast.NamedExpr(target=target, value=value)
                        | ast.For(target=target, iter=value)
                        | ast.comprehension(target=target, iter=value)
                        | ast.Call(func=ast.Attribute(value=target, attr="append"), args=[value])
                    ) if any(getattr(part, "id", "") == variable.id for part in ast.walk(target)):
                        values.append(value)
        return values or None

    def _passed(self, function, name):
        """The arguments that callers pass for a parameter."""
        positional = [parameter.arg for parameter in function.args.args if parameter.arg != "self"]
        for call in self.calls[function.name]:
            if call.file == function.file or function.name[0] != "_":
                arguments = dict(zip(positional, call.args, strict=False))
                arguments |= {keyword.arg: keyword.value for keyword in call.keywords}
                if name in arguments:
                    yield arguments[name]


@pytest.mark.parametrize(
    "body",
    [
        'return f"clusterboot status {VALUE}"',
        "return f\"first run 'some-program {VALUE}' on {view.name}\"",
        'return "ACL SETUSER " + VALUE',
        'return "rm {}".format(VALUE)',
        'option = f"={VALUE}"; return call_line([], f"GET {option}")',
        'return warning(extra_lines=(f"some-program {VALUE}",))',
    ],
)
def test_an_unquoted_value_is_noticed(body):
    def unquoted(value):
        return Source({"new.py": "def hint(view): " + body.replace("VALUE", value)}).unquoted()

    assert unquoted("view.host")
    assert not unquoted("quote(view.host)")


@pytest.mark.parametrize(
    ("value", "is_number"),
    [
        *[(value, True) for value in ("count", "count + 1", "len(view.host)", "view.port", "view.size:,")],
        *[(value, True) for value in ("max(view.size, 1)", "view.size // 2", "limit(view)")],
        *[(value, False) for value in ("name", "view.host", "view.host:>10", "name * count", "max(name)")],
    ],
)
def test_a_number_needs_no_quotes(value, is_number):
    text = "class View: host: str; port: int\ndef limit(view) -> float | None: return view.size\n"
    text += f'def hint(view, name: str, count: int): return f"clusterboot status {{{value}}}"'
    assert (not Source({"new.py": text}).unquoted()) == is_number


@pytest.mark.slow
def test_every_value_in_every_command_is_quoted():
    source = Source({str(path.relative_to(ROOT)): path.read_text() for path in ROOT.rglob("*.py")})
    assert len(list(source.inserted_values())) > 100, "the reader of the source has found them"
    findings = sorted(source.unquoted() - REVIEWED.keys())
    assert not findings, HOW_TO_FIX.format(values="\n".join(findings))
