"""A stand-in for a service manager, for tests of `roll`."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.servers.pool import Nodes


class Unit:
    """Acts as a service manager: restarts a server when the command that `roll` runs asks for it."""

    def __init__(self, nodes: Nodes) -> None:
        self.restarted: list[str] = []
        self._failed: list[Exception] = []
        self.restart: Callable[[int], object] = nodes.servers.restart
        self._nodes = nodes
        self._asked, self._done = nodes.folder / "asked", nodes.folder / "done"
        os.mkfifo(self._asked)
        os.mkfifo(self._done)
        self.command = ("--", "sh", "-c", f"echo {{port}} >{self._asked}; exit $(cat {self._done})")

    @contextmanager
    def working(self) -> Iterator[None]:
        """Handle restart requests during the block."""
        thread = threading.Thread(target=self._work)
        thread.start()
        try:
            yield
        finally:
            self._asked.write_text("over")
            thread.join()
        assert self._failed == []

    def _work(self) -> None:
        while (port := self._asked.read_text().strip()) != "over":
            tls = self._nodes.servers.tls_ports
            index = [tls.get(plain, plain) for plain in self._nodes.ports].index(int(port))
            self.restarted.append(self._nodes.addresses[index])
            try:
                self.restart(index)
            except Exception as error:  # otherwise the test would wait for this thread
                self._failed.append(error)
            self._done.write_text(str(len(self._failed)))
