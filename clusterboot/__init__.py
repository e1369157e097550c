"""Joins running Redis or Valkey nodes into a cluster. `__all__` is the public API (docs/api.md).

The public names are imported only on first use, so that this file loads quickly. The command, the pytest
plugin and the guardian (the process that cleans up throwaway clusters) all import this file when they start.
"""

__version__ = "1.0.0"
__all__ = [
    "ClusterbootError",
    "Node",
    "NodeFailed",
    "OutOfTime",
    "Problem",
    "RedisCluster",
    "Refused",
    "StatusResult",
    "TopologyError",
    "UpResult",
    "UsageError",
    "status",
    "throwaway_cluster",
    "up",
]

# Type checkers treat this name as true. Importing it from `typing` would slow down the guardian.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from clusterboot.api.cluster import RedisCluster
    from clusterboot.api.errors import (
        ClusterbootError,
        NodeFailed,
        OutOfTime,
        Refused,
        TopologyError,
        UsageError,
    )
    from clusterboot.api.functions import status, throwaway_cluster, up
    from clusterboot.api.results import Node, Problem, StatusResult, UpResult
else:

    def __getattr__(name: str) -> object:
        from importlib import import_module

        if name in __all__:
            for module_name in ("api.results", "api.errors", "api.cluster", "api.functions"):
                module = import_module(f"clusterboot.{module_name}")
                if hasattr(module, name):
                    return getattr(module, name)
        raise AttributeError(f"module 'clusterboot' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return [*__all__, "__version__"]
