"""Topology files. `load` returns a frozen `Topology`, or raises an error that lists every problem.

    bytes ─ document ─▶ values + spans ─ reader ─▶ entries ─ node_list ─▶ drafts ─ rules ─▶ Topology

`loader` runs these stages in order. A span is a position in the file, and a draft is a node that is still
being validated. `writer` generates the text of new files.
"""

from __future__ import annotations

from clusterboot.topology.model import MAX_NODES as MAX_NODES
from clusterboot.topology.model import REPEATABLE_SETTINGS as REPEATABLE_SETTINGS
from clusterboot.topology.model import RESERVED_SETTINGS as RESERVED_SETTINGS
from clusterboot.topology.model import Announce as Announce
from clusterboot.topology.model import Auth as Auth
from clusterboot.topology.model import Credential as Credential
from clusterboot.topology.model import Node as Node
from clusterboot.topology.model import RetireEntry as RetireEntry
from clusterboot.topology.model import Role as Role
from clusterboot.topology.model import Secret as Secret
from clusterboot.topology.model import Servers as Servers
from clusterboot.topology.model import Strategy as Strategy
from clusterboot.topology.model import Tls as Tls
from clusterboot.topology.model import Topology as Topology


def load(text: str, file: str) -> Topology:
    """Call `loader.load`. It is imported late, so that importing only the types does not import yaml."""
    from clusterboot.topology.loader import load

    return load(text, file)
