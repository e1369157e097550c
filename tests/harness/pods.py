"""Servers as Kubernetes runs them: stable names, addresses that change, volumes that can be lost.

    with Pods("redis70", 6) as pods:
        pods.stop(0)
        pods.start(0, at={0: "10.213.0.30"})
        outcome = pods.contained("up", pods.file())

Each pod has its own address, which it announces, and a name that resolves to it. clusterboot runs as in
examples/kubernetes: from another host, without privileges, on a read-only file system.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.harness.cli import ROOT, Outcome
from tests.harness.netns import Hosts
from tests.harness.servers import AOF

PASSWORD = "a password of the pods"
USER = "clusterboot"
# The rules from docs/acl.md for a user that may not read or change settings.
_RULES = ["on", f">{PASSWORD}", "~*", "&*", "+@all", "-config"]
# Only this process sees the mounts, so this machine's hosts file and directories do not change.
_CONTAINED = """
set -e
mount --bind "$1" /etc/hosts
shift
mount -o remount,bind,ro /
for place in /tmp /run /var /dev/shm /root /home; do
    if mountpoint --quiet "$place"; then mount -o remount,bind,ro "$place"; fi
done
exec setpriv --bounding-set=-all --inh-caps=-all --no-new-privs "$@"
"""


class Pods(Hosts):
    """`count` pods of one StatefulSet."""

    def __init__(self, kind: str, count: int, *, node_timeout: int = 15000) -> None:
        super().__init__(kind, count, node_timeout=node_timeout)
        for index in range(count):
            self._announce(index)

    @property
    def names(self) -> list[str]:
        """The stable name and port of each pod."""
        return [f"redis-{index}.redis:6379" for index in range(len(self.ips))]

    def file(self, **keys: object) -> Path:
        """Write the topology of examples/kubernetes, with `keys` added."""
        auth = {"username": USER, "password_env": "REDIS_PASSWORD"}
        self.folder.chmod(0o755)
        path = super().file(**{"nodes": self.names, "replicas": 1, "auth": auth, **keys})
        path.chmod(0o644)
        return path

    def _announce(self, index: int) -> None:
        self.options[index] = [
            *("--cluster-announce-ip", self.ips[index], *AOF),
            *("--requirepass", PASSWORD, "--masterauth", PASSWORD, "--user", USER, *_RULES),
            *("--repl-diskless-sync-delay", "0"),  # skip the delay before each first sync, not tested here
        ]

    def stop(self, *pods: int) -> None:
        """Kill pods; their volumes stay."""
        for index in pods:
            self.processes[index].kill()
            self.processes[index].wait()

    def start(self, *pods: int, at: Mapping[int, str] | None = None) -> None:
        """Start stopped pods, all at the same time. The pods in `at` get these addresses."""
        for index, ip in (at or {}).items():
            self.ips[index] = ip
            self._announce(index)
            self.move(index, ip)
        if at:
            # On a real network, all hosts learn which host has taken over an address.
            self.forget_neighbours()
        for index in pods:
            self.processes[index] = self._start(index)
        for index in pods:
            self._wait(index)

    def contained(self, *args: str | Path, exit: int | None = 0) -> Outcome:  # noqa: A002
        """Run clusterboot as a Job does: with the current names, no privileges, and no writable file."""
        hosts = self.folder / "hosts"
        names = (f"{ip} redis-{index}.redis\n" for index, ip in enumerate(self.ips))
        hosts.write_text("127.0.0.1 localhost\n" + "".join(names))
        hosts.chmod(0o644)
        words = ["unshare", "-m", "sh", "-c", _CONTAINED, "sh", hosts, sys.executable, "-m", "clusterboot"]
        env = {"PATH": "/usr/bin:/bin", "PYTHONPATH": str(ROOT), "REDIS_PASSWORD": PASSWORD}
        with self.inside():
            done = subprocess.run(
                [*words, *args], capture_output=True, text=True, cwd="/", env=env, timeout=180
            )
        outcome = Outcome(tuple(map(str, args)), done.returncode, done.stdout, done.stderr)
        assert exit in (None, outcome.exit), outcome
        return outcome
