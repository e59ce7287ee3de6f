"""``ExpiryIndex``: key names in the order of their expiries, in chunks.

The index is exact: a new expiry replaces the old one, so there is nothing stale to clean up. An
entry takes about 21 bytes, because it shares the name object with the key table.

A chunk is a tuple of names and an array of their expiries. Tuples are used because the garbage
collector skips tuples of bytes. It would walk lists, which takes 0.1 s for a million names.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from kvstore.data.table.moved_objects import Originals, move_bytes, move_int

# Chunks are short, because each change copies the chunk's tuple.
CHUNK_MAX: Final = 64
_CHUNK_MIN: Final = CHUNK_MAX // 4  # a shorter chunk is merged with a neighbour
_LOADED_CHUNK: Final = 3 * CHUNK_MAX // 4
# ``load`` sorts about _SAMPLE_STEP * _SAMPLES_PER_PART entries at a time. That many fit into the
# processor's cache.
_SAMPLE_STEP: Final = 256
_SAMPLES_PER_PART: Final = 16

Entry = tuple[int, bytes]  # expiry and name


class ExpiryIndex:
    """A set of entries, sorted by expiry and then by name."""

    def __init__(self) -> None:
        self.count = 0
        # The chunks, as two parallel lists. There is always at least one chunk. Within a chunk,
        # entries with equal expiries are in any order.
        self._names: list[tuple[bytes, ...]] = [()]
        self._expiries: list[array[int]] = [array("q")]
        # The lower bound of each chunk except the first, as a name and an expiry.
        self._bound_names: list[bytes] = []
        self._bound_expiries: list[int] = []

    def _chunk_of(self, expiry: int, name: bytes) -> int:
        bounds = self._bound_expiries
        # The common case: most keys get the same TTL as earlier keys, and so expire last.
        if not bounds or expiry > bounds[-1]:
            return len(bounds)
        at = bisect_right(bounds, expiry)
        if at and bounds[at - 1] == expiry:
            if name >= self._bound_names[at - 1]:
                return at
            return bisect_right(self._bound_names, name, bisect_left(bounds, expiry, 0, at), at)
        return at

    # ---- Changes ----

    def add(self, expiry: int, name: bytes) -> None:
        """Add an entry, which must not exist yet."""
        chunk = self._chunk_of(expiry, name)
        names, expiries = self._names[chunk], self._expiries[chunk]
        if not names or expiry >= expiries[-1]:
            expiries.append(expiry)
            self._names[chunk] = names + (name,)  # noqa: RUF005 - unpacking copies twice
        else:
            at, changed = bisect_right(expiries, expiry), [*names]
            expiries.insert(at, expiry)
            changed.insert(at, name)
            self._names[chunk] = tuple(changed)
        self.count += 1
        if len(expiries) > CHUNK_MAX:
            self._split(chunk)

    def remove(self, expiry: int, name: bytes) -> bytes:
        """Remove an existing entry. Return its name object, which the caller can reuse."""
        chunk = self._chunk_of(expiry, name)
        names, expiries = self._names[chunk], self._expiries[chunk]
        # The common case: keys are often removed in the order in which they were added.
        if names[0] == name and expiries[0] == expiry:
            at, self._names[chunk] = 0, names[1:]
        else:
            at = names.index(name, bisect_left(expiries, expiry))
            assert expiries[at] == expiry
            self._names[chunk] = names[:at] + names[at + 1 :]
        del expiries[at]
        self.count -= 1
        if len(expiries) < _CHUNK_MIN and self._bound_names:
            self._merge(max(chunk - 1, 0))
        return names[at]

    def replace_name(self, expiry: int, name: bytes) -> None:
        """Replace the name object of an existing entry with the equal object ``name``."""
        chunk = self._chunk_of(expiry, name)
        names = self._names[chunk]
        at = names.index(name, bisect_left(self._expiries[chunk], expiry))
        self._names[chunk] = (*names[:at], name, *names[at + 1 :])

    def defragment(self, first: int, count: int, *, moves_names: bool) -> Originals:
        """Copy ``count`` chunks, from index ``first`` on, to new memory.

        Return the replaced objects, or an empty tuple if ``first`` is past the last chunk.
        """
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
        names, expiries = [*self._names[chunk]], self._expiries[chunk]
        half = len(names) // 2
        # Entries with equal expiries are unordered within a chunk. Sort those around the split by
        # name, so that each lands on the correct side of the new bound.
        equal = slice(bisect_left(expiries, expiries[half]), bisect_right(expiries, expiries[half]))
        names[equal] = sorted(names[equal])
        self._names[chunk : chunk + 1] = tuple(names[:half]), tuple(names[half:])
        self._expiries[chunk : chunk + 1] = expiries[:half], expiries[half:]
        self._bound_names.insert(chunk, names[half])
        self._bound_expiries.insert(chunk, expiries[half])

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
            # Where entries with equal expiries span the start of a chunk, sort them by name, so
            # that each lands on the correct side of the chunk's bound.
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
        return chain.from_iterable(self._names)

    def between(self, low: int, high: int, *, reverse: bool = False) -> Iterator[Entry]:
        """Yield the entries with an expiry in [low, high], in order.

        The caller must not change the index while it iterates.
        """
        bounds = self._bound_expiries
        chunks = range(bisect_left(bounds, low), bisect_right(bounds, high) + 1)
        for chunk in reversed(chunks) if reverse else chunks:
            expiries = self._expiries[chunk]
            entries = self._entries(chunk, bisect_left(expiries, low), bisect_right(expiries, high))
            yield from reversed(entries) if reverse else entries

    def _entries(self, chunk: int, start: int, stop: int) -> list[Entry]:
        expiries, names = self._expiries[chunk], self._names[chunk]
        return sorted(zip(expiries[start:stop], names[start:stop], strict=True))

    def draw(self, uniform: Callable[[], float]) -> bytes:
        """Return a random name. The index must not be empty. ``uniform`` returns numbers in [0, 1)."""
        # Treat all chunks as equally long, and retry if the draw is beyond a chunk's real end. That
        # makes all names equally likely.
        slots = min(self.count, CHUNK_MAX)
        while True:
            chunk, at = divmod(int(uniform() * slots * len(self._names)), slots)
            if at < len(self._names[chunk]):
                return self._names[chunk][at]

    def sample_expiries(self, count: int) -> list[int]:
        """Return about ``count`` evenly spaced expiries. Any thread may call this without a lock."""
        step = self.count // count + 1
        chunk_step = step // _LOADED_CHUNK + 1
        found: list[int] = []
        at = step // 2
        for expiries in self._expiries[chunk_step // 2 :: chunk_step]:
            if chunk_step > 1:
                at = len(expiries) // 2
            found += expiries[at::step]
            at = (at - len(expiries)) % step
        return found

    def parts(self) -> list[list[Any]]:
        """The lists that hold the index's memory, for ``LazyFree``."""
        return [self._bound_names, self._names, self._expiries]


def _partition(
    expiries: array[int], names: Sequence[bytes]
) -> Iterator[tuple[list[int], list[bytes]]]:
    """Divide entries into ascending ranges of expiries, by the quantiles of a sample.

    The caller sorts each range separately. A single sort of all entries would hold the GIL, and
    stall a running node that installs a snapshot.
    """
    bounds = sorted(expiries[::_SAMPLE_STEP])[_SAMPLES_PER_PART::_SAMPLES_PER_PART]
    parts = [(array("q"), list[bytes]()) for _ in range(len(bounds) + 1)]
    for expiry, name in zip(expiries, names, strict=True):
        part = parts[bisect_right(bounds, expiry)]
        part[0].append(expiry)
        part[1].append(name)
    return ((part[0].tolist(), part[1]) for part in parts)
