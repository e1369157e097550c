"""`plan`, `validate` and `schema`: commands that work on topology files without connecting."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from clusterboot import render
from clusterboot.cli.connect import set_hint_file
from clusterboot.cli.process import write_stdout
from clusterboot.cli.shell import Shell
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import plan_steps
from clusterboot.core.results import ValidateResult
from clusterboot.disk.topology_file import display_name, read, security_warnings
from clusterboot.errors import Exit, Location, TopologyError, warning, worst_exit
from clusterboot.topology import Strategy


def plan(shell: Shell, file: Path, form: str | None, strategy: Strategy | None) -> Exit:
    """Print the plan for fresh nodes. `form` is the value of --format, which -o json overrides."""
    if form not in (None, "json"):
        shell.ignore_env_default("output")
    if shell.json or form == "json":
        shell.json, form = True, "json"
    result = plan_fresh(file, strategy)
    shell.warn(result.warnings)
    if form == "commands":
        write_stdout(render.script.script(result.topology, result.plan, display_name(file)))
    elif form == "mermaid":
        diagram = render.github.plan_diagram(result)
        if limits := render.github.required_limits(diagram):
            message = "this diagram exceeds Mermaid's default size limits, so GitHub will not display it."
            draw = "mmdc --configFile limits.json --input plan.mmd"
            hint = f"save it as plan.mmd and {limits} as limits.json, then run '{draw}'"
            shell.warn([warning("diagram-too-large", message, hint=hint)])
        write_stdout(diagram)
    else:
        shell.show(lambda: render.json.validate(result, "plan"), lambda to: render.plan_text.plan(to, result))
    return Exit.DONE


def plan_fresh(file: Path, strategy: Strategy | None = None) -> ValidateResult:
    """Read a topology file and plan it for fresh nodes."""
    set_hint_file(file)
    topology = read(file).with_strategy(strategy)
    placement = place_nodes(topology)
    warnings = (*topology.warnings, *placement.warnings, *security_warnings(topology, file))
    return ValidateResult(topology, placement, plan_steps(topology, placement), warnings)


def schema() -> Exit:
    """Print the JSON Schema for topology files that ships with the package."""
    from importlib.resources import files

    write_stdout(files("clusterboot.topology").joinpath("schema.json").read_text(encoding="utf-8"))
    return Exit.DONE


def validate(shell: Shell, files: Sequence[Path]) -> Exit:
    """Check each topology file, and summarize the cluster that it describes."""
    if len(files) == 1:
        _validate(shell, files[0])
        return Exit.DONE
    if shell.json:
        documents = [(display_name(file), _validation_document(file)) for file in files]
        document = render.json.validate_files(documents)
        shell.print_document(document)
        return Exit(document["exit"])
    exits = []
    for file in files:
        try:
            _validate(shell, file, named=True)
        except TopologyError as error:
            exits.append(shell.fail("validate", error.problems))
    return worst_exit(exits)


def _validate(shell: Shell, file: Path, *, named: bool = False) -> None:
    """Check one file and print that it is valid. With `named`, each warning begins with the file name."""
    result, name = plan_fresh(file), display_name(file)
    located = [problem._replace(location=problem.location or Location(name)) for problem in result.warnings]
    shell.warn(located if named else result.warnings)
    shell.show(lambda: render.json.validate(result), lambda to: render.plan_text.validated(to, result, name))


def _validation_document(file: Path) -> render.json.Document:
    try:
        return render.json.validate(plan_fresh(file))
    except TopologyError as error:
        return render.json.failure("validate", error.problems)
