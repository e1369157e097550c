"""A stand-in for a service manager, for tests of `roll` and of stop commands."""

from __future__ import annotations

import os
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TextIO

from tests.servers.pool import Nodes


class Unit:
    """Acts as a service manager: restarts a server when the command that clusterboot runs asks for it.

    Stop commands run at the same time. So each request is one line, and each server has its own pipe for the
    exit status.
    """

    def __init__(self, nodes: Nodes, ports: Sequence[int] = ()) -> None:
        """`ports` are those of the topology, if clusterboot reaches the nodes through proxies."""
        tls_ports = nodes.servers.tls_ports
        self._ports = list(ports) or [tls_ports.get(plain, plain) for plain in nodes.ports]
        self.restarted: list[str] = []
        self._failed: list[Exception] = []
        self.restart: Callable[[int], object] = nodes.servers.restart
        self._nodes = nodes
        self._asked = nodes.folder / "asked"
        self._done = nodes.folder / "done"
        os.mkfifo(self._asked)
        self._done.mkdir()
        for port in self._ports:
            os.mkfifo(self._done / str(port))
        self.command = ("--", "sh", "-c", f"echo {{port}} >{self._asked}; exit $(cat {self._done}/{{port}})")

    @contextmanager
    def working(self) -> Iterator[None]:
        """Handle restart requests during the block."""
        # The pipe is open for writing too, so that it does not end when a command closes it.
        with os.fdopen(os.open(self._asked, os.O_RDWR)) as requests:
            thread = threading.Thread(target=self._work, args=(requests,))
            thread.start()
            try:
                yield
            finally:
                self._asked.write_text("over\n")
                thread.join()
        assert self._failed == []

    def _work(self, requests: TextIO) -> None:
        while (port := requests.readline().strip()) != "over":
            index = self._ports.index(int(port))
            self.restarted.append(self._nodes.addresses[index])
            try:
                self.restart(index)
            except Exception as error:  # otherwise the test would wait for this thread
                traceback.print_exc()
                self._failed.append(error)
            (self._done / port).write_text(str(len(self._failed)))
