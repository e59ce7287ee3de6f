"""Compacts a state file in place, on a disk that has no space for a copy of it.

Compacting merges the rows that saves have appended to the table ``change`` into the table ``key``.
A transaction needs disk space for every page that it changes, even if it only deletes. So the work
is done in steps, each a transaction that fits into a share of the free space.

Rule: no step changes the keys and values that a load of the file would return. So a crash or a full
disk may interrupt the work anywhere, and it continues after the next save.

``StateDb`` calls this after a save, with its lock held.
"""

import errno
import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from kvstore.node.persistence import compaction, state_schema

# One transaction may take a quarter of the free disk space. The Raft log needs some space too.
_FREE_SPACE_DIVISOR: Final = 4
# A compaction runs as a series of small transactions, which each write at most about this much.
# That limits memory use, because sqlite keeps a copy of each page that a statement overwrites.
_STEP_BYTES_MAX: Final = 8 << 20
# The bounds on the estimated disk space that compacting one row takes. The estimate decides how
# many rows go into one transaction, which must fit on the disk. It starts at the maximum, and is
# corrected after each transaction.
_ROW_COST_BYTES_MAX: Final = 32 << 10
_ROW_COST_BYTES_MIN: Final = 512
_STEP_GROWTH_MAX: Final = 4
# The disk space that it takes to shorten the file by one page of 4 KiB. sqlite may have to write
# two pages for that: the last page, which it moves, and the page that points to it.
_PAGE_COST_BYTES: Final = 8 << 10
# The table is rewritten into full pages once less than this share of its rowids still has a row.
# Unused rowids indicate deleted rows, and so partly empty pages. sqlite itself frees a page only
# when it is two thirds empty.
_PACKED_SHARE_MIN: Final = 0.75


class InPlaceCompaction:
    """Merges the table ``change`` into ``key``, and gives unused pages back to the disk."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        free_bytes: Callable[[], int],
        wanted_bytes: int,
        transaction: Callable[[], AbstractContextManager[None]],
        checkpoint: Callable[[], int],
    ) -> None:
        """Prepare a compaction of the state file.

        If the disk has less than ``wanted_bytes`` free, the compaction also shrinks the file.

        ``transaction()`` returns a context manager for one sqlite transaction. It raises OSError if
        the changes do not fit on the disk.

        ``checkpoint()`` empties sqlite's -wal file, and returns that file's previous size.
        """
        self._connection = connection
        self._free_bytes = free_bytes
        self._wanted_bytes = wanted_bytes
        self._transaction = transaction
        self._checkpoint = checkpoint
        # A file that was created without auto_vacuum, as below level 11, can't shrink in place.
        self.can_shrink = self._number("PRAGMA auto_vacuum") > 0

    def run(self) -> None:
        """Merge the appended updates (table ``change``) into the main table, ``key``.

        Also shrink the file if disk space is short. Raises sqlite3.Error or OSError.
        """
        connection = self._connection
        self._release_free_pages()
        if state_schema.cleared_databases(connection):
            self._for_rows("key", partial(compaction.delete_cleared_rows, connection))
            compaction.delete_range_tombstones(connection)
            self._checkpoint()
        self._for_rows("change", partial(compaction.merge_oldest_changes, connection))
        if self._should_shrink():
            first, last = self._rowid_range("key")
            if self._number("SELECT count(*) FROM key") < _PACKED_SHARE_MIN * (last - first + 1):
                self._for_rows("key", self._pack_rows, goes_on=self._should_shrink)

    def erase(self) -> None:
        """Move all rows to new pages, so that sqlite frees and overwrites the old ones.

        Call ``run`` first, and both with ``secure_delete``. Parts of deleted rows may stay in the few
        pages that are not freed, and names of deleted keys in the index.
        """
        self._for_rows("key", self._pack_rows)
        with self._transaction():
            # Without WHERE, DELETE also overwrites a table's first page. ``change`` is empty by now.
            self._connection.execute("DELETE FROM change")
            self._connection.execute("CREATE TEMP TABLE kept AS SELECT * FROM session")
            self._connection.execute("DELETE FROM session")
            self._connection.execute("INSERT INTO session SELECT * FROM kept")
            self._connection.execute("DROP TABLE kept")
        self._checkpoint()
        self._release_free_pages()

    def _should_shrink(self) -> bool:
        return self.can_shrink and self._free_bytes() < self._wanted_bytes

    def _release_free_pages(self) -> None:
        while self._should_shrink() and self._number("PRAGMA freelist_count"):
            count = max(1, self._step_bytes() // _PAGE_COST_BYTES)
            # With ``execute`` in place of ``executescript``, this PRAGMA would free only one page.
            self._connection.executescript(f"PRAGMA incremental_vacuum({count})")
            self._checkpoint()

    def _pack_rows(self, first: int, last: int) -> None:
        """Move the rows with these rowids to the end of the table, where they fill whole pages."""
        self._connection.execute(
            "INSERT OR REPLACE INTO key SELECT * FROM key WHERE rowid BETWEEN ? AND ?",
            (first, last),
        )

    def _for_rows(
        self,
        table: str,
        step: Callable[[int, int], None],
        goes_on: Callable[[], bool] = lambda: True,
    ) -> None:
        """Call ``step(first, last)`` for consecutive ranges of rowids, each in its own transaction.

        The ranges are sized to fit the free disk space. Rows that are added meanwhile are not
        visited.
        """
        first, end = self._rowid_range(table)
        count = self._step_bytes() // _ROW_COST_BYTES_MAX
        while first <= end and goes_on():
            count = max(1, min(count, self._step_bytes() // _ROW_COST_BYTES_MIN))
            rowids = (
                f"SELECT rowid AS id FROM {table} WHERE id BETWEEN {first} AND {end} ORDER BY id"
            )
            last = self._number(f"SELECT ifnull(max(id), {end}) FROM ({rowids} LIMIT {count})")
            try:
                with self._transaction():
                    step(first, last)
            except OSError as error:
                if error.errno != errno.ENOSPC or count == 1:
                    raise
                self._checkpoint()
                count //= _STEP_GROWTH_MAX
                continue
            first, taken_bytes = last + 1, max(1, self._checkpoint())
            self._release_free_pages()
            count = int(count * min(self._step_bytes() / taken_bytes, _STEP_GROWTH_MAX))

    def _rowid_range(self, table: str) -> tuple[int, int]:
        first = self._number(f"SELECT ifnull(min(rowid), 1) FROM {table}")
        return first, self._number(f"SELECT ifnull(max(rowid), 0) FROM {table}")

    def _step_bytes(self) -> int:
        return min(self._free_bytes() // _FREE_SPACE_DIVISOR, _STEP_BYTES_MAX)

    def _number(self, query: str) -> int:
        (number,) = self._connection.execute(query).fetchone()
        return int(number)
