"""Which settings and which parts of an argument count as a password."""

from __future__ import annotations

import pytest

from clusterboot.base.passwords import SECRET_SETTINGS, mask_node, mask_password, may_be_secret


@pytest.mark.parametrize(
    ("argument", "shown"),
    [
        ("redis://bob:p@ss@host:7001", "*****@host:7001"),
        ("hunter2@host:7001", "*****@host:7001"),
        ("host:7001 -a hunter2", "host:7001 -a *****"),
        ("host:7001,password=hunter@2", "*****"),
        ("primaryauth hunter2", "primaryauth *****"),
        *((plain, plain) for plain in ("cache-9", "compass:7001", "[::1]:7001@17001")),
    ],
)
def test_only_the_password_in_an_argument_is_masked(argument: str, shown: str) -> None:
    assert mask_password(argument) == shown


def test_every_secret_setting_is_masked_in_server_logs() -> None:
    assert all(map(may_be_secret, SECRET_SETTINGS))
    assert not any(map(may_be_secret, ("tls-auth-clients", "lazyfree-lazy-user-del", "maxmemory")))


def test_an_unknown_node_is_repeated_only_if_it_is_just_a_name_or_an_address() -> None:
    plain = ["cache-9", "h.example:7001", "[::1]:7001@17001", "h:7001-7003"]
    assert [*map(mask_node, plain)] == plain
    assert {mask_node(f"{start}hunter2") for start in ("h:1:", "h:1 ", "h:1,", "h:1@", "bob:")} == {"*****"}
