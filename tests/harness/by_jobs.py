"""Moving slots with the servers' migration jobs only, for tests of those jobs."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.keys.big_keys import KeySizes
from clusterboot.core.nodes.views import View
from clusterboot.errors import refusal
from clusterboot.resize.moves import job_kinds as running
from clusterboot.resize.moves.atomic import JobMover
from clusterboot.resize.moves.conflicting_values import ConflictingValues
from clusterboot.resize.moves.job import JobPace
from clusterboot.resize.moves.key_sender import WindowState
from clusterboot.wire.ask import Asker


async def move(fleet: Asker, source: View, target: View, slots: Slots, pace: JobPace | None = None) -> int:
    """Move slots without falling back to copying if a job fails. Returns how many keys they held."""

    async def cannot_copy(*window: object) -> KeySizes:
        return KeySizes(refusals=[refusal("no-copies", "this test is about jobs", source.name)])

    sent = WindowState()
    mover = JobMover(
        *(
            fleet,
            ConflictingValues(fleet, None),
            lambda keys: nullcontext(),
            pace or running.pace_for(source),
            nullcontext,
            AsyncMock(return_value=False),
            lambda warning: None,
            Acceptance(),
        )
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("clusterboot.resize.moves.atomic.measure_copy", cannot_copy)
        await mover.move(source, target, slots, sent)
    return sent.keys
