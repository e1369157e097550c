"""Tests in this directory may be coroutines. They run on an event loop with a virtual clock."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness import virtual


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not asyncio.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = pyfuncitem._fixtureinfo.argnames
    virtual.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True
