"""The plugin's settings, in each kind of file that pytest reads."""

from __future__ import annotations

import pytest

from clusterboot import pytest_plugin
from clusterboot.errors import ClusterbootError
from tests.testing.throwaway.plugin import LOAD

pytest_plugins = ["pytester"]
since_9 = pytest.mark.skipif(pytest.version_tuple < (9,), reason="pytest 8 has no tables with TOML's types")


def options_from(pytester, file, table, lines):
    (pytester.path / file).write_text(f"[{table}]\n{lines}")
    return pytest_plugin._read_options(pytester.parseconfig(*LOAD))


@pytest.mark.parametrize("quote", ["", '"'])
@pytest.mark.parametrize(
    ("file", "table"),
    [
        ("pyproject.toml", "tool.pytest.ini_options"),
        pytest.param("pyproject.toml", "tool.pytest", marks=since_9),
        pytest.param("pytest.toml", "pytest", marks=since_9),
    ],
)
def test_numbers_work_with_and_without_quotes(pytester, file, table, quote):
    numbers = {"primaries": "2", "replicas": "0", "timeout": "7.5"}
    lines = "".join(f"redis_cluster_{name} = {quote}{number}{quote}\n" for name, number in numbers.items())
    options = options_from(pytester, file, table, lines)
    assert {name: getattr(options, name) for name in numbers} == numbers


@since_9
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ('redis_cluster_tls = "maybe"', "true or false"),
        ('redis_cluster_config = "hz=1"', "a list of strings"),
    ],
)
def test_a_value_of_the_wrong_type_fails_only_the_tests_that_need_a_cluster(pytester, line, said):
    with pytest.raises(ClusterbootError, match=said):
        options_from(pytester, "pyproject.toml", "tool.pytest", line)
