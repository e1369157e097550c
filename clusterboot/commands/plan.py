"""`plan`, `validate` and `schema`: commands that work on topology files without connecting."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from clusterboot import render
from clusterboot.commands.connect import name_file
from clusterboot.commands.process import write
from clusterboot.commands.shell import Shell
from clusterboot.disk.topology_file import label, read, security_warnings
from clusterboot.errors import Exit, Location, TopologyError, warning, worst
from clusterboot.plan.placement import place
from clusterboot.plan.steps import plan as make_plan
from clusterboot.results import Validated
from clusterboot.topology import Strategy


def plan(shell: Shell, file: Path, form: str | None, strategy: Strategy | None) -> Exit:
    """Print the plan for fresh nodes. `form` is the value of --format, which -o json overrides."""
    if form not in (None, "json"):
        shell.without("output")
    if shell.json or form == "json":
        shell.json, form = True, "json"
    result = plan_fresh(file, strategy)
    shell.warn(result.warnings)
    if form == "commands":
        write(render.script.script(result.topology, result.plan, label(file)))
        return Exit.DONE
    if form == "mermaid":
        diagram = render.github.plan_diagram(result)
        if limits := render.github.raised_limits(diagram):
            message = "this diagram exceeds Mermaid's default size limits, so GitHub will not display it."
            draw = "mmdc --configFile limits.json --input plan.mmd"
            hint = f"save it as plan.mmd and {limits} as limits.json, then run '{draw}'"
            shell.warn([warning("diagram-too-large", message, hint=hint)])
        write(diagram)
        return Exit.DONE
    shell.result(lambda: render.json.validated(result, "plan"), lambda to: render.plan_text.plan(to, result))
    return Exit.DONE


def plan_fresh(file: Path, strategy: Strategy | None = None) -> Validated:
    """Read a topology file and plan it for fresh nodes."""
    name_file(file)
    topology = read(file).with_strategy(strategy)
    placement = place(topology)
    warnings = (*topology.warnings, *placement.warnings, *security_warnings(topology, file))
    return Validated(topology, placement, make_plan(topology, placement), warnings)


def schema() -> Exit:
    """Print the JSON Schema for topology files that ships with the package."""
    from importlib.resources import files

    write(files("clusterboot.topology").joinpath("schema.json").read_text(encoding="utf-8"))
    return Exit.DONE


def validate(shell: Shell, files: Sequence[Path]) -> Exit:
    """Check each topology file, and summarize the cluster that it describes."""
    if len(files) == 1:
        _validate(shell, files[0])
        return Exit.DONE
    if shell.json:
        document = render.json.validated_files([(label(file), _document(file)) for file in files])
        shell.print_document(document)
        return Exit(document["exit"])
    exits = []
    for file in files:
        try:
            _validate(shell, file, named=True)
        except TopologyError as wrong:
            exits.append(shell.fail("validate", wrong.problems))
    return worst(exits)


def _validate(shell: Shell, file: Path, *, named: bool = False) -> None:
    """Check one file and print that it is valid. With `named`, each warning begins with the file name."""
    result, name = plan_fresh(file), label(file)
    located = [problem._replace(location=problem.location or Location(name)) for problem in result.warnings]
    shell.warn(located if named else result.warnings)
    shell.result(
        lambda: render.json.validated(result), lambda to: render.plan_text.validated(to, result, name)
    )


def _document(file: Path) -> render.json.Document:
    try:
        return render.json.validated(plan_fresh(file))
    except TopologyError as wrong:
        return render.json.failure("validate", wrong.problems)
