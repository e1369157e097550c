"""`schema`: print the JSON Schema for topology files."""

from __future__ import annotations

from clusterboot.cli.app import command
from clusterboot.cli.process import write_stdout
from clusterboot.errors import Exit


@command("clusterboot schema > topology.schema.json")
def schema() -> Exit:
    """Print the JSON Schema for topology files, for use in editors.

    Editors that use the YAML language server validate a topology file that starts with this line:

    \b
      # yaml-language-server: $schema=topology.schema.json

    They look for the schema next to the topology file. The example below writes it.
    """
    from importlib.resources import files

    write_stdout(files("clusterboot.topology").joinpath("schema.json").read_text(encoding="utf-8"))
    return Exit.DONE
