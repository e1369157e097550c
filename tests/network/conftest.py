"""Tests on separate hosts. CI sets CLUSTERBOOT_REQUIRE_NETNS=1, so it fails if they cannot be created."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.harness import netns

_HERE = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if _HERE in item.path.parents:
            item.add_marker(pytest.mark.network)


@pytest.fixture(scope="session", autouse=True)
def _hosts_can_be_made() -> None:
    try:
        netns.check()
    except netns.Unavailable as reason:
        if os.environ.get("CLUSTERBOOT_REQUIRE_NETNS") == "1":
            pytest.fail(str(reason), pytrace=False)
        pytest.skip(str(reason))
