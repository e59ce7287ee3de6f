"""The entries of a stream, stored in blocks in the order of their ids.

Most entries of a stream have the same field names. So a stream stores a few lists of field names,
called *layouts*, and an entry stores only the number of its layout and its values. FF and FE are
delimiter bytes:

    FF id FE layout number FE value FE value ...

The number of layouts is limited. An entry that gets none has an empty layout number, and stores
alternating names and values.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache

from kvstore.store.data.engine.block_constants import (
    BLOCK_BYTES_MAX,
    FILL_FACTOR,
    LAYOUTS_BYTES_MAX,
    LAYOUTS_MAX,
)
from kvstore.store.data.engine.block_map import VALUE_MARK, BlockMap
from kvstore.store.data.engine.blocks import ELEMENT_MARK, SINGLE_READ_COST, Blocks
from kvstore.store.data.engine.collection import ESCAPE, escape, unescape
from kvstore.store.data.stream.ids import ID_MAX, pack_id, unpack_id

StreamEntry = tuple[int, list[bytes]]  # an id, and alternating field names and values


class StreamEntries(BlockMap):
    """A stream's entries, by id. New entries are appended."""

    _fill_factor = FILL_FACTOR

    def __init__(self, blocks: Blocks, part: bytes = b"", layouts: bytes = b"") -> None:
        super().__init__(blocks, part)
        # Entries often have the same field names. So each distinct list of names (a *layout*) is
        # encoded once here, and entries refer to it by number. ``append`` may add a layout, so the
        # caller must save ``layouts`` in the stream's header afterwards.
        self.layouts = layouts
        # A cache of the last entry's id, or 0 if it is not cached. Trimming does not reset it, so
        # it must be ignored while the stream is empty.
        self._last_id = 0

    def append(self, entry_id: int, fields: Sequence[bytes]) -> None:
        """Add an entry, whose id must be higher than all others."""
        if not self.part:
            self.layouts = b""
        layout, self.layouts = _intern_layout(self.layouts, tuple(fields[::2]))
        texts = fields[1::2] if layout else fields
        if not b"".join(texts).isascii():
            texts = [*map(escape, texts)]
        element = VALUE_MARK.join((ELEMENT_MARK + escape(pack_id(entry_id)), layout, *texts))
        at, block = self._last_block()
        self._write(at, block + element, 1)
        self._last_id = entry_id

    def _last_block(self) -> tuple[int, bytes]:
        """Return (index, content) of the last block. A small stream counts as a single block."""
        directory = self._directory
        if directory is None:
            return 0, self.part
        at = len(directory.keys) - 1
        return at, self._blocks.read(directory, at)

    def first_id(self) -> int | None:
        """The id of the first entry; None if there is none."""
        name = self._block(0).partition(VALUE_MARK)[0].rpartition(ELEMENT_MARK)[2]
        return unpack_id(unescape(name)) if name else None

    def last_id(self) -> int:
        """The id of the last entry; 0 if there is none."""
        if self._last_id and self.part:
            return self._last_id
        _, block = self._last_block()
        start = block.rfind(ELEMENT_MARK) + 1
        name = unescape(block[start : block.index(VALUE_MARK, start)]) if start else b""
        self._last_id = unpack_id(name) if name else 0
        return self._last_id

    def between(
        self, first: int, last: int, count: int | None = None, *, latest_first: bool = False
    ) -> Iterator[StreamEntry]:
        """Yield the entries with ids in [first, last]. Do not change the stream while iterating.

        If ``count`` is positive, stop after that many. Passing it is faster than leaving the loop
        early, because closing an unfinished generator costs as much as reading two entries.
        """
        # An encoded entry begins with its id, in a form that sorts like the ids. So the entries of
        # a block can be bisected as raw bytes, without being parsed.
        start = escape(pack_id(first))
        stop = ELEMENT_MARK if last == ID_MAX else escape(pack_id(last)) + ELEMENT_MARK
        first_at, last_at = self._block_index(start), self._block_index(stop)
        indexes = range(first_at, last_at + 1)
        layouts = _decode_layouts(self.layouts)
        for at in reversed(indexes) if latest_first else indexes:
            block = self._block(at)
            # An oversized block holds one large entry, which may have very many fields. Count those
            # fields toward the limit on how much one read may do under the store lock. A read that
            # exceeds the limit is aborted, and runs again on a snapshot.
            if len(block) > BLOCK_BYTES_MAX:
                self._blocks.charge_read(block.count(VALUE_MARK) // 2)
            elements = block.split(ELEMENT_MARK)
            self._blocks.charge_read(SINGLE_READ_COST // 2 * (len(elements) - 1))
            end = bisect_left(elements, stop, 1) if at == last_at else len(elements)
            positions = range(bisect_left(elements, start, 1, end) if at == first_at else 1, end)
            for position in reversed(positions) if latest_first else positions:
                element = elements[position]
                name, layout, *texts = element.split(VALUE_MARK)
                if ESCAPE in element:
                    name, texts = unescape(name), [*map(unescape, texts)]
                if layout:
                    values, texts = texts, [*layouts[layout[0] - 1]]
                    texts[1::2] = values
                yield unpack_id(name), texts
                if count is not None and not (count := count - 1):
                    return

    def find(self, entry_id: int) -> StreamEntry | None:
        return next(self.between(entry_id, entry_id), None)

    def after(self, entry_id: int, count: int | None = None) -> Iterator[StreamEntry]:
        """The entries with a higher id, or the first ``count`` of them."""
        if entry_id == ID_MAX or count == 0:
            return iter(())
        return self.between(entry_id + 1, ID_MAX, count)

    def count_before(self, entry_id: int) -> int:
        """How many entries have a lower id."""
        return self.rank(pack_id(entry_id))

    def discard(self, entry_ids: Iterable[int]) -> list[int]:
        """Remove entries; returns the ids of those that existed."""
        self._last_id = 0
        return [*map(unpack_id, self.pop_all(map(pack_id, entry_ids)))]

    @property
    def has_large_entries(self) -> bool:
        """Guess whether the entries exceed BLOCK_BYTES_MAX, by checking only the oldest one."""
        directory = self._directory
        return directory is not None and len(self._blocks.read(directory, 0)) > BLOCK_BYTES_MAX

    def _sorted_elements(self, block: bytes) -> list[bytes]:
        return block.split(ELEMENT_MARK)[1:]  # entries are appended in order, so no sort is needed


@lru_cache(maxsize=100)
def _decode_layouts(layouts: bytes) -> Sequence[Sequence[bytes]]:
    """Decode the lists of field names that a stream's entries share.

    Each list is returned as a template for an entry's values: [name, b"", name, b"", ...].
    """
    return [
        [text for name in layout.split(VALUE_MARK) for text in (unescape(name), b"")]
        for layout in layouts.split(ELEMENT_MARK)[1:]
    ]


def _intern_layout(layouts: bytes, names: tuple[bytes, ...]) -> tuple[bytes, bytes]:
    """Find or add ``names`` in ``layouts``, the encoded lists of field names that entries share.

    Return (id, updated ``layouts``). The id is one byte, by which an entry refers to ``names``. It
    is b"" if there is no space to add ``names``.
    """
    if sum(map(len, names)) > LAYOUTS_BYTES_MAX:
        return b"", layouts
    return _intern_layout_cached(layouts, names)


@lru_cache(maxsize=1000)
def _intern_layout_cached(layouts: bytes, names: tuple[bytes, ...]) -> tuple[bytes, bytes]:
    layout = VALUE_MARK.join(map(escape, names))
    known = layouts.split(ELEMENT_MARK)[1:]
    if layout not in known:
        more = layouts + ELEMENT_MARK + layout
        if len(known) == LAYOUTS_MAX or len(more) > LAYOUTS_BYTES_MAX:
            return b"", layouts
        known.append(layout)
        layouts = more
    return b"%c" % (known.index(layout) + 1), layouts
