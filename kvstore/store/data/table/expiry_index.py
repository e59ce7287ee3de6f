"""``ExpiryIndex``: key names, sorted by their expiry times.

The index is exact: a key's new expiry replaces its old one, so there are no stale entries to clean
up. An entry takes about 21 bytes, because the index and the key table share one copy of each name.

The sorted sequence is cut into short *chunks*, each a tuple of names and an array of their
expiries. Tuples are used because the garbage collector skips tuples of bytes. It would walk lists,
which takes 0.1 s for a million names.

Changing a tuple copies it. So new entries first wait in a small dict, and are *filed* into the
chunks together, when the dict is full or a query needs their order. A lock or a busy counter often
leaves the dict before that, and never costs a chunk anything. So even a query needs the store lock.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from kvstore.store.data.table.moved_objects import Originals, move_bytes, move_int

# The most entries in one chunk of the index. It is small, because adding or removing an entry
# copies the whole chunk.
CHUNK_MAX: Final = 64
_CHUNK_MIN: Final = CHUNK_MAX // 4  # a shorter chunk is merged with a neighbour
UNFILED_MAX: Final = 256
_LOADED_CHUNK: Final = 3 * CHUNK_MAX // 4
# ``load`` sorts the entries in groups of about _SAMPLE_STEP * _SAMPLES_PER_PART, which fit into the
# processor's cache. It estimates the groups' boundaries from every _SAMPLE_STEP-th entry.
_SAMPLE_STEP: Final = 256
_SAMPLES_PER_PART: Final = 16

Entry = tuple[int, bytes]  # expiry and name


class ExpiryIndex:
    """A set of entries, sorted by expiry and then by name."""

    def __init__(self) -> None:
        self.count = 0
        self._unfiled: dict[bytes, int] = {}  # the expiry of each new entry, by its name
        # The entries are stored in chunks: ``_names[i]`` and ``_expiries[i]`` together are chunk i.
        # There is always at least one chunk. Within a chunk, entries with equal expiries are in any
        # order.
        self._names: list[tuple[bytes, ...]] = [()]
        self._expiries: list[array[int]] = [array("q")]
        # The boundaries between the chunks, for bisection. Item i is the (expiry, name) at which
        # chunk i + 1 begins.
        self._bound_names: list[bytes] = []
        self._bound_expiries: list[int] = []

    def _chunk_of(self, expiry: int, name: bytes) -> int:
        bounds = self._bound_expiries
        at = bisect_right(bounds, expiry)
        if at and bounds[at - 1] == expiry and name < self._bound_names[at - 1]:
            return bisect_right(self._bound_names, name, bisect_left(bounds, expiry, 0, at), at)
        return at

    # ---- Changes ----

    def add(self, expiry: int, name: bytes) -> None:
        """Add an entry, which must not exist yet."""
        unfiled = self._unfiled
        if len(unfiled) >= UNFILED_MAX or name in unfiled:
            self._file_entries()
        unfiled[name] = expiry
        self.count += 1

    def remove(self, expiry: int, name: bytes) -> None:
        """Remove an existing entry."""
        if self._unfiled.get(name) == expiry:
            del self._unfiled[name]
        else:
            self._remove_filed(expiry, name)
        self.count -= 1

    def move(self, old_expiry: int, expiry: int, name: bytes) -> None:
        """Change the expiry of a name's only entry. The index keeps its own ``name`` object."""
        unfiled = self._unfiled
        if name not in unfiled:
            name = self._remove_filed(old_expiry, name)
            if len(unfiled) >= UNFILED_MAX:
                self._file_entries()
        unfiled[name] = expiry

    def _remove_filed(self, expiry: int, name: bytes) -> bytes:
        """Remove an entry from its chunk, and return the object in which its name was stored."""
        chunk = self._chunk_of(expiry, name)
        names, expiries = [*self._names[chunk]], self._expiries[chunk]
        at = names.index(name, 0 if expiries[0] == expiry else bisect_left(expiries, expiry))
        removed_expiry, name = expiries.pop(at), names.pop(at)
        assert removed_expiry == expiry
        self._names[chunk] = tuple(names)
        if len(names) < _CHUNK_MIN and self._bound_names:
            self._merge(max(chunk - 1, 0))
        return name

    def _file_entries(self) -> None:
        """Move the entries of ``_unfiled`` into the chunks. Neighbors are inserted as one run."""
        unfiled = self._unfiled
        if not unfiled:
            return
        names = tuple(sorted(sorted(unfiled), key=unfiled.__getitem__))
        expiries = [*map(unfiled.__getitem__, names)]
        unfiled.clear()
        start = 0
        while start < len(names):
            chunk = self._chunk_of(expiries[start], names[start])
            old_names, old_expiries = self._names[chunk], self._expiries[chunk]
            at = bisect_right(old_expiries, expiries[start])
            # The run ends before the chunk's next entry, or else before the next chunk.
            if at < len(old_names):
                stop = bisect_left(expiries, old_expiries[at], start)
            elif chunk < len(self._bound_names):
                bound = self._bound_expiries[chunk]
                equal = bisect_left(expiries, bound, start), bisect_right(expiries, bound, start)
                stop = bisect_left(names, self._bound_names[chunk], *equal)
            else:
                stop = len(names)
            self._names[chunk] = old_names[:at] + names[start:stop] + old_names[at:]
            old_expiries[at:at] = array("q", expiries[start:stop])
            if len(old_expiries) > CHUNK_MAX:
                self._split(chunk)
            start = stop

    def replace_name(self, expiry: int, name: bytes) -> None:
        """Replace a key name in the index with ``name``, an equal copy at a new address.

        The old ``bytes`` object can then be freed, which defragments memory.
        """
        self._file_entries()
        chunk = self._chunk_of(expiry, name)
        names = self._names[chunk]
        at = names.index(name, bisect_left(self._expiries[chunk], expiry))
        self._names[chunk] = (*names[:at], name, *names[at + 1 :])

    def defragment(self, first: int, count: int, *, moves_names: bool) -> Originals:
        """Reallocate ``count`` chunks, from index ``first`` on, to defragment memory.

        Return the old objects for the caller to free, or an empty tuple if ``first`` is past the
        last chunk.
        """
        self._file_entries()
        originals: list[object] = []
        for chunk in range(first, min(first + count, len(self._names))):
            names, expiries = self._names[chunk], self._expiries[chunk]
            self._names[chunk] = tuple([*map(move_bytes, names)] if moves_names else [*names])
            self._expiries[chunk] = expiries[:]
            originals += names, expiries
            if chunk:
                name, expiry = self._bound_names[chunk - 1], self._bound_expiries[chunk - 1]
                self._bound_names[chunk - 1] = move_bytes(name)
                self._bound_expiries[chunk - 1] = move_int(expiry)
                originals += name, expiry
        return tuple(originals)

    def _split(self, chunk: int) -> None:
        """Cut a chunk in halves, until no part is too long."""
        names, expiries = [*self._names[chunk]], self._expiries[chunk]
        half = len(names) // 2
        # Lookups choose a chunk by (expiry, name), but inside a chunk the keys with equal expiry
        # are unsorted. The split may fall among such keys, so sort those by name first.
        equal = slice(bisect_left(expiries, expiries[half]), bisect_right(expiries, expiries[half]))
        names[equal] = sorted(names[equal])
        self._names[chunk : chunk + 1] = tuple(names[:half]), tuple(names[half:])
        self._expiries[chunk : chunk + 1] = expiries[:half], expiries[half:]
        self._bound_names.insert(chunk, names[half])
        self._bound_expiries.insert(chunk, expiries[half])
        for part in (chunk + 1, chunk):
            if len(self._names[part]) > CHUNK_MAX:
                self._split(part)

    def _merge(self, chunk: int) -> None:
        """Join a chunk and the next one."""
        self._names[chunk] += self._names.pop(chunk + 1)
        self._expiries[chunk] += self._expiries.pop(chunk + 1)
        del self._bound_names[chunk], self._bound_expiries[chunk]
        if len(self._names[chunk]) > CHUNK_MAX:
            self._split(chunk)

    def load(self, expiries: array[int], names: Sequence[bytes]) -> None:
        """Fill an empty index with these entries, in any order."""
        if not names:
            return
        self._names, self._expiries, self.count = [], [], len(names)
        for part in _partition(expiries, names):
            self._append_chunks(*part)
        del self._bound_names[0], self._bound_expiries[0]

    def _append_chunks(self, expiries: Sequence[int], names: Sequence[bytes]) -> None:
        """Append unsorted entries as new chunks. They must all expire later than the existing ones."""
        order = sorted(range(len(names)), key=expiries.__getitem__)
        expiries, names = array("q", [expiries[at] for at in order]), [names[at] for at in order]
        sorted_to = 0
        for start in range(0, len(names), _LOADED_CHUNK):
            # Keys with the same expiry may be spread over two chunks. Sort those keys by name too,
            # because a lookup finds its chunk by (expiry, name).
            if start >= sorted_to:
                first = bisect_left(expiries, expiries[start], sorted_to, start)
                sorted_to = bisect_right(expiries, expiries[start], start)
                names[first:sorted_to] = sorted(names[first:sorted_to])
        for start in range(0, len(names), _LOADED_CHUNK):
            self._names.append(tuple(names[start : start + _LOADED_CHUNK]))
            self._expiries.append(expiries[start : start + _LOADED_CHUNK])
        self._bound_names += names[::_LOADED_CHUNK]
        self._bound_expiries += expiries[::_LOADED_CHUNK]

    # ---- Queries ----

    def __iter__(self) -> Iterator[bytes]:
        self._file_entries()
        return chain.from_iterable(self._names)

    def between(self, low: int, high: int, *, reverse: bool = False) -> Iterator[Entry]:
        """Yield the entries with an expiry in [low, high], in order.

        The caller must not change the index while it iterates.
        """
        self._file_entries()
        bounds = self._bound_expiries
        chunks = range(bisect_left(bounds, low), bisect_right(bounds, high) + 1)
        for chunk in reversed(chunks) if reverse else chunks:
            expiries = self._expiries[chunk]
            entries = self._entries(chunk, bisect_left(expiries, low), bisect_right(expiries, high))
            yield from reversed(entries) if reverse else entries

    def _entries(self, chunk: int, start: int, stop: int) -> list[Entry]:
        expiries, names = self._expiries[chunk], self._names[chunk]
        return sorted(zip(expiries[start:stop], names[start:stop], strict=True))

    def draw(self, count: int, uniform: Callable[[], float]) -> list[bytes]:
        """Return ``count`` random keys. The index must not be empty. ``uniform`` yields [0, 1)."""
        self._file_entries()
        # The keys are stored in chunks of different lengths. To make all keys equally likely, pick
        # a random chunk and a random offset, and retry if the offset is past that chunk's end.
        chunks, slots, drawn = self._names, min(self.count, CHUNK_MAX), list[bytes]()
        all_slots = float(slots * len(chunks))
        while len(drawn) < count:
            at = int(uniform() * all_slots)
            if at % slots < len(names := chunks[at // slots]):
                drawn.append(names[at % slots])
        return drawn

    def sample_expiries(self, count: int) -> list[int]:
        """Return about ``count`` evenly spaced expiries. Any thread may call this without a lock."""
        step = self.count // count + 1
        chunk_step = step // _LOADED_CHUNK + 1
        found = [*self._unfiled.values()][step // 2 :: step]
        at = step // 2
        for expiries in self._expiries[chunk_step // 2 :: chunk_step]:
            if chunk_step > 1:
                at = len(expiries) // 2
            found += expiries[at::step]
            at = (at - len(expiries)) % step
        return found

    def parts(self) -> list[list[Any]]:
        """Return the index's internal lists, for ``LazyFree`` to free a little at a time."""
        return [self._bound_names, self._names, self._expiries]


def _partition(
    expiries: array[int], names: Sequence[bytes]
) -> Iterator[tuple[list[int], list[bytes]]]:
    """Split the entries into groups of similar size, each expiring later than the one before.

    The caller sorts each group separately. One sort of all entries would hold the GIL too long, and
    stall the node's other threads while it loads a Raft snapshot.
    """
    bounds = sorted(expiries[::_SAMPLE_STEP])[_SAMPLES_PER_PART::_SAMPLES_PER_PART]
    parts = [(array("q"), list[bytes]()) for _ in range(len(bounds) + 1)]
    for expiry, name in zip(expiries, names, strict=True):
        part = parts[bisect_right(bounds, expiry)]
        part[0].append(expiry)
        part[1].append(name)
    return ((part[0].tolist(), part[1]) for part in parts)
