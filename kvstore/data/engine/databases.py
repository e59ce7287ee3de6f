"""The numbered databases of a store, of which clients SELECT one.

Each is made when it is first named. So those that nobody uses cost nothing, however many there may be.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar
from weakref import WeakMethod

from kvstore.protocol.arguments import DATABASES, NoDatabaseError

K = TypeVar("K", covariant=True)

# The numbers that rows on the disk have in the place of a database's. They came before there could be
# more than DATABASES.
SYSTEM_ROWS: Final = DATABASES  # what the cluster knows beside its data
BLOCK_ROWS: Final = DATABASES + 1  # the blocks of all values


def rows_number(database: int) -> int:
    """The number that the rows of a database have on the disk."""
    return database if database < DATABASES else database + 2


def database_of(number: int) -> int | None:
    """The opposite; None: these rows belong to no database."""
    if number in (SYSTEM_ROWS, BLOCK_ROWS):
        return None
    return number if number < DATABASES else number - 2


class Databases(Generic[K]):
    """Those that were made can be gone through, in order, by any thread.

    Whoever names one holds the store lock.
    """

    def __init__(self, make: Callable[[int], K]) -> None:
        """``make`` is a method of their owner, who lives on as long as somebody names new ones."""
        self.count = DATABASES  # that the members have agreed on
        self._make = WeakMethod(make)  # else the owner's memory would never be free: see ``clear``
        self._made: dict[int, K] = {}
        self._in_order: tuple[K, ...] = ()  # never changed, only replaced: others may go through it

    def __iter__(self) -> Iterator[K]:
        return iter(self._in_order)

    def __getitem__(self, number: int) -> K:
        found = self._made.get(number)
        return self._new(number) if found is None else found

    def _new(self, number: int) -> K:
        make = self._make()
        assert make is not None
        self._made[number] = new = make(number)
        self._in_order = tuple(self._made[each] for each in sorted(self._made))
        return new

    def clear(self) -> None:
        """Let go of them: they refer to each other."""
        self._made, self._in_order = {}, ()

    def check(self, number: int) -> int:
        """The same number. Raises NoDatabaseError if there is no such database."""
        if number >= self.count:
            raise NoDatabaseError
        return number
