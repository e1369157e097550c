"""The hint for a big key names the timeout to go back to only if the node has reported it."""

from __future__ import annotations

import pytest

from clusterboot.core.keys.big_keys import KeyCost, slow_key_refusal
from clusterboot.core.nodes.views import View


@pytest.mark.parametrize(
    ("config", "original"), [({"cluster-node-timeout": "5000"}, "5000"), ({}, "its current value")]
)
def test_the_original_timeout_is_not_guessed(config, original):
    source = View("a", "", (), config=config)
    problem = slow_key_refusal(source, KeyCost("k", 10**9), source.node_timeout, slot_open=True)
    assert f"back to {original} once" in problem.hint
