"""The record of what was imported from Redis, which makes the next import incremental.

The file is an SQLite database with a row for each key. Each write to the cluster is recorded twice:
as pending before it is sent, and with its outcome afterwards. So an import can safely resume after
a crash at any point.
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
# Crash recovery, run when the file is opened. The table ``coming`` holds the digests of values that
# the last import may or may not have written. Move each digest to its key's row, so that this
# import can recognize the value as its own.
_MERGE_PENDING_SQL: Final = """
INSERT INTO key SELECT database, key, 0, x'', 0, 0, digest FROM coming WHERE true
    ON CONFLICT (database, key) DO UPDATE SET coming = excluded.coming;
DELETE FROM coming;
"""
_PAGE_KEYS: Final = 500


class ImportedKey(NamedTuple):
    """The record of one imported key."""

    digest: bytes = b""  # the digest of the value that was imported
    expires_at_ms: int = 0  # Unix time; 0: it does not expire
    version: int = 0  # the key's version in this cluster after the import; 0 if not imported yet
    # The digest of a value that an interrupted import may or may not have written to this cluster.
    pending_digest: bytes = b""


class ImportRecord:
    """The SQLite file that records which keys were imported from one Redis.

    Each instance is one run of the import, and tracks which keys that run has seen in Redis.
    """

    def __init__(self, path: Path, process: str) -> None:
        """Open or create the SQLite file at ``path``. Raises OSError or sqlite3.Error.

        ``process`` identifies the source Redis: the ``run_id`` of each master (see INFO), joined by
        spaces.
        """
        os.close(os.open(path, os.O_CREAT | os.O_RDWR, 0o600))  # private, since it holds key names
        self._db = sqlite3.connect(path, timeout=0)
        # The exclusive lock allows only one import at a time. It also lets WAL mode work without
        # shared memory, which some file systems don't support.
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")
        try:
            self._db.execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorname.startswith(("SQLITE_BUSY", "SQLITE_LOCKED")):
                raise OSError(f"another import is at work on {path}") from error
            raise
        self._db.execute("PRAGMA synchronous = NORMAL")
        # Checkpoint less often than by default. Keys arrive in random order, so nearly every key
        # dirties a different page, and each checkpoint has to copy all dirty pages.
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
        """Record that this import has seen all keys, and save Redis' current ``run_id`` values."""
        with self._db:
            self._db.execute("DELETE FROM source")
            self._db.execute("INSERT INTO source VALUES (?)", (self._process,))

    def is_same_source(self, process: str) -> bool:
        """Return whether each current master of the source was there at the last complete import.

        The argument is the current ``run_id`` of each master, joined by spaces. A new id means that
        a master was restarted or replaced, and may have lost keys.
        """
        return {*process.split()} <= self._known

    def databases(self) -> set[int]:
        """The databases that have imported keys."""
        return {number for (number,) in self._db.execute("SELECT DISTINCT database FROM key")}

    def has_imported_keys(self) -> bool:
        """Whether any key was imported, not counting pending writes."""
        return self._db.execute("SELECT 1 FROM key WHERE version LIMIT 1").fetchone() is not None

    def load_and_mark_seen(self, database: int, keys: Sequence[bytes]) -> dict[bytes, ImportedKey]:
        """Return the records of these keys, and note that this run has seen the keys in Redis."""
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
        """Record that values with these digests are about to be written to the cluster."""
        # Append the pending writes to the separate table ``coming``, which is cheap. Updating each
        # key's row in the table ``key`` would be slow, because the keys come in random order.
        with self._db:
            self._db.executemany(
                "INSERT INTO coming VALUES (?, ?, ?)",
                [(database, key, digest) for key, digest in digests.items()],
            )

    def record_imported(self, database: int, rows: Mapping[bytes, ImportedKey]) -> None:
        """Record that these keys were imported, and that no write is in flight any more."""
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
        """Yield, in batches, the keys from earlier imports that this import has not found.

        They may have been deleted in Redis. The caller may ``drop`` keys between batches.
        """
        last: bytes | int = 0  # In SQLite, a number sorts before every blob.
        while rows := self._db.execute(
            "SELECT key, digest, deadline_ms, version, coming FROM key"
            " WHERE database = ? AND run < ? AND key > ? ORDER BY key LIMIT ?",
            (database, self._run, last, _PAGE_KEYS),
        ).fetchall():
            yield {key: ImportedKey(*row) for key, *row in rows}
            last = rows[-1][0]
