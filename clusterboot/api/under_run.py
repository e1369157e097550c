"""The pytest fixtures under `clusterboot run`: which cluster they use, and what pytest's header says.

One pytest process at a time uses the cluster of `run`. All others start a copy, because a fault or a flush
would hit the tests of another process. Waiting instead would hang a pytest that a test has started.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from clusterboot.api.cluster import RedisCluster
from clusterboot.api.errors import hints_for
from clusterboot.api.functions import open_cluster, start_cluster
from clusterboot.base.option_names import PYTEST
from clusterboot.base.wording import inflect, join_words
from clusterboot.testing.run_record import RunRecord, find_record

_NOT_USED = "clusterboot: the fixtures do not use the cluster of 'clusterboot run'"
_COPY = "one with the same server and settings"


class Choice(NamedTuple):
    """What the fixtures take from `run`, and the `note` for pytest's header.

    Without a `record`, they take nothing. With one, they use the cluster if `is_claimed`, and else copy it.
    """

    record: RunRecord | None = None
    is_claimed: bool = False
    note: str = ""


def choose(
    variable: str, options: list[str], topology: str | None, claims: ExitStack, *, has_workers: bool
) -> Choice:
    """Decide for a pytest process in which the environment `variable` names a cluster.

    `options` are the given options that describe a cluster, and `topology` is the value of one of them. A
    claim on the cluster of `run` lasts until `claims` closes.
    """
    file = os.environ.get("CLUSTERBOOT_TOPOLOGY")
    record = find_record(Path(file)) if file else None
    if record is None:
        if topology:
            return Choice()
        note = f"clusterboot: the fixtures do not use the cluster in {variable}, because they find no live "
        note += "'clusterboot run' for it; redis_cluster_topology would use it, and delete its keys"
        return Choice(note=note)
    if topology and Path(os.path.realpath(topology)).parent == record.directory:
        return Choice()  # it is the cluster of `run`, shared like any running cluster
    if options:
        return Choice(note=f"{_NOT_USED}, because {join_words(options)} {inflect('is', options)} set")
    if has_workers:
        return Choice(record, note=f"{_NOT_USED}; each xdist worker starts {_COPY}")
    if not record.claim(claims):
        return Choice(record, note=f"{_NOT_USED}, because another pytest is using it; they start {_COPY}")
    return Choice(record, is_claimed=True)


@contextmanager
def borrow_cluster(record: RunRecord, timeout: float | None) -> Iterator[RedisCluster]:
    """Yield the cluster of `run` once it is Ready, and leave it running. Raises ClusterbootError."""
    from clusterboot.api.cleaner import Cleaner

    with ExitStack() as stack:
        with hints_for(None, PYTEST):
            servers = record.running_cluster(timeout)
            cleaner = Cleaner(servers, record.setups)
            stack.enter_context(cleaner.borrowed())
        yield stack.enter_context(open_cluster(servers, cleaner))


@contextmanager
def copy_cluster(record: RunRecord, timeout: float | None) -> Iterator[RedisCluster]:
    """Yield a new cluster like that of `run`, and remove it afterward. Raises ClusterbootError."""
    servers = record.new_cluster(timeout)
    with start_cluster(servers, PYTEST) as cluster:
        try:
            yield cluster
        finally:
            record.hand_in_logs(servers, label=os.environ.get("PYTEST_XDIST_WORKER", "pytest"))
