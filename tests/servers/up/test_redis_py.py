"""The commands to real servers go through redis-py."""

from __future__ import annotations

import pytest
from redis._parsers import _AsyncRESP2Parser
from redis.asyncio.connection import AbstractConnection

import clusterboot
from clusterboot.core.call import call
from tests.harness.asking import with_views


@pytest.mark.about("clusterboot")
@pytest.mark.smoke
def test_redis_py_sends_the_meets_and_parses_cluster_nodes(nodes, monkeypatch):
    three = nodes(3)
    sent, parsed = [], []
    send, parse = AbstractConnection.send_packed_command, _AsyncRESP2Parser.read_response

    async def note_sent(self, packed, *arguments, **options):
        sent.append(packed)
        await send(self, packed, *arguments, **options)

    async def note_parsed(self, *arguments, **options):
        reply = await parse(self, *arguments, **options)
        parsed.append(reply)
        return reply

    monkeypatch.setattr(AbstractConnection, "send_packed_command", note_sent)
    monkeypatch.setattr(_AsyncRESP2Parser, "read_response", note_parsed)
    clusterboot.up(three.file())

    assert b"".join(sent).count(b"CLUSTER\r\n$4\r\nMEET\r\n") >= 2
    listings = [reply for reply in parsed if isinstance(reply, str) and "myself," in reply]
    assert max(len(listing.splitlines()) for listing in listings) == 3


@pytest.mark.about("clusterboot")
def test_a_first_word_with_a_space_stays_an_unknown_command(nodes):
    one = nodes(1)
    one.ready_up(one.file())
    one.ok(0, "SET", "key", "value")
    result = with_views(one.addresses, lambda fleet, _: call(fleet, one.addresses, ("FLUSHALL SYNC",), 5))
    assert len(result.errors) == 1
    assert one.ok(0, "DBSIZE") == 1
