"""What error replies mean. Each kind is tested with real servers' wording, and triggered on real servers."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Callable

import pytest

from clusterboot.core.control.act import command_for
from clusterboot.core.plan.steps import AddSlots, Meet, Replicate, SetEpoch, Step
from clusterboot.errors import Exit, Kind, NodeFailed, Problem
from clusterboot.wire.node_commands import acl_probe, command_name
from clusterboot.wire.replies import (
    MAX_SHOWN_LENGTH,
    Command,
    Rejected,
    acl_remedy,
    as_list,
    as_strings,
    explain_reply,
    hide_secrets,
    loading_problem,
    parse_config,
    permission_problem,
    raise_errors,
    slow_reply_problem,
    too_long_problem,
    unreached_member_problem,
    went_silent_problem,
    with_command,
)
from tests.harness import resp
from tests.harness.servers import Servers
from tests.models.world import World, fresh, slots, topology

INFO: Command = ("CLUSTER", "INFO")
ADDING: Command = ("CLUSTER", "ADDSLOTSRANGE", "0", "5460")
MEET: Command = ("CLUSTER", "MEET", "x", "0")


# clusterboot/explain.md has the message of each code.
@pytest.mark.parametrize(
    ("text", "sent", "code"),
    [
        ("NOAUTH Authentication required.", INFO, "auth-required"),
        ("ERR operation not permitted", INFO, "auth-required"),  # before Redis 6
        ("WRONGPASS invalid username-password pair or user is disabled.", ("AUTH",), "wrong-password"),
        ("ERR invalid password", ("AUTH",), "wrong-password"),  # before Redis 6
        ("ERR AUTH <password> called without any password configured for the", ("AUTH",), "password-not-set"),
        ("ERR Client sent AUTH, but no password is set", ("AUTH",), "password-not-set"),  # before Redis 6
        ("ERR wrong number of arguments for 'auth' command", ("AUTH",), "user-too-new"),  # before Redis 6
        ("NOPERM User weak has no permissions to run the 'cluster|meet' command", INFO, "no-permission"),
        ("NOPERM this user has no permissions to run the 'cluster' command or its", INFO, "no-permission"),
        ("DENIED Redis is running in protected mode because protected mode is", INFO, "protected-mode"),
        ("ERR max number of clients reached", INFO, "max-clients"),
        ("LOADING Redis is loading the dataset in memory", INFO, "loading"),
        ("ERR This instance has cluster support disabled", INFO, "cluster-disabled"),
        ("ERR unknown command 'CLUSTER', with args beginning with: 'INFO' ", INFO, "command-unavailable"),
        ("ERR unknown command `CLUSTER`, with args beginning with: `INFO`, ", INFO, "command-unavailable"),
        ("ERR unknown subcommand 'ADDSLOTSRANGE'. Try CLUSTER HELP.", ADDING, "command-unavailable"),
        (
            "ERR Unknown subcommand or wrong number of arguments for 'ADDSLOTSRANGE'.",
            ADDING,
            "command-unavailable",
        ),
        ("OOM command not allowed when used memory > 'maxmemory'.", ADDING, "out-of-memory"),
        ("MISCONF Redis is configured to save RDB snapshots, but it's unable to", ADDING, "misconf"),
        ("CLUSTERDOWN Hash slot not served", ("FLUSHALL",), "cluster-down"),
        ("BUSY Redis is busy running a script. You can only call SCRIPT KILL or", INFO, "busy"),
    ],
)
def test_every_kind_of_error_reply(text: str, sent: Command, code: str) -> None:
    problem = explain_reply(Rejected(text, command=command_name(sent)), "a")
    assert (problem.code, problem.node, problem.exit) == (code, "a", Exit.NODE)
    assert problem.message.startswith("a ")
    assert problem.hint


@pytest.mark.parametrize(
    ("text", "sent", "message"),
    [
        (
            "ERR unknown subcommand",
            ADDING,
            "a does not recognize CLUSTER ADDSLOTSRANGE. The command was renamed or disabled, as on",
        ),
        ("CLUSTERDOWN Hash {slot}", INFO, "a reports that the cluster is down: CLUSTERDOWN Hash {slot}"),
        (
            "ERR Something new {node}",
            ("CONFIG", "SET", "x"),
            "a refused CONFIG SET: ERR Something new {node}",
        ),
        ("ERR " + "x" * 400, ("FLUSHALL",), f"a refused FLUSHALL: ERR {'x' * 296}…"),
    ],
)
def test_a_message_names_the_command_or_quotes_the_reply(text: str, sent: Command, message: str) -> None:
    problem = explain_reply(Rejected(text, command=command_name(sent)), "a")
    assert problem.message.startswith(message)
    assert (problem.code == "refused") == (" refused " in message)
    if problem.code == "refused":
        hint = "fix this on the node, then rerun the same command to resume"
        assert problem == Problem("refused", message, node="a", hint=hint, exit=Exit.NODE)


@pytest.mark.parametrize(
    ("text", "passes", "kind"),
    [
        ("ERR There is a pending trim job for slot 5", True, Kind.SETSLOT_REFUSED),
        ("ERR Target node is not a master", True, Kind.SETSLOT_REFUSED),
        ("ERR You can use SETSLOT only with masters.", False, Kind.SETSLOT_AT_REPLICA),
        ("ERR I'm not the owner of hash slot 5", False, Kind.SETSLOT_REFUSED),
    ],
)
def test_a_refused_setslot_says_by_its_kind_why(text: str, passes: bool, kind: str) -> None:
    problem = explain_reply(Rejected(text, command="CLUSTER SETSLOT"), "a")
    assert (problem.code, problem.transient, problem.kind) == ("refused", passes, kind)


@pytest.mark.parametrize(
    ("only", "hint"),
    [
        ("running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.", "or run 'SCRIPT KILL' on it"),
        ("running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.", "or run 'FUNCTION KILL' o"),
        ("running a module command.", ""),
    ],
)
def test_a_busy_node_is_freed_by_the_command_that_it_names(only: str, hint: str) -> None:
    problem = explain_reply(Rejected(f"BUSY Redis is busy {only}"), "a")
    assert problem.hint is not None
    assert (hint in problem.hint, "KILL" in problem.hint) == (True, bool(hint))
    assert hint or problem.hint == "wait for it"
    assert problem.hint.startswith("wait for it")
    assert problem.message.endswith((" KILL.", " command."))
    assert "SHUTDOWN" not in f"{problem.message} {problem.hint}", "it would lose keys"


def test_secrets_in_error_replies_are_hidden() -> None:
    """A secret may contain a shorter one. Very short secrets stay, as they would match inside other words."""
    secrets = ("abc", "word", "password")
    assert hide_secrets(secrets, "ERR abc: word, password") == "ERR abc: *****, *****"
    assert hide_secrets((), "ERR password") == "ERR password"


def test_an_error_reply_gets_the_name_of_its_command() -> None:
    reply = with_command(("CLUSTER", "MEET", "x"), Rejected("ERR no", "weak"))
    assert isinstance(reply, Rejected)
    assert (reply, reply.user, reply.command) == ("ERR no", "weak", "CLUSTER MEET")
    assert with_command(INFO, "OK") == "OK"


PASSING = [
    "LOADING Redis is loading the dataset in memory",
    "ERR Unknown node 4b3c01199aa1e1b196cd94bedf59349a2c0d2ba5",
    "ERR Slot 5460 is already busy",
    "ERR The user can assign a config epoch only when the node does not know any other node.",
    "ERR Node config epoch is already non-zero",
    "ERR To set a master the node must be empty and without assigned slots.",
    "ERR Can't replicate myself",
    "ERR I can only replicate a master, not a replica.",
]


@pytest.mark.parametrize("text", PASSING)
def test_refusals_that_another_look_explains_are_transient(text: str) -> None:
    assert Rejected(text).may_be_harmless
    assert not Rejected(text).denied_or_unknown


def test_the_masterauth_line_is_shown_but_not_offered_to_scripts() -> None:
    """It would overwrite a masterauth that the servers already have."""
    problem = explain_reply(Rejected("NOAUTH Authentication required."), "a")
    assert problem.advice.endswith('CONFIG SET masterauth "${REDIS_PASSWORD:?}"')
    assert not problem.commands


@pytest.mark.parametrize(
    ("text", "needs_login", "wrong_login"),
    [
        ("NOAUTH Authentication required.", True, False),
        ("WRONGPASS invalid username-password pair or user is disabled.", False, True),
        ("ERR unknown command 'NOAUTH'", False, False),
    ],
)
def test_a_missing_login_is_told_from_a_wrong_login(text: str, needs_login: bool, wrong_login: bool) -> None:
    assert (Rejected(text).needs_login, Rejected(text).wrong_login) == (needs_login, wrong_login)


def test_a_missing_password_has_a_message_for_users_without_a_topology() -> None:
    problem = explain_reply(Rejected("NOAUTH Authentication required."), "a")
    assert problem.option_message == "a requires a password, but none was given."


@pytest.mark.parametrize(("excess", "ending"), [("", ""), ("y", "…")])
def test_an_error_reply_is_cut_only_if_it_exceeds_the_limit(excess: str, ending: str) -> None:
    longest = "x" * MAX_SHOWN_LENGTH
    problem = explain_reply(Rejected(longest + excess, command="PING"), "a")
    assert problem.message == f"a refused PING: {longest}{ending}"


def test_a_missing_permission_names_the_user() -> None:
    problem = explain_reply(Rejected("NOPERM no permissions to run this command", "ann", "CLUSTER MEET"), "a")
    assert problem.message == "a does not allow the user ann to run CLUSTER MEET."
    assert problem.advice == (
        "run this as an administrator on each node that lacks the permission:\n"
        'ACL SETUSER ann "+cluster|meet"'
    )


def test_another_login_is_offered_before_the_default_user_gets_more_permissions() -> None:
    problem = explain_reply(Rejected("NOPERM no permissions to run this", "default", "CLUSTER MEET"), "a")
    assert problem.advice == (
        "log in as a user that may do this: put its username and password under 'auth' in the topology (with "
        "HOST:PORT, use --username). Or, to allow it for all clients of default, run this as an "
        'administrator on each node that lacks the permission:\nACL SETUSER default "+cluster|meet"'
    )


def test_the_hint_for_a_server_without_a_password_names_the_aclfile() -> None:
    problem = explain_reply(Rejected("ERR AUTH <password> called without any password configured"), "a")
    assert problem.hint == (
        "set requirepass and masterauth on the server. If it has an aclfile, that overrides requirepass, so "
        "make 'user default on >PASSWORD ~* &* +@all' the file's only line for default, and run ACL LOAD. To "
        "use no password, omit --ask-pass or this node's 'auth' in the topology"
    )


def test_nodes_that_answer_late_not_at_all_or_while_they_load() -> None:
    problems = slow_reply_problem("a"), went_silent_problem("a"), loading_problem("a")
    assert [problem.code for problem in problems] == ["answers-slowly", "not-answering", "loading"]
    assert {(problem.node, problem.exit) for problem in problems} == {("a", Exit.NODE)}
    assert slow_reply_problem("a").message == "a did not answer all queries in time."
    assert (
        went_silent_problem("a").message
        == "a answered earlier in this run but had stopped answering by the end."
    )
    assert "--timeout" in str(slow_reply_problem("a").hint)
    assert "--timeout" in str(went_silent_problem("a").hint)


@pytest.mark.parametrize("text", ["ERR Invalid or out of range slot", "NOPERM no", "Unknown node", "OK"])
def test_all_other_refusals_are_final(text: str) -> None:
    assert not Rejected(text).may_be_harmless


def test_a_command_is_shown_with_its_subcommand_and_never_with_its_arguments() -> None:
    given = (("AUTH", "secret"), ("CONFIG", "SET", "requirepass", "x"), ("ACL", "LIST"), ("CLUSTER",), ())
    assert list(map(command_name, given)) == ["AUTH", "CONFIG SET", "ACL LIST", "CLUSTER", ""]


STEPS: list[Step] = [
    SetEpoch("a", 3),
    AddSlots("a", slots("0-2,9")),
    Meet("a", "b", "10.0.0.2", 7002),
    Meet("a", "b", "10.0.0.2", 7002, 9002),
    Replicate("a", "b"),
]


@pytest.mark.parametrize(
    ("version", "adding", "trying"),
    [
        ({"redis_version": "6.2.14"}, "ADDSLOTS 0 1 2 9", "ADDSLOTS x"),
        ({"redis_version": "7.0.15"}, "ADDSLOTSRANGE 0 2 9 9", "ADDSLOTSRANGE x x"),
        ({"redis_version": "7.2.4", "valkey_version": "8.0.1"}, "ADDSLOTSRANGE 0 2 9 9", "ADDSLOTSRANGE x x"),
        ({"redis_version": ""}, "ADDSLOTS 0 1 2 9", "ADDSLOTS x"),
    ],
)
def test_the_command_and_the_probe_of_every_step(version: dict[str, str], adding: str, trying: str) -> None:
    world: World = fresh(topology("a", "b"))
    world["a"].info.update(version)
    views = world.views()
    assert [" ".join(command_for(step, views)) for step in STEPS] == [
        "CLUSTER SET-CONFIG-EPOCH 3",
        f"CLUSTER {adding}",
        "CLUSTER MEET 10.0.0.2 7002",
        "CLUSTER MEET 10.0.0.2 7002 9002",
        f"CLUSTER REPLICATE {views['b'].id}",
    ]
    assert [" ".join(acl_probe(command_name(command_for(step, views)))) for step in STEPS] == [
        "CLUSTER SET-CONFIG-EPOCH x",
        f"CLUSTER {trying}",
        "CLUSTER MEET x 0",
        "CLUSTER MEET x 0",
        "CLUSTER REPLICATE x",
    ]


@pytest.mark.every_turn
def test_real_servers_refuse_in_known_words(server_kind: str, servers: Callable[..., Servers]) -> None:
    """A fresh node, a node without the CLUSTER command, and a server that is not a cluster node."""
    extra = ([], ["--rename-command", "CLUSTER", ""], ["--cluster-enabled", "no"])
    nodes = servers(server_kind, 3, extra=lambda index: extra[index])

    def refused(*sent: str, at: int = 0) -> Rejected:
        reply = nodes.call(at, *sent)
        assert isinstance(reply, resp.Error), f"{sent} was not refused: {reply}"
        return Rejected(reply)

    def code(*sent: str, at: int = 0) -> str:
        return explain_reply(refused(*sent, at=at), "a").code

    assert code("AUTH", "x") == "password-not-set"
    assert code("AUTH", "nobody", "x") == "wrong-password"
    assert code("CLUSTER", "NO-SUCH") == "command-unavailable"
    assert code(*INFO, at=1) == "command-unavailable"
    assert code(*INFO, at=2) == "cluster-disabled"

    # A permission probe is rejected and changes nothing.
    nodes.call(0, "SLOWLOG", "RESET")  # Redis 6.2 logs the unknown one
    before = nodes.call(0, "CLUSTER", "NODES")
    world = fresh(topology("a", "b"))
    world["a"].info.update({"redis_version": "6.2.14"} if server_kind == "redis62" else {})
    for step in STEPS:
        assert not refused(*acl_probe(command_name(command_for(step, world.views())))).denied_or_unknown
    assert nodes.call(0, "CLUSTER", "NODES") == before
    assert nodes.changing(0) == []

    for sent in (("REPLICATE", "f" * 40), ("REPLICATE", nodes.call(0, "CLUSTER", "MYID"))):
        assert refused("CLUSTER", *sent).may_be_harmless
    for sent in (("ADDSLOTS", "5"), ("SET-CONFIG-EPOCH", "5")):
        assert nodes.call(0, "CLUSTER", *sent) == "OK"
        assert refused("CLUSTER", *sent).may_be_harmless

    assert nodes.call(0, "ACL", "SETUSER", "weak", "on", ">p", "+ping") == "OK"
    with resp.Connection(nodes.addresses[0]) as weak:
        assert weak.call("AUTH", "weak", "p") == "OK"
        assert Rejected(str(weak.call(*acl_probe("CLUSTER MEET")))).denied
    assert nodes.call(0, "CONFIG", "SET", "requirepass", "secret") == "OK"
    assert code(*INFO) == "auth-required"
    assert code("AUTH", "bad") == "wrong-password"


MEET = ("CLUSTER", "MEET")
RUN, KEY = (
    "NOPERM User ops has no permissions to run the 'x' command",
    "NOPERM No permissions to access a key",
)


@pytest.mark.parametrize(
    ("refused", "lacks", "rules"),
    [
        ({(*MEET, "x"): RUN, ("PING",): RUN}, "run CLUSTER MEET and PING", ["+cluster|meet", "+ping"]),
        ({("TYPE", "k"): RUN, ("MEMORY", "USAGE", "k"): RUN}, "run TYPE and MEMORY USAGE", ["+@read", "~*"]),
        ({("PING",): RUN, ("DEL", "k"): KEY}, "run PING or to access all keys", ["+ping", "~*"]),
        ({("MIGRATE", "x"): RUN}, "run MIGRATE", ["+migrate", "~*"]),
        ({("DEL", "k"): "NOPERM no permissions to access one of the keys used"}, "access all keys", ["~*"]),
        ({("PUBLISH", "c", "x"): "NOPERM No permissions to access a channel"}, "access all channels", ["&*"]),
        ({("SELECT", "1"): "NOPERM No permissions to access database"}, "access all databases", ["alldbs"]),
        ({("EXEC",): f"EXECABORT Transaction discarded because of: {RUN}"}, "run EXEC", ["+exec"]),
    ],
)
def test_all_missing_permissions_are_named(refused: dict[Command, str], lacks: str, rules: list[str]) -> None:
    problem = permission_problem(
        "a", [Rejected(text, "ops", command_name(sent)) for sent, text in refused.items()]
    )
    assert problem.message == f"a does not allow the user ops to {lacks}."
    assert shlex.split(problem.extra_lines[0]) == ["ACL", "SETUSER", "ops", *rules]


def test_any_user_name_is_quoted_for_a_shell() -> None:
    name = """it's-"a"-$HOME-`id`-\\-ü"""
    [line] = acl_remedy(name, ["~*"])["extra_lines"]
    shown = subprocess.run(["sh", "-c", f"printf '%s\n' {line}"], capture_output=True, text=True, check=True)
    assert shown.stdout.splitlines() == ["ACL", "SETUSER", name, "~*"]


def test_a_reply_that_is_too_long_names_its_command() -> None:
    problem = too_long_problem("a", "ACL LIST", "more than 8 MB")
    assert (problem.code, problem.node, problem.exit) == ("reply-too-long", "a", Exit.NODE)
    assert problem.message == "a sent a reply to ACL LIST that is too long for clusterboot: more than 8 MB."
    assert problem.hint == "run ACL LIST on it with redis-cli to see what makes the reply so long"


def test_the_first_error_reply_is_raised() -> None:
    raise_errors("a", "OK", 1, None)
    with pytest.raises(NodeFailed) as raised:
        raise_errors("a", "OK", Rejected("LOADING"), Rejected("NOAUTH"))
    assert raised.value.problems == (explain_reply(Rejected("LOADING"), "a"),)


def test_an_ignored_error_does_not_hide_a_later_error() -> None:
    with pytest.raises(NodeFailed) as raised:
        raise_errors("a", Rejected("ERR Unknown node"), Rejected("LOADING"), ignore="Unknown node")
    assert [problem.code for problem in raised.value.problems] == ["loading"]


def test_replies_of_the_wrong_type_have_no_items_and_no_words() -> None:
    assert [as_list(reply) for reply in (["a", 1], "text", None)] == [["a", 1], [], []]
    assert [as_strings(reply) for reply in (["a", 1, None], "text")] == [["a", "", ""], []]


def test_settings_of_several_replies_are_one_mapping() -> None:
    replies = (["port", "6379", "maxclients", "0"], Rejected("ERR no"), ["bind", "", "odd"])
    assert parse_config(*replies) == {"port": "6379", "maxclients": "0", "bind": ""}


def test_a_member_that_cannot_be_reached_is_named_by_its_address() -> None:
    problem = unreached_member_problem("10.0.0.1:6379")
    assert (problem.code, problem.node, problem.exit) == ("not-answering", "10.0.0.1:6379", Exit.NODE)
    assert problem.message == "the member at 10.0.0.1:6379 cannot be reached."
