"""`ls`: list the spawned clusters, which of their servers are running, and where the logs are."""

from __future__ import annotations

from clusterboot import render
from clusterboot.cli.app import command
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit


@command("clusterboot ls")
def ls(shell: Shell) -> Exit:
    """List the clusters started by 'up --spawn', and their state."""
    from clusterboot.core.results import ClusterRow, LsResult, ServerRow
    from clusterboot.local.spawned import spawned_clusters

    clusters, warnings = spawned_clusters()
    rows = []
    for cluster in clusters:
        servers = tuple(
            ServerRow(address=str(node.endpoint), pid=node.pid, running=node.running, log=str(node.log))
            for node in cluster.nodes
        )
        known_versions = (node.version for node in cluster.nodes if node.version)
        version = next(known_versions, None)
        row = ClusterRow(
            name=cluster.name,
            file=str(cluster.file),
            version=version,
            servers=servers,
            kept=cluster.data_kept,
            logs=cluster.log_pattern,
        )
        rows.append(row)
    result = LsResult(tuple(rows), warnings=warnings)
    shell.warn(result.warnings)
    shell.show(document=lambda: render.json.ls(result), text=lambda page: render.text.ls(page, result))
    return Exit.DONE
