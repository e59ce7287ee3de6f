"""Hashes with expiring fields.

Most hashes have none: they are a ``BlockMap`` of their values, and nothing more. With its first
field expiry a hash gets the type EXPIRING_HASH, and three more parts:

    values      field -> value
    expiries    field -> expiry
    order       expiry and field, the earliest first -> nothing
    next        the earliest expiry in cluster time and the earliest in Unix time, as text

Rule 1: an expired field stays until a PURGE removes it (``kvstore/state/internal_entries.py``), but
no command sees it, and a write to it makes a new one. So no command has to remove a million fields
at once.
Rule 2: an expired field never comes back. Rule 2 of ``kvstore/data/engine/keyspace.py`` says what a
reader has to do for that.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvstore.data.engine.block_map import BlockMap, Pair
from kvstore.data.engine.blocks import Blocks
from kvstore.data.engine.execution_context import Deadline, ExpiredKeysError, Moment
from kvstore.data.engine.value_types import EXPIRING_HASH, HASH, Value, ValueType, unpack

_DEADLINE: Final = struct.Struct(">?Q")  # whether it is in Unix time, and the time
_KINDS: Final = (b"\0", b"\1")  # the first byte of expiries in cluster time and in Unix time


def next_deadlines(value: Value | None) -> Sequence[Deadline]:
    """A hash's earliest field expiries, one per clock; none for other values."""
    if type(value) is not str or value[0] != EXPIRING_HASH.letter:
        return ()
    return _read_next(unpack(value)[-1])


def _read_next(part: bytes) -> Sequence[Deadline]:
    return [Deadline(int(word)) for word in part.split()]


def _encode(deadline: int) -> bytes:
    return _DEADLINE.pack(deadline < 0, abs(deadline))


def _decode(data: bytes) -> Deadline:
    is_unix_time, moment_ms = _DEADLINE.unpack_from(data)
    return Deadline(-moment_ms if is_unix_time else moment_ms)


class ExpiringFields:
    """A hash with expiring fields, as the running command sees it.

    Methods named like those of ``BlockMap`` do the same on the fields that have not expired.
    """

    def __init__(
        self,
        blocks: Blocks,
        moment: Moment,
        values: bytes = b"",
        deadlines: bytes = b"",
        order: bytes = b"",
        next_: bytes = b"",
    ) -> None:
        """The parts may be those of an ordinary hash, too."""
        self.values = BlockMap(blocks, values)
        self._deadlines = BlockMap(blocks, deadlines)
        self._order = BlockMap(blocks, order)
        self._next_part: bytes | None = next_  # None: the expiries have changed
        self._next = _read_next(next_)  # as they were when the command began
        self._moment = moment

    def kept(self) -> tuple[ValueType, tuple[bytes, ...]]:
        """The type and the parts to store for the hash."""
        if not len(self._deadlines):
            return HASH, (self.values.part,)
        if self._next_part is None:
            pairs = [next(self._order.pairs(kind, kind + b"\xff"), None) for kind in _KINDS]
            self._next_part = b" ".join([b"%d" % _decode(pair[0]) for pair in pairs if pair])
        parts = self.values.part, self._deadlines.part, self._order.part, self._next_part
        return EXPIRING_HASH, parts

    # ---- Expired fields ----

    def _ranks(self, now_ms: int) -> Sequence[range]:
        """The ranks in ``_order`` of the expiries that have passed by ``now_ms``."""
        if not any(map(self._moment.has_passed, self._next)):
            return ()
        rank, unix_ms = self._order.rank, now_ms + self._moment.clock_offset_ms
        return (
            range(rank(_encode(now_ms + 1))),
            range(rank(_KINDS[1]), rank(_encode(-unix_ms - 1))),
        )

    def _count_expired(self) -> int:
        """Raises ExpiredKeysError if a field expired after the log's latest timestamp."""
        moment = self._moment
        count = sum(map(len, self._ranks(moment.now_ms)))
        if moment.if_expired == "report" and count > sum(map(len, self._ranks(moment.stamp_ms))):
            raise ExpiredKeysError
        return count

    def _expired(self) -> list[bytes]:
        """The names of the expired fields. May raise ExpiredKeysError."""
        if not self._count_expired():
            return []
        ranks = self._ranks(self._moment.now_ms)
        return [name for part in ranks for name in self._names(part.start, part.stop)]

    def _names(self, start: int, stop: int) -> list[bytes]:
        """The fields that have these ranks in ``_order``."""
        return [name[_DEADLINE.size :] for name, _ in self._order.slice(start, stop)]

    def exist(self) -> bool:
        """Whether any field is unexpired. Raises ExpiredKeysError only if the answer depends on it."""
        if len(self.values) > sum(map(len, self._ranks(self._moment.now_ms))):
            return True
        return len(self) > 0

    def purge(self, count_max: int) -> Sequence[bytes]:
        """Remove fields that have expired; returns their names."""
        names: list[bytes] = []
        for ranks in reversed(self._ranks(self._moment.now_ms)):  # so that the others stay right
            stop = min(ranks.stop, ranks.start + count_max - len(names))
            names += self._names(ranks.start, stop)
            self._order.delete(ranks.start, stop)
        self._deadlines.remove_all(names)
        self._next_part = None
        self.values.remove_all(names)
        return names

    # ---- What commands see ----

    def __len__(self) -> int:
        return len(self.values) - self._count_expired()

    def __contains__(self, name: bytes) -> bool:
        return name in self.values and not self._is_over(name)

    def get(self, name: bytes) -> bytes | None:
        return None if self._is_over(name) else self.values.get(name)

    def _is_over(self, name: bytes) -> bool:
        deadline = self.deadline(name)
        return deadline is not None and self._moment.is_over(deadline)

    def deadline(self, name: bytes) -> Deadline | None:
        """When a field expires; None: never."""
        data = self._deadlines.get(name)
        return None if data is None else _decode(data)

    def words(self) -> list[bytes]:
        return [word for words in self.word_groups() for word in words]

    def word_groups(self) -> Iterator[list[bytes]]:
        gone = {*self._expired()}
        for words in self.values.word_groups():
            if gone:
                pairs = zip(words[::2], words[1::2], strict=True)
                yield [word for pair in pairs if pair[0] not in gone for word in pair]
            else:
                yield words

    def draw(self, ranks: Iterable[int]) -> list[Pair]:
        gone = sorted(map(self.values.rank, self._expired()))
        left = [rank - at for at, rank in enumerate(gone)]  # how many are alive before each
        return self.values.pick(rank + bisect_right(left, rank) for rank in ranks)

    def scan(self, position: int, count: int) -> tuple[list[Pair], int]:
        pairs, position = self.values.scan(position, count)
        return [pair for pair in pairs if not self._is_over(pair[0])], position

    # ---- What commands change ----

    def put(self, name: bytes, value: bytes) -> bool:
        """Set a field and clear its expiry; returns whether it is new."""
        is_new = name not in self
        self.set_deadline(name, None)
        self.values.put(name, value)
        return is_new

    def put_all(self, pairs: Iterable[Pair]) -> int:
        return sum([self.put(*pair) for pair in pairs])

    def remove_all(self, names: Iterable[bytes]) -> int:
        return sum([self.remove(name) for name in names])

    def remove(self, name: bytes) -> bool:
        if name not in self:
            return False
        self.set_deadline(name, None)
        return self.values.remove(name)

    def set_deadline(self, name: bytes, deadline: Deadline | None) -> None:
        """Set a field's expiry, which must not have passed; None: never."""
        old, new = self._deadlines.get(name), None if deadline is None else _encode(deadline)
        if old == new:
            return
        self._next_part = None
        if old is not None:
            self._order.remove(old + name)
        if new is None:
            self._deadlines.remove(name)
        else:
            self._deadlines.put(name, new)
            self._order.put(new + name)
