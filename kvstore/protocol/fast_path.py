"""The fast path: pipelined ``SET key value`` or ``GET key`` requests, parsed into columns.

Building an argv for each request would cost more than all the rest of its processing. So all keys,
and all values, are sliced out of the received bytes at once. SETs stay in wire format all the way
to the log and the other nodes.
"""

from collections.abc import Iterator, Sequence
from typing import ClassVar, Final, overload

from kvstore.protocol.batch_tag import PRECEDES_WRITE, BatchTag, tagged

CRLF: Final = b"\r\n"
SET_ARGC: Final = 3
# The number of CRLF-separated parts in one request. A SET has *3, $3, SET, $<length>, key,
# $<length> and value. A GET has *2, $3, GET, $<length> and key.
SET_PARTS: Final = 7
GET_PARTS: Final = 5
SET_NAMES: Final = (b"SET", b"set")
_GET: Final = (b"GET", b"get")
# A request with a longer argument does not take the fast path.
ARG_BYTES_MAX: Final = 2047
BULK_HEADER: Final = {length: b"$%d" % length for length in range(ARG_BYTES_MAX + 1)}


class FastPathCommands(Sequence[list[bytes]]):
    """Consecutive requests of one command. Their argv lists are built only on demand."""

    __slots__ = ("_names", "keys")
    name: ClassVar[str]
    kind: ClassVar[str]  # as returned by ``kvstore.store.commands.dispatch.simple_kind``

    def __init__(self, names: list[bytes], keys: list[bytes]) -> None:
        self._names = names
        self.keys = keys

    @property
    def _columns(self) -> Sequence[list[bytes]]:
        return self._names, self.keys

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[list[bytes]]:
        return map(list, zip(*self._columns, strict=True))

    @overload
    def __getitem__(self, at: int) -> list[bytes]: ...
    @overload
    def __getitem__(self, at: slice) -> list[list[bytes]]: ...
    def __getitem__(self, at: int | slice) -> list[bytes] | list[list[bytes]]:
        return [*self][at] if isinstance(at, slice) else [column[at] for column in self._columns]


class FastPathSets(FastPathCommands):
    """A run of ``SET key value`` requests: the raw RESP bytes, and lists of keys and values."""

    __slots__ = ("data", "tag", "values")
    name = "SET"
    kind = "write"

    def __init__(
        self, data: bytes, names: list[bytes], keys: list[bytes], values: list[bytes]
    ) -> None:
        self.data = data
        self._names = names  # set here to save a call of ``super().__init__``
        self.keys = keys
        self.values = values
        # Set if the client sent these SETs as one retryable batch (``ONCE BATCH``). It is the
        # unique id of the first SET. The ids of the others follow by counting up ``tag.position``.
        self.tag: BatchTag | None = None

    def __iter__(self) -> Iterator[list[bytes]]:
        rows = zip(self._names, self.keys, self.values, strict=True)
        if self.tag is None:
            return map(list, rows)
        session, batch, attempt, _, flags = self.tag
        last = len(self.keys) - 1
        tags = (
            BatchTag(session, batch, attempt, at, flags | PRECEDES_WRITE if at < last else flags)
            for at in range(last + 1)
        )
        return map(tagged, rows, tags)

    @property
    def _columns(self) -> Sequence[list[bytes]]:
        return self._names, self.keys, self.values

    @classmethod
    def concat(cls, batches: Sequence[FastPathSets]) -> FastPathSets:
        """Join one or more groups of SETs into a single group."""
        if len(batches) == 1:
            return batches[0]
        merged = cls(b"".join([batch.data for batch in batches]), [], [], [])
        for batch in batches:
            merged._names += batch._names
            merged.keys += batch.keys
            merged.values += batch.values
        return merged


class FastPathGets(FastPathCommands):
    """A run of ``GET key`` requests, stored as one list of keys."""

    __slots__ = ()
    name = "GET"
    kind = "read"


# ``type(x) in FAST_PATH_TYPES`` is ten times as fast as ``isinstance`` on a ``Sequence`` subclass.
FAST_PATH_TYPES: Final[frozenset[type]] = frozenset((FastPathSets, FastPathGets))


def parse_fast_path(data: bytes, parts: list[bytes]) -> FastPathCommands | None:
    """Parse ``data`` if it holds only SETs or only GETs, and return None otherwise.

    ``parts`` is ``data`` split at CRLF. An argument may itself contain a CRLF, so each argument's
    length is checked against its header.
    """
    if parts[0] == b"*3":
        return parse_fast_path_sets(data, parts)
    return _parse_fast_path_gets(parts) if parts[0] == b"*2" else None


def parse_fast_path_sets(data: bytes, parts: list[bytes]) -> FastPathSets | None:
    """Parse ``data`` if it holds only SETs, else return None. ``parts`` is ``data`` split at CRLF."""
    header_of = BULK_HEADER.get
    if len(parts) == SET_PARTS + 1:  # a single request, as most clients send them
        argc, name_header, name, key_header, key, value_header, value, rest = parts
        if (
            (argc, name_header, rest) == (b"*3", b"$3", b"")
            and name in SET_NAMES
            and key_header == header_of(len(key))
            and value_header == header_of(len(value))
        ):
            return FastPathSets(data, [name], [key], [value])
        return None
    names, keys, values = parts[2::SET_PARTS], parts[4::SET_PARTS], parts[6::SET_PARTS]
    if (
        _are_complete_requests(parts, SET_PARTS, b"*3")
        and _all_match(names, SET_NAMES)
        and parts[3::SET_PARTS] == [*map(header_of, map(len, keys))]
        and parts[5::SET_PARTS] == [*map(header_of, map(len, values))]
    ):
        return FastPathSets(data, names, keys, values)
    return None


def _parse_fast_path_gets(parts: list[bytes]) -> FastPathGets | None:
    if len(parts) == GET_PARTS + 1:
        _, name_header, name, key_header, key, rest = parts
        if (
            name in _GET
            and name_header == b"$3"
            and not rest
            and key_header == BULK_HEADER.get(len(key))
        ):
            return FastPathGets([name], [key])
        return None
    names, keys = parts[2::GET_PARTS], parts[4::GET_PARTS]
    if (
        _are_complete_requests(parts, GET_PARTS, b"*2")
        and _all_match(names, _GET)
        and parts[3::GET_PARTS] == [*map(BULK_HEADER.get, map(len, keys))]
    ):
        return FastPathGets(names, keys)
    return None


def _all_match(names: list[bytes], spellings: tuple[bytes, bytes]) -> bool:
    count = names.count(spellings[0])
    return count == len(names) or count + names.count(spellings[1]) == len(names)


def _are_complete_requests(parts: list[bytes], step: int, argc: bytes) -> bool:
    """Return whether a buffer holds only complete requests that look like GET or SET.

    ``parts`` is the buffer split at CRLF. Each request must have ``step`` lines. Its first line
    must be ``argc``, such as ``*3``, and its second ``$3``.
    """
    count, rest = divmod(len(parts), step)
    return (
        rest == 1
        and not parts[-1]
        and (parts[:-1:step].count(argc) == parts[1::step].count(b"$3") == count)
    )
