"""Tests on separate hosts. CI sets CLUSTERBOOT_REQUIRE_NETNS=1, so it fails if they cannot be created."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.harness import netns

# As text, because comparing the paths of all tests takes half a second.
_HERE = f"{Path(__file__).parent}{os.sep}"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if str(item.path).startswith(_HERE):
            item.add_marker(pytest.mark.network)


@pytest.fixture(scope="session", autouse=True)
def _hosts_can_be_made() -> None:
    try:
        netns.check()
    except netns.Unavailable as reason:
        if os.environ.get("CLUSTERBOOT_REQUIRE_NETNS") == "1":
            pytest.fail(str(reason), pytrace=False)
        pytest.skip(str(reason))
