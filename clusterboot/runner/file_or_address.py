"""Tells a node address from the path of a topology file."""

from __future__ import annotations

import os
import re
from pathlib import Path

from clusterboot.errors import usage_error

_UP_TO_LAST_LETTER = r"(?:[^/]*[A-Za-z])?"
_UP_TO_COLON = r"[^A-Za-z/:：]*[:：]"  # the colon may be a full-width one
_PORT_WITHOUT_LETTERS = r"[^A-Za-z/\d]*\d[^A-Za-z/]*"  # at least one digit
_NO_YAML_SUFFIX = r"(?<!\.yaml)(?<!\.yml)"
# An argument counts as an address if it matches one of these patterns. Any other argument that contains a /
# is a file. Adjacent parts of each pattern do not overlap, so matching takes linear time.
_ADDRESS_FORMS = (
    # Anything that ends in a port: redis-1:6379, or 10.0.0.1:7001-7006.
    _UP_TO_LAST_LETTER + _UP_TO_COLON + _PORT_WITHOUT_LETTERS,
    # login@host:port and user:password@host. These may contain a /, because a password may contain one.
    r".*@[\w.-]+:\d+",
    r"[^/:]*:[^@]*@.*" + _NO_YAML_SUFFIX,
    # An IP address without a port: 10.0.0.1.
    r"(\d+\.){3}[^A-Za-z/]+",
    # A URL. The pattern has a single slash, because `Path` turns :// into :/.
    r"\w{2,}:/.*",
    # An address from CLUSTER NODES that includes a hostname: 10.0.0.1:6379@16379,redis-1.
    r"[^/]*:\d+@\d+,.*",
    # An address followed by a client's options, which may include a password: redis-1:6379,password=x.
    r"[^/]*:\d+[\s,?].*",
)
_ADDRESS = "|".join(_ADDRESS_FORMS)


def is_address(word: str) -> bool:
    """Return whether an argument is meant as a node address rather than a file."""
    return re.fullmatch(_ADDRESS, word, re.DOTALL) is not None


def is_node_address(file: Path) -> bool:
    """Like `is_address`, but return False if a file with that name exists."""
    return is_address(str(file)) and not os.path.exists(file)  # noqa: PTH110 - Path raises for long names


def refuse_address(file: Path) -> None:
    """Raise UsageError if `file` is an address. The error omits the address, which may contain a password."""
    if is_node_address(file):
        message = "this command needs a topology file, not a node address."
        raise usage_error(message, "name a topology file; 'clusterboot init' writes one")
