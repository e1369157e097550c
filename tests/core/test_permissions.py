"""Which missing permissions a dry run only warns about."""

from __future__ import annotations

import pickle

from clusterboot.core.permissions import permission_filter
from clusterboot.errors import Exit
from clusterboot.events import Warnings
from clusterboot.wire.replies import Rejected, explain_reply


def rejection(text, command):
    return explain_reply(Rejected(text, user="review", command=command), "a")


def denied(command):
    return rejection(f"NOPERM User review has no permissions to run the '{command.lower()}' command", command)


def test_a_dry_run_names_each_rule_for_the_real_run_once():
    warnings = Warnings(lambda event: None)
    only_blocking = permission_filter(warnings, dry_run=True)
    assert only_blocking([denied("CLUSTER MEET"), denied("MIGRATE")]) == []
    assert only_blocking([denied("CLUSTER MEET")]) == []
    [warning] = warnings
    assert (warning.code, warning.exit) == ("no-permission", Exit.DONE)
    assert warning.advice == (
        "a dry run works without that. The real run's user needs this user's ACL rules, and also:\n"
        '"+cluster|meet" +migrate "~*"'
    )
    assert pickle.loads(pickle.dumps(warning)) == warning


def test_a_disabled_command_blocks_a_dry_run_too():
    disabled = rejection("ERR unknown command 'MIGRATE', with args beginning with: ", "MIGRATE")
    warnings = Warnings(lambda event: None)
    assert permission_filter(warnings, dry_run=True)([denied("DEL"), disabled]) == [disabled]


def test_a_missing_rule_blocks_a_real_run():
    problems = [denied("CLUSTER MEET")]
    warnings = Warnings(lambda event: None)
    assert permission_filter(warnings, dry_run=False)(problems) == problems
    assert list(warnings) == []
