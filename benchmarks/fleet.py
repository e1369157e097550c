"""A simulated fleet: one process that answers for N cluster nodes on real sockets, one port each.

    with SimulatedFleet(100) as fleet:
        clusterboot("up", fleet.topology(tmp_path / "t.yaml", replicas=1))
        assert fleet.stats()["commands"]["CLUSTER MEET"] == 99

It shows how clusterboot itself behaves with many nodes: what it sends, reads and costs, and how it handles
faults. The nodes are a model (see `gossip.py`), so it proves nothing about Redis or Valkey.

The process runs as `python -m benchmarks.fleet COUNT`. It prints its ports as JSON and exits when its stdin
is closed, so it never outlives its parent. Control it by sending the FLEET command to any of its ports. FLEET
itself is not counted.
"""

from __future__ import annotations

import asyncio
import json
import random
import resource
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.gossip import TICK, Model, Refused
from tests.harness import resp
from tests.harness.forks import ROOT

HOST = "127.0.0.1"
OK = b"+OK\r\n"


class SimulatedFleet:
    """`count` simulated nodes, as a context manager that stops them."""

    def __init__(self, count: int) -> None:
        self._count = count
        self.ports: list[int] = []

    @property
    def addresses(self) -> list[str]:
        """`host:port` of every node, in order."""
        return [f"{HOST}:{port}" for port in self.ports]

    def __enter__(self) -> SimulatedFleet:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.fleet", str(self._count)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            start_new_session=True,  # keep a Ctrl-C for the tool under test away from the nodes
        )
        assert self._process.stdout is not None
        self.ports = json.loads(self._process.stdout.readline())
        return self

    def __exit__(self, *exc: object) -> None:
        self._process.communicate(timeout=20)

    def topology(self, path: Path, *, count: int | None = None, **keys: object) -> Path:
        """Write a topology file of the first `count` nodes, with `keys` as further lines, and return it."""
        lines = ["version: 1", *(f"{key}: {json.dumps(value)}" for key, value in keys.items()), "nodes:"]
        path.write_text("\n".join([*lines, *(f"  - {address}" for address in self.addresses[:count])]) + "\n")
        return path

    def order(self, address: str, *command: object) -> Any:
        """Send a command to one node, as any client would, and return its reply."""
        return resp.call(address, *command)

    def tell(self, *words: object) -> Any:
        """Send a FLEET command and return its reply.

        RESET: all nodes fresh, all faults and counts gone. LOSE i j: the next MEET from i to j is lost.
        REJECT i NAME TEXT: node i answers commands whose words start with NAME with the error TEXT.
        DELAY i SECONDS: node i answers that much later.
        """
        reply = resp.call(self.addresses[0], "FLEET", *words, timeout=20)
        assert not isinstance(reply, resp.Error), reply
        return reply

    def stats(self) -> dict[str, Any]:
        """Return the counts since the last RESET: `commands` by name, `connections`, and bytes `sent`.

        `snapshot` is the current total size, in bytes, of all nodes' CLUSTER NODES replies.
        """
        stats: dict[str, Any] = json.loads(self.tell("STATS"))
        return stats

    def config(self, name: str) -> set[str]:
        """Return the values that the nodes have for a setting."""
        return set(json.loads(self.tell("CONFIG", name)))


class _Fleet:
    """The process: the model, its clock, the faults and the counts."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports
        self.restart()

    def restart(self) -> None:
        self.model = Model(HOST, self.ports)
        self.rejects: dict[int, tuple[str, str]] = {}
        self.delays: dict[int, float] = {}
        self.commands: Counter[str] = Counter()
        self.sent = 0
        self.clients: set[_Client] = set()

    async def clock(self) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time()
        while True:
            due = max(due + TICK, loop.time())
            await asyncio.sleep(due - loop.time())
            self.model.tick()

    def answer(self, node: int, words: list[str]) -> bytes:
        """Return the reply to one command, encoded."""
        name = words[0].upper()
        if name == "FLEET":
            return _bulk(self._obey(words[1], words[2:]).encode())
        whole = " ".join([name, *words[1:]]).upper()
        self.commands[" ".join(whole.split(" ", 2)[:2]) if name in ("CLUSTER", "CONFIG") else name] += 1
        start, text = self.rejects.get(node, ("-", ""))
        if whole.startswith(start):
            return b"-%s\r\n" % text.encode()
        try:
            return self._answer(node, name, words[1:])
        except Refused as refused:
            return b"-%s\r\n" % str(refused).encode()
        except (ValueError, IndexError):
            return b"-ERR Invalid argument or node address specified\r\n"

    def _answer(self, node: int, name: str, words: list[str]) -> bytes:
        if name == "CLUSTER":
            return self._cluster(node, words[0].upper(), words[1:])
        if name == "CONFIG":
            return self._config(self.model.config[node], words[0].upper(), words[1:])
        if name == "INFO":
            return _bulk(self.model.info(node, words[0] if words else ""))
        if name != "CLIENT":
            raise Refused(f"ERR unknown command '{name}', with args beginning with: ")
        return OK

    def _cluster(self, node: int, name: str, words: list[str]) -> bytes:
        model = self.model
        match name:
            case "INFO":
                return _bulk(model.cluster_info(node))
            case "NODES":
                return _bulk(model.nodes(node))
            case "MYID":
                return _bulk(model.ids[node].encode())
            case "MEET":
                host, port, *_ = words
                if host.count(".") != 3:
                    raise Refused(f"ERR Invalid node address specified: {host}:{port}")
                model.meet(node, host, int(port))
            case "REPLICATE":
                model.replicate(node, words[0])
            case "SET-CONFIG-EPOCH":
                model.set_epoch(node, int(words[0]))
            case "ADDSLOTSRANGE":
                ends = list(map(int, words))
                model.add_slots(node, list(zip(ends[::2], ends[1::2], strict=True)))
            case _:
                raise Refused("ERR unknown command 'CLUSTER', with args beginning with: ")
        return OK

    def _config(self, config: dict[str, str], name: str, words: list[str]) -> bytes:
        if name not in ("GET", "SET"):
            raise Refused("ERR unknown command 'CONFIG', with args beginning with: ")
        if name == "GET":
            pairs = [pair for pair in config.items() if any(fnmatch(pair[0], pattern) for pattern in words)]
            return b"*%d\r\n" % (2 * len(pairs)) + b"".join(_bulk(t.encode()) for p in pairs for t in p)
        wanted = dict(zip(words[::2], words[1::2], strict=True))
        for unknown in wanted.keys() - config.keys():
            raise Refused(f"ERR Unknown option or number of arguments for CONFIG SET - '{unknown}'")
        config |= wanted
        return OK

    def _obey(self, order: str, words: list[str]) -> str:
        match order:
            case "RESET":
                self.restart()
            case "LOSE":
                self.model.lost.add((int(words[0]), int(words[1])))
            case "REJECT":
                self.rejects[int(words[0])] = (words[1], words[2])
            case "DELAY":
                self.delays[int(words[0])] = float(words[1])
            case "CONFIG":
                return json.dumps(sorted({config[words[0]] for config in self.model.config}))
            case "STATS":
                snapshot = sum(len(self.model.nodes(node)) for node in range(self.model.count))
                counts = {"sent": self.sent, "connections": len(self.clients), "snapshot": snapshot}
                return json.dumps({"commands": self.commands, **counts})
        return "OK"


class _Client(asyncio.Protocol):
    """One client of one node; replies go out in order."""

    def __init__(self, fleet: _Fleet, node: int) -> None:
        self._fleet, self._node = fleet, node
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._write = transport.write

    def data_received(self, data: bytes) -> None:
        commands, self._buffer = _commands(self._buffer + data)
        fleet = self._fleet
        out = b"".join(fleet.answer(self._node, words) for words in commands)
        if commands and commands[0][0] != "FLEET":
            fleet.sent += len(out)
            fleet.clients.add(self)
        if delay := fleet.delays.get(self._node):
            asyncio.get_running_loop().call_later(delay, self._write, out)
        else:
            self._write(out)


def _commands(data: bytes) -> tuple[list[list[str]], bytes]:
    """Return the complete commands in `data`, and the rest. Line breaks in arguments are not supported."""
    lines = data.split(b"\r\n")
    commands: list[list[str]] = []
    start = 0
    while start < len(lines) - 1:
        end = start + 1 + 2 * int(lines[start][1:])
        if end > len(lines) - 1:
            break
        commands.append([line.decode() for line in lines[start + 2 : end : 2]])
        start = end
    return commands, b"\r\n".join(lines[start:])


def _bulk(text: bytes) -> bytes:
    return b"$%d\r\n%s\r\n" % (len(text), text)


async def _serve(count: int) -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    loop = asyncio.get_running_loop()
    fleet = _Fleet([])
    ports = fleet.ports
    for port in random.sample(range(12000, 32000), 20000):
        if len(ports) == count:
            break
        with suppress(OSError):
            await loop.create_server(partial(_Client, fleet, len(ports)), HOST, port, backlog=16)
            ports.append(port)
    fleet.restart()
    clock = asyncio.create_task(fleet.clock())
    print(json.dumps(ports), flush=True)
    await asyncio.to_thread(sys.stdin.read)
    clock.cancel()


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1])))
