"""A round of following comes before the batches of a scan. The follower is a stub that a test can stall."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from clusterboot.data.migrate import following as module
from clusterboot.data.migrate.following import Following
from tests.data.migrate.test_backlog import Stream


class StubFollower:
    def __init__(self):
        self.backlog = Stream().backlog
        self.copying = set()
        self.collections = asyncio.Queue()
        self.applied = asyncio.Queue()
        self.may_finish = asyncio.Event()

    async def collect(self):
        self.collections.put_nowait(None)

    async def apply(self, everything):
        await self.copy_unmeasured([])

    async def copy_unmeasured(self, keys):
        self.applied.put_nowait(keys)
        await self.may_finish.wait()


def scene_in(world):
    session = world.session("a b c")
    follower = StubFollower()
    following = Following(session, source=None, target=None, followers=[follower], libraries={})
    following._functions_unchecked = False
    return SimpleNamespace(session=session, gate=session.scan_gate, follower=follower, following=following)


async def passes(gate, seconds):
    try:
        async with asyncio.timeout(seconds), gate.batch():
            return True
    except TimeoutError:
        return False


async def test_the_comparison_waits_while_a_round_is_late(world):
    scene = scene_in(world)
    async with scene.following.during_comparison():
        await scene.follower.applied.get()
        await asyncio.sleep(module._SHARED_SECONDS + 0.001)  # timers fire in order, so the gate's has fired
        assert not await passes(scene.gate, 0.01)
        scene.follower.may_finish.set()
        assert await passes(scene.gate, 30)


async def test_changes_are_applied_only_while_no_batch_of_the_copy_is_in_flight(world, monkeypatch):
    monkeypatch.setattr(module, "_MAX_WAITING_KEYS", 2)
    scene = scene_in(world)
    follower = scene.follower
    async with scene.following.during_copy():
        async with scene.gate.batch():
            follower.backlog.copy_again([b"a", b"b"])
            async with asyncio.timeout(30):
                while follower.collections.qsize() < 3 and follower.applied.empty():  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
            assert follower.applied.empty()
        assert sorted(await follower.applied.get()) == [b"a", b"b"]
        assert not await passes(scene.gate, 0.01)
        follower.may_finish.set()
        assert await passes(scene.gate, 30)


async def test_it_warns_once_if_the_comparison_hardly_gets_a_turn(world, monkeypatch):
    scene = scene_in(world)
    monkeypatch.setattr(module, "_OVERLOAD_SECONDS", 0)
    scene.follower.may_finish.set()
    async with scene.following.during_comparison():
        for _ in range(7):
            await scene.follower.applied.get()
    assert [problem.code for problem in scene.session.warnings] == ["too-many-writes"]
