"""`validate`: check topology files, and summarize the clusters that they describe."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from clusterboot import render
from clusterboot.cli.app import command
from clusterboot.cli.connect import default_file
from clusterboot.cli.parameters import argument
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, Location, Problem, TopologyError, worst_exit


@command("clusterboot validate topology.yaml")
def validate(
    shell: Shell,
    paths: Annotated[
        list[Path] | None, argument("Topology files, or '-' for stdin. Default: topology.yaml.")
    ] = None,
) -> Exit:
    """Check topology files. Problems are reported with line and column."""
    from clusterboot.disk.topology_file import display_name

    files = paths or [default_file()]
    if len(files) == 1:
        _validate(shell, files[0])  # if this raises, `Shell.run_command` reports the error
        return Exit.DONE
    # With several files, an invalid file must not keep the others from being checked.
    if shell.json:
        documents = [(display_name(file), _validation_document(file)) for file in files]
        document = render.json.validate_files(documents)
        shell.print_document(document)
        return Exit(document["exit"])
    failure_exits = []
    for file in files:
        try:
            _validate(shell, file, name_in_warnings=True)
        except TopologyError as error:
            exit_status = shell.fail("validate", error.problems)
            failure_exits.append(exit_status)
    return worst_exit(failure_exits)  # success if there are none


def _validate(shell: Shell, file: Path, *, name_in_warnings: bool = False) -> None:
    """Check one file, and print that it is valid. `name_in_warnings` adds the file's name to each warning."""
    from clusterboot.cli.planning import plan_fresh
    from clusterboot.disk.topology_file import display_name

    result = plan_fresh(file)
    name = display_name(file)
    warnings = list(result.warnings)
    if name_in_warnings:
        warnings = [_with_location(problem, name) for problem in warnings]
    shell.warn(warnings)
    shell.show(
        document=lambda: render.json.validate(result),
        text=lambda page: render.plan_text.validated(page, result, name),
    )


def _with_location(problem: Problem, file_name: str) -> Problem:
    return problem if problem.location else problem._replace(location=Location(file_name))


def _validation_document(file: Path) -> render.json.Document:
    from clusterboot.cli.planning import plan_fresh

    try:
        return render.json.validate(plan_fresh(file))
    except TopologyError as error:
        return render.json.failure("validate", error.problems)
