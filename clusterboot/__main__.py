"""The entry point for the `clusterboot` command and for `python -m clusterboot`."""

from __future__ import annotations

import gc
import signal


def main() -> None:
    """Run the command line; see `clusterboot.cli.main`."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        # Let Ctrl-C during the imports exit without a traceback. Commands set their own handlers.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Nearly all objects created by imports stay alive, and scanning them for garbage is 10% of startup time.
    # `status` creates about 90,000 of them.
    gc.set_threshold(150_000)
    from clusterboot.cli.main import main as run

    run()


if __name__ == "__main__":
    main()
