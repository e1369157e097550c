"""The pytest fixtures under `clusterboot run`: which cluster they use, and what pytest's summary says.

One pytest process at a time uses the cluster of `run`. All others start a copy, because a fault or a flush
would hit the tests of another process. Waiting instead would hang a pytest that a test has started. Only
processes that all name the cluster with a topology file share it, because they take turns (`api/fixture`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from clusterboot.api.cluster import RedisCluster
from clusterboot.api.errors import hints_for
from clusterboot.api.functions import open_cluster
from clusterboot.base.option_names import PYTEST
from clusterboot.base.wording import inflect, join_words
from clusterboot.testing.kept_logs import hand_over_logs
from clusterboot.testing.run_record import RunRecord, find_record
from clusterboot.testing.throwaway import ThrowawayCluster

_NOT_USED = "clusterboot: the fixtures do not use the cluster of 'clusterboot run'"
_COPY = "one with the same server and settings"
_TAKEN = f"{_NOT_USED}, because another pytest is using it; they start {_COPY}"
_KEYS_LOST = "the cluster of 'clusterboot run' could not be healed, so it was started again without its keys."


class Choice(NamedTuple):
    """What the fixtures take from `run`, and the `note` for pytest's summary.

    Without a `record`, they take nothing. With one, they use the cluster if `is_claimed`, and else copy it.
    `own_run` is the `run` that has started pytest, for the cases in which `record` may be another or none.
    """

    record: RunRecord | None = None
    is_claimed: bool = False
    note: str = ""
    own_run: RunRecord | None = None

    def keep_logs(self, servers: ThrowawayCluster) -> None:
        """Hand the logs of a cluster that the fixtures have started to `run`, for its --keep-logs."""
        if run := self.own_run or self.record:
            hand_over_logs(servers, run.directory, label=os.environ.get("PYTEST_XDIST_WORKER", "pytest"))


def choose(
    environment: Mapping[str, str],
    options: list[str],
    topology: str | None,
    claims: ExitStack,
    *,
    is_worker: bool,
) -> Choice:
    """Decide which cluster a pytest process uses. `environment` has the variables that name a cluster.

    `options` are the given options for a throwaway cluster, and `topology` is the option for a running one. A
    claim on the cluster of `run` lasts until `claims` closes.
    """
    file = environment.get("CLUSTERBOOT_TOPOLOGY")
    record = find_record(Path(file)) if file else None
    if topology:
        return _choose_with_topology(Path(topology), record, claims)._replace(own_run=record)
    if record is None:
        return Choice(note=_no_run_note(environment))
    if options:
        note = f"{_NOT_USED}, because {join_words(options)} {inflect('is', options)} set"
        return Choice(note=note, own_run=record)
    if is_worker:
        return Choice(record, note=f"{_NOT_USED}; each xdist worker starts {_COPY}")
    if not record.claim(claims, shared=False):
        return Choice(record, note=_TAKEN)
    return Choice(record, is_claimed=True)


def _choose_with_topology(file: Path, own_run: RunRecord | None, claims: ExitStack) -> Choice:
    """If `file` names the cluster of a `run`, share it only with processes that take turns on it too."""
    record = own_run if own_run and own_run.has_node_of(file) else find_record(file)
    if record:
        return Choice() if record.claim(claims, shared=True) else Choice(record, note=_TAKEN)
    if own_run:
        return Choice(note=f"{_NOT_USED}, because redis_cluster_topology is set")
    return Choice()


def _no_run_note(environment: Mapping[str, str]) -> str:
    if not environment:
        return ""
    variable, *_ = environment
    return (
        f"clusterboot: the fixtures do not use the cluster in {variable}, because they find no live "
        "'clusterboot run' of this version for it; redis_cluster_topology would use it, and delete its keys"
    )


@contextmanager
def borrow_cluster(
    record: RunRecord, timeout: float | None, warn: Callable[[str], None]
) -> Iterator[RedisCluster]:
    """Yield the cluster of `run` once it is Ready, and leave it running. Raises ClusterbootError."""
    from clusterboot.api.cleaner import Cleaner

    with ExitStack() as stack:
        with hints_for(None, PYTEST):
            servers = record.running_cluster(timeout)
            cleaner = Cleaner(servers, record.setups)
            stack.enter_context(cleaner.borrowed(on_keys_lost=lambda: warn(_KEYS_LOST)))
        yield stack.enter_context(open_cluster(servers, cleaner))
