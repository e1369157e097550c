"""Topology files: `load` returns a frozen `Topology`, or raises every problem of the file.

    bytes ─ document ─▶ values + places ─ reader ─▶ entries ─ node_list ─▶ drafts ─ rules ─▶ Topology

`loader` has these stages in order, and `writer` makes the text of new files.
"""

from __future__ import annotations

from clusterboot.topology.model import MAX_NODES as MAX_NODES
from clusterboot.topology.model import OWN_SETTINGS as OWN_SETTINGS
from clusterboot.topology.model import Announce as Announce
from clusterboot.topology.model import Auth as Auth
from clusterboot.topology.model import Credential as Credential
from clusterboot.topology.model import Node as Node
from clusterboot.topology.model import Retire as Retire
from clusterboot.topology.model import Role as Role
from clusterboot.topology.model import Secret as Secret
from clusterboot.topology.model import Servers as Servers
from clusterboot.topology.model import Strategy as Strategy
from clusterboot.topology.model import Tls as Tls
from clusterboot.topology.model import Topology as Topology


def load(text: str, file: str) -> Topology:
    """Return what `loader.load` returns, which is imported here: the types alone need no yaml."""
    from clusterboot.topology.loader import load

    return load(text, file)
