"""clusterboot with made-up hostnames: `python -m tests.harness.host_names '{"a.test": ["127.0.0.1"]}' ls`.

Only the resolver's answer for these names is replaced, at the point where Python asks the system. All code
above that is real. A name with an empty list does not exist.
"""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any


def _answer_for(hosts: Mapping[str, Sequence[str]]) -> None:
    system = socket.getaddrinfo

    def getaddrinfo(host: Any, *args: Any, **options: Any) -> Any:
        if host not in hosts:
            return system(host, *args, **options)
        if not hosts[host]:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [info for ip in hosts[host] for info in system(ip, *args, **options)]

    socket.getaddrinfo = getaddrinfo


if __name__ == "__main__":
    from clusterboot.__main__ import main

    _answer_for(json.loads(sys.argv[1]))
    del sys.argv[1]
    main()
