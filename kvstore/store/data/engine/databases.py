"""The numbered databases of a store, of which clients SELECT one.

Each is created on first use, so unused databases cost nothing.
"""

from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar
from weakref import WeakMethod

from kvstore.protocol.arguments import DATABASES, DATABASES_MAX, NoDatabaseError
from kvstore.store.data.engine.popped_keys import PoppedKeys

K = TypeVar("K", covariant=True)

# The state file has numbered tables. Databases 0 to 15 use tables 0 to 15. Existing files use 16
# for SYSTEM_TABLE and 17 for BLOCK_TABLE, so database 16 uses table 18, and so on.
#
# SYSTEM_TABLE holds what belongs to no database, such as ACL users and settings.
SYSTEM_TABLE: Final = DATABASES
BLOCK_TABLE: Final = DATABASES + 1  # the blocks of all values
CREATIONS_TABLE: Final = DATABASES_MAX + 2  # the rows of the ``CreationLog``


def table_number(database: int) -> int:
    """The on-disk table number of a database."""
    return database if database < DATABASES else database + 2


def database_of(number: int) -> int | None:
    """Return which database is saved in table ``number`` of the state file.

    Returns None for the tables that hold no database.
    """
    if number in (SYSTEM_TABLE, BLOCK_TABLE, CREATIONS_TABLE):
        return None
    return number if number < DATABASES else number - 2


class Databases(Generic[K]):  # noqa: UP046, because mypy does not infer the covariance
    """The databases of a store. Each is created when it is first looked up.

    Any thread may iterate over those that exist, in order. A lookup requires the store lock.
    """

    def __init__(self, make: Callable[[int], K]) -> None:
        """``make`` is a bound method that creates the database with a given number.

        Only a weak reference to it is kept. So the object that it is bound to must still be alive
        whenever a new database is looked up.
        """
        self.count = DATABASES  # the number of databases that the cluster has agreed on
        self.popped = PoppedKeys()
        # ``make`` is a method of our owner. A strong reference to it would form a cycle, and keep
        # all the data in memory until the garbage collector runs.
        self._make = WeakMethod(make)
        self._made: dict[int, K] = {}
        # This tuple is replaced on each change, so other threads can iterate over it without a
        # lock.
        self._in_order: tuple[K, ...] = ()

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
        """Drop all databases, to break their reference cycles."""
        self._made, self._in_order = {}, ()

    def check(self, number: int) -> int:
        """Return ``number``. Raises NoDatabaseError if it is out of range."""
        if number >= self.count:
            raise NoDatabaseError
        return number
