"""The entry point for the `clusterboot` command and for `python -m clusterboot`."""

from __future__ import annotations

import gc
import signal
import sys


def main() -> None:
    """Run the command line; see `clusterboot.cli.main`."""
    if sys.platform == "win32":
        # The imports below would fail with a traceback, because they need POSIX signals and file locks.
        print(
            "error: clusterboot does not run on Windows. Run it in WSL 2 or in a container.", file=sys.stderr
        )
        sys.exit(2)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        # Let Ctrl-C during the imports exit without a traceback. Commands set their own handlers.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Raise the threshold, so that the imports trigger no garbage collection. For `status`, the imports create
    # about 90,000 objects, and nearly all of them stay alive. Scanning them would take 10% of startup time.
    gc.set_threshold(150_000)
    from clusterboot.cli.main import main as run

    run()


if __name__ == "__main__":
    main()
