"""``RowWriter``: writes the changed rows of a save to the state file.

The code gives sqlite much work in few calls. Each call releases the GIL, and on a busy node it
takes milliseconds to get the GIL back.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from kvstore.node.persistence.state_schema import (
    ON_KEY_CONFLICT,
    PAGE_BYTES,
    RANGE_TOMBSTONES,
    TOMBSTONE,
    change_count,
    cleared_databases,
    has_change_table,
)
from kvstore.store.data.engine.dirty_rows import KeyRow, RowSlice, SessionRow, Table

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

_KEY_COLUMN: Final = {Table.KEY: "key", Table.SESSION: "id"}
_OTHER_COLUMNS: Final = {Table.KEY: ("version", "deadline_ms", "value"), Table.SESSION: ("data",)}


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
        connection.execute(_insert("change", len(changes)), values)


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
        connection.execute(_insert("key", len(part), ON_KEY_CONFLICT), values)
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
def _insert(table: str, count: int, on_conflict: str = "") -> str:
    return f"INSERT INTO {table} VALUES {', '.join(['(?, ?, ?, ?, ?)'] * count)} {on_conflict}"


@cache
def _delete(table: Table, count: int) -> str:
    return f"DELETE FROM {table} WHERE {_KEY_COLUMN[table]} IN ({', '.join('?' * count)})"
