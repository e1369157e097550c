"""`fault`: break a test cluster on purpose, or heal it."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

from clusterboot import render
from clusterboot.base.passwords import mask_node
from clusterboot.base.wording import join_words
from clusterboot.cli import parameters
from clusterboot.cli.app import command, option
from clusterboot.cli.completions import any_path
from clusterboot.cli.connect import ConnectOptions, default_file, load_access
from clusterboot.cli.parameters import argument
from clusterboot.cli.process import run_async, write_stdout
from clusterboot.cli.shell import Shell
from clusterboot.errors import ClusterbootError, Exit, usage_error

# What each verb applies to, or None if it takes no subject.
_SUBJECT_KIND_BY_VERB = {
    "failover": "KEY",
    "move": "KEY",
    "half-move": "KEY",
    "kill": "NODE",
    "restart": "NODE",
    "pause": "NODE",
    "resume": "NODE",
    "heal": None,
    "primary-of": "KEY",
}


@command("clusterboot fault failover order:1", "clusterboot fault heal topology.yaml")
def fault(
    shell: Shell,
    # The verb and the subject are not paths. `any_path` only turns off the completion of topology files.
    verb: Annotated[str, argument("One of the verbs above.", complete=any_path, metavar="VERB")],
    subject: Annotated[
        str | None, argument("A key, or a node's name or address.", complete=any_path, metavar="KEY|NODE")
    ] = None,
    path: Annotated[
        str | None, argument("Default: $CLUSTERBOOT_TOPOLOGY, which 'run' sets, or else topology.yaml.")
    ] = None,
    *,
    to: Annotated[
        str | None, option("--to", "With move or half-move: the target. Default: any other primary.", "NODE")
    ] = None,
    timeout: parameters.Timeout = None,
) -> Exit:
    """Break a test cluster on purpose, or heal it.

    Works only on servers that 'run' or 'up --spawn' started. Each verb exits once its effect is complete.

    \b
      failover KEY    a replica takes over its shard; prints that replica
      move KEY        moves its slot, so clients get MOVED; prints the target
      half-move KEY   moves only the key, so clients get ASK; prints the target
      kill NODE       kills the server
      restart NODE    starts it again, after killing it if it runs
      pause NODE      suspends the server, so that clients hang
      resume NODE     lets it continue
      heal            all servers run, no slot is open, the cluster is Ready
      primary-of KEY  prints the key's primary; waits if it is being replaced
    """
    from clusterboot.core.results import FaultResult
    from clusterboot.testing.faults.fault import Fault, apply_fault

    # If the verb takes no subject, the parser puts the file in `subject`. So the verb decides which word is
    # the subject and which is the file.
    arguments = [word for word in (subject, path) if word is not None]
    key_or_node, named_file = _subject_and_file(verb, arguments)
    if to is not None and verb not in ("move", "half-move"):
        raise usage_error("--to names the target of 'move' or 'half-move'.", "omit --to")
    hint = "run it inside 'clusterboot run', or add the file that you gave to 'up --spawn'"
    file = Path(named_file) if named_file else default_file(hint)
    access = load_access(file, ConnectOptions(timeout))
    wanted = Fault(verb, subject=key_or_node, to=to)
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
    elif _prints_address(verb, quiet=shell.quiet):
        write_stdout(f"{result.address}\n")
    return Exit.DONE


def _prints_address(verb: str, *, quiet: bool) -> bool:
    """Return whether to print a node's address for scripts: the key's primary, or the target of a move."""
    if verb == "primary-of":  # this verb does nothing but print, so it ignores --quiet
        return True
    result_has_address = _SUBJECT_KIND_BY_VERB[verb] == "KEY"  # every verb for a key reports a node
    return result_has_address and not quiet


def _subject_and_file(verb: str, arguments: Sequence[str]) -> tuple[str, str | None]:
    """Return the verb's subject (a key or a node) and the topology file. Raises UsageError.

    The subject is empty if the verb takes none. If `arguments` names no file, the file comes from the
    variable CLUSTERBOOT_TOPOLOGY, and is None if that variable is not set.
    """
    if verb not in _SUBJECT_KIND_BY_VERB:
        message = f"{mask_node(verb)} is not a fault."
        raise usage_error(message, f"start with one of {join_words(list(_SUBJECT_KIND_BY_VERB))}")
    kind = _SUBJECT_KIND_BY_VERB[verb]
    if kind is not None:
        usage = f"use: clusterboot fault {shlex.quote(verb)} {kind} [FILE]"
        # Reject a topology file in place of the subject. Otherwise the file's name would be taken as a key,
        # and the fault would hit the default cluster.
        if not arguments or _is_topology_file(arguments[0]):
            raise usage_error(f"'{verb}' needs a {kind.lower()} as its first argument.", usage)
        subject, *files = arguments
    else:
        usage = f"use: clusterboot fault {shlex.quote(verb)} [FILE]"
        subject = ""
        files = list(arguments)
    if len(files) > 1:
        raise usage_error(f"'{verb}' was given too many arguments.", usage)
    file = files[0] if files else os.environ.get("CLUSTERBOOT_TOPOLOGY")
    return subject, file


def _is_topology_file(word: str) -> bool:
    from clusterboot.cli.argument_order import is_topology

    # Avoid `Path.is_file`, which raises if a name is too long. The word may be a long key.
    return is_topology(Path(word)) and os.path.isfile(word)  # noqa: PTH113
