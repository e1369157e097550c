"""Turn a file into a `Topology` by running all stages in order."""

from __future__ import annotations

from pathlib import Path

from clusterboot.errors import TopologyError
from clusterboot.topology.document import decode, read_yaml
from clusterboot.topology.excerpts import Span
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.keys import NodeDraft
from clusterboot.topology.machines import with_machines_from_file
from clusterboot.topology.model import Auth, Node, RetireEntry, Topology
from clusterboot.topology.node_list import check_addresses, expand, expand_retired
from clusterboot.topology.reader import read_values
from clusterboot.topology.rules import check_auth_tls_servers, resolve_nodes


def load(data: bytes | str, file: str) -> Topology:
    """Return the validated topology that a file describes, with ranges expanded and defaults filled in.

    `data` is the file's content, so this function reads no file. `file` is the name that problems show.
    Relative paths (`tls.*`, `password_file`) are resolved against the directory of `file`.

    Raises TopologyError with the problems in file order. The structure is checked first. The meaning is
    checked only if the structure is valid.
    """
    problems = Problems(file)
    text = data if isinstance(data, str) else decode(data, problems)
    try:
        return _load(text, Path(file).parent, problems)
    except TopologyError as error:
        from clusterboot.topology import brackets, syntax

        locations = [problem.location for problem in error.problems if problem.location]
        problem_lines = [location.line for location in locations if location.line]
        foreign_format = syntax.find_foreign_format(text, problem_lines, parsed=problems.is_yaml)
        if foreign_format:
            # Start a new `Problems`, to report only the foreign line and not the problems that it caused.
            message, span, hint = foreign_format
            Problems(file).fail("topology-syntax", message, span, hint)
        if problems.is_yaml:
            raise  # the explanations below apply only if the YAML parser failed
        repaired = syntax.add_missing_colons(text)
        if repaired != text:
            # Load again to get a better error. The added colons fix only the YAML, not the user's mistake.
            return load(repaired, file)
        failed_at = error.problems[-1].location
        if failed_at is not None and failed_at.line and failed_at.column:
            place = Span(line=failed_at.line, column=failed_at.column)
            typo = brackets.bracket_typo(text, place)
            if typo:
                message, span, hint = typo
                Problems(file).fail("topology-syntax", message, span, hint)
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
    plan_fields = given.get("plan", {})
    topology = Topology(nodes=(), **fields, **plan_fields)  # the nodes are added once they are valid
    drafts = expand("nodes", given["nodes"], span, problems)
    problems.raise_if_any()
    retiring = expand_retired(given.get("retire", []), topology, span, problems)
    hub = resolve_nodes(topology, drafts, retiring, span, problems)
    check_addresses(drafts, retiring, problems)
    check_auth_tls_servers(span, (*drafts, *retiring), problems)
    problems.raise_if_any()
    default_auth = given.get("auth")
    nodes = tuple(_build_node(draft, default_auth) for draft in drafts)
    retire = tuple(_build_retire_entry(draft, default_auth) for draft in retiring)
    topology = topology._replace(nodes=nodes, hub=hub, retire=retire, warnings=problems.warnings)
    return with_machines_from_file(topology)


def _build_node(draft: NodeDraft, default_auth: Auth | None) -> Node:
    """Return the node with its own auth, or with the top-level auth if it has none."""
    fields = {field: getattr(draft, field) for field in Node._fields if field != "real_host"}
    fields["auth"] = draft.auth or default_auth
    return Node(**fields)


def _build_retire_entry(draft: NodeDraft, default_auth: Auth | None) -> RetireEntry:
    has_address = bool(draft.host)  # a member may be listed only by its ID
    node = _build_node(draft, default_auth) if has_address else None
    return RetireEntry(name=draft.name, id=draft.id, node=node, line=draft.span.line)
