"""Every rule that keeps users safe has a test that needs no server and fails without the rule.

`make mutants` runs this.
"""

from __future__ import annotations

import compileall
import re
from pathlib import Path
from py_compile import PycInvalidationMode

import pytest

from tests.mutants import tree
from tests.mutants.rules import RULES, Rule

# Long enough for a rule's tests on a busy machine. Without some rules, the tests never finish.
_SECONDS = 120.0
# A replacement that uses an outdated name fails any test, which proves nothing.
_STALE_NAME = re.compile(r"NameError|unexpected keyword|(?<!'NoneType' object) has no attribute")


@pytest.fixture(scope="module")
def copied(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tree.copy(tmp_path_factory.mktemp("rules"))
    # Bytecode that is checked by hash cannot hide a change, and spares each run the other modules.
    compileall.compile_dir(directory, quiet=1, invalidation_mode=PycInvalidationMode.CHECKED_HASH)
    return directory


def test_with_all_rules_in_place_the_tests_pass(copied: Path) -> None:
    ended = tree.pytest(copied, sorted({test for rule in RULES for test in rule.tests}), seconds=600)
    assert ended.returncode == 0, ended.stdout


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
def test_without_the_rule_a_test_fails(rule: Rule, copied: Path) -> None:
    module = copied / "clusterboot" / f"{rule.module}.py"
    source = module.read_text()
    assert source.count(rule.text) == 1, "the code has changed: update tests/mutants/rules"
    module.write_text(source.replace(rule.text, rule.without))
    try:
        ended = tree.pytest(copied, rule.tests, seconds=_SECONDS)
    finally:
        module.write_text(source)
    assert ended.returncode == 1, ended.stdout + ended.stderr
    assert " failed" in ended.stdout, "a test has to fail, not to break"
    assert not _STALE_NAME.search(ended.stdout), f"update the + lines in tests/mutants/rules: {ended.stdout}"
