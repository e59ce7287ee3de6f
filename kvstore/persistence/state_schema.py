"""The sqlite schema of the saved state, and the code that reads and writes its rows.

The table ``key`` has a row for each key. A save appends the rows that have changed to the table
``change``, where the newest row of a key overrides all others. Appending writes little and writes
sequentially. That matters because the Raft log shares the disk, and clients wait for its syncs.
Large rows fill pages of their own anyway, so they are updated in ``key`` directly (docs/adr/0035).

The code gives sqlite much work in few calls. Each call releases the GIL, and on a busy node it
takes milliseconds to get the GIL back.

A new table or kind of row needs a new format version: add a line to ``_FIRST_LEVELS`` and one to
``_LATER_SCHEMA``.
"""

from __future__ import annotations

import errno
import itertools
import sqlite3
import struct
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache, partial
from hashlib import blake2b
from itertools import chain, compress, islice
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.data.engine.databases import SYSTEM_TABLE, database_of
from kvstore.data.engine.dirty_rows import KeyRow, RowSlice, SessionRow, Table
from kvstore.state.replica_stream import SavedStream, StreamOffsetChecksum
from kvstore.state.store import LEVEL_1, ClusterLevel, Flush, KeyValueStore
from kvstore.state.system_keys import DATABASE_COUNT
from kvstore.text import manual_links
from kvstore.version import BATCH_SESSIONS_LEVEL, BLOCKS_LEVEL, CHUNKS_LEVEL, PROGRAM
from raft.core.chunks import CHUNK_KEY_BYTES
from raft.core.errors import StateError

# Maps each format version of the state file to the cluster level from which nodes write it. The
# cluster level is a feature version that rises only once all members support it. So no node writes
# a format that another can't read.
_FIRST_LEVELS: Final = {1: 1, 4: 2, 5: BLOCKS_LEVEL, 6: CHUNKS_LEVEL, 7: BATCH_SESSIONS_LEVEL}
FORMATS: Final = tuple(_FIRST_LEVELS)
APPLICATION_ID: Final = 0x4B565354  # "KVST" in sqlite's file header, where file(1) can show it
FILE_HEADER_BYTES: Final = 72  # how much of a sqlite file to read to get its application id

# Limits for the rows that one SQL statement writes. Some builds of sqlite allow only 999 variables
# in a statement, and each row takes five.
_STATEMENT_ROWS_MAX: Final = 199
_STATEMENT_BYTES_MAX: Final = 1 << 20
# Rows are sorted by key in groups of this many, so that neighbors in the index are written
# together. That halves the time to save a million new keys in random order. Sorting one group takes
# 3 ms.
_SORT_ROWS: Final = 10_000
# Rows are collected in groups to be sorted before they are written. This limits a group's size in
# bytes, because a group keeps its values in memory even if clients overwrite them.
_SORT_BYTES: Final = 2 << 20
# A value of this size or more counts as large: two of them do not fit into one of sqlite's pages.
_LARGE_VALUE_BYTES: Final = 2000
# The estimated costs of updating rows in place, as the number of bytes that could be written in the
# same time. Updating or deleting one small row costs _SMALL_ROW_COST_BYTES. An update must also
# search the whole table ``change`` for older versions of its keys. That costs _SEARCH_COST_BYTES
# for each row in that table.
_SMALL_ROW_COST_BYTES: Final = 1000
_SEARCH_COST_BYTES: Final = 16
PAGE_BYTES: Final = 4096  # sqlite's default
# How many prepared statements sqlite3 caches. Each keeps a copy of its last values, up to 1 MiB, so
# the default of 128 could take 128 MiB.
_CACHED_STATEMENTS: Final = 4
# ``verify`` loads the rows in slices of at most about this many rows and bytes.
_VERIFY_ROWS_MAX: Final = 2000
_VERIFY_BYTES_MAX: Final = 1 << 20
_VERIFY_CACHE_SIZE: Final = -2048  # a page cache of 2 MiB: sqlite reads a negative size as KiB
# An integrity check can be cancelled after this many steps of sqlite's virtual machine.
_CANCEL_CHECK_STEPS: Final = 1_000_000
# The number of keys to load between two progress reports.
_PROGRESS_ROWS: Final = 10_000

# A progress callback. Its arguments are the number of keys loaded so far, and the total number.
LoadProgress = Callable[[int, int], None]

DAMAGED_STATE_ADVICE: Final = (
    "This node does not start with a damaged state. While the other nodes are a majority, "
    "move its data directory away and start it again with the same command: it rejoins as a "
    "new member and copies the data from them. If there are no others, restore a backup. "
    "Never delete single files: the node would forget its promises. "
    f"See {manual_links.REBUILD}"
)
DAMAGED_COPY_ADVICE: Final = (
    "This copy is refused, and nothing was changed. Make it again, or use another one."
)

# The tables of format 1. ``key`` is an ordinary table with a separate index on the key. In a table
# that is ordered by key (WITHOUT ROWID), each row of more than a quarter of a page would get pages
# of its own, so values of 1 KB would take three times the space.
_SCHEMA: Final = """
CREATE TABLE header(
    only INTEGER PRIMARY KEY CHECK (only = 1),
    applied_index INTEGER NOT NULL, applied_term INTEGER NOT NULL,
    membership BLOB NOT NULL, membership_index INTEGER NOT NULL,
    state_hash TEXT NOT NULL, last_stamp_ms INTEGER NOT NULL, keys INTEGER NOT NULL,
    checksum BLOB NOT NULL);
CREATE TABLE key(
    key BLOB NOT NULL UNIQUE,
    version INTEGER NOT NULL, deadline_ms INTEGER NOT NULL, value BLOB NOT NULL);
CREATE TABLE session(id INTEGER PRIMARY KEY, data BLOB NOT NULL);
"""
# For each later format version, the SQL that upgrades a file to that version.
#
# Format 5 also allows two things that need no SQL. A value may have the type TEXT. And a large
# value may be split into several rows, which are stored under a reserved database number (see
# ``kvstore/data/engine/keyspace.py``).
_LATER_SCHEMA: Final = {
    4: """
CREATE TABLE agreement(
    only INTEGER PRIMARY KEY CHECK (only = 1),
    level INTEGER NOT NULL, version TEXT NOT NULL, clock_offset_ms INTEGER NOT NULL,
    revision INTEGER NOT NULL, checksum BLOB NOT NULL);
CREATE TABLE change(
    database INTEGER NOT NULL, key BLOB NOT NULL,
    version INTEGER NOT NULL, deadline_ms INTEGER NOT NULL, value BLOB NOT NULL);
ALTER TABLE key RENAME TO former_key;
CREATE TABLE key(
    database INTEGER NOT NULL, key BLOB NOT NULL,
    version INTEGER NOT NULL, deadline_ms INTEGER NOT NULL, value BLOB NOT NULL,
    UNIQUE (database, key));
INSERT INTO key SELECT 0, * FROM former_key;
DROP TABLE former_key
""",
    5: """
CREATE TABLE stream(
    only INTEGER PRIMARY KEY CHECK (only = 1),
    id BLOB NOT NULL, offset INTEGER NOT NULL, checksum INTEGER NOT NULL,
    beat_offset INTEGER NOT NULL, beat_checksum INTEGER NOT NULL,
    tail BLOB NOT NULL, digest BLOB NOT NULL)
""",
    6: "CREATE TABLE part(name BLOB NOT NULL UNIQUE, digest BLOB NOT NULL, data BLOB NOT NULL)",
    # Format 7 needs no SQL. It only allows a new kind of row in the table ``session``, for the
    # command ``ONCE BATCH``. Older versions would report such a row as damaged.
    7: "",
}
# A row of the table ``change`` with this version marks its key as deleted. No real key has version
# 0.
TOMBSTONE: Final = 0
# After a command such as FLUSHDB, the disk may have room neither for a new file, nor for deleting
# all of a database's rows in one transaction. So if disk space is short, a save writes a single row
# instead, a *range tombstone*. It marks all of that database's rows in the table ``key`` as deleted.
# The tombstone is in the table ``key`` too. It has this value in the column ``database``, and the
# flushed database's number in the column ``key``.
RANGE_TOMBSTONES: Final = -1
SELECT_CLEARED: Final = f"SELECT key FROM main.key WHERE database = {RANGE_TOMBSTONES}"
_KEY_COLUMN: Final = {Table.KEY: "key", Table.SESSION: "id"}
_OTHER_COLUMNS: Final = {Table.KEY: ("version", "deadline_ms", "value"), Table.SESSION: ("data",)}
ON_KEY_CONFLICT: Final = (
    "ON CONFLICT (database, key) DO UPDATE SET version = excluded.version, "
    "deadline_ms = excluded.deadline_ms, value = excluded.value"
)


# ---- Errors ------------------------------------------------------------------------------------


class StateDbError(StateError):
    """The state can't be used. The message says why, and what to do."""

    def __init__(self, path: Path, reason: str, advice: str = DAMAGED_STATE_ADVICE) -> None:
        super().__init__(f"{path}: {reason}. {advice}")
        self.path = path
        self.reason = reason


class UnknownStateVersionError(StateDbError):
    """Another version of this program, with another file format, wrote the file."""

    def __init__(self, path: Path, version: int) -> None:
        super().__init__(
            path,
            f"format version {version}, and version {PROGRAM.version} of this program reads only "
            f"versions {', '.join(map(str, FORMATS))}",
            "Start the version of the program that wrote it.",
        )


# sqlite's result codes that mean an I/O problem rather than a damaged file, each with its errno.
_ERRNO_OF: Final = {
    sqlite3.SQLITE_FULL: errno.ENOSPC,
    sqlite3.SQLITE_IOERR: errno.EIO,
    sqlite3.SQLITE_CANTOPEN: errno.EIO,
    sqlite3.SQLITE_READONLY: errno.EROFS,
}


@contextmanager
def translate_sqlite_errors(path: Path, advice: str = DAMAGED_STATE_ADVICE) -> Iterator[None]:
    """Turns sqlite's errors into OSError or StateDbError."""
    try:
        yield
    except UnicodeDecodeError as error:  # sqlite's error message quotes the damaged bytes
        raise StateDbError(path, f"sqlite: {error.object!r}", advice) from error
    except sqlite3.Error as error:
        code = getattr(error, "sqlite_errorcode", None)
        # The error comes from Python's sqlite3 module and not from sqlite, so it is a bug in our
        # code.
        if code is None:
            raise
        code &= 0xFF
        if code == sqlite3.SQLITE_BUSY:  # another process has the file locked until it exits
            text = "it is used by another process: stop that one first"
            raise OSError(errno.EBUSY, text, str(path)) from error
        if code in _ERRNO_OF:
            raise OSError(_ERRNO_OF[code], f"sqlite: {error}", str(path)) from error
        raise StateDbError(path, f"sqlite: {error}", advice) from error


# ---- The header --------------------------------------------------------------------------------


class StateHeader(NamedTuple):
    """A saved state's log position, hash and cluster level."""

    applied_index: int = 0
    applied_term: int = 0  # the term of the entry at ``applied_index``
    membership: bytes = b""  # the membership as of ``applied_index``, from ``Membership.encode``
    membership_index: int = 0
    state_hash: int = 0
    last_stamp_ms: int = 0
    keys: int = 0
    cluster_level: ClusterLevel = LEVEL_1
    revision: int = 0
    # The state of the replication stream to Redis replicas (``kvstore/state/replica_stream.py``).
    stream: SavedStream | None = None

    @classmethod
    def of(
        cls, flush: Flush, applied_term: int, membership: bytes, membership_index: int
    ) -> StateHeader:
        """Build the header for a save from ``flush``, the data that is about to be saved."""
        return cls(
            flush.applied_index,
            applied_term,
            membership,
            membership_index,
            flush.state_hash,
            flush.last_stamp_ms,
            flush.key_count,
            flush.cluster_level,
            flush.revision,
            flush.stream,
        )


_pack_numbers = struct.Struct(">QQQQQQ").pack


def _checksum(header: StateHeader) -> bytes:
    """Return the checksum of the header's fields. ``state_hash`` covers the rows."""
    index, term, membership, membership_index, *numbers = header[:7]
    packed = _pack_numbers(index, term, membership_index, *numbers)
    return blake2b(packed + membership, digest_size=8).digest()


def _cluster_level_checksum(cluster_level: ClusterLevel, revision: int) -> bytes:
    return blake2b(repr((*cluster_level, revision)).encode(), digest_size=8).digest()


def _digest_of_stream(stream: SavedStream) -> bytes:
    about = repr(stream._replace(tail=b"")).encode()
    return blake2b(about + stream.tail, digest_size=8).digest()


def write_header(connection: sqlite3.Connection, header: StateHeader) -> None:
    index, term, membership, membership_index, state_hash, *numbers = header[:7]
    connection.execute(
        "INSERT OR REPLACE INTO header VALUES (1, ?, ?, ?, ?, ?, ?, ?, ?)",
        # The hash is stored as text, because it has 64 bits and sqlite's integers end at 2^63 - 1.
        (
            *(index, term, membership, membership_index, f"{state_hash:016x}"),
            *(*numbers, _checksum(header)),
        ),
    )
    if header.cluster_level.level > 1:
        connection.execute(
            "INSERT OR REPLACE INTO agreement VALUES (1, ?, ?, ?, ?, ?)",
            (
                *(*header.cluster_level, header.revision),
                _cluster_level_checksum(header.cluster_level, header.revision),
            ),
        )
    if common_format_version(header) >= 5:
        connection.execute("DELETE FROM stream")
        if header.stream is not None:
            stream_id, end, beat, tail = header.stream
            values = stream_id, *end, *beat, tail, _digest_of_stream(header.stream)
            connection.execute("INSERT INTO stream VALUES (1, ?, ?, ?, ?, ?, ?, ?)", values)


def common_format_version(header: StateHeader) -> int:
    """Return the newest file format that every member of the cluster can read."""
    level = header.cluster_level.level
    return max(version for version, first_level in _FIRST_LEVELS.items() if first_level <= level)


def upgrade_format(connection: sqlite3.Connection, to: int) -> None:
    for version, schema in _LATER_SCHEMA.items():
        if format_version(connection) < version <= to:
            for statement in schema.split(";"):
                connection.execute(statement)
            connection.execute(f"PRAGMA user_version = {version}")


def has_change_table(connection: sqlite3.Connection) -> bool:
    """Whether the file has the table named ``change``, to which saves append (format 4 and up)."""
    return format_version(connection) >= 4


def format_version(connection: sqlite3.Connection) -> int:
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    return int(version)


def read_header(connection: sqlite3.Connection, path: Path, advice: str) -> StateHeader:
    """Read the header of the saved state. Raises StateDbError if it is damaged."""
    found = connection.execute("SELECT * FROM header").fetchall()
    try:
        ((_only, index, term, membership, membership_index, state_hash, *numbers, checksum),) = (
            found
        )
        header = StateHeader(
            index, term, membership, membership_index, int(state_hash, 16), *numbers
        )
        if checksum != _checksum(header):
            raise ValueError("a wrong checksum")
        if format_version(connection) > 1:
            header = header._replace(**_read_cluster_level(connection))
        if format_version(connection) >= 5:
            header = header._replace(stream=_read_replication_stream(connection))
    except (ValueError, TypeError, struct.error) as error:
        raise StateDbError(path, f"the header is damaged ({error})", advice) from error
    return header


def _read_cluster_level(connection: sqlite3.Connection) -> dict[str, Any]:
    """Read the cluster's feature level and its write counter (the *revision*).

    Returns them as keyword arguments for ``StateHeader``. Raises ValueError or TypeError if they
    are damaged.
    """
    found = connection.execute("SELECT * FROM agreement").fetchall()
    ((_only, level, version, clock_offset_ms, revision, checksum),) = found
    cluster_level = ClusterLevel(level, str(version, "utf-8"), clock_offset_ms)
    if checksum != _cluster_level_checksum(cluster_level, revision):
        raise ValueError("a wrong checksum")
    return {"cluster_level": cluster_level, "revision": revision}


def _read_replication_stream(connection: sqlite3.Connection) -> SavedStream | None:
    """Read the state of the stream to Redis replicas. Raises ValueError if it is damaged."""
    found = connection.execute("SELECT * FROM stream").fetchall()
    if not found:
        return None
    ((_only, stream_id, offset, checksum, beat_offset, beat_checksum, tail, digest),) = found
    end, beat = (
        StreamOffsetChecksum(offset, checksum),
        StreamOffsetChecksum(beat_offset, beat_checksum),
    )
    stream = SavedStream(stream_id, end, beat, tail)
    if digest != _digest_of_stream(stream):
        raise ValueError("a wrong checksum")
    return stream


# ---- Chunks of long commands (``raft/core/chunks.py``) -----------------------------------------


def write_chunks(connection: sqlite3.Connection, chunks: Iterable[bytes]) -> None:
    """Replace the saved chunks by ``chunks``, without rewriting those that are already saved.

    A command that is too long for one log entry is logged in chunks. The state has to keep them
    until the last one is applied.
    """
    if format_version(connection) < 6:
        return
    new = {data[:CHUNK_KEY_BYTES]: data for data in chunks}
    saved = connection.execute("SELECT name FROM part").fetchall()
    gone = [(name,) for (name,) in saved if new.pop(name, None) is None]
    connection.executemany("DELETE FROM part WHERE name = ?", gone)
    rows = ((name, _chunk_digest(data), data) for name, data in new.items())
    connection.executemany("INSERT INTO part VALUES (?, ?, ?)", rows)


def read_chunks(connection: sqlite3.Connection) -> Iterator[bytes]:
    """Yield the saved chunks of long commands whose last chunk has not been applied yet.

    The state's hash does not cover them, so each has its own checksum. Raises ValueError or
    TypeError if one is damaged.
    """
    if format_version(connection) >= 6:
        for digest, data in connection.execute("SELECT digest, data FROM part ORDER BY name"):
            if digest != _chunk_digest(data):
                raise ValueError("a chunk of a long command has a wrong checksum")
            yield data


def _chunk_digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=8).digest()


# ---- A database --------------------------------------------------------------------------------


def connect(path: Path, mode: str) -> sqlite3.Connection:
    """Open a sqlite connection that any thread may use, one at a time. It returns TEXT as bytes."""
    connection = sqlite3.connect(
        f"{path.absolute().as_uri()}?{mode}",
        uri=True,
        timeout=0,  # do not wait for a lock: another process that holds it will not release it
        isolation_level=None,  # no implicit transactions: the code says BEGIN and COMMIT itself
        check_same_thread=False,
        cached_statements=_CACHED_STATEMENTS,
    )
    # Return TEXT as bytes. In a damaged file it may be invalid UTF-8, which would fail to decode
    # but can still be compared with what is expected.
    connection.text_factory = bytes
    # The file may come from elsewhere, so do not let its schema call SQL functions with side
    # effects.
    connection.execute("PRAGMA trusted_schema = OFF")
    return connection


@contextmanager
def transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """Commit what the block writes, or roll it back if the block or the commit raises."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def keep_temporary_files_in(directory: Path) -> None:
    """Make sqlite create this process's temporary files in ``directory``.

    The system's temporary directory may be read-only. Call this before another thread uses sqlite.
    sqlite unlinks these files at once, so none is left behind.
    """
    quoted = str(directory.absolute()).replace("'", "''")
    # A path that is not valid UTF-8 can't be written in SQL. In that case sqlite goes on using the
    # system's temporary directory.
    with closing(sqlite3.connect(":memory:")) as connection, suppress(UnicodeError, sqlite3.Error):
        connection.execute(f"PRAGMA temp_store_directory = '{quoted}'")


def has_state_db_magic(beginning: bytes) -> bool:
    """Whether a file that begins with these bytes is a state file of this store, in any format.

    Source: sqlite.org/fileformat.html, 1.3.
    """
    return beginning.startswith(b"SQLite format 3\0") and beginning[
        68:FILE_HEADER_BYTES
    ] == APPLICATION_ID.to_bytes(4, "big")


def check_format(connection: sqlite3.Connection, path: Path, advice: str) -> None:
    """Raises StateDbError unless this program can read the database."""
    if connection.execute("PRAGMA application_id").fetchone() != (APPLICATION_ID,):
        raise StateDbError(path, "not a state of this program", advice)
    version = format_version(connection)
    if version not in FORMATS:
        raise UnknownStateVersionError(path, version)
    if _schema(connection) != _expected_schema(version):
        raise StateDbError(path, "its tables are not those of a state", advice)


def _schema(connection: sqlite3.Connection) -> list[object]:
    return connection.execute("SELECT type, name, sql FROM sqlite_master ORDER BY name").fetchall()


@cache
def _expected_schema(version: int) -> list[object]:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.text_factory = bytes
        connection.executescript(_SCHEMA)
        connection.execute("PRAGMA user_version = 1")
        upgrade_format(connection, version)
        return _schema(connection)


def initialise(connection: sqlite3.Connection) -> None:
    """Create the tables of format 1 in a new database, with the header of the empty state."""
    connection.execute("PRAGMA auto_vacuum = INCREMENTAL")  # so that the file can shrink in place
    connection.executescript(_SCHEMA)
    write_header(connection, StateHeader())
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute("PRAGMA user_version = 1")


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
VALUES_AS_TEXT: Final = partial(str, encoding="utf-8")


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
        tables = key_rows(connection)
        if progress is not None:
            tables = _with_progress(tables, header.keys, progress)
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
    tables: dict[int, Iterable[KeyRow]], total: int, progress: LoadProgress
) -> dict[int, Iterable[KeyRow]]:
    """Wrap the rows of each database, so that reading them calls ``progress``."""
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
    databases = {
        int(number)
        for table in ("key", "change")
        for (number,) in connection.execute(f"SELECT DISTINCT database FROM {table}")
    } - {RANGE_TOMBSTONES}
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
        # Scan the table in order. Going through the index would take a random read for each row.
        rows = connection.execute(f"{columns} key NOT INDEXED WHERE {where}")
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
        tables = key_rows(connection)
        if progress is not None:
            tables = _with_progress(tables, header.keys, progress)
        system = [*tables.pop(SYSTEM_TABLE, ())]
        sessions = connection.execute("SELECT id, data FROM session")
        state_hash = load_store(
            {SYSTEM_TABLE: system}, sessions, stream=header.stream, parts=read_chunks(connection)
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


# ---- Rows into the database --------------------------------------------------------------------


def coalesce_slices(slices: Iterable[RowSlice]) -> Iterator[RowSlice]:
    """Merge consecutive small batches of rows into larger ones, to make fewer sqlite calls."""
    table, database, size_bytes = Table.KEY, 0, 0
    rows: list[KeyRow | SessionRow] = []
    gone: list[bytes | int] = []
    for row_slice in slices:
        if (
            (row_slice.table, row_slice.database) != (table, database)
            or row_slice.clear
            or len(rows) + len(gone) >= _SORT_ROWS
            or size_bytes >= _SORT_BYTES
        ):
            yield RowSlice(table, rows, gone, database=database)
            table, database, rows, gone = row_slice.table, row_slice.database, [], []
            size_bytes = 0
        if row_slice.clear:
            yield row_slice
        else:
            rows += row_slice.rows
            gone += row_slice.deleted
            size_bytes += sum(map(len, map(itemgetter(-1), row_slice.rows)))
    yield RowSlice(table, rows, gone, database=database)


class RowWriter:
    """Writes the rows of one save to sqlite.

    There are two ways to write a row. One updates it in place, in the main table (named ``key``).
    The other appends it to the table ``change``, which a later compaction merges into the main
    table.
    """

    def __init__(self, connection: sqlite3.Connection, *, defers_clears: bool = False) -> None:
        """Prepare to write the rows of one save.

        With ``defers_clears``, the rows of a flushed database are not deleted yet. One row, a range
        tombstone, marks them all as deleted, and a compaction removes them later.
        """
        self._connection = connection
        self._defers_clears = defers_clears
        self._cleared = {*cleared_databases(connection)}
        # A budget for the extra work of updating rows in place instead of appending them. The extra
        # work may take as long as the save needs anyway to write its large values, so it at most
        # doubles that time. Each large value therefore adds its size to the budget, and each update
        # in place subtracts its estimated cost.
        self._credit_bytes = 0

    def write(self, row_slice: RowSlice) -> None:
        if row_slice.table == Table.KEY and has_change_table(self._connection):
            self._write_key_rows(row_slice)
        else:
            _write_without_change_table(self._connection, row_slice)

    def _write_key_rows(self, row_slice: RowSlice) -> None:
        connection = self._connection
        _, rows, deleted, clear, database = row_slice
        if clear:
            self._clear(database)
        # This database has a range tombstone, which marks all its rows in the main table as deleted
        # until the next compaction. New rows there would count as deleted too, so put them in the
        # table ``change``.
        if database in self._cleared:
            _append_changes(connection, database, rows, deleted)
            return
        large = [row for row in rows if len(row[-1]) >= _LARGE_VALUE_BYTES]
        self._credit_bytes += sum(len(row[-1]) for row in large)
        search_bytes = _SEARCH_COST_BYTES * change_count(connection)
        small_bytes = _SMALL_ROW_COST_BYTES * (len(rows) - len(large) + len(deleted))
        if (rows or deleted) and self._credit_bytes >= search_bytes + small_bytes:
            # Small rows are normally appended to the table ``change``, which is faster. But
            # ``_credit_bytes`` is enough to update them in place too, along with the large rows.
            # That keeps ``change`` from growing, and while it is empty the file needs no
            # compaction.
            self._credit_bytes -= search_bytes + small_bytes
            _update_in_place(connection, database, rows, deleted)
            return
        if large and self._credit_bytes >= search_bytes:
            self._credit_bytes -= search_bytes
            _update_in_place(connection, database, large, ())
            rows = [row for row in rows if len(row[-1]) < _LARGE_VALUE_BYTES]
        _append_changes(connection, database, rows, deleted)

    def _clear(self, database: int) -> None:
        connection = self._connection
        connection.execute("DELETE FROM change WHERE database = ?", (database,))
        if self._defers_clears:
            self._cleared.add(database)
            connection.execute(
                f"INSERT OR IGNORE INTO key VALUES ({RANGE_TOMBSTONES}, ?, 0, 0, x'')", (database,)
            )
        else:
            connection.execute("DELETE FROM key WHERE database = ?", (database,))


def estimate_clear_bytes(connection: sqlite3.Connection, databases: Collection[int]) -> int:
    """Estimate how many bytes sqlite would write to delete all rows of these databases.

    Each row of the table ``key`` costs a page, because the table and its index are in different
    orders. The table ``change`` has no index, so its rows cost only their size.
    """
    if not (databases and has_change_table(connection)):
        return 0  # Format 1 has one database, and sqlite empties a whole table without writing it.
    where = f"WHERE database IN ({', '.join(map(str, databases))})"
    ((count,),) = connection.execute(f"SELECT count(*) FROM key {where}")
    size = "length(key) + length(CAST(value AS BLOB)) + 16"
    ((change_bytes,),) = connection.execute(f"SELECT total({size}) FROM change {where}")
    return int(count * PAGE_BYTES + change_bytes)


def _write_without_change_table(connection: sqlite3.Connection, row_slice: RowSlice) -> None:
    if row_slice.clear:
        connection.execute(f"DELETE FROM {row_slice.table}")
    for rows in _rows_by_statement(sorted(row_slice.rows, key=itemgetter(0))):
        connection.execute(_upsert(row_slice.table, len(rows)), list(chain.from_iterable(rows)))
    for start in range(0, len(row_slice.deleted), _STATEMENT_ROWS_MAX):
        gone = row_slice.deleted[start : start + _STATEMENT_ROWS_MAX]
        connection.execute(_delete(row_slice.table, len(gone)), gone)


def _append_changes(
    connection: sqlite3.Connection,
    database: int,
    rows: Sequence[KeyRow | SessionRow],
    deleted: Sequence[bytes | int],
) -> None:
    removals: list[Any] = [(key, TOMBSTONE, 0, b"") for key in deleted]
    for changes in _rows_by_statement([*rows, *removals]):
        values = [value for change in changes for value in (database, *change)]
        connection.execute(_insert_changes(len(changes)), values)


def _update_in_place(
    connection: sqlite3.Connection,
    database: int,
    rows: Sequence[KeyRow | SessionRow],
    deleted: Sequence[bytes | int],
) -> None:
    # A row in the table ``change`` overrides the main table's row for the same key. So first delete
    # any such rows for the keys that are written here.
    if change_count(connection):
        _delete_keys(connection, "change", database, [*deleted, *(row[0] for row in rows)])
    for part in _rows_by_statement(sorted(rows, key=itemgetter(0))):
        values = [value for row in part for value in (database, *row)]
        connection.execute(_upsert_keys(len(part)), values)
    # Delete after the inserts, which is faster. Otherwise the inserts would reuse pages that this
    # transaction has just freed, and sqlite must read each such page first.
    _delete_keys(connection, "key", database, deleted)


def _delete_keys(
    connection: sqlite3.Connection, table: str, database: int, keys: Sequence[bytes | int]
) -> None:
    """Delete the rows of these keys from ``table``, with as few statements as possible.

    The table ``change`` has no index, so each statement on it has to read all of it.
    """
    keys_max = connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER) - 1
    for part in _rows_by_statement([*zip(keys)], keys_max):
        connection.execute(
            f"DELETE FROM {table} WHERE database = ? AND key IN ({', '.join('?' * len(part))})",
            (database, *chain.from_iterable(part)),
        )


def _rows_by_statement(
    rows: Sequence[tuple[Any, ...]], rows_max: int = _STATEMENT_ROWS_MAX
) -> Iterator[Sequence[tuple[Any, ...]]]:
    """Split ``rows`` into groups that are each small enough for one SQL statement."""
    start = size_bytes = 0
    for end, row in enumerate(rows):
        # Limit a statement's bytes too, because sqlite copies all its values before it writes them.
        # Only the last column of a row can be long.
        size_bytes += len(row[-1])
        if end - start == rows_max or (size_bytes > _STATEMENT_BYTES_MAX and end > start):
            yield rows[start:end]
            start, size_bytes = end, len(row[-1])
    if start < len(rows):
        yield rows[start:]


@cache
def _upsert(table: Table, count: int) -> str:
    key, others = _KEY_COLUMN[table], _OTHER_COLUMNS[table]
    row = f"({', '.join('?' * (1 + len(others)))})"
    changes = ", ".join(f"{name} = excluded.{name}" for name in others)
    return (
        f"INSERT INTO {table} ({', '.join((key, *others))}) VALUES {', '.join([row] * count)} "
        f"ON CONFLICT ({key}) DO UPDATE SET {changes}"
    )


@cache
def _insert_changes(count: int) -> str:
    return f"INSERT INTO change VALUES {', '.join(['(?, ?, ?, ?, ?)'] * count)}"


@cache
def _upsert_keys(count: int) -> str:
    return f"INSERT INTO key VALUES {', '.join(['(?, ?, ?, ?, ?)'] * count)} {ON_KEY_CONFLICT}"


@cache
def _delete(table: Table, count: int) -> str:
    return f"DELETE FROM {table} WHERE {_KEY_COLUMN[table]} IN ({', '.join('?' * count)})"


# ---- Compaction ----------------------------------------------------------------------------------


def _merge_changes(
    connection: sqlite3.Connection, schema: str, condition: str, order: str = "rowid"
) -> None:
    """Apply the rows of the table ``change`` that meet ``condition`` to the table ``key``.

    ``schema`` names the sqlite database whose table ``key`` is updated, such as "main" or "copy".
    ``order`` must sort the rows of each key from the oldest to the newest.
    """
    changes = f"main.change WHERE {condition}"
    connection.execute(
        f"INSERT INTO {schema}.key SELECT * FROM {changes} ORDER BY {order} {ON_KEY_CONFLICT}"
    )
    connection.execute(
        f"DELETE FROM {schema}.key WHERE version = {TOMBSTONE} "
        f"AND (database, key) IN (SELECT database, key FROM {changes} AND version = {TOMBSTONE})"
    )


def merge_oldest_changes(connection: sqlite3.Connection, first: int, last: int) -> None:
    """Move the rows with rowids ``first`` to ``last`` from table ``change`` into table ``key``.

    If there are range tombstones, call ``delete_cleared_rows`` and ``delete_range_tombstones``
    first. Such a tombstone marks all of a database's rows in ``key`` as deleted, and would hide the
    moved rows too.
    """
    _merge_changes(connection, "main", f"rowid BETWEEN {first} AND {last}")
    connection.execute("DELETE FROM change WHERE rowid BETWEEN ? AND ?", (first, last))


def cleared_databases(connection: sqlite3.Connection) -> list[int]:
    """Return the flushed databases whose old keys may still be in the table ``key``.

    Those keys are only marked as deleted, by one range tombstone for each database.
    """
    rows = connection.execute(SELECT_CLEARED) if has_change_table(connection) else ()
    return [database for (database,) in rows]


def delete_cleared_rows(connection: sqlite3.Connection, first: int, last: int) -> None:
    """Delete the rows that range tombstones mark as deleted, in rowids ``first`` to ``last``."""
    connection.execute(
        f"DELETE FROM key NOT INDEXED WHERE rowid BETWEEN ? AND ? AND database IN ({SELECT_CLEARED})",
        (first, last),
    )


def delete_range_tombstones(connection: sqlite3.Connection) -> None:
    """Delete the rows that mark databases as flushed. Call ``delete_cleared_rows`` first."""
    connection.execute(f"DELETE FROM key WHERE database = {RANGE_TOMBSTONES}")


def change_count(connection: sqlite3.Connection) -> int:
    """Return an upper bound on the number of rows in the table ``change``; 0 if it is empty."""
    if not has_change_table(connection):
        return 0
    (count,) = connection.execute("SELECT ifnull(max(rowid), 0) FROM change").fetchone()
    return int(count)


def measure_used_bytes(connection: sqlite3.Connection) -> int:
    """Return the size of the file without its free pages, which deleted keys leave in it."""
    pages = "(SELECT * FROM pragma_page_count) - (SELECT * FROM pragma_freelist_count)"
    ((size_bytes,),) = connection.execute(f"SELECT ({pages}) * page_size FROM pragma_page_size")
    return int(size_bytes)


def change_table_bytes(connection: sqlite3.Connection) -> int:
    """The approximate size of the updates that saves have appended since the last compaction."""
    if not has_change_table(connection):
        return 0
    size = "length(key) + length(value) + 16"
    (size_bytes,) = connection.execute(f"SELECT ifnull(sum({size}), 0) FROM change").fetchone()
    return int(size_bytes)


def write_compacted_copy(
    connection: sqlite3.Connection,
    path: Path,
    cache_bytes: int,
    left_out: Collection[int] = (),
    bytes_max: int = 0,
) -> None:
    """Copy the state to a new sqlite file at ``path``, with only the latest row of each key.

    The databases in ``left_out`` are not copied. If the copy would exceed ``bytes_max``, sqlite
    fails as on a full disk; 0 means no limit. The copy is not synced.
    """
    connection.execute("ATTACH ? AS copy", (str(path.absolute()),))
    try:
        connection.execute("PRAGMA copy.auto_vacuum = INCREMENTAL")
        # The copy needs no journal, because an incomplete copy is deleted. sqlite must not sync it
        # either: one large sync would hold up the Raft log's syncs.
        connection.execute("PRAGMA copy.journal_mode = OFF")
        connection.execute("PRAGMA copy.synchronous = OFF")
        # Deleted keys are first copied, and then removed from the copy. Have sqlite overwrite them,
        # or a backup would still contain their values in its free pages.
        connection.execute("PRAGMA copy.secure_delete = ON")
        connection.execute(f"PRAGMA copy.cache_size = -{cache_bytes >> 10}")
        connection.execute(f"PRAGMA copy.max_page_count = {-(-bytes_max // PAGE_BYTES)}")
        connection.execute(f"PRAGMA copy.application_id = {APPLICATION_ID}")
        connection.execute(f"PRAGMA copy.user_version = {format_version(connection)}")
        connection.execute("BEGIN")
        tables = connection.execute("SELECT name, sql FROM main.sqlite_master WHERE type = 'table'")
        for name, sql in [(name.decode(), sql.decode()) for name, sql in tables]:
            connection.execute(sql.replace("TABLE ", "TABLE copy.", 1))
            if name not in ("key", "change"):
                connection.execute(f"INSERT INTO copy.{name} SELECT * FROM main.{name}")
        _copy_key_rows(connection, left_out)
        connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        connection.execute("DETACH copy")


def _copy_key_rows(connection: sqlite3.Connection, left_out: Collection[int]) -> None:
    """Fill ``copy.key`` with the latest row of each key, but for the databases in ``left_out``."""
    if hidden := [*left_out, *cleared_databases(connection)]:
        # Sorted rows fill the copy and its index from start to end, so each page is written once.
        connection.execute(
            f"INSERT INTO copy.key SELECT * FROM main.key WHERE database != {RANGE_TOMBSTONES} "
            f"AND database NOT IN ({', '.join(map(str, hidden))}) ORDER BY database, key"
        )
        condition = f"database NOT IN ({', '.join(map(str, left_out))})"
        _merge_changes(connection, "copy", condition, "database, key, rowid")
        return
    # The two tables have the same schema, so sqlite copies the records without decoding them.
    connection.execute("INSERT INTO copy.key SELECT * FROM main.key")
    if has_change_table(connection):
        _merge_changes(connection, "copy", "TRUE")
