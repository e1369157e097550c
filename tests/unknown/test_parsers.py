"""Every parser of replies and files gets invented lines, fields and values, from fixed seeds.

An addition changes no result. A value that is replaced may cause an error for the user, but no traceback. No
file is called damaged for it, and no safety check passes because of it.
"""

import inspect
import json
import random
import re
from contextlib import suppress
from pathlib import Path
from string import ascii_lowercase
from unittest.mock import AsyncMock

import pytest

from clusterboot.base import manifest
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.application import users
from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.application.settings import persistence_of
from clusterboot.core.control.lock import parse_clients
from clusterboot.core.goal.standalone import Standalone, command_calls, conversion_report
from clusterboot.core.keys import differences, dumps, node_keys
from clusterboot.core.keys.functions import parse_library
from clusterboot.core.nodes import borrowed, parsing
from clusterboot.core.nodes.memory import data_size
from clusterboot.core.nodes.versions import rdb_format_of
from clusterboot.core.nodes.views import View
from clusterboot.core.observe import running_jobs
from clusterboot.core.observe.survey import role_fields, sentinel_problem
from clusterboot.core.up.replica_listing import _omits_any
from clusterboot.data.compare.listings import listing_for
from clusterboot.data.counts import expiring_keys
from clusterboot.data.migrate import writes
from clusterboot.data.sources.rdb_files import rdb_files, read_verified
from clusterboot.data.standalone import _replica_addresses
from clusterboot.errors import ClusterbootError
from clusterboot.local import spawned
from clusterboot.resize.rebalance.slot_survey import slot_stats
from clusterboot.testing.faults.cluster import _listed_ids
from clusterboot.wire.replies import Rejected, as_list, as_strings, explain_reply, parse_config
from tests.harness.modules import ROOT
from tests.models.world import topology
from tests.unknown.test_redis_8_12 import result_of

A = "a" * 40
B = "b" * 40
NODES = (
    f"{A} 10.0.0.1:6379@16379,a myself,master - 0 0 1 connected 0-9 [5->-{B}]\n"
    f"{B} 10.0.0.2:6379@16379,b master - 1700000000000 1700000009000 2 connected 10-16383"
)
VIEW = View("a", "", parsing.parse_nodes(NODES))
INFO = """redis_version:8.10.2
role:master
used_memory:2000000
rdb_last_bgsave_status:ok
module:name=bf,ver=7,api=1
slave0:ip=10.0.0.2,port=6379,state=online
cmdstat_mget:calls=3,usec=9,failed_calls=0
db0:keys=5,expires=2
db3:keys=1,expires=0"""
SENTINEL = "redis_mode:sentinel\nmaster0:name=shop,status=ok,address=10.0.0.1:6379,slaves=2"
CLIENTS = "id=7 addr=10.0.0.9:5000 name= age=4 idle=0 flags=N cmd=get user=app"
ACL = ["role reader ~* -@all +@read", "user app on #13dc -@all (~a -@all +del) role=reader"]
CONFIG = {
    **borrowed.DEFAULTS,
    borrowed.BARRIER: "1",
    borrowed.SERVE_STALE: "yes",
    borrowed.ALLOW_MIGRATION: "yes",
}
JOB = ["name", "j", "operation", "EXPORT", "slot_ranges", "0-5 7-7", "target_node", B, "state", "success"]
TASK = ["id", "t", "operation", "import", "slots", "0-5", "dest", B, "retries", 0, "state", "completed"]
COMMANDS = [[b"xgroup", -2, [], 0, 0, 0, [], [], [], [[b"xgroup|create", -5, [b"write"], 2, 2, 1]]]]
GROUP = [b"name", b"g", b"last-delivered-id", b"1-1", b"entries-read", 1]
MANIFEST = manifest.dumps("", [manifest.Shard("1.rdb", ALL_SLOTS, "a", "Redis 7.0.0", 10, 9, "")])
RECORD = (ROOT.parent / "tests/promises/1.0.0/spawned.json").read_text()


class Inventor(random.Random):
    """Each method that takes a reply returns it as a newer server might send it."""

    def word(self):
        return "x" + "".join(self.choices(ascii_lowercase + "_-", k=self.randint(4, 9)))

    def text(self):
        return self.choice([self.word(), "", "-1", "1.5", "9" * 30, "²", "[a|b]", "a=b", "\udcff"])

    def value(self, string=str):
        text = self.text() if string is str else self.text().encode(errors="surrogateescape")
        return self.choice([text, text, None, -1, 2**63, [], [text], [[text, 1], None]])

    def inserted(self, items, *new, step=1):
        index = self.randrange(0, len(items) + 1, step)
        return [*items[:index], *new, *items[index:]]

    def more_fields(self, line, separator=" "):
        return separator.join(self.inserted(line.split(separator), f"{self.word()}={self.text()}"))

    def more_info(self, info):
        lines = []
        for line in info.splitlines():
            name, _, value = line.partition(":")
            lines.append(f"{name}:{self.more_fields(value, ',')}" if "=" in value else line)
        return "\r\n".join(self.inserted(lines, f"{self.word()}:{self.text()}", self.word()))

    def more_nodes(self, nodes):
        nodes = nodes.replace(",b ", f",b,{self.word()}=1 ").replace("master", f"master,{self.word()}")
        return "\n".join(f"{line} {self.word()}={self.text()}" for line in nodes.splitlines())

    def more_acl(self, lines):
        return self.inserted([f"{line} {self.word()}" for line in lines], f"{self.word()} app off")

    def more_pairs(self, pairs):
        return self.inserted(pairs, self.word(), self.value(), step=2)

    def more_pairs_in_rows(self, rows):
        return [self.more_pairs(row) for row in rows]

    def longer(self, items):
        return [*items, self.value()]

    def longer_rows(self, rows):
        return [self.longer(row) for row in rows]

    def more_keys(self, document):
        extended = {name: value for name, value in document.items() if name not in ("shards", "nodes")}
        for name in document.keys() - extended.keys():
            extended[name] = [self.more_keys(entry) for entry in document[name]]
        return extended | {self.word(): self.value()}

    def changed(self, reply, string=str):
        """Replace one word of a text, or one element at any depth."""
        if isinstance(reply, str):
            words = re.split(r"([ ,:=\n])", reply)
            words[self.randrange(0, len(words), 2)] = self.text()
            return "".join(words)
        if not reply or not isinstance(reply, (list, dict)):
            return self.value(string)
        copy = reply.copy()
        place = self.choice(list(reply) if isinstance(reply, dict) else range(len(reply)))
        copy[place] = self.value(string) if self.random() < 0.3 else self.changed(reply[place], string)
        return copy


@pytest.fixture(params=[range(15), pytest.param(range(15, 600), marks=pytest.mark.slow)], ids=["few", "many"])
def inventors(request):
    return [Inventor(seed) for seed in request.param]


def answering(reply):
    ask = AsyncMock(return_value=[reply])
    return AsyncMock(ask=ask, ask_raw=ask)


def view_of(info):
    fields, databases = parsing.parse_info(info)
    return View("a", "", (), info=fields, databases=databases)


def read_info(info):
    view = view_of(info)
    fields = parsing.parse_fields(info)
    return (
        (view.version, view.databases, view.modules, view.cannot_save, view.in_sync, rdb_format_of(view)),
        (data_size(view.info), expiring_keys(view), node_keys.parse_keyspace(info, view)),
        (command_calls(info), parsing.has_succeeded(fields, "mget"), list(_replica_addresses(fields, "a"))),
        conversion_report(topology("a"), Standalone(info)),
    )


def read_nodes(reply):
    times = (parsing.silent_ids(reply), parsing.recently_heard_ids(reply), parsing.never_answered_ids(reply))
    peers = parsing.read_peers("a", reply)
    return times, [(peer.assignment, peer.address, peer.healthy, peer.open_slots) for peer in peers]


def read_clients(reply):
    return parse_clients(reply), users.active_users(reply), users.is_from_application(reply)


def read_acl(reply):
    parsed = parse_users(as_strings(reply))
    return {name: (user.enabled, user.passwords, user.grants("+~")) for name, user in parsed.items()}


def read_config(reply):
    config = parse_config(reply)
    lowered = borrowed.lowered_values(borrowed.original_timers(VIEW, config), 337)
    return lowered, borrowed.decode_mark(config), borrowed.originals_to_pin(config, elections=True)


def read_jobs(reply):
    jobs = running_jobs.parse_jobs("a", reply) + running_jobs.parse_tasks("a", reply)
    return [(job, running_jobs.format_ranges(job.slots), running_jobs.slots_of_job(job)) for job in jobs]


def read_manifest(document):
    Path("1.rdb").write_bytes(b"REDIS0010")
    Path("manifest.json").write_text(json.dumps(document))
    return [file.shard for file in rdb_files([Path()])]


def read_record(document):
    return spawned.decode("key", document)


# For each reply or file: a sample, what reads it, and how it may grow.
PARSERS = {
    "INFO": (INFO, read_info, Inventor.more_info),
    "INFO of a Sentinel": (SENTINEL, lambda reply: sentinel_problem("a", reply), Inventor.more_info),
    "CLUSTER NODES": (NODES, read_nodes, Inventor.more_nodes),
    "CLUSTER LINKS": (
        [["direction", "to", "node", B, "events", "r"]],
        lambda reply: list(parsing.link_states(reply)),
        Inventor.more_pairs_in_rows,
    ),
    "CLUSTER SLOTS": (
        [[0, 9, ["10.0.0.1", 6379, A, []], ["10.0.0.2", 6379, B, []]]],
        lambda reply: (_listed_ids(reply), _omits_any(reply, {B})),
        Inventor.longer_rows,
    ),
    "CLUSTER SLOT-STATS": (
        [[5, ["key-count", 3]]],
        lambda reply: slot_stats(answering(reply), VIEW),
        Inventor.longer_rows,
    ),
    "migrations": ([JOB, TASK], read_jobs, Inventor.more_pairs_in_rows),
    "CLIENT LIST": (CLIENTS, read_clients, Inventor.more_fields),
    "ACL LIST": (ACL, read_acl, Inventor.more_acl),
    "CONFIG GET": ([word for pair in CONFIG.items() for word in pair], read_config, Inventor.more_pairs),
    "ROLE": (["slave", "10.0.0.1", 6379, "connected", 7], role_fields, Inventor.longer),
    "FUNCTION LIST": (
        [["library_name", "shop", "functions", [["name", "buy"]], "library_code", "#!lua name=shop\nx"]],
        lambda reply: [parse_library(entry) for entry in as_list(reply)],
        Inventor.more_pairs_in_rows,
    ),
    "SCAN": (
        ["0", ["key"]],
        lambda reply: anext(node_keys.scan(answering(reply), "a", 0, 9)),
        Inventor.longer,
    ),
    "COMMAND": (COMMANDS, writes.command_table, Inventor.longer_rows),
    "XINFO GROUPS": (
        [GROUP],
        lambda reply: list(writes.read_count_commands("a", b"k", reply)),
        Inventor.more_pairs_in_rows,
    ),
    "an error": (
        "OOM",
        lambda text: explain_reply(Rejected(text), "a").code,
        lambda inventor, text: f"{text} {inventor.text()}",
    ),
    "manifest.json": (json.loads(MANIFEST), read_manifest, Inventor.more_keys),
    "a spawned cluster": (
        json.loads(RECORD.replace("PORT", "7001").replace("PID", "null"))["data"],
        read_record,
        Inventor.more_keys,
    ),
}


async def result(read, reply):
    parsed = read(reply)
    return await parsed if inspect.isawaitable(parsed) else parsed


@pytest.mark.parametrize("name", PARSERS)
async def test_an_addition_changes_nothing_and_no_value_causes_a_traceback(name, inventors):
    sample, read, extend = PARSERS[name]
    expected = await result(read, sample)
    assert expected
    for inventor in inventors:
        extended = extend(inventor, sample)
        assert await result(read, extended) == expected, extended
        with suppress(ClusterbootError):
            await result(
                read, inventor.changed(sample, bytes if name in ("COMMAND", "XINFO GROUPS") else str)
            )


def test_an_unknown_state_is_not_taken_for_a_good_one(inventors):
    for inventor in inventors:
        word = inventor.word()
        assert view_of(INFO.replace(":ok", f":{word}")).cannot_save
        assert not view_of(f"role:slave\nmaster_link_status:{word}").in_sync
        assert not View("a", "", (), cluster={"cluster_state": word}).state_ok
        assert not parsing.read_peers("a", NODES.replace("connected", word))[1].healthy
        assert persistence_of({"appendonly": word}) == "appendonly"
        for job, *_ in read_jobs([[*JOB[:-1], word], [*TASK[:-1], word]]):
            assert not job.moved
            assert not job.ended
        for nodes in (NODES.replace("->-", word), NODES.replace("master", word), f"{NODES}\n{word}"):
            with pytest.raises(ClusterbootError, match="does not understand"):
                parsing.read_peers("a", nodes)


def test_an_unknown_setting_is_neither_overwritten_nor_trusted(inventors):
    pins = {"elections": True, "migration": True, "stale_reads": True}
    for inventor in inventors:
        setting = inventor.choice([borrowed.NO_FAILOVER, borrowed.SERVE_STALE, borrowed.ALLOW_MIGRATION])
        config = CONFIG | {setting: inventor.text()}
        assert setting not in borrowed.originals_to_pin(config, **pins)
        assert list(borrowed.unknown_pins(config, **pins)) == [setting]
        lowered = borrowed.lowered_values(borrowed.original_timers(VIEW, config), 337)
        assert (lowered is None) == (setting == borrowed.NO_FAILOVER)


def test_unknown_acl_rules_neither_hide_nor_invent_a_lockout(inventors):
    known = parse_users(ACL)
    powerless = parse_users(["user app on #13dc -@all"])
    for inventor in inventors:
        word = inventor.word()
        definition = inventor.choice([f"#13dc -@all {word}=a", f"${word} +@all", f"#13dc role={word}"])
        unknown = parse_users([f"user app on {definition}"])
        assert users.locked_out(known, unknown) == {}
        assert users.unverified_users(known, unknown) == ["app"]
        assert users.unverified_users(unknown, unknown) == []
        assert users.unverified_users(unknown, powerless) or users.locked_out(unknown, powerless)
        assert users.locked_out(unknown, {}) == {"app": users.Lockout.MISSING}


def key_replies(kind, element):
    return {
        b"TYPE": kind,
        b"PTTL": -1,
        b"DUMP": b"\x63" + element + bytes(10),
        b"GETRANGE": element,
        b"LRANGE": [element],
        b"ZRANGE": [element, b"1.5"],
        b"HLEN": 1,
        b"HSCAN": [b"0", [b"field", element], b"more"],
        b"HMGET": [element],
        b"XRANGE": [[b"1-1", [b"field", element]]],
        b"XINFO": [b"last-generated-id", b"1-1", b"groups", 0, b"more", []],
    }


@pytest.mark.parametrize("kind", [b"string", b"list", b"zset", b"hash", b"stream", b"invented"])
def test_no_odd_reply_makes_different_values_equal(kind, inventors):
    def compare(source, target):
        key = differences.Key(b"k", size=1, tolerance=0, field_ttls=(False, False))
        return result_of(key, lambda words: source[words[0]], lambda words: target[words[0]])

    source = key_replies(kind, b"old")
    assert compare(source, source) == differences.NO_DIFFERENCE
    for inventor in inventors:
        assert compare(source, inventor.changed(key_replies(kind, b"new"), bytes))


def test_no_odd_listing_makes_different_values_equal(inventors):
    for inventor in inventors:
        dump = bytes([inventor.choice([2, 4, 5, 18])])
        assert not listing_for(dump, dump).is_same([b"a", b"1"], inventor.changed([b"b", b"2"], bytes))


def test_an_unknown_dump_gets_no_shortcut_and_the_highest_estimate(inventors):
    for inventor in inventors:
        dump = bytes([inventor.randrange(33, 256)]) + inventor.randbytes(30)
        assert listing_for(dump, dump) is None
        assert dumps.expanded_memory(dump, compresses_lists=False) == dumps.max_memory(dump) > len(dump)


def test_an_unknown_file_is_refused_but_not_called_damaged(inventors):
    for inventor in inventors:
        header = inventor.choice([b"VCS", b"REDIS0042", b"VALKEY093", b"REDISX", inventor.word().encode()])
        Path("dump.rdb").write_bytes(header + inventor.randbytes(40) + inventor.word().encode() * 2)
        with pytest.raises(ClusterbootError) as raised:
            list(read_verified(*rdb_files([Path("dump.rdb")])))
        assert not re.search("damaged|another backup", str(raised.value.problems))
