"""Says what a copy or a comparison may miss on servers that are newer than the tested ones. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

from clusterboot.base.wording import join_few
from clusterboot.core.nodes.untested import is_untested
from clusterboot.core.nodes.versions import server_title
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import Problem, warning


def newer_server_warnings(
    sources: Sequence[View], targets: Sequence[View], action: Literal["copied", "compared"]
) -> Iterator[Problem]:
    """Yield one warning for all untested servers, and one if keys are known to have such a property."""
    untested = [view for view in (*sources, *targets) if is_untested(view)]
    if untested:
        view = untested[0]
        message = f"{view.name} runs {server_title(view)}, which is newer than the tested versions, so its "
        message += f"keys may have properties that are not {action}."
        hint = "check its release notes for new features that your application uses"
        yield warning("server-untested", message, view.name, hint=hint)
    holders = sources if action == "copied" else (*sources, *targets)
    blessed = [view.name for view in holders if to_int(view.info.get("blessed_keys", ""))]
    if blessed:
        message = f"BLESS protects keys on {join_few(blessed)} from eviction, and that is not {action}."
        hint = "list these keys with BLESS SCAN, and protect them on the other side with BLESS SET"
        yield warning("keys-blessed", message, blessed[0], hint=hint)
