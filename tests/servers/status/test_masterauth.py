"""After a change of password, open links hide an outdated masterauth, but `status` does not."""

from __future__ import annotations

import pytest

from tests.servers.disks import QUICK
from tests.servers.pool import problems, run

pytestmark = pytest.mark.about("clusterboot")
OLD, NEW = "the old one", "the new \u00e9"


def outdated(file, password):
    outcome = run("status", file, "-o", "json", env={"PW": password})
    assert not any(secret in outcome.out + outcome.err for secret in (OLD, "the new"))
    return problems(outcome, "warnings", "masterauth-outdated")


def test_a_changed_password_is_reported_until_the_hint_is_followed(start):
    nodes = start(2, password=OLD, extra=QUICK)
    file = nodes.file(replicas=1, auth={"password_env": "PW"})
    run("up", file, env={"PW": OLD})
    for index in range(2):
        nodes.ok(index, "ACL", "SETUSER", "default", f">{NEW}")
    assert not outdated(file, NEW), "both passwords are valid"
    for index in range(2):
        nodes.ok(index, "CONFIG", "SET", "requirepass", NEW)
    [warning] = outdated(file, NEW)
    assert all(address in warning["message"] for address in nodes.addresses)
    [command] = warning["commands"]
    assert command.endswith('-- CONFIG SET masterauth "${PW:?}"')
    run("call", file, "--", "CONFIG", "SET", "masterauth", NEW, env={"PW": NEW})
    assert not outdated(file, NEW)


def test_the_password_of_a_masteruser_counts(start):
    user = ("--user", "sync", "on", ">its own", "+@all", "~*")
    nodes = start(2, password=OLD, extra=(*QUICK, *user, "--masteruser", "sync", "--masterauth", "its own"))
    file = nodes.file(replicas=1, auth={"password_env": "PW"})
    run("up", file, env={"PW": OLD})
    assert not outdated(file, OLD)
    nodes.ok(1, "ACL", "SETUSER", "sync", "resetpass", ">another")
    [warning] = outdated(file, OLD)
    assert warning["node"] == nodes.addresses[0], "after a failover, the primary could not log in"
    assert "the user sync" in warning["message"]
