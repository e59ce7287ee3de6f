"""Reads the rows of a state file: loads them into a store, or verifies them with little memory."""

import itertools
import sqlite3
import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import chain, compress, islice
from pathlib import Path
from typing import Final

from kvstore.node.persistence.state_schema import (
    DAMAGED_STATE_ADVICE,
    RANGE_TOMBSTONES,
    TOMBSTONE,
    StateDbError,
    StateHeader,
    check_format,
    cleared_databases,
    connect,
    has_change_table,
    read_chunks,
    read_header,
)
from kvstore.store.data.engine.databases import CREATIONS_TABLE, SYSTEM_TABLE, database_of
from kvstore.store.data.engine.dirty_rows import KeyRow
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import DATABASE_COUNT

# ``verify`` loads the rows in slices of at most about this many rows and bytes.
_VERIFY_ROWS_MAX: Final = 2000
_VERIFY_BYTES_MAX: Final = 1 << 20
_VERIFY_CACHE_SIZE: Final = -2048  # a page cache of 2 MiB: sqlite reads a negative size as KiB
# An integrity check can be cancelled after this many steps of sqlite's virtual machine.
_CANCEL_CHECK_STEPS: Final = 1_000_000
# The number of keys to load between two progress reports.
_PROGRESS_ROWS: Final = 10_000
# A database with at most this many rows is read through the index.
_INDEXED_ROWS_MAX: Final = 1000
# Lists the databases that have rows. It jumps through the index of ``key``, because SELECT DISTINCT
# would read all of it.
_DATABASES: Final = """
WITH RECURSIVE found(number) AS (
    SELECT min(database) FROM key UNION
    SELECT (SELECT min(database) FROM key WHERE database > number) FROM found)
SELECT number FROM found WHERE number NOT NULL UNION SELECT DISTINCT database FROM change
"""

# A progress callback. Its arguments are the number of keys loaded so far, and the total number.
LoadProgress = Callable[[int, int], None]


def load(
    connection: sqlite3.Connection,
    path: Path,
    advice: str = DAMAGED_STATE_ADVICE,
    progress: LoadProgress | None = None,
) -> tuple[StateHeader, KeyValueStore]:
    """Load the state from a database. Raises StateDbError if it is not exactly what was saved.

    sqlite's -wal file must be empty, because the integrity check reads only the file at ``path``.
    """
    check_format(connection, path, advice)
    header = read_header(connection, path, advice)
    (cache_size,) = connection.execute("PRAGMA cache_size").fetchone()
    with _checking_integrity(path, cache_size, advice):
        store = load_rows(connection, header, path, advice, progress)
    return header, store


@contextmanager
def _checking_integrity(path: Path, cache_size: int, advice: str) -> Iterator[None]:
    """Run sqlite's integrity check on another thread while the ``with`` block runs.

    Raises StateDbError if it finds damage. The state's hash covers only the rows. This check covers
    the rest of the file, such as the index and the free pages. Without it, damage there would show
    only at the next save, when the log entries that could rebuild the state may be gone. The check
    takes about as long as loading the rows, but it does not need the GIL.
    """
    is_cancelled = threading.Event()
    # ``check`` appends its result: b"ok", the first problem that sqlite found, or an exception.
    outcome: list[bytes | Exception] = []

    def check() -> None:
        try:
            ((verdict,),) = connection.execute("PRAGMA integrity_check(1)")
            outcome.append(bytes(verdict))
        except (sqlite3.Error, UnicodeDecodeError, MemoryError) as error:
            outcome.append(error)

    # A daemon thread, so that a node that is stopped during a load does not wait for the check.
    thread = threading.Thread(target=check, name="integrity-check", daemon=True)
    with closing(connect(path, "mode=ro&immutable=1")) as connection:
        connection.execute(f"PRAGMA cache_size = {cache_size}")
        connection.set_progress_handler(is_cancelled.is_set, _CANCEL_CHECK_STEPS)
        # If the OS refuses a new thread, the integrity check runs on this thread, after the
        # caller's ``with`` block.
        with suppress(RuntimeError):
            thread.start()
        try:
            yield
            if thread.ident is None:
                check()
            else:
                thread.join()
        finally:
            is_cancelled.set()
            if thread.is_alive():
                thread.join()
    if isinstance(outcome[0], Exception):
        raise outcome[0]
    if outcome[0] != b"ok":
        raise StateDbError(path, f"sqlite finds {outcome[0]!r}", advice)


# The sqlite3 ``text_factory`` for reading values. Short strings are stored as BLOB. All other
# values are stored as TEXT, and must be read as ``str``. This factory raises ValueError for invalid
# UTF-8, where the default raises a sqlite3 error. Callers report a ValueError as a damaged row.
VALUES_AS_TEXT: Final = bytes.decode


def load_rows(
    connection: sqlite3.Connection,
    header: StateHeader,
    path: Path,
    advice: str,
    progress: LoadProgress | None = None,
) -> KeyValueStore:
    """Load the state without sqlite's integrity check. Raises StateDbError if its hash is wrong."""
    with _reading_rows(connection, path, advice):
        sessions = connection.execute("SELECT id, data FROM session")
        tables = _with_progress(key_rows(connection), header.keys, progress)
        store = KeyValueStore.load(
            header.applied_index,
            header.last_stamp_ms,
            tables,
            sessions,
            cluster_level=header.cluster_level,
            revision=header.revision,
            stream=header.stream,
            parts=read_chunks(connection),
        )
    _check_totals(header, len(store), store.state_hash, path, advice)
    return store


@contextmanager
def _reading_rows(connection: sqlite3.Connection, path: Path, advice: str) -> Iterator[None]:
    """Decode TEXT as ``str`` in the ``with`` block; raise StateDbError for a damaged row."""
    connection.text_factory = VALUES_AS_TEXT
    try:
        yield
    except (TypeError, ValueError, LookupError, struct.error) as error:
        raise StateDbError(path, f"a row is damaged ({error})", advice) from error
    finally:
        connection.text_factory = bytes


def _check_totals(
    header: StateHeader, key_count: int, state_hash: int, path: Path, advice: str
) -> None:
    if (state_hash, key_count) != (header.state_hash, header.keys):
        reason = (
            f"{key_count} keys with the hash {state_hash:016x} were found, "
            f"where {header.keys} with {header.state_hash:016x} were saved"
        )
        raise StateDbError(path, reason, advice)


def _with_progress(
    tables: dict[int, Iterable[KeyRow]], total: int, progress: LoadProgress | None
) -> dict[int, Iterable[KeyRow]]:
    """Wrap the rows of each database, so that reading them calls ``progress``."""
    if progress is None:
        return tables
    loaded = 0

    def slices(rows: Iterator[KeyRow]) -> Iterator[Iterable[KeyRow]]:
        nonlocal loaded
        # Yield the rows in slices, and report the progress after each. Collecting a slice in a list
        # to count it could take much memory. So ``compress`` serves as a counter: it passes every
        # row on, and takes one number from ``counter`` for each, without running Python code.
        for first in rows:
            counter = itertools.count(1)
            yield compress(chain((first,), islice(rows, _PROGRESS_ROWS - 1)), counter)
            loaded += next(counter) - 1
            progress(loaded, total)

    return {
        number: rows if database_of(number) is None else chain.from_iterable(slices(iter(rows)))
        for number, rows in tables.items()
    }


def key_rows(connection: sqlite3.Connection) -> dict[int, Iterable[KeyRow]]:
    """Return the latest row of every key, grouped by database number.

    An update in the table ``change`` overrides the row in the main table, ``key``.
    """
    if not has_change_table(connection):
        return {0: connection.execute("SELECT * FROM key")}
    databases = {int(number) for (number,) in connection.execute(_DATABASES)} - {RANGE_TOMBSTONES}
    if not all(isinstance(number, int) for number in cleared_databases(connection)):
        raise ValueError("a range tombstone names no database")
    return {number: _rows_of(connection, number) for number in databases}


def _rows_of(connection: sqlite3.Connection, database: int) -> Iterator[KeyRow]:
    """Yield the current row of each key in ``database``, and skip deleted keys.

    That is the key's newest row in the table ``change`` or, if it has none, its row in ``key``.
    """
    changed = set()
    columns = "SELECT key, version, deadline_ms, value FROM"
    where = f"database = {database}"

    def newest_changes() -> Iterator[KeyRow]:
        for row in connection.execute(f"{columns} change WHERE {where} ORDER BY rowid DESC"):
            if row[0] not in changed:
                changed.add(row[0])
                if row[1] != TOMBSTONE:
                    yield row

    def sources() -> Iterator[Iterable[KeyRow]]:
        yield newest_changes()
        if database in cleared_databases(connection):
            return
        # Going through the index takes a random read for each row, so scan the whole table unless
        # the database is small. Either way, the rows come in the order in which they are stored.
        row_ids = f"SELECT rowid FROM key WHERE {where}"
        is_large = connection.execute(f"{row_ids} LIMIT 1 OFFSET {_INDEXED_ROWS_MAX}").fetchall()
        selection = where if is_large else f"rowid IN ({row_ids}) ORDER BY rowid"
        rows = connection.execute(f"{columns} key NOT INDEXED WHERE {selection}")
        yield (row for row in rows if row[0] not in changed) if changed else rows

    return chain.from_iterable(sources())


def rows_between(
    connection: sqlite3.Connection, database: int, first: bytes, end: bytes
) -> Iterator[KeyRow]:
    """Return the stored keys with ``first <= key < end``, with their values and metadata.

    Use this only on a compacted file. It ignores the table ``change``, which holds the updates
    since the last compaction.
    """
    return connection.execute(
        "SELECT key, version, deadline_ms, value FROM key "
        "WHERE database = ? AND key >= ? AND key < ?",
        (database, first, end),
    )


# ---- Verifying a database without loading it -----------------------------------------------------


def verify(
    connection: sqlite3.Connection, path: Path, advice: str, progress: LoadProgress | None = None
) -> StateHeader:
    """Check the state as thoroughly as ``load`` does, but keep only a few keys in memory at a time.

    The keys are loaded in small batches, each into a temporary store. The sum of the batches'
    hashes must equal the hash in the header. Raises StateDbError if the state is damaged.
    """
    check_format(connection, path, advice)
    header = read_header(connection, path, advice)
    load_store = partial(KeyValueStore.load, 0, 0, cluster_level=header.cluster_level)
    with (
        _checking_integrity(path, _VERIFY_CACHE_SIZE, advice),
        _reading_rows(connection, path, advice),
    ):
        tables = _with_progress(key_rows(connection), header.keys, progress)
        system = [*tables.pop(SYSTEM_TABLE, ())]
        whole = {SYSTEM_TABLE: system, CREATIONS_TABLE: tables.pop(CREATIONS_TABLE, ())}
        sessions = connection.execute("SELECT id, data FROM session")
        state_hash = load_store(
            whole, sessions, stream=header.stream, parts=read_chunks(connection)
        ).state_hash
        # Below, each batch of keys is loaded into a temporary store. Give each of these stores the
        # row that holds the number of databases, or it would refuse the keys of higher databases.
        base = {SYSTEM_TABLE: [row for row in system if row[0] == DATABASE_COUNT]}
        base_hash, key_count = load_store(base).state_hash, 0
        for number, rows in tables.items():
            for part in _slices_to_verify(rows):
                store = load_store({**base, number: part})
                state_hash += store.state_hash - base_hash
                key_count += len(store)
                store.databases.clear()  # frees the keys now, not at the next garbage collection
    _check_totals(header, key_count, state_hash % 2**64, path, advice)
    return header


def _slices_to_verify(rows: Iterable[KeyRow]) -> Iterator[list[KeyRow]]:
    part: list[KeyRow] = []
    size_bytes = 0
    for row in rows:
        part.append(row)
        size_bytes += len(row[0]) + len(row[-1])
        if len(part) >= _VERIFY_ROWS_MAX or size_bytes >= _VERIFY_BYTES_MAX:
            yield part
            part, size_bytes = [], 0
    yield part
