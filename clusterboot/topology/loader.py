"""Turn a file into a `Topology` by running all stages in order."""

from __future__ import annotations

from pathlib import Path

from clusterboot.errors import Location, TopologyError
from clusterboot.topology.document import decode, read_yaml
from clusterboot.topology.excerpts import Span
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.keys import NodeDraft
from clusterboot.topology.model import Auth, Node, RetireEntry, Topology
from clusterboot.topology.node_list import check_addresses, expand, expand_retired
from clusterboot.topology.reader import read_values
from clusterboot.topology.rules import check_auth_tls_servers, resolve_nodes


def load(data: bytes | str, file: str) -> Topology:
    """Return the validated topology that a file describes, with ranges expanded and defaults filled in.

    `file` is the name shown in problems, and the base for relative paths (`tls.*`, `password_file`). No file
    is read. Raises TopologyError with the problems in file order. Problems with the structure are reported
    first, and problems with the meaning only once the structure is valid.
    """
    problems = Problems(file)
    text = data if isinstance(data, str) else decode(data, problems)
    try:
        return _load(text, Path(file).parent, problems)
    except TopologyError as error:
        from clusterboot.topology import brackets, syntax

        lines = [at.line for problem in error.problems if (at := problem.location) and at.line]
        if foreign := syntax.find_foreign_format(text, lines, parsed=problems.is_yaml):
            # Report only the line from another format, not all the problems that it caused.
            Problems(file).fail("topology-syntax", *foreign)
        if not problems.is_yaml and (repaired := syntax.add_missing_colons(text)) != text:
            return load(repaired, file)
        _, line, column = error.problems[-1].location or Location(file)
        if (
            not problems.is_yaml
            and line
            and column
            and (typo := brackets.bracket_typo(text, Span(line, column)))
        ):
            Problems(file).fail("topology-syntax", *typo)
        raise


def _load(text: str, directory: Path, problems: Problems) -> Topology:
    values, span = read_yaml(text, problems)
    given, violations = read_values(values, span, directory)
    if violations:
        from clusterboot.topology.wrong_values import explain_violations

        explain_violations(violations, values, span, problems)
    problems.raise_if_any()
    simple_keys = ("name", "primaries", "replicas", "slots", "balance", "tls", "servers")
    fields = {key: given[key] for key in simple_keys if key in given}
    topology = Topology((), **fields, **given.get("plan", {}))
    drafts = expand("nodes", given["nodes"], span, problems)
    problems.raise_if_any()
    retiring = expand_retired(given.get("retire", []), topology, span, problems)
    hub = resolve_nodes(topology, drafts, retiring, span, problems)
    check_addresses(drafts, retiring, problems)
    check_auth_tls_servers(span, (*drafts, *retiring), problems)
    problems.raise_if_any()
    auth = given.get("auth")
    nodes = tuple(_build_node(draft, auth) for draft in drafts)
    retire = tuple(
        RetireEntry(draft.name, draft.id, _build_node(draft, auth) if draft.host else None, draft.span.line)
        for draft in retiring
    )
    return topology._replace(nodes=nodes, hub=hub, retire=retire, warnings=problems.warnings)


def _build_node(draft: NodeDraft, auth: Auth | None) -> Node:
    """Return the node with its own auth, or with the top-level auth if it has none."""
    fields = {field: getattr(draft, field) for field in Node._fields}
    return Node(**{**fields, "auth": draft.auth or auth})
