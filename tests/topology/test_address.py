"""The address column of CLUSTER NODES identifies the same node as host:port@bus."""

from __future__ import annotations

import pytest

from clusterboot.topology.address import AddressError, client_address, parse, split_list


@pytest.mark.parametrize(
    "rest",
    ["", ",", ",redis-1.svc", ",10.0.0.9", ",123456789012", ",,tls-port=0,shard-id=2c", ",h,nodename="],
)
@pytest.mark.parametrize(
    ("host", "written"), [("10.0.0.1", "10.0.0.1"), ("redis-1", "redis-1"), ("2001:db8::1", "[2001:db8::1]")]
)
def test_what_follows_the_bus_port_is_ignored(host: str, written: str, rest: str) -> None:
    column = f"{host}:7001@17002{rest}"
    assert [*parse(column).addresses()] == [(host, 7001, 17002)]
    assert client_address(column) == f"{written}:7001"
    assert split_list(f"{column},a:1, {column}") == [f"{written}:7001@17002", "a:1", f"{written}:7001@17002"]


@pytest.mark.parametrize("text", ["redis-1", "a:1", "[::1]:1", "f" * 40, "a:1@2,b:3@4"])
def test_names_ids_and_plain_addresses_stay_as_they_are(text: str) -> None:
    assert client_address(text) == text


@pytest.mark.parametrize("text", ["user:hunter2＠h:7001", "user:hunter2＠h", "user:hunter2﹫h"])
def test_a_password_before_a_lookalike_of_the_at_sign_is_not_repeated(text: str) -> None:
    with pytest.raises(AddressError) as error:
        parse(text)
    assert "hunter2" not in str(error.value)
