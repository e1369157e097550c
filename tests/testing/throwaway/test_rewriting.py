"""pytest rewrites the asserts of the user's modules, but does not compile clusterboot again."""

from __future__ import annotations

from collections.abc import Callable

import pytest

pytest_plugins = ["pytester"]


@pytest.mark.slow
def test_only_the_users_modules_are_rewritten(
    pytester: pytest.Pytester, run: Callable[..., pytest.RunResult]
) -> None:
    """That holds for what a conftest.py imports, and for modules with names like those of clusterboot."""
    pytester.makeconftest(
        """
        import pytest
        pytest.register_assert_rewrite("clusterboot", "clusterboot_helpers")
        import clusterboot.api.functions, clusterboot_helpers
        """
    )
    suite = """
        import sys

        def test_it():
            names = [name for name in sys.modules if name.startswith("clusterboot")]
            rewritten = {name for name in names if "@pytest_ar" in vars(sys.modules[name])}
            assert "clusterboot.api.functions" in names
            ours = {"clusterboot", "clusterboot.pytest_plugin"}
            assert rewritten - ours == {"clusterboot_helpers", "clusterboot.test_it"}
        """
    pytester.makepyfile(**{"clusterboot_helpers": "assert True", "clusterboot/test_it": suite})
    run("--import-mode=importlib").assert_outcomes(passed=1)
