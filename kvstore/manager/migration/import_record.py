"""The record of what was imported from Redis, so that the next import is incremental.

The file is an SQLite database with a row for each key. It survives a crash at any time: each write
to the cluster is recorded as pending before, and its outcome after.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS source(process TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS key(
    database INTEGER NOT NULL, key BLOB NOT NULL, run INTEGER NOT NULL,
    digest BLOB NOT NULL, deadline_ms INTEGER NOT NULL, version INTEGER NOT NULL,
    coming BLOB NOT NULL,
    PRIMARY KEY (database, key)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS coming(database INTEGER NOT NULL, key BLOB NOT NULL, digest BLOB NOT NULL);
"""
# Folds in the writes that were in flight when the last import stopped.
_MERGE_PENDING_SQL: Final = """
INSERT INTO key SELECT database, key, 0, x'', 0, 0, digest FROM coming WHERE true
    ON CONFLICT (database, key) DO UPDATE SET coming = excluded.coming;
DELETE FROM coming;
"""
_PAGE_KEYS: Final = 500


class ImportedKey(NamedTuple):
    """The record of one imported key."""

    digest: bytes = b""  # of its value in Redis
    expires_at_ms: int = 0  # Unix time; 0: it does not expire
    version: int = 0  # that it got here; 0: none yet
    pending_digest: bytes = b""  # of a value that may or may not have been written here


class ImportRecord:
    """The rows of one import file. ``unseen_keys`` refers to the run that opened it."""

    def __init__(self, path: Path, process: str) -> None:
        """``process`` has the ids of the running Redis, or of all its masters. Raises OSError or sqlite3.Error."""
        os.close(os.open(path, os.O_CREAT | os.O_RDWR, 0o600))  # it has names of keys
        self._db = sqlite3.connect(path, timeout=0)
        # One import at a time. It also lets WAL do without shared memory, which some disks lack.
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")
        try:
            self._db.execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorname.startswith(("SQLITE_BUSY", "SQLITE_LOCKED")):
                raise OSError(f"another import is at work on {path}") from error
            raise
        self._db.execute("PRAGMA synchronous = NORMAL")
        # Keys come in no order, so each one changes a page of its own. A checkpoint copies them all.
        self._db.execute("PRAGMA wal_autocheckpoint = 10000")
        self._db.executescript(f"{_SCHEMA} BEGIN; {_MERGE_PENDING_SQL} COMMIT")
        (last,) = self._db.execute("SELECT ifnull(max(run), 0) FROM key").fetchone()
        self._run = last + 1
        self._process = process
        former = self._db.execute("SELECT process FROM source").fetchone()
        self._known = {*(former or (process,))[0].split()}
        if former is None:
            self.mark_complete()

    def close(self) -> None:
        self._db.close()

    def mark_complete(self) -> None:
        """Record that this run has seen all keys: the next one is compared with it."""
        with self._db:
            self._db.execute("DELETE FROM source")
            self._db.execute("INSERT INTO source VALUES (?)", (self._process,))

    def is_same_source(self, process: str) -> bool:
        """Whether all keys came from these Redis processes. Another process may have lost keys."""
        return {*process.split()} <= self._known

    def databases(self) -> set[int]:
        """The databases that have imported keys."""
        return {number for (number,) in self._db.execute("SELECT DISTINCT database FROM key")}

    def has_imported_keys(self) -> bool:
        """Whether any key was imported, not counting pending writes."""
        return self._db.execute("SELECT 1 FROM key WHERE version LIMIT 1").fetchone() is not None

    def load_and_mark_seen(self, database: int, keys: Sequence[bytes]) -> dict[bytes, ImportedKey]:
        """The records of these keys, which are marked as still in Redis."""
        marks = ",".join("?" * len(keys))
        found = self._db.execute(
            "SELECT key, digest, deadline_ms, version, coming FROM key"
            f" WHERE database = ? AND key IN ({marks})",
            (database, *keys),
        ).fetchall()
        with self._db:
            self._db.executemany(
                "UPDATE key SET run = ? WHERE database = ? AND key = ?",
                [(self._run, database, key) for key, *_ in found],
            )
        return {key: ImportedKey(*row) for key, *row in found}

    def record_pending(self, database: int, digests: Mapping[bytes, bytes]) -> None:
        """Record that values with these digests may be written, until ``record_imported``."""
        # The keys are unordered. Writing them into the key table twice would take twice as long.
        with self._db:
            self._db.executemany(
                "INSERT INTO coming VALUES (?, ?, ?)",
                [(database, key, digest) for key, digest in digests.items()],
            )

    def record_imported(self, database: int, rows: Mapping[bytes, ImportedKey]) -> None:
        """Replace the records of these keys, and clear all pending writes."""
        with self._db:
            self._db.execute("DELETE FROM coming")
            self._db.executemany(
                "INSERT OR REPLACE INTO key VALUES (?, ?, ?, ?, ?, ?, ?)",
                [(database, key, self._run, *row) for key, row in rows.items()],
            )

    def drop(self, database: int, keys: Iterable[bytes]) -> None:
        with self._db:
            self._db.executemany(
                "DELETE FROM key WHERE database = ? AND key = ?", [(database, key) for key in keys]
            )

    def unseen_keys(self, database: int) -> Iterator[dict[bytes, ImportedKey]]:
        """The keys that this run has not seen, in pages. They may be dropped meanwhile."""
        last: bytes | int = 0  # for sqlite any number is before all blobs
        while rows := self._db.execute(
            "SELECT key, digest, deadline_ms, version, coming FROM key"
            " WHERE database = ? AND run < ? AND key > ? ORDER BY key LIMIT ?",
            (database, self._run, last, _PAGE_KEYS),
        ).fetchall():
            yield {key: ImportedKey(*row) for key, *row in rows}
            last = rows[-1][0]
