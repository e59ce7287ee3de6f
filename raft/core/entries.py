"""Entries of the log, and the hard state.

Indexes count from 1. Index 0 with term 0 is the position before the first entry. Entries have the
same encoding on disk and on the wire.
"""

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from raft.core.membership import MemberId

# The size limit for the data of one entry. A message between nodes must be able to hold that much.
DATA_BYTES_MAX: Final = 79 << 20


class EntryKind(IntEnum):
    """The meaning of an entry's ``data``. The number is the byte on disk and on the wire."""

    COMMAND = 0  # bytes for the state machine
    NOOP = 1  # the first entry of each term (thesis 6.4, step 1)
    MEMBERSHIP = 2  # Membership.encode()
    # Precedes commands that a follower has forwarded, so that the follower can recognize them when
    # it applies them (``raft/requests/forwarding.py``).
    MARK = 3
    CHUNK = 4  # a piece of a long command (``raft/core/chunks.py``)
    # An entry that records the newest protocol version that all members support. Its data is that
    # version number in decimal digits (``raft/apply/file_state.py``).
    PROTOCOL = 5


class EntryChunk(bytes):
    """One piece of a command that is too long for a single log entry.

    The type matters: the leader logs an instance as a CHUNK entry, and plain bytes as a COMMAND.
    """

    kind = EntryKind.CHUNK


class AgreedProtocol(bytes):
    """The newest protocol version that all members support, in decimal digits.

    The type matters: the leader logs an instance as a PROTOCOL entry, and plain bytes as a COMMAND.
    """

    kind = EntryKind.PROTOCOL


def entry_kind_of(data: bytes, usual: EntryKind = EntryKind.COMMAND) -> EntryKind:
    """Return the kind of log entry to create for ``data``.

    Subclasses of bytes such as ``EntryChunk`` say so in their attribute ``kind``. For plain bytes,
    the result is ``usual``.
    """
    return getattr(data, "kind", usual)


class UnknownKindError(ValueError):
    """An entry is of a kind that only a later version of this library knows."""


class Entry(NamedTuple):
    """One entry of the replicated log. A tuple, because there are hundreds of thousands of them."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int
    kind: EntryKind
    data: bytes


class HardState(NamedTuple):
    """The term and the vote. Both must be on disk before a message of that term is sent.

    Source: paper figure 2.
    """

    term: int
    voted_for: MemberId | None


_ENTRY_HEADER = struct.Struct(">QQBI")  # index, term, kind, length of data

# The kinds by number. Indexing this tuple is three times as fast as calling EntryKind(number).
_KINDS = tuple(EntryKind)


def encode_entries(entries: Sequence[Entry]) -> bytes:
    """Encode the entries one after another, each as a header of 21 bytes followed by its data."""
    return b"".join(entry_buffers(entries))


def entry_buffers(entries: Sequence[Entry]) -> list[bytes]:
    """Return the encoded entries as a list of buffers, not yet joined.

    The caller joins them with its own header, so the data is copied only once.
    """
    pack = _ENTRY_HEADER.pack
    parts: list[bytes] = []
    for index, term, kind, data in entries:
        parts.append(pack(index, term, kind, len(data)))
        parts.append(data)
    return parts


def decode_entries(buffer: bytes | memoryview, offset: int = 0) -> list[Entry]:
    """The inverse of ``encode_entries``, from ``offset`` to the end.

    Raises ValueError for bytes that are not whole entries.
    """
    entries: list[Entry] = []
    end = len(buffer)
    unpack = _ENTRY_HEADER.unpack_from
    while offset < end:
        if end - offset < _ENTRY_HEADER.size:
            raise ValueError("an entry's header is cut short")
        index, term, kind, length = unpack(buffer, offset)
        offset += _ENTRY_HEADER.size
        if end - offset < length:
            raise ValueError(f"entry {index} is cut short")
        if kind >= len(_KINDS):
            raise UnknownKindError(f"entry {index} is of the unknown kind {kind}")
        entries.append(Entry(index, term, _KINDS[kind], bytes(buffer[offset : offset + length])))
        offset += length
    return entries


ENTRY_OVERHEAD_BYTES = _ENTRY_HEADER.size
