"""A TCP relay in front of local servers, for tests that choose the server or act on a request."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import cycle
from select import select
from socketserver import BaseRequestHandler, ThreadingTCPServer

from tests.harness.servers import free_ports


class _Listener(ThreadingTCPServer):
    # A port from `free_ports` may still have an earlier server's connections in TIME-WAIT.
    allow_reuse_address = True
    daemon_threads = True


@contextmanager
def relay(ports: Sequence[int], before_request: Callable[[bytes], None] = lambda data: None) -> Iterator[int]:
    """Yield a port that forwards each connection to the next of these local ports.

    `before_request` gets all data from a client before the server does.
    """
    turns = cycle(ports)

    class Forwarder(BaseRequestHandler):
        def handle(self):
            with suppress(OSError), socket.create_connection(("127.0.0.1", next(turns))) as server:
                other = {server: self.request, self.request: server}
                while data := (sender := select([*other], [], [])[0][0]).recv(2**16):
                    if sender is self.request:
                        before_request(data)
                    other[sender].sendall(data)

    [port] = free_ports(1)
    with _Listener(("127.0.0.1", port), Forwarder) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,)).start()
        try:
            yield port
        finally:
            listener.shutdown()
