"""`call` sorts a reply only if its order has no meaning."""

from __future__ import annotations

import pytest

from clusterboot.core.call import in_fixed_order
from clusterboot.wire.replies import Rejected, Reply


def library(name: str, functions: str) -> Reply:
    return ["library_name", name, "functions", [["name", function] for function in functions]]


@pytest.mark.parametrize(
    ("command", "reply", "expected"),
    [
        ("config get *", ["save", "", "port", "7", "port-b", "1"], ["port", "7", "port-b", "1", "save", ""]),
        ("ACL CAT admin", ["save", "debug"], ["debug", "save"]),
        ("MODULE LIST", [["name", "ft"], ["name", "bf"]], [["name", "bf"], ["name", "ft"]]),
        ("FUNCTION LIST", [library("b", "yx"), library("a", "z")], [library("a", "z"), library("b", "xy")]),
    ],
)
def test_a_reply_from_a_hash_table_is_sorted(command: str, reply: Reply, expected: Reply) -> None:
    assert in_fixed_order(tuple(command.split()), reply) == expected


@pytest.mark.parametrize("command", ["LRANGE k 0 -1", "MGET b a", "SLOWLOG GET", "ACL LOG", "TIME"])
def test_any_other_reply_keeps_its_order(command: str) -> None:
    assert in_fixed_order(tuple(command.split()), ["4", "3", "2", "1"]) == ["4", "3", "2", "1"]


def test_an_error_stays_an_error() -> None:
    error = Rejected("ERR no")
    assert in_fixed_order(("CONFIG", "GET", "*"), error) is error
