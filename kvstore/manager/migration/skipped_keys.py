"""The keys that an import has left out, with the reasons."""

import json
import sqlite3
from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from kvstore.client.terminal_output import escaped_line
from kvstore.manager.migration.key_value_record import NAMED_MAX
from kvstore.manager.migration.redis_connection import PAGE_KEYS
from kvstore.text.progress_reports import pluralize
from raft.storage.disk import create_owner_only_file

SHOWN_CHARACTERS: Final = 60


class SkippedKeys:
    """Collects the keys that were not imported, and lists them in a file."""

    def __init__(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        self._path = path
        self._db = sqlite3.connect("")  # a temporary file, because there may be millions of keys
        self._db.execute("CREATE TABLE key(database, key, why, PRIMARY KEY (database, key))")
        self._count = 0
        # Warnings about keys that were imported, but lost some data that this store can't hold.
        self.warnings: set[str] = set()

    def close(self) -> None:
        self._db.close()

    def __len__(self) -> int:
        return self._count

    def add(self, database: int, key: bytes, why: str) -> None:
        """Record a skipped key and the reason, ignoring repeats."""
        added = self._db.execute("INSERT OR IGNORE INTO key VALUES (?, ?, ?)", (database, key, why))
        self._count += added.rowcount

    def find(self, database: int, keys: Collection[bytes]) -> set[bytes]:
        """Return those of these keys that were skipped."""
        query = "SELECT 1 FROM key WHERE database = ? AND key = ?"
        if not self._count:
            return set()
        return {key for key in keys if self._db.execute(query, (database, key)).fetchone()}

    def discard(self, database: int, keys: Collection[bytes]) -> None:
        for key in keys:
            query = "DELETE FROM key WHERE database = ? AND key = ?"
            self._count -= self._db.execute(query, (database, key)).rowcount

    def pages(self, database: int) -> Iterator[list[bytes]]:
        """Yield the skipped keys of a database. The caller may add and discard keys meanwhile."""
        query = "SELECT key FROM key WHERE database = ? AND key > ? ORDER BY key LIMIT ?"
        last: bytes | int = 0  # In SQLite, a number sorts before every blob.
        while rows := self._db.execute(query, (database, last, PAGE_KEYS)).fetchall():
            yield [key for (key,) in rows]
            last = rows[-1][0]

    def save(self) -> str:
        """Write the file, and return a summary, or "" if no key was skipped. Raises OSError."""
        self._path.unlink(missing_ok=True)
        if not self._count:
            return ""
        counts: Counter[str] = Counter()
        some: dict[str, list[str]] = {}  # the first few key names for each reason
        with create_owner_only_file(self._path) as file:
            for database, key, why in self._db.execute("SELECT * FROM key"):
                name = key.decode(errors="backslashreplace")
                row = {"key": name, "database": database, "why": why}
                file.write(escaped_line(json.dumps(row, ensure_ascii=False)).encode() + b"\n")
                counts[why] += 1
                if counts[why] <= NAMED_MAX:
                    some.setdefault(why, []).append(_quote(name))
        lines = [f"{pluralize(self._count, 'key')} could not be copied. {self._path} lists them:"]
        for why, names in some.items():
            more = counts[why] - len(names)
            lines.append(f"  {why}: {', '.join(names)}{f' and {more:,} more' if more else ''}")
        return "\n".join(lines)


def _quote(name: str) -> str:
    """Shorten a key's name, and replace control characters, which could affect the terminal."""
    short = "".join(c if c.isprintable() else "?" for c in name[:SHOWN_CHARACTERS])
    return f'"{short}{"..." if len(name) > SHOWN_CHARACTERS else ""}"'
