"""Counts the slow parts of a full sync as a run's progress: the primary's save, and the replica's loading."""

from __future__ import annotations

from contextlib import suppress

from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.saves import save_progress
from clusterboot.core.nodes.views import to_int
from clusterboot.core.nodes.waiting_replicas import waiting_replicas
from clusterboot.core.observe.watch import Watch
from clusterboot.core.up.run import Run
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import INFO_PERSISTENCE

# The nodes are asked only once the run has used up this share of its time without any other progress.
_IDLE_FRACTION = 0.25


class SlowSyncs:
    """A `follow.LookHook` that reads INFO persistence, which the ordinary polls leave out."""

    def __init__(self, run: Run) -> None:
        self._run = run

    async def after_look(self, watch: Watch) -> bool:
        """Report how far the syncs of waiting replicas have got. Returns False: nothing is changed."""
        run, deadline = self._run, self._run.deadline
        if deadline.bounded or deadline.idle_seconds < _IDLE_FRACTION * deadline.seconds:
            return False
        for primary, replicas in waiting_replicas(watch.views).items():
            # A sync may first wait for another save, and then counts from zero again.
            started = any(replica.info.get("master_sync_in_progress") == "1" for replica in replicas)
            for view in (watch.views[primary], *replicas):
                with suppress(NodeFailed):  # the next look reports it
                    fields = parse_fields(*await run.fleet.ask(view.name, INFO_PERSISTENCE))
                    loaded = to_int(fields.get("loading_loaded_bytes", ""))
                    saved = save_progress(view, fields)
                    deadline.note_progress(*saved, loaded, key=("sync", view.id, started))
        return False
