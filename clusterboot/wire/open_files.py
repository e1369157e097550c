"""Makes sure that this process may open as many files as it has connections."""

from __future__ import annotations

import resource

from clusterboot.errors import NodeFailed

# Allow this many open files besides the connections. They cover the standard streams, the event loop,
# records, probes of bus ports, and queries to name servers.
_OTHER_FILES = 100


def raise_nofile_limit(connections: int) -> None:
    """Increase the soft limit on open files as needed. Raises NodeFailed if the hard limit is too low."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = connections + _OTHER_FILES
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
    except (ValueError, OSError) as error:
        # A system may refuse even if the hard limit is infinite. In that case, report the soft limit.
        limit = soft if hard == resource.RLIM_INFINITY else hard
        message = (
            f"{connections} connections need {needed} open files, but this process is limited to {limit}."
        )
        hint = f"raise the limit first, with 'ulimit -n {needed:d}' or, for a service, LimitNOFILE="
        raise NodeFailed.of("too-few-open-files", message, hint=hint) from error
