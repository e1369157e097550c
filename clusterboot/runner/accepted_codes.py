"""The codes that --accept takes. `core/acceptance` applies them."""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.passwords import mask_password
from clusterboot.base.wording import join_words
from clusterboot.errors import usage_error

ACCEPTABLE_CODES = ("too-little-memory", "user-open", "user-missing", "user-lost", "weaker-after-restart")


def checked_codes(codes: Sequence[str]) -> frozenset[str]:
    """Return the values of --accept. Raises UsageError for a code that cannot be accepted."""
    for code in codes:
        if code not in ACCEPTABLE_CODES:
            hint = f"it takes only {join_words(ACCEPTABLE_CODES)}; repeat the option for several codes"
            raise usage_error(f"'{mask_password(code)}' is not a code for --accept.", hint)
    return frozenset(codes)
