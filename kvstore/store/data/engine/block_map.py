"""``BlockMap``: the ordered map behind hashes, sets, sorted sets and streams.

It maps *names*, such as a hash's fields or a set's members, to values. A small map is one byte
string (it is *inline*), and a large map is split into blocks. An element is stored as the byte FF,
the name, the byte FE, and the value. To keep those two bytes out of names and values, both are
escaped (``kvstore/store/data/engine/collection.py``). In this module, *encoded* means the same as
escaped.

Each block covers a range of names, but the elements within a block are not sorted. The *rank* of a
name is its index in the byte order of all names.

The methods ``names`` and ``flat_items`` return the elements in the order in which they are stored.
For an inline map, that is the order of insertion. The methods that take ranks or ranges sort the
names by their bytes.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain, compress, pairwise, repeat, starmap
from operator import itemgetter, not_
from typing import Final

from kvstore.protocol.replies import concatenated
from kvstore.store.data.engine.block_constants import (
    BLOCK_BYTES_MAX,
    FEW_NAMES_MAX,
    INLINE_BYTES_MAX,
    MAP_FILL_FACTOR,
)
from kvstore.store.data.engine.blocks import ELEMENT_MARK, SINGLE_READ_COST, block_number_of
from kvstore.store.data.engine.collection import (
    ESCAPE,
    BlockCollection,
    encode_block,
    encode_blocks,
    escape,
    escape_all,
    group_by_size,
    unescape,
    unescape_all,
)

VALUE_MARK: Final = b"\xfe"
# To find the blocks for many element indexes, we can search for each index separately, or build
# prefix sums over all blocks once. Prefix sums pay off if there is at least one search per this
# many blocks.
_FIND_COST: Final = 300
_FIRST_SLICE_NAMES: Final = 64
# A read may process only so many elements while it holds the store lock. For that limit, one call
# of ``rank`` counts as this many elements.
_RANK_COST: Final = 50
# One HSCAN, SSCAN or ZSCAN stops after reading this many bytes, however high its COUNT is.
_SCANNED_BYTES_MAX: Final = 256 * 1024
Pair = tuple[bytes, bytes]
_FIRST: Final = itemgetter(0)  # sorting by name is three times as fast as comparing pairs
_FILL_SLICE: Final = 1000  # elements that ``fill`` encodes at once
_SORTED_BLOCKS_MAX: Final = 64  # the size of the cache in ``_cached_sorted_names``; at most 4 MB


class BlockMap(BlockCollection):
    """An ordered map of bytes to bytes. A lookup's cost hardly depends on the size."""

    _fill_factor = MAP_FILL_FACTOR
    # ZPOPMIN needs the smallest entry, and would have to sort the map's first block each time. This
    # caches the result of that sort, as (the block, its entries' names in descending order).
    _head: tuple[bytes, list[bytes]] | None = None

    def __contains__(self, name: bytes) -> bool:
        return self.get(name) is not None

    def get(self, name: bytes) -> bytes | None:
        _, block, mark = self._locate(name)
        _, found, rest = block.partition(mark)
        if not found:
            return None
        value = rest.partition(ELEMENT_MARK)[0]
        return unescape(value) if ESCAPE in value else value

    def put(self, name: bytes, value: bytes = b"") -> bool:
        """Set ``name`` (a field or member) to ``value``. Returns whether ``name`` is new."""
        return self.exchange(name, value) is None

    def exchange(self, name: bytes, value: bytes) -> bytes | None:
        """Set the value of a name; returns the old value, or None if the name is new."""
        if not value.isascii():
            value = escape(value)
        at, block, mark = self._locate(name)
        before, found, rest = block.partition(mark)
        if not found:
            self._write(at, block + (mark + value), 1)
            return None
        old_value, end, after = rest.partition(ELEMENT_MARK)
        if value != old_value:
            self._write(at, b"".join((before, mark, value, end, after)), 0)
        return unescape(old_value) if ESCAPE in old_value else old_value

    def add(self, name: bytes, value: bytes = b"") -> None:
        """Add a field or member that must not exist yet. Faster than ``put``, which checks."""
        at, block, mark = self._locate(name)
        self._write(at, block + (mark + escape(value) if value else mark), 1)

    def remove(self, name: bytes) -> bool:
        """Remove a name; returns whether it was there."""
        return self.pop(name) is not None

    def pop(self, name: bytes) -> bytes | None:
        """Remove a name and return its value, or None if the name was not there."""
        at, block, mark = self._locate(name)
        before, found, rest = block.partition(mark)
        if not found:
            return None
        value, end, after = rest.partition(ELEMENT_MARK)
        self._write(at, before + end + after, -1)
        return unescape(value) if ESCAPE in value else value

    def first_name(self) -> bytes:
        """Return the lowest name. The map must not be empty."""
        return unescape(self._sorted_head()[1][-1])

    def remove_first(self) -> None:
        """Remove the lowest name. The map must not be empty."""
        block, names = self._sorted_head()
        before, _, rest = block.partition(ELEMENT_MARK + names.pop() + VALUE_MARK)
        _, end, after = rest.partition(ELEMENT_MARK)
        block = before + end + after
        if self._head is not None:
            self._head = block, names
        self._write(0, block, -1)

    def _sorted_head(self) -> tuple[bytes, list[bytes]]:
        block, head = self._block(0), self._head
        if head is not None and head[0] is block:
            return head
        head = block, _names(block)
        head[1].sort(reverse=True)
        # Do not cache a large block. If a write replaced the block, the cache would keep its memory
        # from being freed.
        self._head = head if len(block) <= INLINE_BYTES_MAX else None
        return head

    def put_all(self, pairs: Iterable[Pair]) -> int:
        """Set all pairs; returns how many names are new."""
        if not self.part:
            self.fill(pairs)
            return len(self)
        values = dict(pairs)
        if len(values) <= FEW_NAMES_MAX:
            return sum(starmap(self.put, values.items()))
        return len(values) - len(self._put_encoded(escape_all([*values]), values.values()))

    def remove_all(self, names: Sequence[bytes]) -> int:
        """Remove these fields or members, and return how many of them existed."""
        if len(names) <= FEW_NAMES_MAX:
            count = 0
            for name in names:
                count += self.pop(name) is not None
            return count
        return len(self._pop_encoded(escape_all([*dict.fromkeys(names)])))

    def fill(self, pairs: Iterable[Pair]) -> None:
        """Replace the contents with ``pairs``. Faster than ``put`` for each."""
        # This method avoids lists of pairs, because the garbage collector would visit each tuple.
        raw = dict(pairs)
        self.clear()
        if len(raw) <= INLINE_BYTES_MAX:
            elements = _encode_elements([*raw], raw)
            if sum(map(len, elements)) + len(elements) <= INLINE_BYTES_MAX:
                self.part = encode_block(b"", elements)
                return
        # Sort the raw names, because escaping does not change their order. Then replace each name
        # with its encoded (name, value) element. Do that in small slices, to avoid a second copy of
        # the whole list.
        elements = sorted(raw)
        for start in range(0, len(elements), _FILL_SLICE):
            part = slice(start, start + _FILL_SLICE)
            elements[part] = _encode_elements(elements[part], raw)
        del raw
        self._rebuild_in_blocks(elements)

    def extend(self, pairs: Sequence[Pair]) -> None:
        """Append sorted pairs whose names follow all present names. Faster than ``put_all``."""
        if (directory := self._directory) is None:
            self.put_all(pairs)
            return
        names, values = (escape_all([*map(itemgetter(at), pairs)]) for at in (0, 1))
        elements = [*map(VALUE_MARK.join, zip(names, values, strict=True))]
        groups = [*group_by_size(elements, BLOCK_BYTES_MAX * self._fill_factor)]
        end = len(directory.keys)
        _, *firsts = self._initial_boundaries(
            [self._sorted_elements(self._block(end - 1)), *groups]
        )
        self._blocks.add(directory, [*zip(repeat(end), *encode_blocks(firsts, groups))])

    # ---- Many names, block by block ----

    def get_all(self, names: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return a dict with the value of each of these names that exists."""
        names = [*dict.fromkeys(names)]
        self._blocks.charge_read(SINGLE_READ_COST * len(names))
        if len(names) <= FEW_NAMES_MAX:
            return {name: value for name in names if (value := self.get(name)) is not None}
        encoded = escape_all(names)
        found: dict[bytes, bytes] = {}
        for _, block, block_names in self._group_by_block(sorted(encoded)):
            _get_from_block(block, block_names, found)
        return _unescape_found(found, names, encoded)

    def values_of(self, names: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each name, or None for a missing name."""
        if len(names) <= _LINEAR_SEARCH_MAX:
            return [*map(self.get, names)]
        names, directory = escape_all(names), self._directory
        if directory is None:
            values = [*map(_parse_block_to_dict(self.part)[1].get, names)]
        else:
            read = self._blocks.read
            values = []
            for name in names:
                block = read(directory, directory.block_index(name))
                _, found, rest = block.rpartition(ELEMENT_MARK + name + VALUE_MARK)
                values.append(rest.partition(ELEMENT_MARK)[0] if found else None)
        return [unescape(value) if value and ESCAPE in value else value for value in values]

    def pop_all(self, names: Iterable[bytes]) -> dict[bytes, bytes]:
        """Remove these fields or members, and return the values of those that existed."""
        names = [*dict.fromkeys(names)]
        if len(names) <= FEW_NAMES_MAX:
            return {name: value for name in names if (value := self.pop(name)) is not None}
        encoded = escape_all(names)
        return _unescape_found(self._pop_encoded(encoded), names, encoded)

    def remove_existing(self, names: Sequence[bytes]) -> None:
        """Remove fields or members that are known to exist. ``names`` must have no duplicates.

        This is faster than ``remove_all``, because a block that becomes empty is dropped without
        being parsed.
        """
        if len(names) <= FEW_NAMES_MAX:
            self.remove_all(names)
            return
        written = {}
        for at, block, block_names in self._group_by_block(sorted(escape_all(names))):
            count = self._count(at) - len(block_names)
            written[at] = _remove_from_block(block, block_names) if count else b"", count
        self._write_all(written)

    def _pop_encoded(self, names: Iterable[bytes]) -> dict[bytes, bytes]:
        found: dict[bytes, bytes] = {}
        written = {}
        for at, block, block_names in self._group_by_block(sorted(names)):
            before = len(found)
            block = _pop_from_block(block, block_names, found)
            if len(found) > before:
                written[at] = block, self._count(at) + before - len(found)
        self._write_all(written)
        return found

    def put_all_returning_old(self, pairs: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """Set all pairs; returns the old values of the names that existed."""
        if not self.part:
            self.fill(pairs.items())
            return {}
        if len(pairs) <= FEW_NAMES_MAX:
            return {
                name: old
                for name, value in pairs.items()
                if (old := self.exchange(name, value)) is not None
            }
        names = [*pairs]
        encoded = escape_all(names)
        return _unescape_found(self._put_encoded(encoded, pairs.values()), names, encoded)

    def _put_encoded(self, names: Sequence[bytes], values: Iterable[bytes]) -> dict[bytes, bytes]:
        """Set each name to its value, and return the old values of the names that existed.

        ``names`` must be distinct, and encoded with ``escape``. ``values`` are raw. The result is
        in encoded form.
        """
        new = dict(zip(names, escape_all([*values]), strict=True))
        found: dict[bytes, bytes] = {}
        written = {}
        ordered = names if self._directory is None else sorted(names)
        for at, old_block, block_names in self._group_by_block(ordered):
            before = len(found)
            block = _upsert_in_block(old_block, block_names, new, found)
            if block != old_block:
                written[at] = block, self._count(at) + len(block_names) - len(found) + before
        self._write_all(written)
        return found

    def _group_by_block(
        self, names: Sequence[bytes]
    ) -> Iterator[tuple[int, bytes, Sequence[bytes]]]:
        """Yield (block index, block, names that belong in it) for each block that ``names`` hit.

        ``names`` must be sorted, and encoded with ``escape``.
        """
        if (directory := self._directory) is None:
            yield 0, self.part, names
            return
        read = self._blocks.read
        firsts, start, end = directory.boundaries, 0, len(names)
        last = len(firsts) - 1
        while start < end:
            at = directory.block_index(names[start])
            stop = start + 1
            if at == last:
                stop = end
            elif stop < end and names[stop] < firsts[at + 1]:
                stop = bisect_left(names, firsts[at + 1], stop)
            yield at, read(directory, at), names[start:stop]
            start = stop

    # ---- Random sampling ----

    def sample(self, ranks: Iterable[int]) -> list[Pair]:
        """Return the (name, value) pairs at these randomly drawn indexes.

        The indexes refer to storage order, not to name order. That is as good for random sampling,
        and faster than ``at_ranks``, which has to sort each block.
        """
        if self._directory is None:
            return self.at_ranks(ranks)
        ranks = [*ranks]
        self._blocks.charge_read(SINGLE_READ_COST * len(ranks))
        blocks: dict[int, list[bytes]] = {}
        found = []
        for at, index in self._locate_ranks(ranks):
            if at not in blocks:
                blocks[at] = self._block(at).split(ELEMENT_MARK)
            found.append(blocks[at][1 + index])
        return _decode_pairs(found)

    def pop_sample(self, ranks: Iterable[int]) -> list[Pair]:
        """Like ``sample``, and remove the pairs."""
        ranks = [*ranks]
        if self._directory is None or len(ranks) == 1:
            pairs = self.sample(ranks)
            self.remove_all([name for name, _ in pairs])
            return pairs
        blocks: dict[int, list[int]] = {}
        for at, index in self._locate_ranks(sorted(ranks)):
            blocks.setdefault(at, []).append(index)
        found, written = [], {}
        for at, indexes in blocks.items():
            if len(indexes) == 1:  # only one element is needed, so stop parsing after it
                block, index = self._block(at), 1 + indexes[0]
                found.append(block.split(ELEMENT_MARK, index + 1)[index])
                # No two elements have the same name, so ``replace`` removes exactly the element
                # that was just picked.
                block = block.replace(ELEMENT_MARK + found[-1], b"", 1)
                written[at] = block, self._count(at) - 1
                continue
            elements = self._block(at).split(ELEMENT_MARK)
            found += [elements.pop(1 + index) for index in reversed(indexes)]
            written[at] = ELEMENT_MARK.join(elements), len(elements) - 1
        self._write_all(written)
        return _decode_pairs(found)

    # ---- Iteration ----

    def flat_items(self) -> list[bytes]:
        """Return all names and values in one list: name, value, name, value, ..."""
        if self._directory is None:
            return _flat_items(self.part)
        return concatenated(self.flat_item_chunks())

    def flat_item_chunks(self) -> Iterator[list[bytes]]:
        """Yield all names and values, alternating, in lists of about ``reply_chunk_max`` pairs.

        That way a long reply can be built and sent piece by piece: see ``Blocks.build_reply``.
        """
        if self._directory is None:
            yield _flat_items(self.part)
            return
        found: list[bytes] = []
        for flat in self.flat_items_by_block():
            found += flat
            if len(found) > 2 * self._blocks.reply_chunk_max:
                yield found
                found = []
        yield found

    def flat_items_by_block(self) -> Iterator[list[bytes]]:
        """Yield all names and values, alternating, in one list for each block.

        This needs little memory, and lets other threads get the GIL between blocks.
        """
        if self._directory is None:
            yield _flat_items(self.part)
            return
        self._blocks.charge_read(len(self))
        for at in range(len(self._directory.keys)):
            yield _flat_items(self._block(at))

    def iter_names(self) -> Iterator[bytes]:
        """Iterate over all names, decoding one block at a time."""
        return chain.from_iterable(flat[::2] for flat in self.flat_items_by_block())

    def block_names(self) -> Iterable[tuple[bytes, int]]:
        """Return (lowest name that belongs in the block, element count) for each block.

        The names are encoded with ``escape``. A small map without blocks counts as one block, which
        begins at the name of its first element.
        """
        if self._directory is not None:
            return zip(self._directory.boundaries, self._directory.counts, strict=True)
        return [(_element_name(self.part[1:]), len(self))] if self.part else []

    def name_slices(self) -> Iterator[list[bytes]]:
        """Yield all names in order, in lists that double in size, so that stopping early is cheap."""
        start, size = 0, _FIRST_SLICE_NAMES
        while start < len(self):
            yield self.names_between(start, start + size)
            start, size = start + size, 2 * size

    def names(self) -> list[bytes]:
        return self.flat_items()[::2]

    # ---- By rank ----

    def rank(self, name: bytes) -> int:
        """Return how many names sort before ``name``, which need not exist."""
        name = escape(name)
        at = self._block_index(name)
        before = self._directory.count_before(at) if self._directory is not None else 0
        return before + bisect_left(_sorted_names(self._block(at)), name)

    def count_between(self, start: bytes, stop: bytes) -> int:
        """The number of names in [start, stop)."""
        self._blocks.charge_read(2 * _RANK_COST)
        return self.rank(stop) - self.rank(start)

    def slice(self, start: int, stop: int) -> list[Pair]:
        """The pairs with ranks in [start, stop)."""
        return self._read(start, stop, _pairs_in_order)

    def names_between(self, start: int, stop: int) -> list[bytes]:
        """The names with ranks in [start, stop), in order."""
        return [*unescape_all(self._read(start, stop, _sorted_names))]

    def iter_names_between(self, start: int, stop: int) -> Iterator[bytes]:
        """Like ``names_between``, but lazy, so that the names are never all in memory at once."""
        return chain.from_iterable(map(unescape_all, self._read_blocks(start, stop, _sorted_names)))

    def at_ranks(self, ranks: Iterable[int]) -> list[Pair]:
        """The pairs that have these ranks, in the order of ``ranks``."""
        ranks = [*ranks]
        self._blocks.charge_read(SINGLE_READ_COST * len(ranks))
        blocks: dict[int, list[Pair]] = {}
        found: list[Pair] = []
        for at, index in self._locate_ranks(ranks):
            if len(ranks) <= FEW_NAMES_MAX:
                block = self._block(at)
                found += _pairs_of(block, (_sorted_names(block)[index],))
                continue
            if at not in blocks:
                blocks[at] = _pairs_in_order(self._block(at))
            found.append(blocks[at][index])
        return found

    def _locate_ranks(self, ranks: Sequence[int]) -> Iterable[tuple[int, int]]:
        if self._directory is None or (len(ranks) - 1) * _FIND_COST < len(self._directory.keys):
            return map(self._find, ranks)
        return self._directory.locate_ranks(ranks)

    def pairs(self, start: bytes, stop: bytes) -> Iterator[Pair]:
        """The pairs with names in [start, stop). Do not change the map while iterating."""
        start, stop = escape(start), escape(stop)
        for at in range(self._block_index(start), self._block_index(stop) + 1):
            block = self._block(at)
            names = _sorted_names(block)
            self._blocks.charge_read(SINGLE_READ_COST // 2 * len(names))
            yield from _pairs_of(block, names[bisect_left(names, start) : bisect_left(names, stop)])

    # ---- Scanning ----

    def scan(self, position: int, count: int) -> tuple[list[Pair], int]:
        """Do one step of a scan. Return the pairs found and the next cursor, which is 0 at the end.

        A scan starts with the cursor 0. A name that exists throughout the scan is returned by some
        step. A step returns at least ``count`` pairs, unless it reaches the end or
        _SCANNED_BYTES_MAX.
        """
        if self._directory is None:
            flat, position = self.flat_items(), 0
        else:
            flat, position = self._scan(position, count)
        return list(zip(flat[::2], flat[1::2], strict=True)), position

    def _scan(self, position: int, count: int) -> tuple[list[bytes], int]:
        assert self._directory is not None
        flat: list[bytes] = []
        size_bytes = 0
        # Visit the blocks in the order of their creation. Between two calls of a scan, a split or
        # merge may move elements, but always into a block that was created later. An unvisited
        # element therefore never moves into a block that the scan has passed.
        keys = self._directory.by_age
        at = bisect_left(keys, position, key=block_number_of)
        while at < len(keys) and len(flat) < 2 * count and size_bytes < _SCANNED_BYTES_MAX:
            block = self._blocks.get(keys[at])
            assert block is not None
            items = _flat_items(block)
            self._blocks.charge_read(len(items) // 2)
            flat += items
            size_bytes += len(block)
            at += 1
        return flat, (block_number_of(keys[at]) if at < len(keys) else 0)

    # ---- Blocks ----

    def _locate(self, name: bytes) -> tuple[int, bytes, bytes]:
        """Find the block in which a name belongs.

        Return (block index, block, search pattern). The name exists exactly if ``pattern in
        block``.
        """
        if not name.isascii():
            name = escape(name)
        mark, directory = ELEMENT_MARK + name + VALUE_MARK, self._directory
        if directory is None:
            return 0, self.part, mark
        at = directory.block_index(name)
        return at, self._blocks.read(directory, at), mark

    def _block_index(self, name: bytes) -> int:
        return 0 if self._directory is None else self._directory.block_index(name)

    def _sorted_elements(self, block: bytes) -> list[bytes]:
        return sorted(super()._sorted_elements(block), key=_element_name)

    def _count(self, at: int) -> int:
        return len(self) if self._directory is None else self._directory.counts[at]

    def _initial_boundaries(self, groups: Sequence[Sequence[bytes]]) -> list[bytes]:
        return [b"", *(self._new_boundary(0, one[-1], other[0]) for one, other in pairwise(groups))]

    def _split_oversized(self, at: int, block: bytes) -> tuple[list[bytes], list[int]]:
        directory = self._directory
        assert directory is not None
        elements, bytes_max = self._sorted_elements(block), BLOCK_BYTES_MAX * self._fill_factor
        # Split into parts of equal size, unless this is the map's last block. Filling each part to
        # the limit would leave a tiny final part. That is fine only at the end of the map, where
        # appends will fill it.
        if at < len(directory.keys) - 1:
            parts = -(-len(block) // bytes_max)
            bytes_max = min(len(block) / parts + len(block) / len(elements), BLOCK_BYTES_MAX)
        groups = [*group_by_size(elements, bytes_max)]
        _, *firsts = self._initial_boundaries(groups)
        if firsts and firsts[0] <= directory.boundaries[at]:
            # The blocks' boundaries must ascend. The map's first block can hold names below its own
            # boundary, so a split may give the next block a smaller boundary. Reset the first
            # boundary to b"" to restore the order.
            directory.boundaries[at] = b""
        return encode_blocks((directory.boundaries[at], *firsts), groups)

    def _new_boundary(self, at: int, before: bytes | None, after: bytes) -> bytes:
        """Return the sort key for a new block that begins with the element ``after``.

        ``before`` is the last element of the previous block. The key is the shortest prefix that
        separates the two names: for ``apple`` and ``avocado`` it is ``av``.
        """
        if before is None:
            return b""
        before, after = _element_name(before), _element_name(after)
        lengths = range(1, len(after))
        return after[: 1 + bisect_left(lengths, True, key=lambda length: after[:length] > before)]


class MapSlice(BlockMap):
    """A read-only view of a ``BlockMap``, whose iteration yields only the names in [start, stop).

    ``start`` and ``stop`` are encoded with ``escape``. A ``stop`` of None means the end of the map.
    Lookups by name still see the whole map. ``len`` and ``size_bytes`` may be too high, because
    they count the blocks at both ends of the range in full.
    """

    def __init__(self, whole: BlockMap, start: bytes, stop: bytes | None) -> None:
        super().__init__(whole._blocks, whole.part)
        self._whole, self._start, self._stop = whole, start, stop
        last = 0 if self._directory is None else len(self._directory.keys) - 1
        self._indexes = range(
            self._block_index(start), 1 + (last if stop is None else self._block_index(stop))
        )

    def __len__(self) -> int:
        return sum(map(self._whole._count, self._indexes))

    @property
    def size_bytes(self) -> int:
        return self._whole.size_bytes * len(self) // max(len(self._whole), 1)

    def flat_items_by_block(self) -> Iterator[list[bytes]]:
        start, stop = self._start, self._stop
        for at in self._indexes:
            flat = _flat_items(self._block(at))
            if at in (self._indexes[0], self._indexes[-1]):
                pairs = zip(flat[::2], flat[1::2], strict=True)
                is_inside = [
                    start <= name and (stop is None or name < stop)
                    for name in escape_all(flat[::2])
                ]
                flat = [*chain.from_iterable(compress(pairs, is_inside))]
            yield flat

    def names(self) -> list[bytes]:
        return [*self.iter_names()]


def _pairs_in_order(block: bytes) -> list[Pair]:
    flat = _flat_items(block)
    return sorted(zip(flat[::2], flat[1::2], strict=True), key=_FIRST)


# To find up to this many fields in a block, do one substring search per field. For more fields, it
# is faster to parse the whole block into a dict.
#
# The searches use ``rpartition``. For fields with a common prefix, that is twice as fast as
# ``partition``, which compares the pattern's bytes in another order.
_LINEAR_SEARCH_MAX: Final = 8


def _pairs_of(block: bytes, names: Sequence[bytes]) -> Iterator[Pair]:
    """Look up the fields ``names`` in ``block``, and return their (field, value) pairs.

    ``names`` must be escaped, as in the block. The results are unescaped.
    """
    found: dict[bytes, bytes] = {}
    _get_from_block(block, names, found)
    return ((unescape(name), unescape(value)) for name, value in found.items())


def _parse_block_to_dict(block: bytes) -> tuple[bytes, dict[bytes, bytes]]:
    """Parse a block into (its header, a dict of its fields and values, still escaped).

    The header is the lower bound by which blocks are ordered.
    """
    if block.count(VALUE_MARK) == block.count(ELEMENT_MARK):
        first, *flat = block.replace(VALUE_MARK, ELEMENT_MARK).split(ELEMENT_MARK)
        return first, dict(zip(flat[::2], flat[1::2], strict=True))
    # VALUE_MARK separates a field from its value, but some values contain that byte too, as stream
    # entries do. So split each element only at its first VALUE_MARK.
    first, *elements = block.split(ELEMENT_MARK)
    return first, dict([element.split(VALUE_MARK, 1) for element in elements])


def _get_from_block(block: bytes, names: Sequence[bytes], found: dict[bytes, bytes]) -> None:
    """Look up names in a block, and add each that exists to ``found``, with its value."""
    if len(names) > _LINEAR_SEARCH_MAX:
        _, values = _parse_block_to_dict(block)
        found.update({name: values[name] for name in names if name in values})
        return
    for name in names:
        _, mark, rest = block.rpartition(b"\xff%b\xfe" % name)
        if mark:
            found[name] = rest.partition(ELEMENT_MARK)[0]


def _pop_from_block(block: bytes, names: Sequence[bytes], found: dict[bytes, bytes]) -> bytes:
    """Return ``block`` without the fields ``names``. The removed pairs are added to ``found``."""
    if len(names) > _LINEAR_SEARCH_MAX:
        first, values = _parse_block_to_dict(block)
        if values.keys() == {*names}:
            found.update(values)
            return first
        found.update({name: values.pop(name) for name in names if name in values})
        return encode_block(first, [*map(VALUE_MARK.join, values.items())])
    for name in names:
        before, mark, rest = block.rpartition(b"\xff%b\xfe" % name)
        if mark:
            found[name], mark, after = rest.partition(ELEMENT_MARK)
            block = before + mark + after
    return block


def _remove_from_block(block: bytes, names: Sequence[bytes]) -> bytes:
    """Return ``block`` without the fields ``names``, all of which must be in it."""
    if len(names) <= _LINEAR_SEARCH_MAX:
        return _pop_from_block(block, names, {})
    is_removed = map({*names}.__contains__, _names(block))
    first, *elements = block.split(ELEMENT_MARK)
    return encode_block(first, [*compress(elements, map(not_, is_removed))])


def _upsert_in_block(
    block: bytes, names: Sequence[bytes], new: Mapping[bytes, bytes], found: dict[bytes, bytes]
) -> bytes:
    """Return a copy of the block in which each of ``names`` is set to ``new[name]``.

    If a name already existed, its old value is added to ``found``.
    """
    if len(names) > _LINEAR_SEARCH_MAX:
        first, values = _parse_block_to_dict(block)
        found.update({name: values[name] for name in names if name in values})
        values.update({name: new[name] for name in names})
        return encode_block(first, [*map(VALUE_MARK.join, values.items())])
    for name in names:
        before, mark, rest = block.rpartition(b"\xff%b\xfe" % name)
        if mark:
            found[name], end, after = rest.partition(ELEMENT_MARK)
            if found[name] != new[name]:
                block = b"".join((before, mark, new[name], end, after))
        else:
            block += b"\xff%b\xfe%b" % (name, new[name])
    return block


def _unescape_found(
    found: dict[bytes, bytes], names: Sequence[bytes], encoded: Sequence[bytes]
) -> dict[bytes, bytes]:
    """Unescape the keys and values of ``found``, the result of looking up ``names``.

    ``encoded`` has the escaped form of each of ``names``, in the same order.
    """
    if encoded is not names:
        found = {
            name: found[code] for name, code in zip(names, encoded, strict=True) if code in found
        }
    return dict(zip(found, unescape_all([*found.values()]), strict=True))


def _decode_pairs(elements: Iterable[bytes]) -> list[Pair]:
    flat = [item for element in elements for item in element.split(VALUE_MARK)]
    flat = [*unescape_all(flat)]
    return [*zip(flat[::2], flat[1::2], strict=True)]


def _element_name(element: bytes) -> bytes:
    return element.partition(VALUE_MARK)[0]


def _sorted_names(block: bytes) -> Sequence[bytes]:
    """The encoded names of a block, sorted. Encoding preserves their order."""
    return _cached_sorted_names(block) if len(block) <= INLINE_BYTES_MAX else sorted(_names(block))


# A range query sorts a block to find the range's start, again to find its end, and again to read
# it. Usually that is the same block, so cache the result. The cache is keyed by the block's
# content, so it is never stale.
@lru_cache(maxsize=_SORTED_BLOCKS_MAX)
def _cached_sorted_names(block: bytes) -> Sequence[bytes]:
    return tuple(sorted(_names(block)))


def _names(block: bytes) -> list[bytes]:
    """Return the fields or members in a block, still escaped, in the order they are stored."""
    flat = block.replace(VALUE_MARK, ELEMENT_MARK).split(ELEMENT_MARK)
    if len(flat) == 1 + 2 * block.count(ELEMENT_MARK):
        return flat[1::2]
    # The split above gave too many pieces, because some values contain the separator VALUE_MARK, as
    # stream entries do. Fall back to parsing one element at a time.
    return [*map(_element_name, block.split(ELEMENT_MARK)[1:])]


def _flat_items(block: bytes) -> list[bytes]:
    flat = block.replace(VALUE_MARK, ELEMENT_MARK).split(ELEMENT_MARK)[1:]
    return [*unescape_all(flat)] if ESCAPE in block else flat


def _encode_elements(names: Sequence[bytes], values: Mapping[bytes, bytes]) -> list[bytes]:
    """Encode each name with its value, in the form in which a block stores them."""
    pairs = zip(escape_all(names), escape_all([*map(values.__getitem__, names)]), strict=True)
    return [*map(VALUE_MARK.join, pairs)]
