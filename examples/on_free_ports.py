"""Prints a topology file with its ports replaced by free ones, for demo.sh."""

import random
import re
import socket
import sys
from pathlib import Path

# A port or a range of ports: after a host, after the @ of a bus port, or under 'port' or 'bus_port'.
PORTS = re.compile(r"((?<=[\w\]}]):|@|port\"?: *)(\d+)(?:-(\d+))?\b")
BUS_OFFSET = 10000


def is_free(port: int) -> bool:
    """Return whether a server could listen on this port."""
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def free_range(count: int) -> range:
    """Return consecutive free ports with free bus ports. All are below those of outgoing connections."""
    # Throwaway clusters use neither these ports nor their bus ports, so this takes none from a stopped node.
    for first in random.sample(range(20000, 22768 - count), 100):
        ports = range(first, first + count)
        if all(is_free(port) and is_free(port + BUS_OFFSET) for port in ports):
            return ports
    sys.exit(f"there are no {count} free ports in a row")


def on_free_ports(text: str) -> str:
    """Return the topology with other ports. They keep their order, so a range stays a range."""
    used: set[int] = set()
    for _prefix, first, last in PORTS.findall(text):
        used.update(range(int(first), int(last or first) + 1))
    new_port = dict(zip(sorted(used), free_range(len(used))))  # noqa: B905 - any python3 must be able to run this

    def replace(match: "re.Match[str]") -> str:
        prefix, *ends = match.groups()
        return prefix + "-".join(str(new_port[int(end)]) for end in ends if end)

    return PORTS.sub(replace, text)


if __name__ == "__main__":
    sys.stdout.write(on_free_ports(Path(sys.argv[1]).read_text()))
