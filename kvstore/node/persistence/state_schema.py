"""The format of the state file: its sqlite tables, its header, and the checks of both.

The table ``key`` has a row for each key. A save appends the rows that have changed to the table
``change``, where the newest row of a key overrides all others. Appending writes little and writes
sequentially. That matters because the Raft log shares the disk, and clients wait for its syncs.
Large rows fill pages of their own anyway, so they are updated in ``key`` directly (docs/adr/0035).

A new table or kind of row needs a new format version: add a line to ``_FIRST_LEVELS`` and one to
``_LATER_SCHEMA``.
"""

import errno
import sqlite3
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.store.state.replica_stream import SavedStream, StreamOffsetChecksum
from kvstore.store.state.store import LEVEL_1, ClusterLevel, Flush
from kvstore.text import manual_links
from kvstore.version import (
    BATCH_SESSIONS_LEVEL,
    BLOCKS_LEVEL,
    CHUNKS_LEVEL,
    EXACT_WATCH_LEVEL,
    PROGRAM,
)
from raft.core.chunks import CHUNK_KEY_BYTES
from raft.core.errors import StateError

# Maps each format version of the state file to the cluster level from which nodes write it. The
# cluster level is a feature version that rises only once all members support it. So no node writes
# a format that another can't read.
_FIRST_LEVELS: Final = {
    1: 1,
    4: 2,
    5: BLOCKS_LEVEL,
    6: CHUNKS_LEVEL,
    7: BATCH_SESSIONS_LEVEL,
    8: EXACT_WATCH_LEVEL,
}
FORMATS: Final = tuple(_FIRST_LEVELS)
APPLICATION_ID: Final = 0x4B565354  # "KVST" in sqlite's file header, where file(1) can show it
FILE_HEADER_BYTES: Final = 72  # how much of a sqlite file to read to get its application id

PAGE_BYTES: Final = 4096  # sqlite's default
# How many prepared statements sqlite3 caches. Each keeps a copy of its last values, up to 1 MiB, so
# the default of 128 could take 128 MiB.
_CACHED_STATEMENTS: Final = 4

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
# ``kvstore/store/data/engine/keyspace.py``).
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
    # command ``ONCE BATCH``. A reader of format 6 would report such a row as damaged.
    7: "",
    # Format 8 needs no SQL either. It allows the rows of ``kvstore/store/data/engine/creation_log.py``.
    8: "",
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
    # The state of the replication stream to Redis replicas (``kvstore/store/state/replica_stream.py``).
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


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=8).digest()


def _checksum(header: StateHeader) -> bytes:
    """Return the checksum of the header's fields. ``state_hash`` covers the rows."""
    index, term, membership, membership_index, *numbers = header[:7]
    packed = _pack_numbers(index, term, membership_index, *numbers)
    return _digest(packed + membership)


def _cluster_level_checksum(cluster_level: ClusterLevel, revision: int) -> bytes:
    return _digest(repr((*cluster_level, revision)).encode())


def _digest_of_stream(stream: SavedStream) -> bytes:
    about = repr(stream._replace(tail=b"")).encode()
    return _digest(about + stream.tail)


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


def write_stream_without_tail(connection: sqlite3.Connection, schema: str) -> None:
    """Write the saved replication stream into the sqlite database ``schema``, without its backlog.

    The backlog has recent writes, and so may hold values that were deleted since.
    """
    if format_version(connection) < 5:
        return
    try:
        stream = _read_replication_stream(connection)
    except (ValueError, TypeError) as error:
        raise StateError(f"the saved replication stream is damaged ({error})") from error
    if stream is not None:
        digest = _digest_of_stream(stream._replace(tail=b""))
        connection.execute(
            f"INSERT OR REPLACE INTO {schema}.stream VALUES (1, ?, ?, ?, ?, ?, x'', ?)",
            (stream.stream_id, *stream.end, *stream.beat, digest),
        )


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
    rows = ((name, _digest(data), data) for name, data in new.items())
    connection.executemany("INSERT INTO part VALUES (?, ?, ?)", rows)


def read_chunks(connection: sqlite3.Connection) -> Iterator[bytes]:
    """Yield the saved chunks of long commands whose last chunk has not been applied yet.

    The state's hash does not cover them, so each has its own checksum. Raises ValueError or
    TypeError if one is damaged.
    """
    if format_version(connection) >= 6:
        for digest, data in connection.execute("SELECT digest, data FROM part ORDER BY name"):
            if digest != _digest(data):
                raise ValueError("a chunk of a long command has a wrong checksum")
            yield data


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


def cleared_databases(connection: sqlite3.Connection) -> list[int]:
    """Return the flushed databases whose old keys may still be in the table ``key``.

    Those keys are only marked as deleted, by one range tombstone for each database.
    """
    rows = connection.execute(SELECT_CLEARED) if has_change_table(connection) else ()
    return [database for (database,) in rows]


def change_count(connection: sqlite3.Connection) -> int:
    """Return an upper bound on the number of rows in the table ``change``; 0 if it is empty."""
    if not has_change_table(connection):
        return 0
    (count,) = connection.execute("SELECT ifnull(max(rowid), 0) FROM change").fetchone()
    return int(count)
