"""Why a node is unusable, derived from the code of its problem."""

from __future__ import annotations

from enum import Flag, auto


class Cause(Flag):
    """Why a node is unusable or rejected a command, in as much detail as a run needs in order to react."""

    OTHER = auto()
    NOT_LISTENING = auto()
    HUNG_UP = auto()
    UNRESOLVED = auto()
    TIMED_OUT = auto()
    NO_ROUTE = auto()
    # The node has accepted a connection but does not reply on it, like a suspended or hung process.
    SILENT = auto()
    TOO_MANY_CLIENTS = auto()
    BUSY = auto()
    LOADING = auto()
    CLUSTER_DISABLED = auto()
    # Something other than Redis or Valkey is listening on the port.
    NOT_REDIS = auto()
    WRONG_LOGIN = auto()
    NO_PERMISSION = auto()
    UNKNOWN_COMMAND = auto()
    OUT_OF_MEMORY = auto()
    CLUSTER_DOWN = auto()
    # The node has its keys in memory, but cannot write them to disk.
    CANNOT_SAVE = auto()
    # The node rejected a command for any other reason. A refused connection is NOT_LISTENING.
    REFUSED = auto()

    UNREACHABLE = NOT_LISTENING | HUNG_UP | UNRESOLVED | TIMED_OUT | NO_ROUTE
    # With these causes, the server may be dead. Every other cause means that the server is running.
    MAYBE_DEAD = UNREACHABLE | SILENT
    # These causes may clear on their own, so waiting is worthwhile. But a permanent mistake, such as a wrong
    # port, can look the same.
    MAY_CLEAR = MAYBE_DEAD | TOO_MANY_CLIENTS | BUSY | LOADING
    # The command is not available to this user, or not on this server.
    FORBIDDEN = NO_PERMISSION | UNKNOWN_COMMAND


CAUSE_BY_CODE = {
    "connection-refused": Cause.NOT_LISTENING,
    "connection-lost": Cause.HUNG_UP,
    "name-not-resolved": Cause.UNRESOLVED,
    "connect-timeout": Cause.TIMED_OUT,
    "unreachable": Cause.NO_ROUTE,
    "not-answering": Cause.SILENT,
    "answers-slowly": Cause.SILENT,
    "not-checked": Cause.SILENT,
    "max-clients": Cause.TOO_MANY_CLIENTS,
    "busy": Cause.BUSY,
    "loading": Cause.LOADING,
    "syncing": Cause.LOADING,  # the node is loading data from its primary
    "cluster-disabled": Cause.CLUSTER_DISABLED,
    "not-redis": Cause.NOT_REDIS,
    "auth-required": Cause.WRONG_LOGIN,
    "wrong-password": Cause.WRONG_LOGIN,
    "password-not-set": Cause.WRONG_LOGIN,
    "no-permission": Cause.NO_PERMISSION,
    "command-unavailable": Cause.UNKNOWN_COMMAND,
    "out-of-memory": Cause.OUT_OF_MEMORY,
    "cluster-down": Cause.CLUSTER_DOWN,
    "save-failed": Cause.CANNOT_SAVE,
    "save-stuck": Cause.CANNOT_SAVE,
    "refused": Cause.REFUSED,
}
