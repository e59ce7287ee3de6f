"""The types of requests and replies.

No I/O. ``kvstore/store/state/store.py`` makes replies; ``kvstore/protocol/resp.py`` and ``kvstore/store/commands/text_protocol.py`` write them.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import reduce
from operator import iadd
from typing import Any, Final

from kvstore.errors import KVError

# A request: the command's name, then its arguments.
Argv = Sequence[bytes]


class SimpleString(str):
    """A RESP simple string (``+OK``). Bulk strings are ``bytes`` instead."""

    __slots__ = ()


class Verbatim(str):
    """Text for people (INFO, CLIENT LIST): verbatim in RESP3, a bulk string in RESP2."""

    __slots__ = ()


OK: Final = SimpleString("OK")
QUEUED: Final = SimpleString("QUEUED")

# Once a pipeline's replies reach this size, they are sent before more are built. A short pipeline
# can ask for gigabytes.
REPLIES_BYTES_MAX: Final = 1024 * 1024


_EXACT_INTEGER_MAX: Final = 2**62  # Redis prints every digit of a whole number up to this size


def format_double(number: float) -> bytes:
    """Format a number as Redis does, with the fewest digits that parse back to it."""
    return format_doubles((number,))[0]


def format_doubles(numbers: Sequence[float]) -> list[bytes]:
    """Format each number like ``format_double``, the usual ones without a Python call."""
    # Python and Redis differ only in when they use an exponent. They agree on numbers between
    # 0.001 and 10,000, on huge ones, and on those with fewer than seven decimal places.
    return [
        text.removesuffix(".0").encode()
        if 0.001 <= (size := abs(number)) < 10_000.0
        or size >= 1e25
        or ("e" not in text and "." not in text[:-7])
        else _format_unusual_double(number, text)
        for number, text in zip(numbers, map(float.__repr__, numbers), strict=True)
    ]


def _format_unusual_double(number: float, text: str) -> bytes:
    """Format a number whose ``repr``, which is ``text``, may not be what Redis prints."""
    size = abs(number)
    if size.is_integer() and size <= _EXACT_INTEGER_MAX:
        return b"%.0f" % number
    if size > 1.0 and "e" not in text:  # such as a Unix time, which Decimal would slow down
        whole, _, fraction = text.partition(".")
        first = 2 if number < 0.0 else 1
        return f"{whole[:first]}.{whole[first:]}{fraction}e+{len(whole) - first}".encode()
    exact = Decimal(text)
    last_exponent = exact.as_tuple().exponent
    assert isinstance(last_exponent, int)
    is_plain = -7 < last_exponent < 8 or (last_exponent < 0 and abs(exact.adjusted()) < 4)
    return format(exact, "f" if is_plain else "e").encode()


class Double(float):
    """A number that may have a fraction: a double in RESP3, a bulk string in RESP2."""

    __slots__ = ()

    def digits(self) -> bytes:
        """The number formatted as Redis does."""
        return format_double(self)


class Double17(Double):
    """A Double with 17 significant digits, as a cluster below level 12 replies."""

    __slots__ = ()

    def digits(self) -> bytes:
        return b"%.17g" % self


class SetReply(list["Reply"]):
    """A list whose order has no meaning. RESP3 encodes it as a set."""


class Pairs(list[tuple["Reply", "Reply"]]):
    """Elements with their values: a list of pairs in RESP3, and one flat list in RESP2."""

    __slots__ = ()

    def flat(self) -> list[Reply]:
        return concatenated(self)


class MapReply(list[tuple[bytes, "Reply"]]):
    """Keys with their values: a map in RESP3, and a list of pairs in RESP2. Keys may repeat."""

    __slots__ = ()


class ChunkedBytes(list[bytes]):
    """A long value or encoded reply, as consecutive chunks.

    The chunks are not joined, because that would take time, and a copy for each client that reads
    them.
    """

    __slots__ = ()


# One or more complete replies in wire format. A push message can safely follow them.
Encoded = bytes | ChunkedBytes


def join_encoded(replies: Iterable[Encoded]) -> bytes:
    return b"".join(b"".join(r) if isinstance(r, ChunkedBytes) else r for r in replies)


class LazyReply:
    """A long reply that is built only when it is sent, so that the store lock is not held for it."""

    __slots__ = ("make",)

    def __init__(self, make: Callable[[], Reply]) -> None:
        self.make = make  # must not raise


class ChunkedList:
    """A long list reply, as an iterator of shorter lists that are built while the reply is sent.

    A single list of a million elements would stall all other threads, because Python holds the GIL
    while it joins or frees the elements.
    """

    __slots__ = ("lists",)

    def __init__(self, lists: Iterator[Reply]) -> None:
        # Yields at least one list, and all the lists are of the same class.
        self.lists = lists


class NullArray:
    """The null array, which RESP2 encodes differently from the null bulk string."""

    __slots__ = ()


NULL_ARRAY: Final = NullArray()


@dataclass(frozen=True, slots=True)
class DeduplicatedReply:
    """The saved result of a write, returned when a client retries that write in its session."""

    reply: Reply
    revision: int


@dataclass(frozen=True, slots=True)
class EncodedReply:
    """A reply that is already encoded in its client's protocol. Scripts produce these."""

    data: bytes


# ``bytes`` is a bulk string, and None is null. A list may contain an error, as the reply to EXEC
# does if one command fails.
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


def concatenated[ItemT](rows: Iterable[Iterable[ItemT]]) -> list[ItemT]:
    """Flatten lists into one list, without a Python-level loop over the elements."""
    return reduce(iadd, rows, [])


# ---- Sizes -------------------------------------------------------------------------------------

_WITHOUT_VALUE: Final = frozenset((int, SimpleString, type(None), Double, Double17))
_STRINGS: Final = frozenset((bytes, type(None)))
ARRAY_TYPES: Final = frozenset((list, tuple))  # these exact types are arrays in both protocols
# From this many elements on, a few passes in C are faster than a Python call for each element.
BULK_ITEMS_MIN: Final = 6


def reply_size_bytes(reply: Reply) -> int:
    """Return the total size of the strings in a reply. Numbers and framing don't count.

    All versions must compute the same size. The size decides whether a reply is cached for retries,
    and that cache must be identical on every node.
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
        # Split pairs such as (member, score) into a list of members and a list of scores. Each list
        # has a single type, so one of the fast paths above can add up its sizes.
        if {*map(len, items)} == {2}:
            return _items_size_bytes(flat[::2]) + _items_size_bytes(flat[1::2])
        return _items_size_bytes(flat)
    return sum(map(reply_size_bytes, items))


class SizedResult(tuple[Reply, int]):
    """A command's result, (reply, revision), with the reply's size cached in ``size_bytes``."""

    size_bytes: int


def result_size_bytes(result: tuple[Reply, int]) -> int:
    """Return the size of the reply in a (reply, revision) pair. Uses the cached size, if any."""
    return result.size_bytes if type(result) is SizedResult else reply_size_bytes(result[0])


def without_traceback[ErrorT: Exception](error: ErrorT) -> ErrorT:
    """Remove the traceback from a caught error, so that it can be kept as a value such as a reply.

    The error and the frames in its traceback form a reference cycle. The cycle would keep the
    frames' local variables, such as large requests, alive until the garbage collector runs. That
    could exceed ``--max-memory``.
    """
    error.__traceback__ = error.__context__ = error.__cause__ = None
    return error
