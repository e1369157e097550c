"""`fault`: break a test cluster on purpose, or heal it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from clusterboot import render
from clusterboot.base.passwords import mask_node
from clusterboot.base.wording import join_words
from clusterboot.cli.argument_order import is_topology
from clusterboot.cli.connect import ConnectOptions, default_file, load_access
from clusterboot.cli.process import run_async, write_stdout
from clusterboot.cli.shell import Shell
from clusterboot.core.results import FaultResult
from clusterboot.errors import ClusterbootError, Exit, usage_error
from clusterboot.testing.faults.fault import Fault, apply_fault

# What each verb applies to.
_SUBJECTS = dict.fromkeys(("failover", "move", "half-move"), "KEY")
_SUBJECTS |= dict.fromkeys(("kill", "restart", "pause", "resume"), "NODE") | {"heal": "", "primary-of": "KEY"}


def fault(shell: Shell, words: Sequence[str], to: str | None, options: ConnectOptions) -> Exit:
    """Apply a fault. For a key, print the address of its primary or its target, for use in scripts."""
    wanted, file = _parse(words, to)
    access = load_access(file, options)
    apply = partial(apply_fault, wanted, file, access.topology, access.credentials, deadline=access.deadline)
    try:
        result = run_async(access.with_fleet(apply, on_exchange=shell.on_exchange))
    except ClusterbootError as error:
        if not isinstance(error.partial_result, FaultResult):
            raise
        return shell.fail("fault", error.problems, render.json.fault(error.partial_result, error.problems))
    shell.warn(result.warnings)
    if shell.json:
        shell.print_document(render.json.fault(result))
    elif _SUBJECTS[wanted.verb] == "KEY" and (wanted.verb == "primary-of" or not shell.quiet):
        write_stdout(f"{result.address}\n")
    return Exit.DONE


def _parse(words: Sequence[str], to: str | None) -> tuple[Fault, Path]:
    """Return the fault and the topology file that the arguments name. Raises UsageError."""
    verb, *rest = words
    if verb not in _SUBJECTS:
        message = f"{mask_node(verb)} is not a fault."
        raise usage_error(message, f"start with one of {join_words([*_SUBJECTS])}")
    subject = _SUBJECTS[verb]
    usage = " ".join(filter(None, ("use: clusterboot fault", verb, subject, "[FILE]")))
    subjects, files = rest[: bool(subject)], rest[bool(subject) :]
    # A file in the place of the key would otherwise count as a key, in whichever cluster is the default.
    if subject and (not subjects or (is_topology(Path(rest[0])) and os.path.isfile(rest[0]))):  # noqa: PTH113
        raise usage_error(f"'{verb}' needs a {subject.lower()} as its first argument.", usage)
    if len(files) > 1:
        raise usage_error(f"'{verb}' was given too many arguments.", usage)
    if to is not None and verb not in ("move", "half-move"):
        raise usage_error("--to names the target of 'move' or 'half-move'.", "omit --to")
    named = files[0] if files else os.environ.get("CLUSTERBOOT_TOPOLOGY")
    hint = "run it inside 'clusterboot run', or add the file that you gave to 'up --spawn'"
    return Fault(verb, "".join(subjects), to), Path(named) if named else default_file(hint)
