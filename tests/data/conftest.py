"""The model on which these tests run."""

import pytest

from tests.data.model import HIGH_KEYS, KEYS, LOW_KEYS, KeyWorld


@pytest.fixture
def world() -> KeyWorld:
    """An empty target, and two sources that each have KEYS: the server "old" and the cluster "x y"."""
    world = KeyWorld()
    world["old"].store(KEYS)
    world["x"].store(LOW_KEYS)
    world["y"].store(HIGH_KEYS)
    return world
