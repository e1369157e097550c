"""Run clusterboot for clients that follow a change at once. It waits 1 s for them, instead of 5 to 10."""

from __future__ import annotations

from clusterboot.cli.main import main
from clusterboot.resize import redirects
from clusterboot.resize.rebalance import retire
from clusterboot.resize.roll import restart_group

if __name__ == "__main__":
    redirects._RECONNECT_SECONDS = 1.0
    restart_group._QUIET_SECONDS = restart_group._MAX_REDIRECT_SECONDS = 1.0
    retire._IDLE_SECONDS = retire._MAX_DRAIN_SECONDS = 1.0
    main()
