"""Fixtures for all tests, built from tests/harness.

Tests that start servers get the marker `server` from here, and run last. Unless they are marked `smoke`, they
also get `slow`, which keeps them out of `make test`. With `--turn`, slow cases that only repeat a test on
another kind of server are left out (tests/harness/turns.py). With `--more-versions`, only the tests marked
`smoke` or `every_version` run, on each of `MORE_KINDS`.
"""

from __future__ import annotations

import gc
import inspect
import os
import re
import shutil
import signal
import uuid
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from _pytest.mark import ParameterSet
from hypothesis import HealthCheck, Phase, settings

from tests.harness import servers as harness
from tests.harness import turns
from tests.harness.cli import signal_if_running
from tests.harness.servers import DIFFER, KINDS, MORE_KINDS, Missing, Servers
from tests.models import virtual_clock

# A shell makes its background jobs ignore these signals, and processes started by tests would inherit that.
for _number in (signal.SIGINT, signal.SIGQUIT):
    if signal.getsignal(_number) is signal.SIG_IGN:
        signal.signal(_number, signal.SIG_DFL if _number is signal.SIGQUIT else signal.default_int_handler)
# nohup does the same with SIGHUP. This process must survive a hangup, but its children get the default back.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

# The user's options. The other CLUSTERBOOT_ variables configure the tests.
for _name in ("OUTPUT", "TIMEOUT", "QUIET", "VERBOSE", "DEBUG", "WAIT", "LOG"):
    os.environ.pop(f"CLUSTERBOOT_{_name}", None)
# On GitHub, commands would print annotations and fill the job's summary.
for _name in ("GITHUB_ACTIONS", "GITHUB_STEP_SUMMARY"):
    os.environ.pop(_name, None)

# By default, Hypothesis fails a test whose examples are slow, as they are on a busy machine.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")
# For tests/mutants, where failures are expected. Shrinking one can take minutes.
settings.register_profile(
    "unshrunk", settings.get_profile("untimed"), phases=[Phase.explicit, Phase.generate]
)

_STARTS_SERVERS = {"server_kind", "any_server", "servers", "require", "pool"}
# Set by `pytest_configure`, because `in_soak_on_all` also runs in decorators, which have no config.
_soak_is_excluded = False


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--turn",
        type=int,
        choices=range(turns.TURNS),
        help="run each slow test on only one of its kinds of server, as this turn of CI does",
    )
    parser.addoption(
        "--more-versions",
        action="store_true",
        help="run the tests of each command on the server versions that CI leaves out",
    )


def pytest_configure(config: pytest.Config) -> None:
    global _soak_is_excluded
    _soak_is_excluded = _excludes_soak(config.getoption("markexpr"))


def _excludes_soak(expression: str) -> bool:
    """Return whether an expression of `-m` has `not soak` as a condition for all tests."""
    outside_parentheses = re.sub(r"\(.*\)", "", expression)
    return "not soak" in outside_parentheses.split(" and ") and " or " not in outside_parentheses


def pytest_report_header(config: pytest.Config) -> list[str]:
    turn = config.getoption("turn")
    if turn is None:
        return []
    return [f"turn: {turn}; to replay it: CLUSTERBOOT_TEST_TURN={turn} make test-turn"]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from walking through all modules and thousands of tests, now and later."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)  # the default of 700 objects makes it run many times in each test
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if _STARTS_SERVERS & set(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.server)
        if _markers(item) & {"server", "network"} and not _is_smoke_test(item):
            item.add_marker(pytest.mark.slow)
    turn = config.getoption("turn")
    if turn is not None:
        _deselect(config, items, _resting(items, turn))
    if config.getoption("more_versions"):
        _deselect(config, items, {item.nodeid for item in items if not _tests_more_versions(item)})
    items.sort(key=_order)
    if "PYTEST_XDIST_WORKER" in os.environ:
        # A long test near the end would leave the other workers idle.
        items.sort(key=lambda item: item.get_closest_marker("long") is None)


def _deselect(config: pytest.Config, items: list[pytest.Item], left_out: set[str]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in left_out])
    items[:] = [item for item in items if item.nodeid not in left_out]


def _tests_more_versions(item: pytest.Item) -> bool:
    parameters = _parameters(item)
    kind = parameters.get("server_kind") or parameters.get("any_server")
    return kind in MORE_KINDS and bool(_markers(item) & {"smoke", "every_version"})


def _markers(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def _resting(items: Sequence[pytest.Item], turn: int) -> set[str]:
    """Return the IDs of the slow cases that this turn leaves out."""
    kinds = {}
    for item in items:
        parameters = _parameters(item)
        kind = parameters.get("server_kind") or parameters.get("kind")
        if isinstance(kind, str) and not _markers(item) & {"soak", "every_turn", "one_turn"}:
            kinds[item.nodeid] = kind
    slow = {item.nodeid for item in items if item.get_closest_marker("slow")}
    table = [item.nodeid for item in items if _markers(item) & {"soak", "one_turn"} == {"one_turn"}]
    return (turns.left_out(kinds, turn) | turns.left_out_of_table(table, turn)) & slow


def _is_smoke_test(item: pytest.Item) -> bool:
    """`smoke` selects all cases of a test, and `smoke("redis70")` only those on that kind of server."""
    marker = item.get_closest_marker("smoke")
    return marker is not None and (
        not marker.args or any(kind in _parameters(item).values() for kind in marker.args)
    )


def _parameters(item: pytest.Item) -> dict[str, Any]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def _order(item: pytest.Item) -> tuple[bool, str, bool]:
    """Tests with servers come last, kind by kind, so that each worker starts as few pools as possible.

    Slow tests follow the fast ones, so that a run that stops at the first failure stops early.
    """
    markers = _markers(item)
    return "server" in markers, _parameters(item).get("server_kind", ""), "slow" in markers


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a `server_kind` test on the kinds that differ in its subject, and on all kinds in the soak.

    A test of behavior that only some kinds have lists those kinds with `parametrize`.
    """
    has_kinds = any("server_kind" in mark.args[0] for mark in metafunc.definition.iter_markers("parametrize"))
    if has_kinds:
        return
    if metafunc.config.getoption("more_versions"):
        # A test that has both fixtures uses `server_kind` for the servers that it is about.
        fixtures = [name for name in ("server_kind", "any_server") if name in metafunc.fixturenames]
        if fixtures:
            metafunc.parametrize(fixtures[0], MORE_KINDS, indirect=True)
    elif "server_kind" in metafunc.fixturenames:
        about = metafunc.definition.get_closest_marker("about")
        kinds = [kind for subject in (about.args if about else ["moving"]) for kind in DIFFER[subject]]
        metafunc.parametrize("server_kind", in_soak_on_all(kinds), indirect=True)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that is a coroutine on an event loop with a virtual clock."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = pyfuncitem._fixtureinfo.argnames
    virtual_clock.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True


def in_soak_on_all(kinds: Sequence[str]) -> list[ParameterSet]:
    """Return these kinds of server, and all others with the marker `soak`."""
    every_kind = dict.fromkeys((*KINDS, *kinds))
    if _soak_is_excluded:  # each worker would create thousands of cases, only to deselect them
        return [pytest.param(kind) for kind in every_kind if kind in kinds]
    return [pytest.param(kind, marks=() if kind in kinds else pytest.mark.soak) for kind in every_kind]


def need(kind: str | None = None) -> str:
    """Return this kind of server, or any. If it is missing, skip the test, or fail it where CI needs all."""
    try:
        if kind is None:
            return harness.any_kind()
        harness.binary(kind)
    except Missing as reason:
        if os.environ.get("CLUSTERBOOT_REQUIRE_SERVERS") == "1":
            pytest.fail(str(reason), pytrace=False)
        pytest.skip(str(reason))
    return kind


@pytest.fixture
def server_kind(request: pytest.FixtureRequest) -> str:
    """Each kind of server in turn, such as valkey91."""
    return need(request.param)


@pytest.fixture
def any_server(request: pytest.FixtureRequest) -> str:
    """One kind of server, for behavior that does not depend on the server."""
    return need(getattr(request, "param", None))


@pytest.fixture
def redis_cli() -> str:
    """The path of redis-cli; without it a test is skipped, or fails where CI requires all servers."""
    path = shutil.which("redis-cli")
    if path is None and os.environ.get("CLUSTERBOOT_REQUIRE_SERVERS") == "1":
        pytest.fail("there is no redis-cli", pytrace=False)
    return path or pytest.skip("there is no redis-cli")


@pytest.fixture(scope="session")
def require() -> Callable[[str], str]:
    """Return the requested kind of server if it is installed: `require("redis70")`."""
    return need


@pytest.fixture
def servers() -> Iterator[Callable[..., Servers]]:
    """Start servers that are killed when the test ends: `servers(kind, count, node_timeout=...)`."""
    with ExitStack() as stack:

        def start(kind: str, count: int, **options: Any) -> Servers:
            return stack.enter_context(Servers(kind, count, **options))

        yield start


@pytest.fixture
def free_ports() -> Callable[[int], list[int]]:
    """Return client ports whose bus ports are free as well: `free_ports(6)`."""
    return harness.free_ports


@pytest.fixture(autouse=True)
def claimed_ports() -> Iterator[None]:
    """Release the ports that a test has got from `free_ports`."""
    with harness.TEST_CLAIMS:
        yield


@pytest.fixture(autouse=True)
def working_folder(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Start each test in an empty directory, because commands read some files in the current one by name."""
    folder = tmp_path_factory.getbasetemp() / f"cwd-{uuid.uuid4().hex[:12]}"
    folder.mkdir()
    monkeypatch.chdir(folder)


@pytest.fixture(autouse=True)
def state_folder(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Give each test a state directory that does not exist yet, and kill any servers left running in it."""
    folder = tmp_path_factory.getbasetemp() / f"state-{uuid.uuid4().hex[:12]}"
    monkeypatch.setenv("CLUSTERBOOT_STATE", str(folder))
    yield folder
    if folder.exists():
        for process in Path("/proc").glob("[0-9]*"):
            try:
                inside = (process / "cwd").readlink().is_relative_to(folder.resolve())
            except OSError:
                continue
            if inside and process.name != str(os.getpid()):
                signal_if_running(int(process.name), signal.SIGKILL)
