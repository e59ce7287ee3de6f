"""The types of requests and replies.

No I/O. ``kvstore/state/store.py`` makes replies; ``kvstore/protocol/resp.py`` and ``kvstore/commands/text_protocol.py`` write them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import iadd
from typing import Any, Final, TypeVar

from kvstore.errors import KVError

_Error = TypeVar("_Error", bound=Exception)
_Item = TypeVar("_Item")

# A request: the command's name, then its arguments.
Argv = Sequence[bytes]


class SimpleString(str):
    """A RESP simple string (``+OK``); anything longer or binary is ``bytes``."""

    __slots__ = ()


class Verbatim(str):
    """Text for people (INFO, CLIENT LIST): verbatim in RESP3, a bulk string in RESP2."""

    __slots__ = ()


OK: Final = SimpleString("OK")

# Further replies are built only after this much is sent: a short pipeline can ask for gigabytes.
REPLIES_BYTES_MAX: Final = 1024 * 1024


DOUBLE_FORMAT: Final = b"%.17g"


class Double(float):
    """A number that may have a fraction: a double in RESP3, a bulk string in RESP2."""

    __slots__ = ()

    def digits(self) -> bytes:
        """The number formatted as Redis does."""
        return DOUBLE_FORMAT % self


class SetReply(list["Reply"]):
    """A list of which the order means nothing: a set in RESP3."""


class Pairs(list[tuple["Reply", "Reply"]]):
    """Elements with their values: a list of pairs in RESP3, and one flat list in RESP2."""

    __slots__ = ()

    def flat(self) -> list[Reply]:
        return concatenated(self)


class MapReply(list[tuple[bytes, "Reply"]]):
    """Keys with their values: a map in RESP3, and a list of pairs in RESP2. A key may come again."""

    __slots__ = ()


class ChunkedBytes(list[bytes]):
    """A long value or encoded reply, as consecutive chunks.

    To join them would take a while, and memory for each client that reads them.
    """

    __slots__ = ()


Encoded = bytes | ChunkedBytes  # whole replies as they are sent: a push may come after them


def join_encoded(replies: Iterable[Encoded]) -> bytes:
    return b"".join(b"".join(r) if isinstance(r, ChunkedBytes) else r for r in replies)


class LazyReply:
    """A long reply that is built when it is sent, so that others do not wait for the store."""

    __slots__ = ("make",)

    def __init__(self, make: Callable[[], Reply]) -> None:
        self.make = make  # raises nothing


class ChunkedList:
    """A long list as chunks of the same list type, built while it is sent.

    A million elements at once would stall all other threads: Python holds the GIL while it joins or
    frees them.
    """

    __slots__ = ("lists",)

    def __init__(self, lists: Iterator[Reply]) -> None:
        self.lists = lists  # at least one


class NullArray:
    """The null array, which RESP2 encodes differently from the null bulk string."""

    __slots__ = ()


NULL_ARRAY: Final = NullArray()


@dataclass(frozen=True, slots=True)
class DeduplicatedReply:
    """The original reply and revision of a write that was retried with the same serial."""

    reply: Reply
    revision: int


@dataclass(frozen=True, slots=True)
class EncodedReply:
    """A reply in the bytes of its client's protocol, as scripts make them."""

    data: bytes


# bytes: bulk string. None: null. An error may stand inside a list (one command of a batch).
Reply = (
    SimpleString
    | Verbatim
    | bytes
    | int
    | Double
    | None
    | NullArray
    | Sequence["Reply"]
    | dict[bytes, "Reply"]
    | KVError
    | DeduplicatedReply
    | EncodedReply
    | LazyReply
    | ChunkedList
)


def concatenated(rows: Iterable[Iterable[_Item]]) -> list[_Item]:
    """The elements of all rows in one list, without a step in Python for each."""
    return reduce(iadd, rows, [])


# ---- Sizes -------------------------------------------------------------------------------------

_WITHOUT_VALUE: Final = frozenset((int, SimpleString, type(None), Double))
_STRINGS: Final = frozenset((bytes, type(None)))
ARRAY_TYPES: Final = frozenset((list, tuple))  # these exact types are arrays in both protocols
# From this many elements on, a few passes in C are faster than a call in Python for each.
BULK_ITEMS_MIN: Final = 6


def reply_size_bytes(reply: Reply) -> int:
    """The size of the values in a reply. The rest is never large, and does not count.

    Sessions keep a reply or not by this size, so all versions must compute the same.
    """
    if type(reply) in _WITHOUT_VALUE:
        return 0
    if isinstance(reply, bytes):
        return len(reply)
    if isinstance(reply, (list, tuple)):
        return _items_size_bytes(reply)
    if isinstance(reply, dict):
        return sum(map(len, reply)) + _items_size_bytes(reply.values())
    if isinstance(reply, DeduplicatedReply):
        return reply_size_bytes(reply.reply)
    if isinstance(reply, EncodedReply):
        return len(reply.data)
    return REPLIES_BYTES_MAX + 1 if isinstance(reply, LazyReply | ChunkedList) else 0


def _items_size_bytes(items: Collection[Any]) -> int:
    if len(items) < BULK_ITEMS_MIN:
        return sum(map(reply_size_bytes, items))
    types = {*map(type, items)}
    if types <= _STRINGS:
        return sum(map(len, filter(None, items) if type(None) in types else items))
    if types <= _WITHOUT_VALUE:
        return 0
    if types <= ARRAY_TYPES:
        flat = concatenated(items)
        if {*map(len, items)} == {2}:  # each half of a pair has a type of its own, such as a score
            return _items_size_bytes(flat[::2]) + _items_size_bytes(flat[1::2])
        return _items_size_bytes(flat)
    return sum(map(reply_size_bytes, items))


class SizedResult(tuple[Reply, int]):
    """A command's reply and revision, with the size of the reply, so that it is computed once."""

    size_bytes: int


def result_size_bytes(result: tuple[Reply, int]) -> int:
    """The ``reply_size_bytes`` of a command's reply."""
    return result.size_bytes if type(result) is SizedResult else reply_size_bytes(result[0])


def without_traceback(error: _Error) -> _Error:
    """Make a caught error safe to keep as a value, such as a reply.

    Its traceback refers to the frames that keep it. That reference cycle would hold their requests
    in memory until the garbage collector runs, beyond ``--max-memory``.
    """
    error.__traceback__ = error.__context__ = error.__cause__ = None
    return error
