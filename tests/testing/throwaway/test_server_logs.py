"""The report of a failed test has what the servers logged during that test."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch
from xml.etree import ElementTree

import pytest

from clusterboot.api.server_logs import MAX_CHARACTERS, followed, recording, section_text
from clusterboot.local.server import Server
from tests.harness.servers import any_kind, binary

pytest_plugins = ["pytester"]
Run = Callable[..., pytest.RunResult]

SUITE = """
    import pytest

    def log(cluster, text):
        cluster.client().eval("redis.log(redis.LOG_WARNING, 'said ' .. ARGV[1])", 1, "key", text)

    @pytest.fixture
    def broken_setup(redis_cluster):
        log(redis_cluster, "setup")
        raise OSError

    @pytest.fixture
    def broken_teardown(redis_cluster):
        yield
        log(redis_cluster, "teardown")
        raise OSError

    def test_passes(redis_cluster):
        log(redis_cluster, "passed")

    def test_without_cluster():
        assert False

    def test_setup(broken_setup): ...

    def test_killed(clean_redis_cluster):
        log(clean_redis_cluster, "before")
        clean_redis_cluster.restart(clean_redis_cluster.nodes[0])
        log(clean_redis_cluster, clean_redis_cluster.environment["CLUSTERBOOT_PASSWORD"])
        clean_redis_cluster.kill(clean_redis_cluster.nodes[0])
        assert False

    def test_last_of_the_session(clean_redis_cluster, broken_teardown): ...
"""


def one_node() -> list[str]:
    options = ("primaries=1", "replicas=0", f"server={binary(any_kind())}")
    return [f"--redis-cluster-{option}" for option in options]


def said(text: str) -> list[str]:
    return re.findall(r"# said (\S+)", text)


@pytest.mark.server
def test_a_failure_in_any_phase_shows_the_lines_of_that_test(pytester: pytest.Pytester, run: Run) -> None:
    """The reports come from an xdist worker, and the cluster is gone before the last one is made."""
    pytester.makepyfile(SUITE)
    junit = ("--junit-xml=junit.xml", "-o", "junit_logging=log")
    result = run(*one_node(), "--redis-cluster-auth", "-n1", "-rP", "--show-capture=log", *junit)
    result.assert_outcomes(passed=2, failed=2, errors=2)
    _, *parts = re.split(r"(?m)^_+ .*?(test_\w+) _+$", result.stdout.str())
    reports = dict(zip(parts[::2], parts[1::2], strict=True))
    assert {name: said(text) for name, text in reports.items() if "log of cluster" in text} == {
        "test_setup": ["setup"],
        "test_killed": ["before", "*****"],
        "test_last_of_the_session": ["teardown"],
    }
    assert re.search(r"- Captured log of cluster call -+\n127\.0\.0\.1:\d+:\n", reports["test_killed"])
    in_junit = ElementTree.parse(pytester.path / "junit.xml").findtext(".//*[@name='test_killed']/system-out")
    assert said(in_junit) == ["before", "*****"]


@pytest.mark.server
def test_a_cluster_that_does_not_start_shows_its_logs_unless_the_user_hides_them(
    pytester: pytest.Pytester, run: Run
) -> None:
    pytester.makepyfile("def test_it(redis_cluster): ...")
    options = (*one_node(), "--redis-cluster-config=maxmemory=much")
    run(*options).stdout.fnmatch_lines(["*- Captured log of cluster setup -*", ">>> 'maxmemory much'"])
    hidden = run(*options, "--show-capture=stdout")
    hidden.assert_outcomes(errors=1)
    hidden.stdout.no_fnmatch_line("*log of cluster*")


def test_only_whole_lines_are_read_and_any_bytes_can_be_shown(tmp_path: Path) -> None:
    server = Server("a", "127.0.0.1", 1, tmp_path, password="s3cret")
    with followed([server]), server.log.open("wb", buffering=0) as log:
        log.write(b"between tests\n")
        with recording() as test:
            log.write(b"\xff\nhalf of s3c")
            test.end_phase("setup")
            log.write(b"ret\n")
            test.end_phase("call")
            log.write(b"another subtest\n")
            test.end_phase("call")
            server.log.unlink()
            test.end_phase("teardown")
    assert test.take_sections() == {"setup": "a:\n�\n", "call": "a:\nhalf of *****\nanother subtest\n"}
    assert test.take_sections() == {}


def test_the_mocks_of_a_test_do_not_get_in_the_way(tmp_path: Path) -> None:
    server = Server("a", "127.0.0.1", 1, tmp_path)
    with followed([server]), recording() as test:
        server.log.write_text("line\n")
        with patch("os.stat"), patch("builtins.open"), patch("pathlib.Path.open"):
            test.end_phase("call")
    assert test.take_sections() == {"call": "a:\nline\n"}


@pytest.mark.parametrize(
    "noise", ["noise\n" * 50_000, "one long line" * 50_000 + "\n"], ids=["lines", "line"]
)
def test_a_long_log_loses_its_middle_and_leaves_room_for_the_others(noise: str) -> None:
    text = section_text([("a", "first\n"), ("b", "quiet\n"), ("a", f"{noise}last\n")])
    assert len(text) < MAX_CHARACTERS
    assert text.startswith("a:\nfirst\n")
    assert text.endswith("\nlast\n\nb:\nquiet\n")
    assert re.search(r"\n\[\d+ characters left out\]\n", text)
