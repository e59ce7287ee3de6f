"""Python views of hashes, lists and sets: ``KVStoreClient.hash_at``, ``list_at``, ``set_at``.

Nothing is cached, so several applications may change a collection at the same time. Most operations
are a single request. Elements are JSON values, as in ``KVStoreClient.set``.
"""

from collections.abc import (
    ItemsView,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    MutableSet,
    Sequence,
    ValuesView,
)
from typing import Protocol, cast, overload

from kvstore.client.node_connection import JSONValue, expect_type
from kvstore.errors import BadRequestError
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.json_values import json_or_text, text_or_json_bytes
from kvstore.protocol.replies import Reply

# The types that a set member can have: all JSON values except lists and objects.
Member = str | int | float | bool | None


class Execute(Protocol):
    """The signature of ``KVStoreClient.execute``."""

    def __call__(self, *argv: str | bytes | int) -> Reply: ...


def _decode_value(stored: Reply) -> JSONValue:
    return cast("JSONValue", json_or_text(expect_type(bytes, stored)))


def _decode_name(name: Reply) -> str:
    return expect_type(bytes, name).decode("utf-8", "surrogateescape")


def _encode_member(member: Member) -> bytes:
    """Encode a set member. Raises TypeError for lists and dicts, which are not hashable."""
    if not isinstance(member, Member):
        raise TypeError(f"a member is text, a number, a truth value or None, not {member!r:.80}")
    return text_or_json_bytes(member)


class StoredHash(MutableMapping[str, JSONValue]):
    """A Redis hash, viewed as a dict. ``copy`` reads all fields in one request."""

    def __init__(self, execute: Execute, key: str) -> None:
        self._execute = execute
        self._key = key

    def __getitem__(self, field: str) -> JSONValue:
        stored = self._execute("HGET", self._key, field)
        if stored is None:
            raise KeyError(field)
        return _decode_value(stored)

    def __setitem__(self, field: str, value: JSONValue) -> None:
        self._execute("HSET", self._key, field, text_or_json_bytes(value))

    def __delitem__(self, field: str) -> None:
        if not self._execute("HDEL", self._key, field):
            raise KeyError(field)

    def __contains__(self, field: object) -> bool:
        return isinstance(field, str) and self._execute("HEXISTS", self._key, field) == 1

    def __iter__(self) -> Iterator[str]:
        return iter(
            [_decode_name(field) for field in expect_type(list, self._execute("HKEYS", self._key))]
        )

    def __len__(self) -> int:
        return expect_type(int, self._execute("HLEN", self._key))

    def copy(self) -> dict[str, JSONValue]:
        """All fields with their values, read atomically."""
        flat = expect_type(list, self._execute("HGETALL", self._key))
        return {
            _decode_name(f): _decode_value(v) for f, v in zip(flat[::2], flat[1::2], strict=True)
        }

    def update(  # type: ignore[override]
        self,
        fields: Mapping[str, JSONValue] | Iterable[tuple[str, JSONValue]] = (),
        /,
        **more: JSONValue,
    ) -> None:
        """Set several fields in one write."""
        argv: list[str | bytes] = []
        for field, value in {**dict(fields), **more}.items():
            argv += (field, text_or_json_bytes(value))
        if argv:
            self._execute("HSET", self._key, *argv)

    def items(self) -> ItemsView[str, JSONValue]:
        return self.copy().items()

    def values(self) -> ValuesView[JSONValue]:
        return self.copy().values()

    def setdefault(self, field: str, default: JSONValue = None) -> JSONValue:
        """The value of a field, set atomically to ``default`` if it is missing."""
        self._execute("HSETNX", self._key, field, text_or_json_bytes(default))
        return self[field]

    def increment(self, field: str, by: int = 1) -> int:
        """Add ``by`` to an integer field, and return the sum. A missing field counts as 0."""
        return expect_type(int, self._execute("HINCRBY", self._key, field, by))

    def clear(self) -> None:
        self._execute("DEL", self._key)

    def __repr__(self) -> str:
        return f"<hash at {self._key!r}>"


class StoredList(Sequence[JSONValue]):
    """A Redis list, viewed as a sequence. Both ends are fast, so it also serves as a queue."""

    def __init__(self, execute: Execute, key: str) -> None:
        self._execute = execute
        self._key = key

    def __len__(self) -> int:
        return expect_type(int, self._execute("LLEN", self._key))

    @overload
    def __getitem__(self, index: int) -> JSONValue: ...
    @overload
    def __getitem__(self, index: slice) -> list[JSONValue]: ...
    def __getitem__(self, index: int | slice) -> JSONValue | list[JSONValue]:
        if isinstance(index, slice):
            return self._slice(index)
        stored = self._execute("LINDEX", self._key, index)
        if stored is None:
            raise IndexError("the list has no such element")
        return _decode_value(stored)

    def _slice(self, part: slice) -> list[JSONValue]:
        if part.step is not None and part.step < 0:
            return self[:][part]
        start = 0 if part.start is None else part.start
        stop = -1 if part.stop is None else part.stop - 1
        if part.stop == 0:
            return []
        found = expect_type(list, self._execute("LRANGE", self._key, start, stop))
        return [*map(_decode_value, found)][:: part.step]

    def __setitem__(self, index: int, value: JSONValue) -> None:
        try:
            self._execute("LSET", self._key, index, text_or_json_bytes(value))
        except BadRequestError as error:
            if error_kind(error) is ErrorKind.NO_SUCH_ELEMENT:
                raise IndexError("the list has no such element") from None
            raise

    def __iter__(self) -> Iterator[JSONValue]:
        return iter(self[:])

    def append(self, value: JSONValue) -> None:
        """Add an element at the end."""
        self.extend((value,))

    def extend(self, values: Iterable[JSONValue]) -> None:
        """Add elements at the end, in one write."""
        if stored := [*map(text_or_json_bytes, values)]:
            self._execute("RPUSH", self._key, *stored)

    def appendleft(self, value: JSONValue) -> None:
        """Add an element at the beginning."""
        self._execute("LPUSH", self._key, text_or_json_bytes(value))

    def pop(self) -> JSONValue:
        """Remove the last element. Raises IndexError if there is none."""
        return self._pop("RPOP")

    def popleft(self) -> JSONValue:
        """Remove the first element. Raises IndexError if there is none."""
        return self._pop("LPOP")

    def _pop(self, command: str) -> JSONValue:
        stored = self._execute(command, self._key)
        if stored is None:
            raise IndexError("the list is empty")
        return _decode_value(stored)

    def remove(self, value: JSONValue) -> None:
        """Remove the first element with this value. Raises ValueError if there is none."""
        if not self._execute("LREM", self._key, 1, text_or_json_bytes(value)):
            raise ValueError(f"{value!r:.80} is not in the list")

    def clear(self) -> None:
        """Remove all elements."""
        self._execute("DEL", self._key)

    def __repr__(self) -> str:
        return f"<list at {self._key!r}>"


class StoredSet(MutableSet[Member]):
    """A Redis set, viewed as a Python set. ``set(members)`` takes an atomic copy."""

    def __init__(self, execute: Execute, key: str) -> None:
        self._execute = execute
        self._key = key

    @classmethod
    def _from_iterable(cls, members: Iterable[Member]) -> set[Member]:  # type: ignore[override]
        # The operators & | - ^ build their result with this method. It is an ordinary Python set,
        # which is not stored in the cluster.
        return set(members)

    def __contains__(self, member: object) -> bool:
        stored = text_or_json_bytes(cast("Member", member))
        return self._execute("SISMEMBER", self._key, stored) == 1

    def __iter__(self) -> Iterator[Member]:
        found = expect_type(list, self._execute("SMEMBERS", self._key))
        return iter([cast("Member", _decode_value(member)) for member in found])

    def __len__(self) -> int:
        return expect_type(int, self._execute("SCARD", self._key))

    def add(self, value: Member) -> None:
        self.update((value,))

    def update(self, members: Iterable[Member]) -> None:
        """Add several members in one write."""
        if stored := [*map(_encode_member, members)]:
            self._execute("SADD", self._key, *stored)

    def discard(self, value: Member) -> None:
        self._execute("SREM", self._key, text_or_json_bytes(value))

    def clear(self) -> None:
        self._execute("DEL", self._key)

    def __repr__(self) -> str:
        return f"<set at {self._key!r}>"
