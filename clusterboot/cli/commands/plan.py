"""`plan`: print the plan for fresh nodes, without connecting."""

from __future__ import annotations

from typing import Annotated, Literal

from clusterboot import render
from clusterboot.cli import parameters
from clusterboot.cli.app import command, option
from clusterboot.cli.connect import default_file
from clusterboot.cli.process import write_stdout
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, warning


@command("clusterboot plan topology.yaml")
def plan(
    shell: Shell,
    path: parameters.File = None,
    form: Annotated[
        Literal["table", "json", "commands", "mermaid"] | None,
        option(
            "--format",
            "'commands' prints an equivalent redis-cli shell script. 'mermaid' prints a diagram for "
            "Markdown. Default: table.",
        ),
    ] = None,
    strategy: parameters.Strategy = None,
) -> Exit:
    """Print the plan for fresh nodes, without connecting."""
    from clusterboot.cli.planning import plan_fresh
    from clusterboot.disk.topology_file import display_name

    file = path or default_file()
    # `-o json` on the command line overrides --format, and --format overrides a default from the environment.
    wants_text = form in ("table", "commands", "mermaid")
    if wants_text:
        shell.ignore_env_default("output")
    if form == "json":
        shell.json = True
    elif shell.json:
        form = "json"
    result = plan_fresh(file, strategy)
    shell.warn(result.warnings)
    if form == "commands":
        write_stdout(render.script.script(result.topology, result.plan, display_name(file)))
    elif form == "mermaid":
        diagram = render.github.plan_diagram(result)
        limits = render.github.required_limits(diagram)  # None if the defaults are enough
        if limits:
            message = "this diagram exceeds Mermaid's default size limits, so GitHub will not display it."
            draw = "mmdc --configFile limits.json --input plan.mmd"
            hint = f"save it as plan.mmd and {limits} as limits.json, then run '{draw}'"
            shell.warn([warning("diagram-too-large", message, hint=hint)])
        write_stdout(diagram)
    else:
        shell.show(
            document=lambda: render.json.validate(result, command="plan"),
            text=lambda page: render.plan_text.plan(page, result),
        )
    return Exit.DONE
