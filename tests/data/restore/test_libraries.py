"""Function libraries reach every primary, and none is overwritten or left out silently."""

from __future__ import annotations

import pytest

from clusterboot.data.results import OnExisting
from tests.data.model import DENIED, KeyWorld
from tests.data.outcomes import code_of, warning_codes

SHOP, OTHER_CODE, SAME_FUNCTION = {"shop": "shop buy"}, {"shop": "shop buy twice"}, {"store": "store buy"}


@pytest.mark.parametrize(
    ("present", "existing", "expected", "warnings"),
    [
        ({}, None, SHOP, []),
        (SHOP, None, SHOP, []),
        (OTHER_CODE, "replace", SHOP, []),
        (OTHER_CODE, "keep", OTHER_CODE, ["functions-differ"]),
        (SAME_FUNCTION, "keep", SAME_FUNCTION, ["functions-differ"]),
    ],
)
async def test_each_primary_gets_a_library_unless_it_keeps_its_own(
    world: KeyWorld,
    present: dict[str, str],
    existing: OnExisting | None,
    expected: dict[str, str],
    warnings: list[str],
) -> None:
    world["old"].libraries |= SHOP
    world["b"].libraries |= present
    assert warning_codes(await world.restore("old", existing=existing)) == warnings
    assert (world["a"].libraries, world["b"].libraries) == (SHOP, expected)


@pytest.mark.parametrize(
    ("present", "existing"), [(OTHER_CODE, None), (SAME_FUNCTION, None), (SAME_FUNCTION, "replace")]
)
async def test_a_conflict_is_refused_before_the_first_write(
    world: KeyWorld, present: dict[str, str], existing: OnExisting | None
) -> None:
    world["old"].libraries |= SHOP
    world["b"].libraries |= present
    assert await code_of(world.restore("old", existing=existing)) == "functions-differ"
    assert not world.written_to()


@pytest.mark.parametrize(("reply", "code"), [(DENIED, "no-permission"), ("ERR Error compiling", "refused")])
async def test_no_key_is_written_if_a_library_cannot_be_loaded(
    world: KeyWorld, reply: str, code: str
) -> None:
    world["old"].libraries |= SHOP
    world["b"].errors["FUNCTION LOAD"] = reply
    assert await code_of(world.restore("old")) == code
    assert not world.cluster_keys()


async def test_if_shards_disagree_the_first_library_is_restored_with_a_warning(world: KeyWorld) -> None:
    world["x"].libraries |= SHOP
    world["y"].libraries |= OTHER_CODE
    assert warning_codes(await world.restore("x y")) == ["functions-differ"]
    assert world["a"].libraries == world["b"].libraries == SHOP


async def test_libraries_that_cannot_be_listed_cause_a_warning(world: KeyWorld) -> None:
    world["old"].libraries |= SHOP
    world["old"].errors["FUNCTION"] = "ERR unknown command 'FUNCTION'"
    assert warning_codes(await world.restore("old")) == ["functions-differ"]
