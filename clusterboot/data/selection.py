"""The part of a source that `restore` copies."""

from __future__ import annotations

from shlex import quote
from typing import NamedTuple

from clusterboot.core.nodes.views import View


class Selection(NamedTuple):
    """The keys to copy, chosen by their `database` and by a `pattern` for their names.

    A field that is None does not limit the selection. If one database is selected, its keys are copied into
    database 0.
    """

    database: int | None = None
    pattern: str | None = None

    @property
    def is_partial(self) -> bool:
        """Whether some keys may be left out."""
        return self != ALL_KEYS

    @property
    def flags(self) -> str:
        """The selection as options, which every suggested command must repeat. A space precedes each."""
        flags = ""
        if self.database is not None:
            flags += f" --database {self.database:d}"
        if self.pattern is not None:
            flags += f" --match {quote(self.pattern)}"
        return flags

    def describe(self, source: str) -> str:
        """Return a phrase such as "keys matching 'a:*' in database 3 of dump.rdb"."""
        phrase = source
        if self.database is not None:
            phrase = f"database {self.database} of {phrase}"
        if self.pattern is not None:
            phrase = f"keys matching '{self.pattern}' in {phrase}"
        return phrase

    def databases(self, view: View) -> dict[int, int]:
        """Return a server's key count for each selected database that may have keys.

        That always includes database 0, because some servers, such as Kvrocks, count keys only on request.
        The counts include the keys that do not match `pattern`.
        """
        counts = {0: 0} | {number: count for number, count in sorted(view.databases.items()) if count}
        return {number: count for number, count in counts.items() if self.database in (None, number)}

    def target_database(self, database: int) -> int:
        """Return the database that gets the keys from a source's `database`."""
        copies_all_databases = self.database is None
        return database if copies_all_databases else 0


ALL_KEYS = Selection()
