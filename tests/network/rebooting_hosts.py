"""Three hosts with several servers each, and an `ssh` that can reboot them."""

from __future__ import annotations

import re
import shutil
import time
from contextlib import contextmanager, suppress

from tests.clients.exact_client import ExactClient
from tests.harness import resp
from tests.harness.cli import program
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts
from tests.harness.servers import Servers
from tests.harness.threads import repeating

# It runs nothing. A host is up while it has a boot ID, and a reboot ends the connection, as with sshd.
_SSH = """
while [ "$1" = -o ]; do shift 2; done
[ -e "$1.boot" ] || exit 255
case $2 in
*boot_id) cat "$1.boot" ;;
*reboot) touch "$1.reboot"; exit 255 ;;
esac
"""


class RebootingHosts(Hosts):
    """Server i is on host i // `per_host`. With `wipe`, a reboot deletes the servers' files."""

    def __init__(self, kind, per_host, options, *, wipe=False, node_timeout=3000):
        count = 3 * per_host
        super().__init__(kind, count, node_timeout=node_timeout, extra=dict.fromkeys(range(count), options))
        self.ips = self.ips[:3]
        self.rebooted = []
        self._fixed_ports = [6379 + index % per_host for index in range(count)]
        self._per_host = per_host
        self._wipe = wipe
        self._down = []

    @property
    def addresses(self):
        return [f"{self.ips[index // self._per_host]}:{port}" for index, port in enumerate(self.ports)]

    def running(self):
        return [address for index, address in enumerate(self.addresses) if index not in self._down]

    def _start(self, index):
        with self.inside(index // self._per_host):
            return Servers._start(self, index)

    def call(self, index, *command, timeout=5.0):
        with self.inside(index // self._per_host):
            return resp.call(f"127.0.0.1:{self.ports[index]}", *command, timeout=timeout)

    @contextmanager
    def accepting_ssh(self):
        """Put `ssh` into `folder`, where it has to be run, and carry out its reboots during the block."""
        program(self.folder / "ssh", _SSH)
        for ip in self.ips:
            (self.folder / f"{ip}.boot").write_text("0")
        with repeating(self._serve, lambda: 0.1):
            yield

    def _serve(self):
        for request in self.folder.glob("*.reboot"):
            request.unlink()
            request.with_suffix(".boot").unlink()
            self.rebooted.append(request.stem)
            self._reboot(self.ips.index(request.stem))

    def _reboot(self, host):
        self.switch_off(host)
        self.switch_on(host)

    def switch_off(self, host):
        """Stop a host's servers, drop its packets, and wait until the cluster has noticed."""
        indexes = range(host * self._per_host, (host + 1) * self._per_host)
        self._down = indexes
        for index in indexes:
            self.processes[index].terminate()
        for index in indexes:
            self.processes[index].wait(60)
            if self._wipe:
                shutil.rmtree(self.home(index))
        self.drop(host, "ip protocol tcp")
        observer = (indexes[-1] + 1) % len(self)

        def is_flagged():
            flags = re.findall(",fail[ ,]", self.call(observer, "CLUSTER", "NODES"))
            return len(flags) >= len(indexes)

        wait_until(is_flagged, "the cluster has flagged the host's nodes", 60)

    def switch_on(self, host):
        self.mend(host)
        (self.folder / f"{self.ips[host]}.boot").write_text(str(len(self.rebooted)))
        for index in self._down:
            self.restart(index)
        self._down = []


class Application(ExactClient):
    """A client that does not wait for a host that is down, and so keeps writing during a reboot."""

    def _ask(self, address, *commands):
        return super()._ask(address, *commands) if address in self._members() else resp.Error("it is down")


class Availability:
    """Reads a key of each shard. `outages` has the keys that no node served for several rounds in a row."""

    def __init__(self, hosts):
        self.rounds = 0
        self.outages = []
        self._hosts = hosts
        self._owners = {}

    def check(self):
        self.rounds += 1
        for key in "abc":
            # A single round can miss the owner, by asking one node before a failover and the other after it.
            if not any(self._is_served(key, pause) for pause in (0, 0, 0.1, 0.2)):
                self.outages.append(key)

    def _is_served(self, key, pause):
        time.sleep(pause)
        for address in sorted(self._hosts.running(), key=lambda address: address != self._owners.get(key)):
            with suppress(OSError):
                if resp.call(address, "EXISTS", key) == 0:
                    self._owners[key] = address
                    return True
        return False
