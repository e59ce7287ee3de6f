"""A state machine for small states, saved whole in one file.

The application implements the three methods of ``State``, and ``StateFile`` adapts it to
``StateMachine``. A state that has gigabytes, or takes seconds to save, should implement
``StateMachine`` itself, which can save incrementally.

The file is named ``state`` and lies in the node's directory. It also serves as the snapshot that is
sent to other nodes. Its sections are:

    checksum        BLAKE2b of what follows
    protocol        the bytes "RAFT"; the protocol version that the members have agreed on; a count
                    of chunks; the chunks, each prefixed with its length. Chunks are the pieces
                    received so far of commands that are too long for one log entry.
    position        index, term, index of the membership, length of the membership; the membership
    state           what ``State.save`` returned

A file of protocol 1 has no second section. A state keeps that format until the log has recorded a
protocol. The file is replaced atomically, so a crash leaves the old one or the new one.
"""

import errno
import logging
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from io import BytesIO
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from raft.core.chunks import ChunkAssembler
from raft.core.entries import Entry, EntryKind
from raft.core.errors import NewerProgramNeededError, StateError
from raft.core.limits import STEP_S_MAX
from raft.core.membership import Membership, Snapshot
from raft.core.state_machine import StateMachine
from raft.core.version import PROTOCOL, VERSION
from raft.storage.disk import sync_directory, write_new_file
from raft.util.clock import REAL_CLOCK, Clock

log = logging.getLogger(__name__)

CHECKSUM_BYTES: Final = 16
_POSITION: Final = struct.Struct(">QQQI")
# Marks the start of the state file's optional section with the protocol version. Without that
# section, a big-endian log index stands here. An index would have to exceed 2**62 to begin with
# these bytes, so the two can't be confused.
_MAGIC: Final = b"RAFT"
_PROTOCOL: Final = struct.Struct(">4sII")
_LENGTH: Final = struct.Struct(">I")


class State(Protocol):
    """The replicated state, implemented by the application.

    Its methods are called by one thread at a time. ``Replica.read`` runs between them.
    """

    def apply(self, command: bytes) -> object:
        """Change the state, and return what ``Replica.propose`` is to return.

        Every node calls this with the same commands in the same order and must reach the same
        state. So it must be deterministic: no clocks, files or random numbers. Put such inputs in
        the command.

        If this raises an exception, so does ``propose``. Changes made before that are not undone.
        """

    def save(self) -> bytes:
        """Serialize the whole state. The node does nothing else meanwhile, so make it quick."""

    def load(self, data: bytes) -> None:
        """Replace the state with ``data``, which ``save`` returned on this or another node."""
        if data:
            raise NotImplementedError(f"{type(self).__name__} needs a method load(self, data)")


class Failure:
    """The result of a command that raised an exception."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class _SavedState(NamedTuple):
    """The content of the file."""

    position: Snapshot
    protocol: int
    chunks: ChunkAssembler
    data: bytes


class StateFile(StateMachine):
    """Adapts a ``State`` to ``StateMachine``, and persists it in one file."""

    def __init__(self, directory: Path, state: State, clock: Clock = REAL_CLOCK) -> None:
        """Load the state saved in ``directory``, if there is one.

        Raises StateError if the file is damaged, OSError, or any exception that ``state`` raises.
        """
        self._clock = clock
        self._path = directory / "state"
        self._state = state
        self._lock = threading.Lock()
        self._holder: int | None = None  # the thread that has the lock
        self.position = Snapshot(0, 0, Membership(), 0)
        self._protocol, self._chunks = 1, ChunkAssembler()
        if self._path.exists():
            saved = _decode(self._path.read_bytes())
            self.position = saved.position
            self._load(saved)
        else:
            # Try ``save`` and ``load`` now. A bug in them would otherwise crash all nodes later, at
            # their first save.
            state.load(self._serialize_state())

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock for reading or changing the state."""
        with self._lock:
            self._holder = threading.get_ident()
            try:
                yield
            finally:
                self._holder = None

    def check_not_held(self) -> None:
        """Raise RuntimeError if this thread holds the state's lock.

        That is so inside a method of the ``State`` or a read's query. Calling the ``Replica`` from
        there would deadlock.
        """
        if self._holder == threading.get_ident():
            raise RuntimeError("a Replica can't be called from its State, or from within read")

    def _serialize_state(self) -> bytes:
        with self.locked():
            data = self._state.save()
        if not isinstance(data, bytes | bytearray):
            raise TypeError(f"State.save has to return bytes, not {type(data).__name__}")
        return bytes(data)

    def _load(self, saved: _SavedState) -> None:
        self._state.load(saved.data)
        self._protocol, self._chunks = saved.protocol, saved.chunks

    @property
    def protocol(self) -> int:
        return self._protocol

    @property
    def parts(self) -> ChunkAssembler:
        return self._chunks

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        results: list[object] = []
        until_s = self._clock.now_s() + STEP_S_MAX
        with self.locked():
            for entry in entries:
                if results and self._clock.now_s() > until_s:
                    break
                result: object = None
                if entry.kind is EntryKind.COMMAND:
                    try:
                        result = self._state.apply(entry.data)
                    except Exception as error:  # noqa: BLE001  # for the caller of propose
                        log.info("State.apply raised %r index=%d", error, entry.index)
                        result = Failure(error)
                elif entry.kind is EntryKind.PROTOCOL:
                    if int(entry.data) > PROTOCOL:
                        if results:
                            # This entry switches to a newer protocol than this library supports.
                            # Before failing, return the results of the earlier entries. The next
                            # call starts at this entry, and raises NewerProgramNeededError.
                            break
                        raise NewerProgramNeededError(_protocol_too_new_message(int(entry.data)))
                    self._protocol = max(self._protocol, int(entry.data))
                results.append(result)
        return results

    def begin_save(self, position: Snapshot) -> Callable[[], None]:
        data, protocol, chunks = self._serialize_state(), self._protocol, self._chunks.saved()

        def save() -> None:
            new = self._path.with_suffix(".new")
            write_new_file(new, _encode(position, protocol, chunks, data))
            self._replace_with(new)

        return save

    def _replace_with(self, new: Path) -> None:
        new.replace(self._path)
        sync_directory(self._path.parent)

    def open_snapshot(self) -> FileReader:
        return FileReader(self._path.read_bytes())

    def receive_snapshot(self) -> FileWriter:
        return FileWriter(self)

    @property
    def received_path(self) -> Path:
        """The temporary path of a received snapshot, until it is installed."""
        return self._path.with_suffix(".received")

    def install(self, data: bytes) -> None:
        """Install the received snapshot: rename its file into place, and load ``data``."""
        self._replace_with(self.received_path)
        with self.locked():
            self._load(_decode(data))


class FileReader:
    """Reads the saved state as a snapshot for another node."""

    def __init__(self, data: bytes) -> None:
        self._data: bytes | None = data
        self.index = _decode(data).position.index
        self.size_bytes = len(data)

    def read(self, offset: int, bytes_max: int) -> bytes:
        if (data := self._data) is None:
            raise OSError(errno.EBADF, "the snapshot was closed")
        return data[offset : offset + bytes_max]

    def close(self) -> None:
        self._data = None


class FileWriter:
    """Receives a snapshot from another node, buffering it in memory until it is complete."""

    def __init__(self, machine: StateFile) -> None:
        self._machine = machine
        self._file = BytesIO()

    @property
    def received_bytes(self) -> int:
        return self._file.tell()

    def write(self, data: bytes) -> None:
        self._file.write(data)

    def finish(self) -> Snapshot:
        data = self._file.getvalue()
        position = _decode(data).position
        # Write the file here and not in ``install``. If the disk is full here, the snapshot is
        # merely sent again. In ``install``, the same error would stop the node.
        write_new_file(self._machine.received_path, [data])
        return position

    def install(self) -> None:
        self._machine.install(self._file.getvalue())

    def abort(self) -> None:
        self._machine.received_path.unlink(missing_ok=True)


def encode_position_only(position: Snapshot) -> bytes:
    """Encode a state file with a snapshot's index, term and membership, but an empty state."""
    return b"".join(_encode(position, 1, (), b""))


def _protocol_too_new_message(protocol: int) -> str:
    return (
        f"the members have agreed on protocol {protocol}, and version {VERSION} of raft speaks only "
        f"{PROTOCOL}: start the version that the others run"
    )


def _encode(position: Snapshot, protocol: int, chunks: Sequence[bytes], data: bytes) -> list[bytes]:
    content = [] if protocol == 1 else [_PROTOCOL.pack(_MAGIC, protocol, len(chunks))]
    for chunk in chunks:
        content += _LENGTH.pack(len(chunk)), chunk
    members = position.membership.encode()
    numbers = (position.index, position.term, position.membership_index, len(members))
    content += _POSITION.pack(*numbers), members, data
    checksum = blake2b(digest_size=CHECKSUM_BYTES)
    for each in content:
        checksum.update(each)
    return [checksum.digest(), *content]


def _decode(file: bytes) -> _SavedState:
    """Parse the contents of a state file. Raises StateError if it is damaged or too new."""
    at = CHECKSUM_BYTES
    if file[:at] != blake2b(memoryview(file)[at:], digest_size=CHECKSUM_BYTES).digest():
        raise StateError("the saved state is damaged: its checksum is wrong")
    protocol, count = 1, 0
    if file.startswith(_MAGIC, at):
        _, protocol, count = _PROTOCOL.unpack_from(file, at)
        at += _PROTOCOL.size
    if protocol > PROTOCOL:
        raise StateError(_protocol_too_new_message(protocol))
    chunks = []
    for _ in range(count):
        (length,) = _LENGTH.unpack_from(file, at)
        at += _LENGTH.size + length
        chunks.append(file[at - length : at])
    index, term, membership_index, length = _POSITION.unpack_from(file, at)
    at += _POSITION.size + length
    position = Snapshot(index, term, Membership.decode(file[at - length : at]), membership_index)
    return _SavedState(position, protocol, ChunkAssembler(chunks), file[at:])
