"""``CreationLog``: which keys were created lately, so that WATCH can tell what versions can't.

A key's version shows every change but two. A key that was created and deleted again is missing
both before and after. And SWAPDB can take a key away and bring it back with its version. So the
replicated state lists the latest creations, and knows each database's last swap.

Creations and swaps are numbered in order. A *position* is their count at some moment, and is the
same on all nodes. WATCH asks what has happened since a position.

The log records creations, and not deletions, because that makes FLUSHDB exact without visiting
its keys, and costs expiry and eviction nothing.

Rule 1: an answer may be a false "yes", but never a false "no". The log keeps only a 32-bit
fingerprint of each key, and forgets old creations. ``kvstore/node/execution/multi.py`` tries a
transaction again if a false "yes" has failed it.

Rule 2: the log is saved and hashed, so all nodes must record the same creations in the same order.

The caller holds the store lock.
"""

import struct
from array import array
from collections.abc import Collection, Iterable
from itertools import chain
from typing import Final, cast
from zlib import crc32

from kvstore.store.data.engine.databases import CREATIONS_TABLE
from kvstore.store.data.engine.dirty_rows import ROW_BYTES, KeyRow, RowSlice, Table

# The log always has this many of the latest creations, in four bytes each. It is trimmed when it
# has grown by a further eighth.
CREATIONS_KEPT: Final = 65_536
_CREATIONS_MAX: Final = CREATIONS_KEPT + CREATIONS_KEPT // 8
# SWAPDB records the keys of a database up to this size one by one, which takes 0.2 ms. A larger
# database makes the log forget everything instead.
SWAPPED_KEYS_MAX: Final = 1000

# The saved form is a header row with the empty key, and a row for each *segment* of this many
# positions. So a save writes only the segments that have grown, and deletes those forgotten.
_SEGMENT_POSITIONS: Final = 256
_SEGMENT_KEY: Final = struct.Struct(">Q")  # the segment's number: its first position / 256
# The header row has the log's ``span``, then each swap.
_HEADER: Final = struct.Struct("<QQ")
_SWAP: Final = struct.Struct("<IQ")  # a database, and the position just after its last swap


def fingerprint(database: int, key: bytes) -> int:
    """Return the number by which the log knows a key."""
    return crc32(key) ^ database


class CreationLog:
    """The fingerprints of the keys that were created last, and each database's last swap."""

    def __init__(self) -> None:
        self._first_position = 0  # how many creations and swaps precede ``_fingerprints``
        self._fingerprints = array("I")
        # The fingerprints that the running log entry has added. The databases append to this list
        # directly, so it must never be replaced. They are hashed and saved only after ``settle``.
        self.latest: list[int] = []
        self._swap_positions: dict[int, int] = {}  # by database
        self.hash = 0  # the log's part of the state hash
        self.saved_span = self.span  # what ``span`` was when the log was last saved

    @property
    def position(self) -> int:
        """The number of creations and swaps so far."""
        return self._first_position + len(self._fingerprints) + len(self.latest)

    @property
    def span(self) -> tuple[int, int]:
        """The positions at which the settled fingerprints begin and end."""
        return self._first_position, self._first_position + len(self._fingerprints)

    def swap_position(self, database: int) -> int:
        """Return the position just after a database's last swap, or 0 if it had none."""
        return self._swap_positions.get(database, 0)

    def may_have_created(self, keys: Collection[tuple[int, bytes]], since: int) -> bool:
        """Return whether one of these (database, key) pairs may have been created since a position."""
        if not keys or since == self.position:
            return False
        if not self._first_position <= since <= self.position:
            return True
        start, count = since - self._first_position, len(self._fingerprints)
        later = chain(self._fingerprints[start:], self.latest[max(0, start - count) :])
        return not {fingerprint(*each) for each in keys}.isdisjoint(later)

    # ---- Changes ----

    def record_swap(self, database: int, new_keys: Collection[bytes]) -> None:
        """Record that SWAPDB has replaced the keys of a database, and so has created ``new_keys``."""
        if len(new_keys) > SWAPPED_KEYS_MAX:
            self.restart(self.position + 1)
        else:
            # The swap takes a position even if it brings no key. The keys are sorted because each
            # node stores them in its own order.
            self.latest.append(0)
            self.latest.extend(sorted(fingerprint(database, key) for key in new_keys))
        self.hash += _hash_swap(database, self.position)
        self.hash -= _hash_swap(database, self.swap_position(database))
        self._swap_positions[database] = self.position

    def restart(self, position: int) -> None:
        """Forget all creations, and go on from ``position``, which is past the current one."""
        self._first_position = position
        del self._fingerprints[:], self.latest[:]
        self.hash = self.recompute_hash()

    def settle(self) -> None:
        """Take over ``latest``, and forget old creations if there are too many.

        Call this at the end of each log entry, so that all nodes forget at the same point.
        """
        fingerprints, latest = self._fingerprints, self.latest
        self.hash += sum(latest, len(latest))
        fingerprints.fromlist(latest)
        latest.clear()
        if (count := len(fingerprints)) > _CREATIONS_MAX:
            self.hash -= sum(fingerprints[:-CREATIONS_KEPT])
            self._first_position += count - CREATIONS_KEPT
            del fingerprints[:-CREATIONS_KEPT]

    # ---- The state's hash and the state file ----

    def recompute_hash(self) -> int:
        """Compute ``hash`` from scratch."""
        swaps = sum(_hash_swap(*each) for each in self._swap_positions.items())
        return self._first_position + len(self._fingerprints) + sum(self._fingerprints) + swaps

    @property
    def unsaved_bytes(self) -> int:
        """An upper bound on the size of ``unsaved_rows``. Needs no lock."""
        if self.span == self.saved_span:
            return 0
        grown, forgotten = self._unsaved_segments()
        count = self.span[1] - max(grown.start * _SEGMENT_POSITIONS, self._first_position)
        header_bytes = _HEADER.size + _SWAP.size * len(self._swap_positions)
        rows_count = 1 + len(grown) + len(forgotten)
        return header_bytes + self._fingerprints.itemsize * count + ROW_BYTES * rows_count

    def unsaved_rows(self) -> RowSlice | None:
        """Return what has changed since ``saved_span``, or None if nothing has."""
        if self.span == self.saved_span:
            return None
        swaps = (_SWAP.pack(*each) for each in sorted(self._swap_positions.items()))
        values = {b"": b"".join((_HEADER.pack(*self.span), *swaps))}
        grown, forgotten = self._unsaved_segments()
        for number in grown:
            start = number * _SEGMENT_POSITIONS - self._first_position
            segment = self._fingerprints[max(0, start) : start + _SEGMENT_POSITIONS]
            values[_SEGMENT_KEY.pack(number)] = struct.pack(f"<{len(segment)}I", *segment)
        # A row with the version 0 would mean a deletion.
        rows = [(key, 1, 0, value) for key, value in values.items()]
        deleted = [_SEGMENT_KEY.pack(number) for number in forgotten]
        return RowSlice(Table.KEY, rows, deleted, database=CREATIONS_TABLE)

    def _unsaved_segments(self) -> tuple[range, range]:
        """Return the numbers of the segments that have grown, and of the saved ones now forgotten."""
        first, last, saved_first, saved_last = (
            position // _SEGMENT_POSITIONS for position in (*self.span, *self.saved_span)
        )
        grown = range(max(first, saved_last), last + 1)
        return grown, range(saved_first, min(first, saved_last + 1))

    def load(self, rows: Iterable[KeyRow]) -> None:
        """Fill an empty log from its saved rows. Raises TypeError, LookupError or struct.error."""
        values = {row[0]: cast("bytes", row[-1]) for row in rows}
        if not values:
            return
        header = values.pop(b"")
        self._first_position, position = _HEADER.unpack_from(header)
        self._swap_positions = dict(_SWAP.iter_unpack(header[_HEADER.size :]))
        # The first segment may begin with fingerprints that were forgotten after it was saved.
        data = b"".join(values[key] for key in sorted(values))
        count = position - self._first_position
        offset = len(data) - self._fingerprints.itemsize * count
        self._fingerprints.extend(struct.unpack(f"<{count}I", data[offset:]))
        self.hash = self.recompute_hash()
        self.saved_span = self.span


def _hash_swap(database: int, position: int) -> int:
    return position and crc32(_SWAP.pack(database, position))
