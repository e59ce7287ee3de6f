"""Splits long commands into short log entries (chunks), and reassembles them.

As one entry, a command of 60 MiB would fill a link for seconds and block all later entries. So its
bytes are logged first, in *chunks* that change nothing. An *end marker* then stands for the
command. Applying the marker joins the chunks, and the state machine sees one command at that index.

The long commands of one write share a random id, and form one byte stream. An entry of the kind
CHUNK begins with a header (big-endian):

    u8 type    u64 id    u32 offset    u32 size       then
    DATA                 of its bytes  of the stream  the bytes
    END                  of a command  of a command   u64: its timestamp; 0: keep its own
    DROP                 0             0              nothing: the write is abandoned

Rule 1: a chunk counts only if it starts where the last one ended, so duplicate and late chunks are
harmless. An end marker executes the command, so it is proposed once, like any command.
Rule 2: the chunks of incomplete writes are part of the state, and are saved and sent with it. So
the log may be compacted anywhere.
Rule 3: reassembly depends only on the entries, not on how they are batched. The memory limit is the
same on all servers, too.
Rule 4: an entry changes the buffered chunks only after the state machine has applied it. A version
that halts at an unknown command leaves them intact for the next version.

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

# Total size of all incomplete writes. A write that would exceed it is refused. Part of the
# protocol.
BEGUN_BYTES_MAX: Final = 256 << 20

_HEADER: Final = struct.Struct(">BQII")
_TIME: Final = struct.Struct(">Q")
_DATA, _END, _DROP = range(3)
NAME_BYTES: Final = _HEADER.size  # a prefix of this length is unique among buffered chunks


class Outcome(Enum):
    """The result of applying a CHUNK entry that executes no command."""

    KEPT = auto()  # the chunk is buffered, or already was
    REFUSED = auto()  # over the memory limit, or earlier chunks are missing
    MISSING = auto()  # an end marker lacks its chunks, so the command is not executed


# ---- Splitting ---------------------------------------------------------------------------------


def cut(
    write_id: int, commands: Sequence[bytes], long_bytes: int, part_bytes: int
) -> tuple[Iterator[Part], list[bytes]]:
    """Return the chunks of commands over ``long_bytes``, and the commands with end markers."""
    rest: list[bytes] = []
    row: list[tuple[int, memoryview]] = []  # (offset, bytes) of each long command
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
    """Set the timestamp of an end marker's command. Other chunks are returned unchanged."""
    return Part(part[: _HEADER.size] + _TIME.pack(now_ms)) if part[0] == _END else part


def drop(write_id: int) -> Part:
    """The entry that frees the chunks of this write."""
    return Part(_HEADER.pack(_DROP, write_id, 0, 0))


def check(data: bytes) -> None:
    """Raise ValueError unless ``data`` is valid for a CHUNK entry."""
    more_bytes = len(data) - _HEADER.size
    if more_bytes < 0:
        raise ValueError("a chunk's header is cut short")
    kind, _, offset, size_bytes = _HEADER.unpack_from(data)
    is_data = kind == _DATA and 0 < more_bytes <= size_bytes - offset
    if not is_data and (kind, more_bytes) not in ((_END, _TIME.size), (_DROP, 0)):
        raise ValueError(f"a chunk of type {kind} with {more_bytes} bytes at {offset}")


# ---- Joining -----------------------------------------------------------------------------------


@dataclass(slots=True)
class _Begun:
    """A write of which some chunks have been applied."""

    size_bytes: int
    received_bytes: int = 0
    parts: list[bytes] = field(default_factory=list)  # with their headers, as the log has them


class Parts:
    """Buffers chunks until their end marker. One thread applies; any may call ``progress``."""

    def __init__(self, saved: Iterable[bytes] = ()) -> None:
        """Resume from the result of ``saved``. Raises ValueError if that is malformed."""
        self._begun: dict[int, _Begun] = {}
        self._joined: Entry | None = (
            None  # cached while the state machine applies it in several calls
        )
        for data in saved:
            check(data)
            if data[0] != _DATA or self._take(data, None) is not Outcome.KEPT:
                raise ValueError("a chunk does not follow the one before it")

    def saved(self) -> list[bytes]:
        """All buffered chunks, to be saved with the state. Not copied. They may be sorted."""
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
        """Apply a prefix of ``entries`` and return its results, using ``StateMachine``'s methods."""
        # An end needs all entries before it, so it is the first of a call (rule 3).
        others = takewhile(lambda entry: not _is_end(entry), entries[1:])
        results = [*apply([self.joined(entries[0], stamped), *others])]
        for at, (_, _, kind, data) in enumerate(entries[: len(results)]):
            if kind is EntryKind.PART:
                results[at] = self._take(data, results[at])
        return results

    def joined(self, entry: Entry, stamped: Callable[[bytes, int], bytes]) -> Entry:
        """The next entry as the state machine sees it: a complete end marker becomes its command."""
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
        """Update the buffers after an entry was applied, and return the proposer's result."""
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
