"""SORT and SORT_RO, on lists, sets and sorted sets.

ALPHA compares bytes and ignores the locale, so that every node sorts alike.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from kvstore.protocol.arguments import iter_options, parse_double, parse_int, syntax_error
from kvstore.protocol.replies import Argv, LazyReply, Reply
from kvstore.store.data.basic_types.hashes import open_hash
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import NO_LIMIT
from kvstore.store.data.engine.bulk_load import (
    ExternalSort,
    is_large,
    pair_bytes,
    require_to_load,
    slices,
)
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.memory_constants import SMALL_TEMPORARY_BYTES_MAX
from kvstore.store.data.engine.memory_guard import read_bytes
from kvstore.store.data.engine.value_types import LIST, SET, WrongTypeError, type_of
from kvstore.store.data.zset import sorted_set
from kvstore.store.data.zset.sorted_set import SortedSet

commands: Final = CommandGroup("generic")

# Looking up one key for BY or GET counts as this many elements in the read budget, which limits how
# long a read may hold the store lock.
_LOOKUP_COST: Final = 4
# For BY and GET, SORT can snapshot the whole database, or look up and copy only the keys that it
# needs. To choose the faster way, assume that one lookup takes as long as copying this many keys.
_COPIED_PER_LOOKUP: Final = 20
_REFERENCE_BYTES: Final = 8  # the memory of one slot in a Python list


class SortOptions(NamedTuple):
    """The options of SORT.

    In a BY or GET *pattern*, ``*`` is replaced by each element to give the name of a key. The form
    ``key->field`` refers to a field of a hash.
    """

    by: bytes | None = None  # the BY pattern; one without a ``*`` means: do not sort
    gets: tuple[bytes, ...] = ()  # the GET patterns, whose values replace each element
    start: int = 0
    limit: int = -1  # the count of LIMIT; a negative one means all
    is_descending: bool = False
    is_alpha: bool = False
    destination: bytes | None = None

    @property
    def reads_other_keys(self) -> bool:
        """Whether a BY or GET pattern reads keys that the request does not name."""
        return bool(self.key_patterns)

    @property
    def key_patterns(self) -> list[bytes]:
        """The BY and GET patterns that refer to other keys, which are those with a ``*``."""
        return [pattern for pattern in (self.by or b"", *self.gets) if b"*" in pattern]

    @property
    def is_sorting(self) -> bool:
        """Whether the elements are sorted. A BY pattern without ``*`` turns sorting off."""
        return self.by is None or b"*" in self.by

    def limit_slice(self, length: int) -> slice:
        """The slice that LIMIT selects from ``length`` elements."""
        start = min(max(self.start, 0), length)
        return slice(start, length if self.limit < 0 else min(start + self.limit, length))


def iter_sort_options(argv: Argv) -> Iterator[tuple[bytes, Argv]]:
    """Each option of a SORT, with its arguments."""
    return iter_options(argv[2:], {b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1})


def parse_sort(argv: Argv) -> SortOptions:
    """The options of SORT or SORT_RO; raises BadRequestError."""
    options = SortOptions()
    gets = []
    may_store = not argv[0].upper().endswith(b"_RO")
    for option in iter_sort_options(argv):
        match option:
            case (b"ASC" | b"DESC") as order, _:
                options = options._replace(is_descending=order == b"DESC")
            case b"ALPHA", _:
                options = options._replace(is_alpha=True)
            case b"LIMIT", [start, limit]:
                options = options._replace(start=parse_int(start), limit=parse_int(limit))
            case b"BY", [pattern]:
                options = options._replace(by=pattern)
            case b"GET", [pattern]:
                gets.append(pattern)
            case b"STORE", [key] if may_store:
                options = options._replace(destination=key)
            case _:
                raise syntax_error()
    return options._replace(gets=tuple(gets))


def _store_key(argv: Argv) -> Argv:
    """Return [key] for the last ``STORE key`` option, or an empty sequence if there is none."""
    return [(), *(rest for option, rest in iter_sort_options(argv) if option == b"STORE")][-1]


@commands.write(
    "SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA] [STORE key]",
    "1.0.0 amplifies: RO access, OW update",
    parse_sort,
    more_keys=_store_key,
    only_reads=lambda argv: not _store_key(argv),
    extra_categories="dangerous list set sortedset",
)
@commands.read(
    "SORT_RO key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA]",
    "7.0.0",
    parse_sort,
    # Defining ``more_keys`` makes COMMAND report the flag movablekeys, as Redis does for SORT_RO.
    more_keys=lambda argv: (),
    extra_categories="dangerous list set sortedset",
)
def sort(keys: Keyspace, key: bytes, options: SortOptions) -> Reply:
    """Returns or stores the elements of a list, set or sorted set in order.

    SORT_RO: Like SORT, but can only read.
    """
    if options.destination is not None:
        count, size_bytes = _held_elements(keys, key, options)
        limited = _limited_count(keys, key, options)
        if is_large(keys, count + limited * len(options.gets), size_bytes):
            return _store_large(keys, key, options.destination, options)
        references_bytes = _REFERENCE_BYTES * limited * len(options.gets)
        keys.require_memory(0, read_bytes(count, size_bytes) + references_bytes)
    # A slow read runs on a snapshot, so that it does not hold the store lock. The usual snapshot
    # has only the keys in the arguments, but BY and GET read other keys too. So a slow SORT takes
    # its own snapshot here.
    if options.reads_other_keys:
        length = len(_open_collection(keys, key))
        count = length if options.is_sorting else len(range(length)[options.limit_slice(length)])
        lookups = count * len(options.key_patterns)
        is_long = keys.blocks.exceeds_read_budget(_LOOKUP_COST * lookups)
        keys.blocks.read_budget = NO_LIMIT
        if is_long:
            return LazyReply(
                partial(_sort, _snapshot_for_patterns(keys, key, options, lookups), key, options)
            )
    return _sort(keys, key, options)


def _limited_count(keys: Keyspace, key: bytes, options: SortOptions) -> int:
    """Return the number of elements that remain after LIMIT is applied."""
    length = len(_open_collection(keys, key))
    return len(range(length)[options.limit_slice(length)])


def _held_elements(keys: Keyspace, key: bytes, options: SortOptions) -> tuple[int, int]:
    """Estimate (count, bytes) of the elements and sort keys that ``_sort`` would hold in memory."""
    elements = _open_collection(keys, key)
    length = len(elements)
    size_bytes = (elements.members if isinstance(elements, SortedSet) else elements).size_bytes
    count = 2 * length if options.is_sorting else _limited_count(keys, key, options)
    return count, size_bytes * count // max(length, 1)


def _store_large(keys: Keyspace, key: bytes, destination: bytes, options: SortOptions) -> int:
    """Run SORT ... STORE for a large result, in bounded memory. Return the result's length."""
    source, ordered = _open_collection(keys, key), ExternalSort(is_reversed=options.is_descending)
    start, stop, _ = options.limit_slice(len(source)).indices(len(source))
    found: Iterable[bytes]
    if options.is_sorting or options.is_descending:
        pairs = _with_sort_keys(keys, _iter_elements(source, 0, len(source)), options)
        for part in slices(pairs, pair_bytes):
            ordered.add(part)
            require_to_load(keys, 0, ordered.packed_bytes)
        found = (element for _, element in islice(ordered.take(), start, stop))
    else:
        found = _iter_elements(source, start, stop)
    if options.gets:
        readers = [_pattern_lookup(keys, pattern) for pattern in options.gets]
        found = (read(each) or b"" for each in found for read in readers)
    waiting = ExternalSort()
    for values in slices(found, len):
        waiting.add_values(values)
        require_to_load(keys, waiting.stored_bytes, ordered.packed_bytes)
    result = BlockList(keys.blocks)
    for values in slices((value for _, value in waiting.take()), len):
        result.push(values, left=False)
    keys.replace(destination, LIST, (result.part,), "sortstore", (key,))
    return len(result)


def _iter_elements(
    source: BlockList | BlockMap | SortedSet, start: int, stop: int
) -> Iterator[bytes]:
    """Yield the elements with indexes in [start, stop), in the collection's own order."""
    if isinstance(source, SortedSet):
        return (member for member, _ in source.iter_slice(start, stop))
    if isinstance(source, BlockMap):
        return source.iter_names_between(start, stop)
    return source.iter_slice(start, stop)


def _with_sort_keys(
    keys: Keyspace, elements: Iterator[bytes], options: SortOptions
) -> Iterator[tuple[bytes, bytes]]:
    """Yield (sort key, element) pairs. If sorting is off, the sort key is the element's index."""
    if not options.is_sorting:
        return ((index.to_bytes(8), each) for index, each in enumerate(elements))
    weight_of = None if options.by is None else _pattern_lookup(keys, options.by)
    sort_key = _alpha_key if options.is_alpha else _numeric_key
    return ((sort_key(weight_of(each) if weight_of else each, each), each) for each in elements)


def _while_they_fit(keys: Keyspace, values: Iterable[bytes | None]) -> Iterator[bytes | None]:
    """Yield the values, and raise OutOfMemoryError once their total exceeds the memory limit."""
    size_bytes, checked_bytes = 0, 0
    for value in values:
        size_bytes += len(value or b"")
        if size_bytes > checked_bytes:
            checked_bytes = size_bytes + SMALL_TEMPORARY_BYTES_MAX
            keys.require_memory(0, size_bytes)
        yield value


def _collect(
    keys: Keyspace, values: Iterable[bytes | None], options: SortOptions
) -> list[bytes | None]:
    return [*(values if options.destination is None else _while_they_fit(keys, values))]


def _snapshot_for_patterns(
    keys: Keyspace, key: bytes, options: SortOptions, lookups: int
) -> Keyspace:
    """Return a snapshot that has the key to sort, and all keys that BY and GET will read."""
    if len(keys) < _COPIED_PER_LOOKUP * lookups:
        return keys.snapshot_all()
    elements = _elements(keys, key, SortOptions() if options.is_sorting else options)
    patterns = [*map(_split_pattern, options.key_patterns)]
    return keys.snapshot([key, *(a + element + b for a, b, _ in patterns for element in elements)])


def _sort(keys: Keyspace, key: bytes, options: SortOptions) -> Reply:
    if options.is_sorting:
        elements = _sort_elements(keys, _elements(keys, key, SortOptions()), options)
    else:
        elements = _elements(keys, key, options)
    found: Sequence[bytes | None] = elements
    if options.gets:
        readers = [_pattern_lookup(keys, pattern) for pattern in options.gets]
        found = _collect(keys, (read(each) for each in elements for read in readers), options)
    if options.destination is None:
        return found
    keys.require_collection(len(found), sum(map(len, filter(None, found))))
    result = BlockList(keys.blocks)
    result.fill(each or b"" for each in found)
    keys.replace(options.destination, LIST, (result.part,), "sortstore", (key,))
    return len(found)


def _open_collection(keys: Keyspace, key: bytes) -> BlockList | BlockMap | SortedSet:
    """The list, set or sorted set that a key holds. Raises WrongTypeError."""
    value = keys.get(key)
    kind = type_of(value) if isinstance(value, str) else None
    if kind is LIST:
        return BlockList(keys.blocks, *keys.parts(key, LIST))
    if kind is SET:
        return BlockMap(keys.blocks, *keys.parts(key, SET))
    return sorted_set.open_sorted_set(keys, key)


def _elements(keys: Keyspace, key: bytes, options: SortOptions) -> list[bytes]:
    """Return the elements in the collection's own order, with DESC and LIMIT applied.

    A set has no order, so its members are ordered by their bytes. Raises WrongTypeError.
    """
    elements = _open_collection(keys, key)
    length = len(elements)
    start, stop, _ = options.limit_slice(length).indices(length)
    if options.is_descending:
        start, stop = length - stop, length - start
    found = elements.slice(start, stop)
    names = [each if isinstance(each, bytes) else each[0] for each in found]
    return names[::-1] if options.is_descending else names


def _sort_elements(keys: Keyspace, elements: list[bytes], options: SortOptions) -> list[bytes]:
    """Sort the elements, and return those that LIMIT selects."""
    part = options.limit_slice(len(elements))
    in_order = partial(keys.blocks.sort_items, is_reversed=options.is_descending, limit=part.stop)
    weights: Sequence[bytes | None] = elements
    if options.by is not None:
        weights = _collect(keys, map(_pattern_lookup(keys, options.by), elements), options)
    # The sort keys are bytes, because tuples compare three times as slowly and keep the garbage
    # collector busy.
    texts = [*map(_alpha_key if options.is_alpha else _numeric_key, weights, elements)]
    return [elements[i] for i in in_order(range(len(texts)), texts.__getitem__)[part]]


def _alpha_key(weight: bytes | None, element: bytes) -> bytes:
    return b"" if weight is None else b"+" + weight


def _numeric_key(weight: bytes | None, element: bytes) -> bytes:
    return sorted_set.order_key(element, _parse_weight(weight))


def _parse_weight(weight: bytes | None) -> float:
    # Most weights are plain integers, and this path parses them four times as fast.
    if weight and weight.isdigit() and len(weight) < 20:
        return float(weight)
    text = (weight or b"").partition(b"\0")[0]  # Redis reads a C string, which ends at NUL
    if not text:
        return 0.0
    return parse_double(text.lstrip(), "One or more scores can't be converted into double")


def _split_pattern(pattern: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a pattern into (text before ``*``, text after it, hash field or b"")."""
    before, _, after = pattern.partition(b"*")
    end, _, field = after.partition(b"->")
    return before, end if field else after, field


def _pattern_lookup(keys: Keyspace, pattern: bytes) -> Callable[[bytes], bytes | None]:
    """A function that returns the value that a BY or GET pattern gives for an element.

    A key that is found counts as used for LRU and LFU. That is recorded here, because the
    request does not name these keys.
    """
    if b"*" not in pattern:
        return (lambda element: element) if pattern == b"#" else (lambda element: None)
    before, after, field = _split_pattern(pattern)
    record_lookup = keys.context.local.key_access.record_lookup

    def read(element: bytes) -> bytes | None:
        if (value := keys.get(name := before + element + after)) is None:
            return None
        record_lookup(keys.number, name)
        try:
            if field:
                return open_hash(keys, name).get(field)
            return value if type(value) is bytes else keys.string_bytes(value)
        except WrongTypeError:
            return None

    return read
