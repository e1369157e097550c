"""Checks that the program of the user's command can start, before anything is changed."""

from __future__ import annotations

import codecs
import os
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

from clusterboot.errors import usage_error
from clusterboot.local.guardian_client import find_command

_BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def check_programs(programs: Iterable[str]) -> None:
    """Raise an error if one of the programs is missing, or is a script that the system cannot run."""
    for program in dict.fromkeys(programs):
        _check_first_line(find_command(program))


def _check_first_line(path: str) -> None:
    try:
        with Path(path).open("rb") as file:
            start = file.read(256)
    except OSError:  # a program need not be readable
        return
    if start.startswith(_BYTE_ORDER_MARKS):
        hint = "save it as UTF-8 without a BOM, and with Unix line endings"
        raise usage_error(f"the script {path} starts with a byte order mark.", hint)
    if not start.startswith(b"#!"):
        is_binary = b"\0" in start
        if is_binary:
            return
        raise usage_error(
            f"the script {path} does not name its interpreter.", "make '#!/bin/sh' its first line"
        )
    first_line, _, _ = start.partition(b"\n")
    if first_line.endswith(b"\r"):
        raise usage_error(f"the script {path} has Windows line endings.", "save it with Unix line endings")
    interpreter_line, _, _ = first_line.removeprefix(b"#!").partition(b"\0")  # where the system stops reading
    _check_interpreter(path, os.fsdecode(interpreter_line).split())


def _check_interpreter(path: str, argv: list[str]) -> None:
    exists = bool(argv) and os.access(argv[0], os.X_OK)
    match argv:
        case ["/usr/bin/env" | "/bin/env", name, *options] if not name.startswith("-"):
            if options and sys.platform == "linux":  # where env gets the rest of the line as one word
                message = f"the script {path} passes options through env, which Linux does not support."
                raise usage_error(message, "write 'env -S' instead of 'env' in its first line")
            exists = exists and shutil.which(name) is not None
    if not exists:
        raise usage_error(f"the interpreter of the script {path} does not exist.", "correct its first line")
