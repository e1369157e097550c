"""The fence with which `migrate` makes its source refuse writes. Pure.

The fence sets min-replicas-to-write to a number of replicas that no node can have. That also stops scripts
and open transactions, and it works both in and outside a cluster. The number encodes the setting's original
value, so a run on any machine can lift the fence.
"""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.wording import with_verb
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import Kind, Problem, refusal

FENCE_SETTING = "min-replicas-to-write"
# A fenced node's setting is its original value plus this number.
FENCE = 1_000_000


def is_fenced(view: View) -> bool:
    """Return whether a node has the fence."""
    return to_int(view.config.get(FENCE_SETTING, "")) >= FENCE


def fenced_problem(names: Sequence[str], undo: str = "clusterboot migrate TOPOLOGY --undo") -> Problem:
    """Return the problem for fenced nodes. `undo` is the command line that lifts the fence."""
    message = f"{with_verb(names, 'refuses')} writes, because 'migrate' has fenced this source."
    hint = (
        "if the clients have switched, stop the source. "
        "Otherwise, the target may be incomplete, so lift the fence; "
        "writes to the target are not copied back:"
    )
    # Only the operator can decide to lift the fence, so `undo` is not offered to scripts as a command.
    problem = refusal("source-fenced", message, names[0], hint=hint, extra_lines=(undo,), kind=Kind.FENCED)
    # `status` reports the fence a second time, under the same code. Hide that duplicate. This problem stays
    # visible, because a problem hides only less urgent ones.
    return problem._replace(hides=problem.hides | {problem.code})
