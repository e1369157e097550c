"""The errors and warnings with which a `backup` or `restore` on the model ends."""

from collections.abc import Awaitable

import pytest

from clusterboot.data.results import BackupResult, RestoreResult
from clusterboot.errors import ClusterbootError


async def error_of(operation: Awaitable[object]) -> ClusterbootError:
    with pytest.raises(ClusterbootError) as raised:
        await operation
    return raised.value


async def code_of(operation: Awaitable[object]) -> str:
    """Return the code of the first problem with which an operation fails."""
    return (await error_of(operation)).problems[0].code


def warning_codes(result: BackupResult | RestoreResult) -> list[str]:
    return [problem.code for problem in result.warnings]
