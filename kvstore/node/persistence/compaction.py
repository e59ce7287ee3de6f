"""The SQL that compacts a state file, into a copy or in the steps of ``in_place_compaction.py``."""

import sqlite3
from collections.abc import Collection
from enum import Enum, auto
from pathlib import Path

from kvstore.node.persistence.state_schema import (
    APPLICATION_ID,
    ON_KEY_CONFLICT,
    PAGE_BYTES,
    RANGE_TOMBSTONES,
    SELECT_CLEARED,
    TOMBSTONE,
    change_count,
    cleared_databases,
    format_version,
    has_change_table,
    write_stream_without_tail,
)


class Erase(Enum):
    """How thoroughly a copy of the state file leaves out deleted values."""

    NOTHING = auto()  # The fastest copy, which may keep fragments of outdated rows.
    ROWS = auto()
    ROWS_AND_BACKLOG = auto()  # The backlog for Redis replicas is left out too.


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


def delete_cleared_rows(connection: sqlite3.Connection, first: int, last: int) -> None:
    """Delete the rows that range tombstones mark as deleted, in rowids ``first`` to ``last``."""
    connection.execute(
        f"DELETE FROM key NOT INDEXED WHERE rowid BETWEEN ? AND ? AND database IN ({SELECT_CLEARED})",
        (first, last),
    )


def delete_range_tombstones(connection: sqlite3.Connection) -> None:
    """Delete the rows that mark databases as flushed. Call ``delete_cleared_rows`` first."""
    connection.execute(f"DELETE FROM key WHERE database = {RANGE_TOMBSTONES}")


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
    erase: Erase = Erase.ROWS_AND_BACKLOG,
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
        # ``_copy_key_rows`` first copies deleted keys, and then removes them. Have sqlite overwrite
        # them, so that most deleted values are gone long before the next erasure.
        connection.execute("PRAGMA copy.secure_delete = ON")
        connection.execute(f"PRAGMA copy.cache_size = -{cache_bytes >> 10}")
        connection.execute(f"PRAGMA copy.max_page_count = {-(-bytes_max // PAGE_BYTES)}")
        connection.execute(f"PRAGMA copy.application_id = {APPLICATION_ID}")
        connection.execute(f"PRAGMA copy.user_version = {format_version(connection)}")
        connection.execute("BEGIN")
        tables = connection.execute("SELECT name, sql FROM main.sqlite_master WHERE type = 'table'")
        for name, sql in [(name.decode(), sql.decode()) for name, sql in tables]:
            connection.execute(sql.replace("TABLE ", "TABLE copy.", 1))
            if name == "stream" and erase is Erase.ROWS_AND_BACKLOG:
                write_stream_without_tail(connection, "copy")
            elif name not in ("key", "change"):
                connection.execute(f"INSERT INTO copy.{name} SELECT * FROM main.{name}")
        if erase is not Erase.NOTHING and change_count(connection):
            assert not left_out
            _copy_only_latest_rows(connection)
        else:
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


def _copy_only_latest_rows(connection: sqlite3.Connection) -> None:
    """Fill ``copy.key`` like ``_copy_key_rows``, but never write an outdated row. That is slower.

    If such a row is replaced or deleted in the copy, sqlite can leave parts of it in the unused
    space of a page, even with ``secure_delete``.
    """
    hidden = ", ".join(map(str, [RANGE_TOMBSTONES, *cleared_databases(connection)]))
    outdated = "SELECT old.rowid FROM main.change CROSS JOIN main.key AS old USING (database, key)"
    connection.execute(
        f"INSERT INTO copy.key SELECT * FROM main.key WHERE rowid NOT IN ({outdated}) "
        f"AND database NOT IN ({hidden}) ORDER BY database, key"
    )
    latest = "SELECT max(rowid) AS id FROM main.change GROUP BY database, key"
    connection.execute(
        f"INSERT INTO copy.key SELECT new.* FROM ({latest}) CROSS JOIN main.change AS new "
        f"ON new.rowid = id WHERE version != {TOMBSTONE}"
    )
