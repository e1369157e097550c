"""The screens of the task pages are those that a real cluster produces."""

import re
import shlex
import time
from contextlib import ExitStack
from pathlib import Path
from random import randrange

import pytest
from redis.cluster import RedisCluster
from rich.text import Text

from tests.conftest import need
from tests.docs.pages import PAGES, blocks
from tests.harness.cli import clusterboot, run
from tests.harness.servers import AOF, Servers

pytestmark = pytest.mark.server

KEYS = {f"order:{number}": "x" * 500 for number in range(20_000)}
TERMINAL = {"FORCE_COLOR": "1", "NO_COLOR": None, "TERM": "xterm", "COLUMNS": "100", "LINES": "50"}
FILE = Path("orders.yaml")
# The nodes need a few node timeouts to agree on a failure.
SETTLE_SECONDS = 60


class Orders:
    """The cluster of the pages, with a loopback network in place of 10.0.0.x."""

    def __init__(self):
        self.network = f"127.{randrange(10, 250)}.{randrange(1, 250)}."
        self.servers = {}

    def write_file(self, text):
        FILE.write_text(text.replace("10.0.0.", self.network))

    def screen(self, typed):
        outcome = clusterboot(*shlex.split(typed.removeprefix("$ clusterboot ")), env=TERMINAL)
        return Text.from_ansi(outcome.out).plain.replace(self.network, "10.0.0.")

    def assert_shows(self, page):
        """Repeat the command of a page's screen until it prints that screen. A line with … is left out."""
        (block,) = blocks(PAGES[page], "console")
        typed, _, shown = block.partition("\n")
        pattern = ".*".join(re.escape(comparable(part)) for part in shown.split("…\n"))
        deadline = time.monotonic() + SETTLE_SECONDS
        while not re.fullmatch(pattern, comparable(printed := self.screen(typed))):
            assert time.monotonic() < deadline, f"docs/{page}.md should show:\n{printed}"


def comparable(screen):
    """Remove node IDs, memory use, and the layout, which depends on the length of the addresses."""
    screen = re.sub(r"\b[0-9a-f]{40}\b", "ID", screen)
    screen = re.sub(r"[\d.]+ MB", "SIZE", screen)
    return " ".join(screen.split())


@pytest.fixture
def orders():
    """Three shards on the hosts 1 to 6, and two spare servers."""
    orders = Orders()
    with ExitStack() as stack:
        for number in range(1, 9):
            host = f"{orders.network}{number}"
            extra = ["--cluster-announce-ip", host, *AOF]
            server = Servers(
                need("valkey91"), 1, host=host, ports=[6379], extra=extra, node_timeout=5000, slowlog=False
            )
            orders.servers[number] = stack.enter_context(server)
        orders.write_file('{version: 1, nodes: ["10.0.0.{1..6}:6379"], replicas: 1}')
        run("up", FILE)
        with RedisCluster(f"{orders.network}1", 6379) as client:
            client.mset_nonatomic(KEYS)
            assert client.wait(1, 20_000, target_nodes=RedisCluster.PRIMARIES) == 3
        yield orders


def test_the_dry_run_of_a_resize(orders):
    orders.write_file(blocks(PAGES["resize"], "yaml")[0])
    orders.assert_shows("resize")


def test_a_node_that_is_down(orders):
    orders.servers[1].kill(0)
    orders.assert_shows("troubleshooting")


def test_a_cluster_that_is_down(orders):
    orders.servers[1].kill(0)
    orders.servers[2].kill(0)
    orders.assert_shows("worst-hour")
