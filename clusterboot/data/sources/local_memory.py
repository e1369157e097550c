"""How much memory this machine has for RDB files and big keys. Only Linux reports it."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from clusterboot.base.wording import megabytes, quoted_key
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import to_int
from clusterboot.data.sources.rdb_files import RdbFile
from clusterboot.errors import Problem, refusal

_ROOT = Path("/")
# Loading an RDB file takes at least this many bytes of memory for each byte of the file.
_MEMORY_PER_FILE_BYTE = 1.5
# Copying a key takes this many bytes of memory for each byte of its dump. The dump is held once in
# clusterboot, and once in a local server's reply.
MEMORY_PER_DUMP_BYTE = 2
# A cgroup's usage includes cached files. They count as free memory here, because the kernel drops them when
# it needs the memory.
_CACHED_FILES = re.compile(r"^(?:in)?active_file (\d+)", re.MULTILINE)
# Each pair names the file with a limit, and the file with the usage that counts toward that limit. The first
# two pairs are for cgroup v2, and the last is for v1.
_CGROUP_FILES = (
    ("memory.max", "memory.current"),
    ("memory.high", "memory.current"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
)


def local_memory_refusal(file: RdbFile) -> Problem | None:
    """Return a refusal if this machine clearly has too little free memory to load a file.

    Unlike `big_key_refusal`, this ignores cgroup limits.
    """
    return _refusal(str(file.path), needed=_MEMORY_PER_FILE_BYTE * file.size, available=_available())


def big_key_refusal(key: bytes, dump_size: int) -> Problem | None:
    """Return a refusal if this machine has too little free memory to copy a key."""
    subject = f"the key {quoted_key(key)}"
    return _refusal(subject, needed=MEMORY_PER_DUMP_BYTE * dump_size, available=spare_memory())


def _refusal(subject: str, needed: float, available: int | None) -> Problem | None:
    if available is not None and available < needed:
        message = f"reading {subject} needs at least {megabytes(needed)} of memory on this machine, "
        message += f"but only {megabytes(available)} is free."
        return refusal("too-little-memory", message, hint="run the command on a machine with more memory")
    return None


def spare_memory() -> int | None:
    """Return how many more bytes of memory this process can use, or None if that is unknown.

    Unlike `_available`, this also respects the cgroup limits of a container or a service.
    """
    available = _available()
    if available is None:
        return None
    return min([available, *_free_in_cgroups()])


def memory_for_replies() -> int:
    """Like `spare_memory`, but assume that half of the memory is free if that is unknown."""
    spare = spare_memory()
    if spare is None:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    return spare


def _available() -> int | None:
    """Return the bytes that are free on this machine, if known."""
    fields = parse_fields(_read(_ROOT / "proc/meminfo"))
    if "MemAvailable" not in fields:
        return None
    kilobytes = to_int(fields["MemAvailable"].strip(" kB"))
    return 1024 * kilobytes


def _free_in_cgroups() -> Iterator[int]:
    for line in _read(_ROOT / "proc/self/cgroup").splitlines():
        # A line looks like "4:memory:/path". In cgroup v2, the controller is empty.
        _, _, controller_and_path = line.partition(":")
        controller, _, path = controller_and_path.partition(":/")
        # Check the group and all its parents up to the root. The parents' limits apply too, and a container
        # may see its own group as the root.
        for group in (Path(path), *Path(path).parents):
            directory = _ROOT / "sys/fs/cgroup" / controller / group
            for limit_file, usage_file in _CGROUP_FILES:
                limit = _read(directory / limit_file)
                if limit.isdecimal():  # otherwise the file is missing, or says "max" for no limit
                    statistics = _read(directory / "memory.stat")
                    cached = sum(int(size) for size in _CACHED_FILES.findall(statistics))
                    usage = to_int(_read(directory / usage_file))
                    usage_without_cache = usage - cached
                    yield max(0, int(limit) - usage_without_cache)


def _read(path: Path) -> str:
    """Return the text of a file, or "" if it cannot be read."""
    with suppress(OSError):
        return path.read_text(errors="surrogateescape").strip()
    return ""
