"""After a change of password, open links hide an outdated masterauth, but `status` does not."""

from __future__ import annotations

import re
import shlex
from functools import partial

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


class Shard:
    """A primary and its replica. clusterboot has its own user, so changes to the others do not affect it."""

    def __init__(self, start, *settings):
        users = ("--user", "admin", "on", f">{OLD}", "+@all", "~*", "&*")
        users += ("--user", "sync", "on", f">{OLD}", "+psync", "+replconf", "+ping")
        self.nodes = start(2, extra=(*QUICK, *users, *settings))
        self.file = self.nodes.file(replicas=1, auth={"username": "admin", "password_env": "PW"})
        self.run("up", self.file)
        assert not self.warnings()

    def run(self, *words, **options):
        return run(*words, env={"PW": OLD}, **options)

    def call(self, *command):
        self.run("call", self.file, "--", *command)

    def warnings(self):
        return outdated(self.file, OLD)

    def assert_links_come_back(self):
        assert not self.warnings()
        self.call("CLIENT", "KILL", "TYPE", "replica")
        self.run("status", self.file, "--wait", "30")


WITH_PASSWORD = ("--requirepass", OLD, "--masterauth", OLD)


def test_a_masterauth_that_outlives_the_password_is_reported(start):
    shard = Shard(start, *WITH_PASSWORD)
    shard.call("CONFIG", "SET", "requirepass", "")
    [warning] = shard.warnings()
    assert "the user default has no password" in warning["message"]
    assert not warning.get("commands"), "a script must not settle for a lost password"
    [line] = re.findall(r"run 'clusterboot (.*)' instead", warning["hint"])
    shard.run(*shlex.split(line))
    shard.assert_links_come_back()


def test_a_disabled_default_user_is_reported_until_there_is_a_masteruser(start):
    shard = Shard(start, *WITH_PASSWORD)
    shard.call("ACL", "SETUSER", "default", "off")
    [warning] = shard.warnings()
    assert "the user default, which is disabled or missing" in warning["message"]
    assert warning["hint"].startswith("set masteruser and masterauth")
    assert "default" not in warning["hint"], "enabling that user could let anybody log in"
    shard.call("CONFIG", "SET", "masteruser", "sync")
    shard.assert_links_come_back()


def test_a_masteruser_that_the_replica_lacks_is_reported(start):
    shard = Shard(start, *WITH_PASSWORD, "--masteruser", "sync")
    primary, replica = shard.nodes.addresses
    shard.run("call", shard.file, "--node", replica, "--", "ACL", "DELUSER", "sync")
    [warning] = shard.warnings()
    assert warning["message"].startswith(
        f"{primary} would log in as the user sync, which is disabled or missing"
    )
    assert warning["hint"].startswith("create or enable that user there")
    shard.call("ACL", "SETUSER", "sync", "on", f">{OLD}", "+psync", "+replconf", "+ping")
    shard.assert_links_come_back()


def test_a_first_password_from_acl_setuser_needs_a_masterauth(start):
    """Unlike with CONFIG SET, requirepass stays empty."""
    shard = Shard(start)
    shard.call("ACL", "SETUSER", "default", f">{NEW}")
    [warning] = shard.warnings()
    assert "CONFIG SET masterauth" in warning["commands"][0]
    shard.call("CONFIG", "SET", "masterauth", NEW)
    shard.assert_links_come_back()


def test_a_masteruser_without_a_password_accepts_any_masterauth(start):
    shard = Shard(start, "--masteruser", "sync", "--masterauth", OLD)
    shard.call("ACL", "SETUSER", "sync", "nopass")
    shard.assert_links_come_back()


@pytest.mark.parametrize("kind", ["valkey91"])
def test_nodes_that_log_in_with_certificates_need_no_masterauth(start, require, kind):
    shard = Shard(partial(start, kind=require(kind)))
    shard.call("ACL", "SETUSER", "default", "off")
    assert shard.warnings()
    shard.call("CONFIG", "SET", "tls-auth-clients-user", "CN")
    assert not shard.warnings()
