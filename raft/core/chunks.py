"""Splits long commands into short log entries (chunks), and reassembles them.

As one entry, a command of 60 MiB would fill a link for seconds and block all later entries. So its
bytes are logged first, in *chunks* that change nothing. An *end marker* then stands for the
command. Applying the marker joins the chunks, and the state machine sees one command at that index.

The long commands of one write share a random id, and are concatenated into one byte stream. An
entry of the kind CHUNK begins with a big-endian header: u8 type, u64 id, u32 offset, u32 size.
There are three types:

- DATA is one chunk. The offset is the chunk's position in the stream, and the size is the length of
  the whole stream. The chunk's bytes follow the header.
- END is an end marker. The offset and size locate one command in the stream. A u64 follows the
  header: the timestamp to set in that command, or 0.
- DROP abandons the write. The offset and size are 0, and nothing follows the header.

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

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import takewhile
from typing import Final

from raft.core.entries import Entry, EntryChunk, EntryKind

# The limit on the total size of the long commands whose chunks are being buffered. The chunks of a
# write that would exceed it are refused. All servers must use the same value, or their states would
# diverge.
INCOMPLETE_BYTES_MAX: Final = 256 << 20

_HEADER: Final = struct.Struct(">BQII")
_TIME: Final = struct.Struct(">Q")
_DATA, _END, _DROP = range(3)
# The length of a chunk's header. No two buffered chunks have the same header, so a state machine
# can use the header as the key under which it saves the chunk.
CHUNK_KEY_BYTES: Final = _HEADER.size


class ChunkOutcome(Enum):
    """The result of applying one piece of a command that is split over several log entries.

    If the final piece executes the command, its result is the command's own result instead.
    """

    KEPT = auto()  # the chunk is buffered now, or was a duplicate of a buffered one
    REFUSED = auto()  # not buffered: memory is short, or earlier chunks are missing
    # The command's final entry was applied, but some of its earlier chunks were absent, so the
    # command was not executed.
    MISSING = auto()


# ---- Splitting ---------------------------------------------------------------------------------


def split_commands(
    write_id: int, commands: Sequence[bytes], long_bytes: int, chunk_bytes: int
) -> tuple[Iterator[EntryChunk], list[bytes]]:
    """Split the commands that are longer than ``long_bytes`` into chunks.

    Return the chunks, and the commands to propose after them. In that list, each long command is
    replaced by its *end marker*: a short entry that joins the command's chunks and executes it.
    """
    rest: list[bytes] = []
    # The commands longer than ``long_bytes`` are concatenated into one byte stream, to which the
    # chunks' offsets refer. Each item here is (offset in the stream, command).
    stream: list[tuple[int, memoryview]] = []
    size_bytes = 0
    for command in commands:
        if len(command) <= long_bytes:
            rest.append(command)
            continue
        rest.append(
            EntryChunk(_HEADER.pack(_END, write_id, size_bytes, len(command)) + _TIME.pack(0))
        )
        stream.append((size_bytes, memoryview(command)))
        size_bytes += len(command)
    chunks = (
        EntryChunk(
            _HEADER.pack(_DATA, write_id, offset + at, size_bytes) + data[at : at + chunk_bytes]
        )
        for offset, data in stream
        for at in range(0, len(data), chunk_bytes)
    )
    return chunks, rest


def with_timestamp(chunk: EntryChunk, now_ms: int) -> EntryChunk:
    """Store ``now_ms`` in the final (END) entry of a split command. Other chunks are unchanged.

    When the command is reassembled, ``now_ms`` becomes its timestamp.
    """
    return EntryChunk(chunk[: _HEADER.size] + _TIME.pack(now_ms)) if chunk[0] == _END else chunk


def drop_marker(write_id: int) -> EntryChunk:
    """Encode a DROP entry, which makes all servers discard the chunks buffered for ``write_id``."""
    return EntryChunk(_HEADER.pack(_DROP, write_id, 0, 0))


def validate_chunk(data: bytes) -> None:
    """Raise ValueError unless ``data`` has a valid chunk header, and a length that fits it."""
    more_bytes = len(data) - _HEADER.size
    if more_bytes < 0:
        raise ValueError("a chunk's header is cut short")
    kind, _, offset, size_bytes = _HEADER.unpack_from(data)
    is_data = kind == _DATA and 0 < more_bytes <= size_bytes - offset
    if not is_data and (kind, more_bytes) not in ((_END, _TIME.size), (_DROP, 0)):
        raise ValueError(f"a chunk of type {kind} with {more_bytes} bytes at {offset}")


# ---- Joining -----------------------------------------------------------------------------------


@dataclass(slots=True)
class _IncompleteWrite:
    """The chunks buffered so far for one write that is split over several log entries."""

    size_bytes: int
    received_bytes: int = 0
    chunks: list[bytes] = field(default_factory=list)  # with their headers, as the log has them


class ChunkAssembler:
    """Buffers the chunks of long commands, and joins them when the command's end marker is applied.

    Only one thread at a time may apply entries. Any thread may call ``progress``.
    """

    def __init__(self, saved: Iterable[bytes] = ()) -> None:
        """Start with the chunks in ``saved``, the result of an earlier assembler's ``saved()``.

        Raises ValueError if they are malformed.
        """
        self._incomplete: dict[int, _IncompleteWrite] = {}
        # The long command that was just joined from its chunks. It is cached because the state
        # machine may need several calls of ``apply`` to finish it.
        self._joined: Entry | None = None
        for data in saved:
            validate_chunk(data)
            if data[0] != _DATA or self._on_applied(data, None) is not ChunkOutcome.KEPT:
                raise ValueError("a chunk does not follow the one before it")

    def saved(self) -> list[bytes]:
        """Return all buffered chunks, without copying their bytes, to be saved with the state.

        To restore them, pass them to the constructor in this order, or sorted as byte strings.
        Sorting is safe because a chunk begins with its write's id and its offset.
        """
        return [data for write in self._incomplete.values() for data in write.chunks]

    def progress(self) -> dict[int, int]:
        """Return the number of bytes received so far for each incomplete write, by write id."""
        return {each: write.received_bytes for each, write in self._incomplete.copy().items()}

    def apply(
        self,
        entries: Sequence[Entry],
        apply: Callable[[Sequence[Entry]], Sequence[object]],
        set_timestamp: Callable[[bytes, int], bytes],
    ) -> Sequence[object]:
        """Pass entries to the state machine, reassembling commands that were split into chunks.

        This may stop early. It returns one result for each applied entry, and the caller passes the
        rest again.

        ``apply`` is ``StateMachine.apply``, and ``set_timestamp`` is ``StateMachine.stamped``.
        """
        # An end marker joins the chunks of a split command, so those chunks must be applied before
        # it. Therefore cut the batch before any end marker that is not its first entry. The caller
        # will pass the rest again.
        others = takewhile(lambda entry: not _is_chunk_end_marker(entry), entries[1:])
        results = [*apply([self.reassemble(entries[0], set_timestamp), *others])]
        for at, (_, _, kind, data) in enumerate(entries[: len(results)]):
            if kind is EntryKind.CHUNK:
                results[at] = self._on_applied(data, results[at])
        return results

    def reassemble(self, entry: Entry, set_timestamp: Callable[[bytes, int], bytes]) -> Entry:
        """Return ``entry`` as the state machine should see it.

        If ``entry`` is the end marker of a long command and all chunks of that command have
        arrived, return a COMMAND entry with the joined chunks. Return any other entry unchanged.
        """
        if not _is_chunk_end_marker(entry):
            return entry
        if self._joined is None:
            _, write_id, offset, size_bytes = _HEADER.unpack_from(entry.data)
            if not self._is_complete(write_id):
                return entry
            command = b"".join(
                memoryview(data)[_HEADER.size :]
                for data in self._incomplete[write_id].chunks
                if offset <= _HEADER.unpack_from(data)[2] < offset + size_bytes
            )
            if now_ms := _TIME.unpack_from(entry.data, _HEADER.size)[0]:
                command = set_timestamp(command, now_ms)
            self._joined = entry._replace(kind=EntryKind.COMMAND, data=command)
        assert self._joined.index == entry.index
        return self._joined

    def _is_complete(self, write_id: int) -> bool:
        write = self._incomplete.get(write_id)
        return write is not None and write.received_bytes == write.size_bytes

    def _on_applied(self, data: bytes, result: object) -> object:
        """Update the buffered chunks after a CHUNK entry was applied. Return the entry's result.

        The state machine's ``result`` is passed through, with two exceptions that return a
        ``ChunkOutcome``: a data chunk, and the end marker of a command whose chunks are missing.
        """
        kind, write_id, offset, size_bytes = _HEADER.unpack_from(data)
        if kind == _DATA:
            return self._buffer_chunk(data, write_id, offset, size_bytes)
        if kind == _END:
            self._joined = None
            if not self._is_complete(write_id):
                return ChunkOutcome.MISSING
            if offset + size_bytes < self._incomplete[write_id].size_bytes:
                # The buffered chunks also hold another long command, which was proposed together
                # with this one and has not been executed yet. So keep the chunks.
                return result
        self._incomplete.pop(write_id, None)
        return result

    def _buffer_chunk(
        self, data: bytes, write_id: int, offset: int, size_bytes: int
    ) -> ChunkOutcome:
        write = self._incomplete.get(write_id)
        if write is None:
            taken_bytes = sum(each.size_bytes for each in self._incomplete.values())
            if offset or taken_bytes + size_bytes > INCOMPLETE_BYTES_MAX:
                return ChunkOutcome.REFUSED
            write = self._incomplete[write_id] = _IncompleteWrite(size_bytes)
        if offset > write.received_bytes or size_bytes != write.size_bytes:
            return ChunkOutcome.REFUSED
        if offset == write.received_bytes:
            write.chunks.append(data)
            write.received_bytes += len(data) - _HEADER.size
        return ChunkOutcome.KEPT


def _is_chunk_end_marker(entry: Entry) -> bool:
    return entry.kind is EntryKind.CHUNK and entry.data[0] == _END
