"""Long commands as short entries, and how every server joins them.

As one entry, a command of 60 MiB would fill a link for seconds, and all later entries would wait. So
its bytes go into the log first, in *parts* that change nothing. An *end* then stands in the command's
place. Whoever applies the end joins the parts, and the state machine sees one command at that index.

The long commands of one write share a random id, and count as one row of bytes. An entry of the kind
PART begins with a header (big-endian):

    u8 type    u64 id    u32 offset    u32 size       then
    DATA                 of its bytes  of the row     the bytes
    END                  of a command  of a command   u64: the time for it; 0: as it says itself
    DROP                 0             0              nothing: nobody goes on with this write

Rule 1: a part counts only if it begins where the last one ended. So it does no harm if it comes twice,
or late. An end does the command, so it is proposed once, like any command.
Rule 2: the parts of writes that have begun belong to the state: they are saved and sent with it. So
the log may be cut anywhere.
Rule 3: what is joined depends on the entries alone, not on how many are applied at a time. The limit
of memory too is the same on all servers.
Rule 4: an entry changes the parts only after the state machine has applied it. A program that stops
at a command which it does not know leaves them for its successor.

No I/O. ``raft/requests/chunked_writes.py`` proposes these entries.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import takewhile
from typing import Final

from raft.core.entries import Entry, EntryKind, Part

# Of all writes that have begun. A write that would exceed it is not kept. Part of the protocol.
BEGUN_BYTES_MAX: Final = 256 << 20

_HEADER: Final = struct.Struct(">BQII")
_TIME: Final = struct.Struct(">Q")
_DATA, _END, _DROP = range(3)
NAME_BYTES: Final = _HEADER.size  # no two parts that are kept begin with the same


class Outcome(Enum):
    """The result of an entry of the kind PART that is no command."""

    KEPT = auto()  # its bytes are kept, since now or from before
    REFUSED = auto()  # a part has no room, or those before it are missing
    MISSING = auto()  # an end lacks its parts, so the command is not done


# ---- Cutting -----------------------------------------------------------------------------------


def cut(
    write_id: int, commands: Sequence[bytes], long_bytes: int, part_bytes: int
) -> tuple[Iterator[Part], list[bytes]]:
    """The parts of the commands above ``long_bytes``; and all commands, with ends in their place."""
    rest: list[bytes] = []
    row: list[tuple[int, memoryview]] = []  # the long ones, each behind its offset
    size_bytes = 0
    for command in commands:
        if len(command) <= long_bytes:
            rest.append(command)
            continue
        rest.append(Part(_HEADER.pack(_END, write_id, size_bytes, len(command)) + _TIME.pack(0)))
        row.append((size_bytes, memoryview(command)))
        size_bytes += len(command)
    parts = (
        Part(_HEADER.pack(_DATA, write_id, offset + at, size_bytes) + data[at : at + part_bytes])
        for offset, data in row
        for at in range(0, len(data), part_bytes)
    )
    return parts, rest


def with_time(part: Part, now_ms: int) -> Part:
    """The same entry. If it is an end, its command is to say that it is this time."""
    return Part(part[: _HEADER.size] + _TIME.pack(now_ms)) if part[0] == _END else part


def drop(write_id: int) -> Part:
    """The entry that frees the parts of this write."""
    return Part(_HEADER.pack(_DROP, write_id, 0, 0))


def check(data: bytes) -> None:
    """Raise ValueError unless ``data`` can be that of an entry of the kind PART."""
    more_bytes = len(data) - _HEADER.size
    if more_bytes < 0:
        raise ValueError("a part's header is cut short")
    kind, _, offset, size_bytes = _HEADER.unpack_from(data)
    is_data = kind == _DATA and 0 < more_bytes <= size_bytes - offset
    if not is_data and (kind, more_bytes) not in ((_END, _TIME.size), (_DROP, 0)):
        raise ValueError(f"a part of type {kind} with {more_bytes} bytes at {offset}")


# ---- Joining -----------------------------------------------------------------------------------


@dataclass(slots=True)
class _Begun:
    """A write of which some parts have come."""

    size_bytes: int
    received_bytes: int = 0
    parts: list[bytes] = field(default_factory=list)  # with their headers, as the log has them


class Parts:
    """The parts that wait for their ends. One thread at a time applies; any may ask how much is there."""

    def __init__(self, saved: Iterable[bytes] = ()) -> None:
        """Go on with what ``saved`` has returned. Raises ValueError if that is something else."""
        self._begun: dict[int, _Begun] = {}
        self._joined: Entry | None = None  # while the state machine applies it, in several goes
        for data in saved:
            check(data)
            if data[0] != _DATA or self._take(data, None) is not Outcome.KEPT:
                raise ValueError("a part does not follow the one before it")

    def saved(self) -> list[bytes]:
        """All parts, to be saved with the state. Nothing is copied. They may be sorted."""
        return [data for begun in self._begun.values() for data in begun.parts]

    def progress(self) -> dict[int, int]:
        """How many bytes of each write have come, by its id."""
        return {each: begun.received_bytes for each, begun in self._begun.copy().items()}

    def apply(
        self,
        entries: Sequence[Entry],
        apply: Callable[[Sequence[Entry]], Sequence[object]],
        stamped: Callable[[bytes, int], bytes],
    ) -> Sequence[object]:
        """The results of the first entries. The two functions are those of ``StateMachine``."""
        # An end needs all entries before it, so it is the first of a call (rule 3).
        others = takewhile(lambda entry: not _is_end(entry), entries[1:])
        results = [*apply([self.joined(entries[0], stamped), *others])]
        for at, (_, _, kind, data) in enumerate(entries[: len(results)]):
            if kind is EntryKind.PART:
                results[at] = self._take(data, results[at])
        return results

    def joined(self, entry: Entry, stamped: Callable[[bytes, int], bytes]) -> Entry:
        """The next entry as the state machine sees it: for an end that has its parts, the command."""
        if not _is_end(entry):
            return entry
        if self._joined is None:
            _, write_id, offset, size_bytes = _HEADER.unpack_from(entry.data)
            if not self._is_whole(write_id):
                return entry
            command = b"".join(
                memoryview(data)[_HEADER.size :]
                for data in self._begun[write_id].parts
                if offset <= _HEADER.unpack_from(data)[2] < offset + size_bytes
            )
            if now_ms := _TIME.unpack_from(entry.data, _HEADER.size)[0]:
                command = stamped(command, now_ms)
            self._joined = entry._replace(kind=EntryKind.COMMAND, data=command)
        assert self._joined.index == entry.index
        return self._joined

    def _is_whole(self, write_id: int) -> bool:
        begun = self._begun.get(write_id)
        return begun is not None and begun.received_bytes == begun.size_bytes

    def _take(self, data: bytes, result: object) -> object:
        """The state machine has applied this entry, with this result. Returns the proposer's."""
        kind, write_id, offset, size_bytes = _HEADER.unpack_from(data)
        if kind == _DATA:
            return self._keep(data, write_id, offset, size_bytes)
        if kind == _END:
            self._joined = None
            if not self._is_whole(write_id):
                return Outcome.MISSING
            if offset + size_bytes < self._begun[write_id].size_bytes:
                return result  # more of its commands follow
        self._begun.pop(write_id, None)
        return result

    def _keep(self, data: bytes, write_id: int, offset: int, size_bytes: int) -> Outcome:
        begun = self._begun.get(write_id)
        if begun is None:
            taken_bytes = sum(each.size_bytes for each in self._begun.values())
            if offset or taken_bytes + size_bytes > BEGUN_BYTES_MAX:
                return Outcome.REFUSED
            begun = self._begun[write_id] = _Begun(size_bytes)
        if offset > begun.received_bytes or size_bytes != begun.size_bytes:
            return Outcome.REFUSED
        if offset == begun.received_bytes:
            begun.parts.append(data)
            begun.received_bytes += len(data) - _HEADER.size
        return Outcome.KEPT


def _is_end(entry: Entry) -> bool:
    return entry.kind is EntryKind.PART and entry.data[0] == _END
