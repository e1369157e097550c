"""Decoding files (encodings and size limits), and writing new files whose comments can be uncommented."""

from __future__ import annotations

import codecs
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.addresses import Endpoint
from clusterboot.errors import TopologyError
from clusterboot.topology import Auth, Tls, load
from clusterboot.topology.document import decode
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.writer import starter_yaml
from tests.models.world import examples

MIB = 1024 * 1024
_NOT_UTF16 = "the file has a byte (0x63) that is not valid UTF-16-LE"
_NOT_UTF8 = "the file has a byte (0x{:02x}) that is not valid UTF-8"
_CONTROL = "the control character U+{:04X} is not allowed in a topology file"


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"", ""),
        (b"\xef\xbb\xbfversion: 1\n", "version: 1\n"),
        ("a: Zürich 😀\r\nb: 2\r\n".encode(), "a: Zürich 😀\r\nb: 2\r\n"),
        (b"#" * MIB, "#" * MIB),
        *(
            (start + "a: é😀\r\n".encode(encoding), "a: é😀\r\n")
            for encoding, mark in {
                "utf-16-le": codecs.BOM_UTF16_LE,
                "utf-16-be": codecs.BOM_UTF16_BE,
                "utf-32-le": codecs.BOM_UTF32_LE,
                "utf-32-be": codecs.BOM_UTF32_BE,
            }.items()
            for start in (mark, b"")
        ),
    ],
)
def test_a_file_is_decoded_with_or_without_a_byte_order_mark(data: bytes, text: str) -> None:
    assert decode(data, Problems("t.yaml")) == text


def test_windows_line_ends_load() -> None:
    assert load("version: 1\r\nnodes:\r\n  - h:1\r\n", "t.yaml").nodes[0].port == 1


@pytest.mark.parametrize(
    ("data", "line", "column", "message"),
    [
        (b"#" * (MIB + 1), None, None, "the topology file is larger than the limit of 1 MB"),
        # PowerShell's > writes UTF-16. Columns are counted in characters.
        ("version: 1\r\nname: 😀\0".encode("utf-16"), 2, 8, _CONTROL.format(0)),
        ("é: 1\r\nb".encode("utf-16") + b"\0\0", 2, 2, _CONTROL.format(0)),
        ("é: 1\r\nb".encode("utf-16") + b"c", 2, 2, _NOT_UTF16),
        (b"version: 1\nname: \xff\n", 2, 7, _NOT_UTF8.format(0xFF)),
        (b"\xef\xbb\xbf\xff", 1, 1, _NOT_UTF8.format(0xFF)),
        ("é: ".encode() + b"\xe9", 1, 4, _NOT_UTF8.format(0xE9)),
        (b"a: \xc3", 1, 4, _NOT_UTF8.format(0xC3)),
        *(
            (f"a: 1\nb: {char}\n", 2, 4, _CONTROL.format(ord(char)))
            for char in "\0\x07\x1b\x7f\x9b\ufffe\ud800"
        ),
    ],
)
def test_a_file_that_is_not_text_is_refused(
    data: bytes | str, line: int | None, column: int | None, message: str
) -> None:
    with pytest.raises(TopologyError) as caught:
        load(data, "t.yaml")
    (problem,) = caught.value.problems
    assert (problem.location.line, problem.location.column, problem.message) == (line, column, message)


@pytest.mark.parametrize("part", ["pass", "pass ", "${a", "{{a ", "–", "-a ", "1:", ":"])
@pytest.mark.slow
def test_the_search_for_a_cause_in_a_long_value_is_linear(part: str) -> None:
    """A quadratic search would take minutes."""
    value = part * (MIB // 10)
    for text in (f"nodes: [a:1]\nservers: {value}\n", f"nodes: [{value}]\n"):
        with pytest.raises(TopologyError):
            load(f"version: 1\n{text}", "t.yaml")


NODES = ["127.0.0.1:7001-7006", "redis-{0..2}.svc:6379", "[::1]:7001@17001"]
LINES = starter_yaml(NODES, replicas=1, spare=Endpoint("127.0.0.1", 7007)).splitlines()
COMMENTS = [index for index, line in enumerate(LINES) if index > 0 and re.match(r" *# ", line)]


def test_a_file_to_start_with_is_short_and_says_where_all_keys_are() -> None:
    assert LINES[0].startswith("# For all keys, run 'clusterboot schema'. ")
    assert len(LINES) < 15
    assert len(load("\n".join(LINES), "t.yaml").nodes) == 10


@pytest.mark.parametrize("which", [*([index] for index in COMMENTS), COMMENTS])
def test_every_comment_may_be_uncommented(which: list[int]) -> None:
    lines = [line.replace("# ", "", 1) if index in which else line for index, line in enumerate(LINES)]
    topology = load("\n".join(lines), "t.yaml")
    assert topology != load("\n".join(LINES), "t.yaml")


# The names and paths that the loader accepts: one line of printable text, without surrounding spaces.
_TEXT = st.text(st.characters(exclude_categories=["C", "Z"]), min_size=1).filter(lambda text: text[0] != "~")
_ODD = st.sampled_from(
    ["yes", "null", "1e5", "007", "12:30", "a: b", "a #b", "-", "- a", "{a}", "'", '"', "😀"]
)


@examples(300)
@given(_TEXT | _ODD, _TEXT | _ODD)
@pytest.mark.slow
def test_any_name_and_any_path_is_read_as_it_was_given(name: str, path: str) -> None:
    auth, tls = Auth(name, password_file=Path(path)), Tls(ca=Path(path))
    topology = load(starter_yaml(["a:1"], auth, tls), "t.yaml")
    assert (topology.nodes[0].auth, topology.tls) == (auth, tls)
