"""Every problem that a file can have, with its position, message and hint. One case per behavior.

A case in `cases/*.txt` has a title, the text of a file, and after `---->` the exact problems in that file.
Characters that are invisible or look like a space are written in the form <U+200B>.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from clusterboot.errors import Exit, Problem, TopologyError
from clusterboot.topology import document, load
from tests.topology.samples import FULL

CASES = [
    pytest.param(*case.partition("\n")[2].split("---->\n"), id=f"{path.stem}: {case.partition(chr(10))[0]}")
    for path in sorted(Path(__file__).with_name("cases").glob("*.txt"))
    for case in re.split("^=== ", path.read_text(), flags=re.MULTILINE)[1:]
]


def problems_in(text: str) -> tuple[Problem, ...]:
    """Return the errors in the file `text`, or its warnings if it loads."""
    text = re.sub(r"<U\+(\w{4})>", lambda code: chr(int(code[1], 16)), text)
    try:
        problems, status = load(text, "t.yaml").warnings, Exit.DONE
    except TopologyError as error:
        problems, status = error.problems, Exit.USAGE
    assert all(problem.exit is status for problem in problems)
    return problems


def written(problems: tuple[Problem, ...]) -> str:
    """Format problems as they appear in the case files."""
    return "".join(
        f"{problem.location.line or '-'}:{problem.location.column or '-'} {problem.code}: {problem.message}\n"
        + (f"    hint: {problem.hint}\n" if problem.hint else "")
        for problem in problems
    )


@pytest.mark.parametrize(("text", "expected"), CASES)
def test_a_file_has_exactly_these_problems(text: str, expected: str) -> None:
    problems = problems_in(text)
    assert written(problems) == expected
    for problem in problems:
        assert problem.location.file == "t.yaml"
        assert re.fullmatch(r"topology(-[a-z]+)+", problem.code)
        assert problem.message.isprintable()
        assert len(problem.message) < 330
        assert "hunter2" not in repr(problem)
        assert not re.search(r"NoneType|<class|object at", problem.message)


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        # Range and list syntax from shells, Ansible and other tools.
        ("- a:7001-6", ["a:7001-7006"]),
        ("- a:7001-12", ["a:7001-7012"]),
        ("- a:700{1..6}", ["a:7001-7006"]),
        ("- a:[7001:7006]", ["a:7001-7006"]),
        ("- a:7001..7006", ["a:7001-7006"]),
        ("- a:7001 - 7006", ["a:7001-7006"]),
        ("- 10.0.0.1 7001", ["10.0.0.1:7001"]),
        ("- a:{7001,7003}", ["a:7001", "a:7003"]),
        ("- a:7001-7003,7005", ["a:7001-7003", "a:7005"]),
        ("- redis[01:06]:1", ['"redis{01..06}:1"']),
        ("- redis-{0-5}:1", ['"redis-{0..5}:1"']),
        ("- 10.0.0.{1,2}:1", ["10.0.0.1:1", "10.0.0.2:1"]),
        ("- 10.0.0.1-10.0.0.6:1", ['"10.0.0.{1..6}:1"']),
        ("- 2001:db8::1:7001", ['"[2001:db8::1]:7001"']),
        ("- redis://a:1/0", ["a:1"]),
        ("- a:1,", ["a:1"]),
        ("- a:1\n  b:2", ["a:1", "b:2"]),
        ("[a:1 b:2]", ["a:1", "b:2"]),
        ("[[a:1, b:2]]", ["a:1", "b:2"]),
        # A string or a mapping instead of the list.
        ("a:1, b:2", ["a:1", "b:2"]),
        ("\n a:1 a:2 \\\n a:3", ["a:1", "a:2", "a:3"]),
        ("{a: 1, b: 2}", ["a:1", "b:2"]),
        ("{'a:1': , 'b:2': {role: primary}}", ["a:1", "{host: b, port: 2, role: primary}"]),
        (
            "{x: 'a:1', y: {ip: b, ports: [2]}, c: 3}",
            ["{name: x, host: a, port: 1}", "{name: y, host: b, port: 2}", "c:3"],
        ),
        ("{host: a, port: 1}", ["a:1"]),
        ("{masters: 'a:1', slaves: []}", ["{host: a, port: 1, role: primary}"]),
        # An address with keys.
        ("- a: 1", ["a:1"]),
        ("- a:1\n  role: primary", ["{host: a, port: 1, role: primary}"]),
        ("- a:1 # one\n\n  master: true\n- b:2", ["{host: a, port: 1, role: primary}"]),
        ("- a:1:\n    role: primary", ["{host: a, port: 1, role: primary}"]),
        ("- a:1 role: primary", ["{host: a, port: 1, role: primary}"]),
        (
            "- {primary: 'a:1', replicas: ['b:1']}",
            ["{host: a, port: 1, role: primary}", "{host: b, port: 1, replica_of: a:1}"],
        ),
        # Key names from other tools.
        ("- {host: a, ports: [7001, 7002]}", ["a:7001", "a:7002"]),
        ("- {host: a, port: 7001-7002}", ["a:7001-7002"]),
        ("- {host: a, port: {7001..7002}}", ["a:7001-7002"]),
        ("- {host: [a, b], port: 1}", ["a:1", "b:1"]),
        ("- {host: 'a:1'}", ["a:1"]),
        ("- {address: 'a:1', az: z}", ["{host: a, port: 1, zone: z}"]),
        ("- {ip: a, port: '1', az: 1.10, weight: '2'}", ['{host: a, port: 1, zone: "1.10", weight: 2}']),
        ("- {ip: a, port: 1, slave: 'no'}", ["{host: a, port: 1, role: primary}"]),
        (
            "- {ip: a, port: 1, announce: {host: n, port: 2}}",
            ["{host: a, port: 1, announce: {host: n, port: 2}}"],
        ),
        ("- {ansible_host: '::1', port: 1}", ['"[::1]:1"']),
        # Entries that are ambiguous or may contain a password.
        ("\n - a:1\n", None),
        ("- 127.0.0.1:7001:6379", None),
        ("{x: 'a:1', y: ''}", None),
        ("- {server: a, port: 1, ip: b}", None),
        ("- {name: a, host: h, port: [1, 2]}", None),
        ("- {name: a, host: h, port: 1-2}", None),
        ("- a:1 -a hunter2", None),
        ("- {address: 'a:1', auth: {password: hunter2}}", None),
        ("- {address: 'a:1', zone: 'u:hunter2@h'}", None),
        ("- {address: 'a:1', zone: '\u200b'}", None),
    ],
)
def test_the_message_about_a_form_of_another_tool_has_the_text_to_write(
    nodes: str, expected: list[str] | None
) -> None:
    problems = problems_in("version: 1\nnodes:" + ("\n" if nodes[0] == "-" else " ") + nodes + "\n")
    hints = [
        re.sub("^replace the whole entry with", "use this instead", problem.hint or "")
        for problem in problems
    ]
    if expected is None:
        # A hint may set a single key or describe the short form, but must not offer replacement text.
        replacement = r"(use|set|change)\s(?!\w+: |host:port |the short form )"
        assert not any(re.match(replacement, hint) for hint in hints)
        return
    if nodes[0] not in "-[":
        assert hints == ["\n  - ".join(("use this instead:\nnodes:", *expected))]
    elif nodes[0] == "[" or not expected[1:]:
        assert hints == [f"use this instead: {', '.join(expected)}"]
    else:
        assert hints == ["\n- ".join(("use this instead:", *expected))]
    assert load(f"version: 1\nnodes: [{', '.join(expected)}]\n", "t.yaml").warnings == ()


def test_no_password_is_in_the_exception_either() -> None:
    with pytest.raises(TopologyError) as caught:
        load("version: 1\nnodes: [h:1]\nauth: {password: hunter2, passwords: hunter2}\n", "t.yaml")
    error = caught.value
    assert "hunter2" not in repr(error) + str(error)
    assert error.__cause__ is None
    assert error.__suppress_context__ or error.__context__ is None


def test_without_the_c_parser_a_file_has_the_same_problems(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(document, "_LOADER", yaml.SafeLoader)
    assert load(FULL, "t.yaml").name == "orders"
    (problem,) = problems_in('version: 1\nname: "\\U00110000"\n')
    assert problem.message == "an escape refers to a character that does not exist"
    for case in CASES:
        text, expected = case.values
        if not str(case.id).startswith(("yaml", "secrets")):
            continue
        problems = problems_in(str(text))
        assert "hunter2" not in repr(problems)
        if "topology-syntax" not in str(expected):
            # The two parsers differ only in the position that they report for an empty value.
            assert re.sub(r":\d+ ", ": ", written(problems)) == re.sub(r":\d+ ", ": ", str(expected))


def test_problems_name_the_nodes_they_are_about() -> None:
    first, second = "{name: a, host: h, port: 1, slots: 0-9}", "{name: b, host: h, port: 2, slots: 9-16383}"
    (problem,) = problems_in(f"version: 1\nnodes: [{first}, {second}]\n")
    assert (problem.node, problem.peer) == ("b", "a")


@pytest.mark.parametrize(
    "text",
    [
        "version: 1\nnodes: [h:1]\n" + "".join(f"key{number}: 1\n" for number in range(5000)),
        "version: 1\nnodes:\n" + "".join(f"- {{host: h{n}, port: 1, replica_of: x}}\n" for n in range(300)),
        "version: 1\nnodes: [h:1]\nservers:\n  config:\n" + "".join(f"    K{n}: 1\n" for n in range(300)),
        "version: 1\nnodes:\n" + "- h:1\n- {host: g, port: 1, slots: 0-9}\n" * 300,
    ],
    ids=["unknown keys", "unknown nodes", "settings", "duplicates"],
)
@pytest.mark.slow
def test_a_file_of_nonsense_has_a_bounded_number_of_problems(text: str) -> None:
    problems = problems_in(text)
    assert len(problems) == 101
    assert problems[-1].code == "topology-more-problems"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "version: 1\nnodes:\n" + "- h:1\n" * 2001,
            "3:1 topology-too-many-nodes: 'nodes' has 2,001 entries, "
            "but a topology can have at most 2,000 nodes\n",
        ),
        (
            "version: 1\nnodes: ['" + "{0..9}" * 200 + ":1']\n",
            "2:9 topology-invalid-address: an address must not be longer than 1000 characters\n",
        ),
        (
            "version: 1\nnodes: [" + "h," * 100_000 + "]\n",
            "2:200003 topology-too-many-values: the file has more than 100,000 values "
            "once all aliases are expanded\n",
        ),
    ],
    ids=["entries", "address", "values"],
)
@pytest.mark.slow
def test_a_file_that_is_too_large_is_refused_before_it_is_expanded(text: str, expected: str) -> None:
    assert written(problems_in(text)) == expected


def test_the_text_of_aliases_counts_against_the_size_limit() -> None:
    slots = ",".join(map(str, range(0, 16384, 2)))
    aliases = "".join(f"- {{host: h{number}, port: 1, slots: *s}}\n" for number in range(1900))
    text = f'version: 1\nnodes:\n- {{host: h, port: 1, slots: &s "{slots}"}}\n{aliases}'
    assert written(problems_in(text)) == (
        "27:31 topology-too-large: the topology file is larger than the limit of 1 MB once all aliases are "
        "expanded\n"
    )
