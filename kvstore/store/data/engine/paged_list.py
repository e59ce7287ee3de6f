"""``PagedList``: a long list that is stored in *pages*, to make insertions and deletions cheap.

An insertion into a Python list moves all later items, but here it moves only those of one page. The
index of a collection's blocks uses this class. For a queue with a million jobs, each new block
would otherwise move megabytes. A short list stays a Python list, which is smaller and faster to
index. The functions at the end of this file accept both kinds.

Rule: no result may depend on where pages end, because that differs between nodes.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, pairwise
from operator import itemgetter
from typing import Any, ClassVar, Final, Self, overload

_FIRST: Final = itemgetter(0)
# A Python list is converted to a ``PagedList`` only if it would fill more than this many pages.
# Below that, shifting its items costs less than looking up pages.
_FLAT_PAGES_MAX: Final = 4
# A page that shrinks below 1/_SHRINK_FACTOR of ``page_items_max`` is merged with its neighbours.
_SHRINK_FACTOR: Final = 8


class PagedList[T](Sequence[T]):
    """A list in pages. Items are inserted and deleted through slices, which must have no step."""

    __slots__ = ("_pages", "_starts")

    page_items_max: ClassVar[int] = 8192  # moving this many items takes about 2 µs

    def __init__(self, items: Iterable[T]) -> None:
        # Invariant: there is at least one page, and a page is empty only if the whole list is.
        self._pages: list[list[T]] = []
        # Where each page starts, and finally where the list ends. Only the differences matter: page
        # n starts at the index ``_starts[n] - _starts[0]``. So inserting into the first page only
        # has to lower ``_starts[0]``, rather than raise all the other numbers.
        self._starts: list[int] = []
        self._replace_pages(0, 0, self._cut([*items]))

    def __len__(self) -> int:
        return self._starts[-1] - self._starts[0]

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._pages)

    @overload
    def __getitem__(self, at: int) -> T: ...

    @overload
    def __getitem__(self, at: slice) -> list[T]: ...

    def __getitem__(self, at: int | slice) -> T | list[T]:
        if isinstance(at, int):
            number, offset = self._locate(at)
            return self._pages[number][offset]
        start, stop, _ = at.indices(len(self))
        number, offset = self._locate(start)
        items: list[T] = []
        while (missing := stop - start - len(items)) > 0:
            items += self._pages[number][offset : offset + missing]
            number, offset = number + 1, 0
        return items

    def __setitem__(self, at: int | slice, value: Any) -> None:
        if isinstance(at, int):
            number, offset = self._locate(at)
            self._edit_page(number, offset, offset + 1, [value])
        else:
            self._splice(at, [*value])

    def __delitem__(self, at: slice) -> None:
        self._splice(at, [])

    def copy(self) -> Self:
        copy = type(self)(())
        copy._replace_pages(0, 1, [page.copy() for page in self._pages])
        return copy

    def bisect_right(self: PagedList[bytes], item: bytes) -> int:
        """Return how many items are less than or equal to ``item``. The list must be sorted."""
        number = bisect_right(self._pages, item, 1, key=_FIRST) - 1
        return self._starts[number] - self._starts[0] + bisect_right(self._pages[number], item)

    def _locate(self, at: int) -> tuple[int, int]:
        """Return (page number, offset in that page) for a list index.

        The index ``len(self)`` is allowed, and gives the end of the last page.
        """
        starts = self._starts
        position = at + (starts[0] if at >= 0 else starts[-1])
        number = bisect_right(starts, position, 0, len(self._pages)) - 1
        return number, position - starts[number]

    def _splice(self, at: slice, items: list[T]) -> None:
        """Replace a slice with ``items``."""
        start, stop, _ = at.indices(len(self))
        number, offset = self._locate(start)
        size, growth = len(self._pages[number]), len(items) - (stop - start)
        size_min = self.page_items_max // _SHRINK_FACTOR if len(self._pages) > 1 else 0
        if offset + stop - start <= size and size_min <= size + growth <= self.page_items_max:
            self._edit_page(number, offset, offset + stop - start, items)
            self._shift_starts(number, growth)
            return
        # The change spans pages, or makes its page too large or too small. Join the affected pages
        # with their neighbours, apply the change, and cut the result into pages again.
        first, end = max(number - 1, 0), self._locate(stop)[0] + 2
        joined = [*chain.from_iterable(self._pages[first:end])]
        skipped = self._starts[first] - self._starts[0]
        joined[start - skipped : stop - skipped] = items
        self._replace_pages(first, end, self._cut(joined))

    def _shift_starts(self, number: int, growth: int) -> None:
        """Update ``_starts``, the pages' offsets, after page ``number`` grew by ``growth`` items.

        Only the differences between offsets matter. So this either moves the later pages up, or
        moves this page and the earlier ones down, whichever changes fewer numbers.
        """
        starts, after = self._starts, number + 1
        if 2 * after <= len(starts):
            starts[:after] = [start - growth for start in starts[:after]]
        else:
            starts[after:] = [start + growth for start in starts[after:]]

    def _cut(self, items: list[T]) -> list[list[T]]:
        """Cut the items into equal pages, each at least half full unless there is only one."""
        count = max(2 * len(items) // self.page_items_max, 1)
        ends = [len(items) * number // count for number in range(count + 1)]
        return [items[start:stop] for start, stop in pairwise(ends)]

    def _edit_page(self, number: int, start: int, stop: int, items: list[T]) -> None:
        self._pages[number][start:stop] = items

    def _replace_pages(self, start: int, stop: int, pages: list[list[T]]) -> None:
        self._pages[start:stop] = pages
        self._starts = [0, *accumulate(map(len, self._pages))]


class PagedCounts(PagedList[int]):
    """A ``PagedList`` of the number of elements in each block of a collection.

    It also stores the sum of each page. So finding the block that holds the n-th element need not
    add up all counts.
    """

    __slots__ = ("_sums",)

    # Pages are smaller than in the base class, because ``find_rank`` walks through one page.
    page_items_max = 512

    def __init__(self, items: Iterable[int]) -> None:
        self._sums: list[int] = []
        super().__init__(items)

    def add(self, at: int, more: int) -> int:
        """Add ``more`` to the element count of block ``at``, and return the new count."""
        number, offset = self._locate(at)
        self._pages[number][offset] += more
        self._sums[number] += more
        return self._pages[number][offset]

    def sum_before(self, at: int) -> int:
        number, offset = self._locate(at)
        return sum(self._sums[:number]) + sum(self._pages[number][:offset])

    def find_rank(self, rank: int, total: int) -> tuple[int, int]:
        """Return (block index, index within that block) for the collection's element at ``rank``.

        ``total`` is the sum of all counts.
        """
        number, rank = find_rank(self._sums, rank, total)
        offset, rank = find_rank(self._pages[number], rank, self._sums[number])
        return self._starts[number] - self._starts[0] + offset, rank

    def _edit_page(self, number: int, start: int, stop: int, items: list[int]) -> None:
        self._sums[number] += sum(items) - sum(self._pages[number][start:stop])
        super()._edit_page(number, start, stop, items)

    def _replace_pages(self, start: int, stop: int, pages: list[list[int]]) -> None:
        self._sums[start:stop] = map(sum, pages)
        super()._replace_pages(start, stop, pages)


def paged_if_long[T](items: list[T] | PagedList[T]) -> list[T] | PagedList[T]:
    """Convert a long Python list to a ``PagedList``. Return any other list as it is."""
    is_long = isinstance(items, list) and len(items) > _FLAT_PAGES_MAX * PagedList.page_items_max
    return PagedList(items) if is_long else items


def count_up_to(items: list[bytes] | PagedList[bytes], item: bytes) -> int:
    """Return how many items of a sorted list are less than or equal to ``item``."""
    return bisect_right(items, item) if isinstance(items, list) else items.bisect_right(item)


def find_rank(counts: list[int] | PagedCounts, rank: int, total: int) -> tuple[int, int]:
    """Return (block index, rank within that block) for the element with this overall rank.

    ``counts`` has the number of elements in each block, and ``total`` is their sum. The search
    starts from the nearer end.
    """
    if not isinstance(counts, list):
        return counts.find_rank(rank, total)
    if 2 * rank < total:
        at = 0
        while rank >= counts[at]:
            rank -= counts[at]
            at += 1
        return at, rank
    at = len(counts) - 1
    rank -= total - counts[at]
    while rank < 0:
        at -= 1
        rank += counts[at]
    return at, rank
