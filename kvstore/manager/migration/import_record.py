"""The record of what was imported from Redis, which makes the next import incremental.

The file is an SQLite database with a row for each key. Each write to the cluster is recorded twice:
as pending before it is sent, and with its outcome afterwards. So an import can safely resume after
a crash at any point.

Keys come in random order, so adding a batch to the sorted table ``key`` changes a page of the file
for nearly every key. That is why rows are first appended to the table ``recent``. They are merged
into ``key`` in large, sorted runs, or as soon as one of them is needed.
"""

import os
import secrets
import sqlite3
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.manager.migration.redis_connection import PAGE_KEYS
from kvstore.text.progress_reports import ManagerError

_FORMAT: Final = 1
_RECENT_KEYS_MAX: Final = 100_000
_ROW: Final = "digest, expires_ms, version, groups, dump"
_SCHEMA: Final = f"""
CREATE TABLE source(process TEXT NOT NULL, id TEXT NOT NULL, batch BLOB NOT NULL);
CREATE TABLE key(database, key, run, {_ROW}, PRIMARY KEY (database, key)) WITHOUT ROWID;
CREATE TABLE recent(database, key, run, {_ROW});
CREATE TABLE pending(database, key, {_ROW});
CREATE TABLE library(name PRIMARY KEY, code);
PRAGMA user_version = {_FORMAT};
"""


class ImportedKey(NamedTuple):
    """The record of one imported key. ``ImportedKey()`` stands for a key that was not imported."""

    digest: bytes = b""  # the ``KeyCopy.digest`` of the imported value
    expires_ms: int = 0  # Unix time; 0: it does not expire
    version: int = 0  # the key's version in this cluster after the import; 0: it was missing
    # For a stream, a hash of its consumer groups here. Their changes leave the version as it is.
    groups: bytes = b""
    # For a hash whose fields expire, the imported value. Such an expiry changes the version.
    dump: bytes = b""


class ImportRecord:
    """The SQLite file that records which keys were imported from one Redis.

    A *run* is one scan of all keys. The record tracks which keys the current run has seen in Redis.
    """

    def __init__(self, path: Path, process: str) -> None:
        """Open or create the SQLite file at ``path``. Raises OSError, ManagerError or sqlite3.Error.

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
        self._db.execute("PRAGMA cache_size = -65536")  # in KiB: enough for about a million keys
        if not self._db.execute("SELECT 1 FROM sqlite_master").fetchone():
            self._db.executescript(f"BEGIN; {_SCHEMA}")
            with self._db:
                self._db.execute(
                    "INSERT INTO source VALUES (?, ?, x'')", (process, secrets.token_hex(8))
                )
        if self._db.execute("PRAGMA user_version").fetchone() != (_FORMAT,):
            self._db.close()
            raise ManagerError(
                f"{path} is from another release of kv-cluster. Finish the import with that "
                "release, or delete the file and the imported keys, and start again"
            )
        self._recent_keys: set[bytes] = set()  # the names in the table ``recent``
        self._merge_recent()
        (self._run,) = self._db.execute("SELECT ifnull(max(run), 0) FROM key").fetchone()
        self.id: str = self._db.execute("SELECT id FROM source").fetchone()[0]  # a random one

    def close(self) -> None:
        self._db.close()

    def _merge_recent(self) -> None:
        with self._db:
            self._db.execute(
                "INSERT OR REPLACE INTO key SELECT * FROM recent ORDER BY database, key, rowid"
            )
            self._db.execute("DELETE FROM recent")
        self._recent_keys.clear()

    def _merge_if_recent(self, keys: Iterable[bytes]) -> None:
        """Bring the rows of these keys up to date in the table ``key``."""
        if not self._recent_keys.isdisjoint(keys):
            self._merge_recent()

    def begin_run(self) -> None:
        self._run += 1

    def mark_complete(self, process: str) -> None:
        """Record that this run has seen all keys, and save Redis' current ``run_id`` values."""
        with self._db:
            self._db.execute("UPDATE source SET process = ?", (process,))

    def is_same_source(self, process: str) -> bool:
        """Return whether each current master of the source was there at the last complete import.

        The argument is the current ``run_id`` of each master, joined by spaces. A new id means that
        a master was restarted or replaced, and may have lost keys.
        """
        (known,) = self._db.execute("SELECT process FROM source").fetchone()
        return {*process.split()} <= {*known.split()}

    def databases(self) -> set[int]:
        """The databases that have imported keys, or pending writes."""
        self._merge_recent()
        rows = self._db.execute("SELECT database FROM key UNION SELECT database FROM pending")
        return {number for (number,) in rows}

    def has_imported_keys(self) -> bool:
        """Whether any key was imported, not counting pending writes."""
        self._merge_recent()
        return self._db.execute("SELECT 1 FROM key WHERE version LIMIT 1").fetchone() is not None

    def load(self, database: int, keys: Collection[bytes]) -> dict[bytes, ImportedKey]:
        """Return the records of these keys, of which there may be PAGE_KEYS."""
        self._merge_if_recent(keys)
        marks = ",".join("?" * len(keys))
        found = self._db.execute(
            f"SELECT key, {_ROW} FROM key WHERE database = ? AND key IN ({marks})",
            (database, *keys),
        )
        return {key: ImportedKey(*row) for key, *row in found}

    def mark_seen(self, database: int, keys: Collection[bytes]) -> None:
        """Note that this run has seen these keys in Redis."""
        self._merge_if_recent(keys)
        with self._db:
            self._db.executemany(
                "UPDATE key SET run = ? WHERE database = ? AND key = ?",
                [(self._run, database, key) for key in keys],
            )

    def record_pending(
        self, database: int, batch: bytes, rows: Mapping[bytes, ImportedKey]
    ) -> None:
        """Record that these keys are about to be written, by the transaction with the id ``batch``."""
        with self._db:
            self._db.execute("UPDATE source SET batch = ?", (batch,))
            self._db.executemany(
                "INSERT INTO pending VALUES (?, ?, ?, ?, ?, ?, ?)",
                [(database, key, *row) for key, row in rows.items()],
            )

    def load_pending(self, database: int) -> tuple[bytes, dict[bytes, ImportedKey]]:
        """Return the id of the last transaction, and its keys if its outcome is not recorded."""
        (batch,) = self._db.execute("SELECT batch FROM source").fetchone()
        found = self._db.execute(f"SELECT key, {_ROW} FROM pending WHERE database = ?", (database,))
        return batch, {key: ImportedKey(*row) for key, *row in found}

    def record_imported(self, database: int, rows: Mapping[bytes, ImportedKey]) -> None:
        """Record these keys, and that no write is pending. A row without a digest is a deletion."""
        self._merge_if_recent(rows)
        with self._db:
            self._db.execute("DELETE FROM pending WHERE database = ?", (database,))
            self._db.executemany(
                "INSERT OR REPLACE INTO key VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                [(database, key, self._run, *row) for key, row in rows.items() if row.digest],
            )
            self._db.executemany(
                "DELETE FROM key WHERE database = ? AND key = ?",
                [(database, key) for key, row in rows.items() if not row.digest],
            )

    def confirm_pending(self, database: int, keys: Iterable[bytes], version: int) -> None:
        """Record that all pending keys, which are ``keys``, were written and have this version."""
        with self._db:
            self._db.execute(
                "INSERT INTO recent SELECT database, key, ?, digest, expires_ms, ?, groups, dump"
                " FROM pending WHERE database = ?",
                (self._run, version, database),
            )
            self._db.execute("DELETE FROM pending WHERE database = ?", (database,))
        self._recent_keys.update(keys)
        if len(self._recent_keys) >= _RECENT_KEYS_MAX:
            self._merge_recent()

    def count_unseen(self, database: int) -> int:
        """Return how many imported keys this run has not found, apart from expired ones."""
        self._merge_recent()
        (count,) = self._db.execute(
            "SELECT count(*) FROM key WHERE database = ? AND run < ? AND expires_ms NOT BETWEEN 1 AND ?",
            (database, self._run, time.time() * 1000),
        ).fetchone()
        return int(count)

    def pages(self, database: int, *, only_unseen: bool = False) -> Iterator[list[bytes]]:
        """Yield the imported keys, or only those that this run has not found in Redis.

        The caller may change the record between two pages, but only for keys of earlier pages.
        """
        self._merge_recent()
        last: bytes | int = 0  # In SQLite, a number sorts before every blob.
        while rows := self._db.execute(
            "SELECT key FROM key WHERE database = ? AND run < ? AND key > ? ORDER BY key LIMIT ?",
            (database, self._run if only_unseen else self._run + 1, last, PAGE_KEYS),
        ).fetchall():
            yield [key for (key,) in rows]
            last = rows[-1][0]

    def libraries(self) -> dict[bytes, bytes]:
        """The code of each imported function library, by name."""
        return dict(self._db.execute("SELECT name, code FROM library WHERE code NOT NULL"))

    def record_library(self, name: bytes, code: bytes | None) -> None:
        with self._db:
            self._db.execute("INSERT OR REPLACE INTO library VALUES (?, ?)", (name, code))
