"""Run clusterboot with shorter waits: 0.5 s (not 3) for slots that others move, 2 s (not 60) for load."""

from __future__ import annotations

from clusterboot.cli.main import main
from clusterboot.data.sources import cluster_source
from clusterboot.resize.moves import half_moved_slots
from clusterboot.resize.rebalance import balance

if __name__ == "__main__":
    half_moved_slots.WATCH_SECONDS, half_moved_slots._LOOK_SECONDS = 0.5, 0.1
    balance._LOAD_SECONDS = 2
    cluster_source._MOVE_SECONDS = 0.5
    main()
