"""Whole copies of the data for replicas, as the file that Redis would write.

The state is saved, and a process of its own makes the file of it, so that this node serves on. One at a time
is made, and all replicas that need one get it. As long as the stream still has what follows it, those that
come later get it too.

Rule: a client that takes the file alone, as a backup, gets one that was begun after it had asked. So nothing is
missing that was answered before.
"""

from __future__ import annotations

import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

from kvstore.client.rdb_file import END, MAGIC
from kvstore.data.dump import VERSION
from kvstore.state import rdb_snapshot
from kvstore.state.function_libraries import decode_libraries, rdb_records
from kvstore.state.rdb_snapshot import Dialect
from kvstore.state.replica_stream import ReplicaStream
from kvstore.state.snapshots import SnapshotReader
from raft.core.errors import StateError
from raft.storage.disk_health import DISK_RESERVE_BYTES

log = logging.getLogger(__name__)

FOLDER: Final = "copy-"  # how the names of folders begin in which files are made
CHUNK_BYTES: Final = 256 * 1024
# A copy is of use for so long: after that, to send what has followed may take longer than another one.
FRESH_S: Final = 60.0
# A replica that comes for one copy after the other waits longer each time, up to this.
PAUSE_S_MAX: Final = 60.0
_DOUBLINGS_MAX: Final = 10
# It begins anew when it has not come for so long.
FORGET_S: Final = 600.0
PLACES_MAX: Final = 1000


class CopyError(Exception):
    """There is no copy now; the message says why. The replica will ask again."""


@contextmanager
def redis_file(reader: SnapshotReader, directory: Path, dialect: Dialect) -> Iterator[Path]:
    """The file that Redis would write of a saved state. In the end it is deleted, if it is still there.

    Raises OSError or CopyError.
    """
    # A process copies the state, and writes as much again. A full disk would stop all writers.
    if shutil.disk_usage(directory).free < 2 * reader.size_bytes + DISK_RESERVE_BYTES:
        raise CopyError("the disk of this node has no room for a copy")
    with TemporaryDirectory(dir=directory, prefix=FOLDER) as folder:
        path = Path(folder) / "dump.rdb"
        if rdb_snapshot.start(reader, path, dialect).wait():
            raise CopyError("the copy could not be written; the node's log says why")
        yield path


def file_without_keys(libraries: bytes | None) -> bytes:
    """An RDB file with only the function libraries, given as the state stores them."""
    records = rdb_records(decode_libraries(libraries)) if libraries else b""
    no_checksum = bytes(8)
    return MAGIC + b"%03d" % VERSION + records + bytes((END,)) + no_checksum


class WholeCopy:
    """A file, complete when ``done`` is set."""

    def __init__(self, number: int, stream: ReplicaStream, dialect: Dialect) -> None:
        """From now on ``stream`` keeps what has to follow, until ``let_go``."""
        self.number = number  # in the order in which they are begun
        self.dialect = dialect
        self._stream = stream
        stream.await_from(self, stream.offset)
        self.done = threading.Event()
        self.stream_id, self.offset = b"", 0  # where the stream goes on behind it
        self.size_bytes = 0
        self.made_s = 0.0
        self.trouble = ""
        self._file: BinaryIO | None = None

    def make(self, open_snapshot: Callable[[], SnapshotReader], directory: Path) -> None:
        """Raises OSError, StateError or CopyError."""
        reader = open_snapshot()
        try:
            stream = reader.header.stream
            if stream is None:
                raise CopyError("the stream for replicas has just ended")
            with redis_file(reader, directory, self.dialect) as path:
                self._file = path.open("rb")  # it stays open as long as somebody needs it
        finally:
            reader.close()
        self.stream_id, self.offset = stream.stream_id, stream.end.offset
        self.size_bytes = os.fstat(self._file.fileno()).st_size
        self.made_s = time.monotonic()

    def let_go(self) -> None:
        """No other replica will get it."""
        self._stream.await_from(self, None)

    def check(self) -> None:
        """Raises CopyError if it could not be made."""
        if self.trouble:
            raise CopyError(self.trouble)

    def fits(self, stream: ReplicaStream, least: int, dialect: Dialect) -> bool:
        """Whether a replica can go on with this stream behind it, and its number is no lower."""
        if not self.done.is_set():
            return True
        if self.number < least or self.dialect is not dialect:
            return False
        is_fresh = not self.trouble and time.monotonic() < self.made_s + FRESH_S
        return is_fresh and self.stream_id == stream.id and stream.has(self.offset)

    def chunks(self) -> Iterator[bytes]:
        """All its bytes. Any number of threads may read it."""
        assert self._file is not None
        offset = 0
        while data := os.pread(self._file.fileno(), CHUNK_BYTES, offset):
            yield data
            offset += len(data)


class WholeCopies:
    """Makes them when they are needed."""

    def __init__(self, open_snapshot: Callable[[], SnapshotReader], directory: Path) -> None:
        """``open_snapshot`` saves the state before. The files lie in ``directory``, without a name."""
        self._open_snapshot = open_snapshot
        self._directory = directory
        self._lock = threading.Lock()
        self._last: WholeCopy | None = None
        self.count = 0  # of those that were begun
        for folder in directory.glob(f"{FOLDER}*"):  # this node was killed while it made a copy
            shutil.rmtree(folder, ignore_errors=True)

    def get(self, stream: ReplicaStream | None, least: int, dialect: Dialect) -> WholeCopy:
        """One that goes on with this stream. Raises CopyError.

        If one is under way it is that, whatever its number and dialect: if they do not fit, wait for its
        end, and ask again.
        """
        with self._lock:
            if stream is None:
                raise CopyError("the stream for replicas has just ended")
            if self._last is None or not self._last.fits(stream, least, dialect):
                self._let_go()
                self.count += 1
                self._last = WholeCopy(self.count, stream, dialect)
                thread = threading.Thread(
                    target=self._make, args=(self._last,), name="replica-copier", daemon=True
                )
                try:
                    thread.start()
                except RuntimeError:
                    self._let_go()
                    raise CopyError("the server has no thread left") from None
            return self._last

    def look(self) -> None:
        """Let go of a file that is too old. Called again and again."""
        with self._lock:
            last = self._last
            if last and last.done.is_set() and time.monotonic() > last.made_s + FRESH_S:
                self._let_go()

    def _let_go(self) -> None:
        if self._last is not None:
            self._last.let_go()
            self._last = None  # those who still send it have it

    # ---- Thread replica-copier ----

    def _make(self, copy: WholeCopy) -> None:
        began_s = time.monotonic()
        try:
            copy.make(self._open_snapshot, self._directory)
            took_s = time.monotonic() - began_s
            log.info("copy for replicas made bytes=%d took=%.1f", copy.size_bytes, took_s)
        except (OSError, StateError, CopyError) as error:
            log.warning("no copy for replicas: %s", error)
            copy.trouble = str(error) or "the copy has failed"
        finally:
            copy.done.set()


class Pace:
    """How long replicas wait that ask for one copy after the other, by their places."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # How many copies each has asked for, and when it got the last one.
        self._seen: dict[tuple[str, int], tuple[int, float]] = {}

    def delay_s(self, place: tuple[str, int]) -> float:
        """How long the next copy has to wait. Counts it."""
        now_s = self._clock()
        count, last_s = self._seen.pop(place, (0, now_s))
        if now_s > last_s + FORGET_S:
            count = 0
        pause_s = min(2.0 ** min(count, _DOUBLINGS_MAX) - 1, PAUSE_S_MAX)
        # It may have gone while it waited for an earlier one.
        delay_s = min(max(0.0, last_s + pause_s - now_s), PAUSE_S_MAX)
        self._seen[place] = count + 1, now_s + delay_s
        if len(self._seen) > PLACES_MAX:
            del self._seen[next(iter(self._seen))]
        return delay_s
