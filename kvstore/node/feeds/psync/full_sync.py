"""Full sync: RDB snapshots for Redis replicas.

The state is saved, and a subprocess converts it to RDB while the node keeps serving. One snapshot
is made at a time and shared by all replicas that need it. Later replicas reuse it as long as the
replication stream's backlog has everything after it.

Rule: a client that wants only the file, as a backup, gets a snapshot that was started after its
request. So the file contains every write that was acknowledged before the request.
"""

import logging
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from weakref import finalize

from kvstore.node.persistence import rdb_writer
from kvstore.node.persistence.disk_budget import Purpose
from kvstore.node.persistence.rdb_writer import Dialect
from kvstore.node.persistence.snapshots import SnapshotReader
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.data.rdb.file_format import (
    END,
    FIELD_EXPIRY_HEADERS,
    HEADER_BYTES,
    REDIS_7_0_HEADER,
)
from kvstore.store.state.function_libraries import decode_libraries, libraries_to_rdb_records
from kvstore.store.state.replica_stream import ReplicaStream
from raft.core.errors import StateError
from raft.storage.large_files import close_in_steps
from raft.util.clock import Clock

log = logging.getLogger(__name__)

# The prefix of the temporary directories. A node deletes all directories with this prefix when it
# starts, so it must be a name that no user would choose.
FOLDER: Final = "rdb.partial-"
CHUNK_BYTES: Final = 256 * 1024
# How long an RDB snapshot is reused for further replicas. A replica also needs all writes since the
# snapshot. For an older snapshot, sending those may take longer than making a new one.
FRESH_S: Final = 60.0
# A replica that requests full syncs repeatedly backs off exponentially, up to this.
BACKOFF_S_MAX: Final = 60.0
_DOUBLINGS_MAX: Final = 10
# The backoff resets after this long without a request.
BACKOFF_RESET_S: Final = 600.0
TRACKED_REPLICAS_MAX: Final = 1000


class FullSyncError(Exception):
    """No snapshot is available now. The replica will retry."""


@contextmanager
def temporary_rdb(
    reader: SnapshotReader, machine: StoreMachine, dialect: Dialect, is_urgent: bool = False
) -> Iterator[Path]:
    """Convert a saved state to a temporary RDB file, which is deleted afterwards unless it was moved.

    Raises OSError or FullSyncError.
    """
    # Reserve twice the state's size, because the subprocess copies the state and then writes the
    # RDB file.
    with (
        machine.disk.grant(2 * reader.size_bytes, Purpose.DUMP),
        TemporaryDirectory(dir=machine.disk.directory, prefix=FOLDER) as folder,
    ):
        path = Path(folder) / "dump.rdb"
        status = rdb_writer.start_rdb_writer(reader, path, dialect, is_urgent).wait()
        if status < 0:
            raise FullSyncError(f"the process that writes the copy was killed by signal {-status}")
        if status:
            raise FullSyncError("the copy could not be written; the node's log says why")
        yield path


def rdb_without_keys(libraries: bytes | None) -> bytes:
    """Return an RDB file that has only these function libraries, given in their stored form."""
    records = libraries_to_rdb_records(decode_libraries(libraries)) if libraries else b""
    no_checksum = bytes(8)
    return REDIS_7_0_HEADER + records + bytes((END,)) + no_checksum


class RdbSnapshot:
    """One RDB file for full syncs, complete once ``done`` is set."""

    def __init__(self, number: int, stream: ReplicaStream, dialect: Dialect, clock: Clock) -> None:
        """Begin an RDB snapshot, and keep ``stream`` from dropping writes until ``release``.

        A replica that loads the snapshot needs all later writes.
        """
        self._clock = clock
        self.number = number  # a later snapshot has a higher number
        self.dialect = dialect
        self._stream = stream
        stream.set_replica_offset(self, stream.offset)
        self.done = threading.Event()
        # The replication id and offset from which a replica continues after loading the file.
        self.stream_id, self.offset = b"", 0
        self.size_bytes = 0
        self.has_field_expiry = False  # If so, the file has a format that Redis 7.0 can't read.
        self.made_s = 0.0
        self.error = ""
        self._fd: int | None = None

    def create(
        self,
        open_snapshot: Callable[[], SnapshotReader],
        machine: StoreMachine,
        on_written: Callable[[Path], None],
    ) -> None:
        """Write the file. Raises OSError, StateError or FullSyncError."""
        reader = open_snapshot()
        try:
            stream = reader.header.stream
            if stream is None:
                raise FullSyncError("the stream for replicas has just ended")
            with temporary_rdb(reader, machine, self.dialect) as path:
                on_written(path)
                self._fd = os.open(path, os.O_RDONLY)
                # The file stays open as long as any replica refers to this snapshot. The last
                # reference may be dropped on the event loop, so the file must be closed without
                # stalling it.
                finalize(self, close_in_steps, self._fd).atexit = False
        finally:
            reader.close()
        self.stream_id, self.offset = stream.stream_id, stream.end.offset
        self.size_bytes = os.fstat(self._fd).st_size
        self.has_field_expiry = os.pread(self._fd, HEADER_BYTES, 0) in FIELD_EXPIRY_HEADERS
        self.made_s = self._clock.now_s()

    def release(self) -> None:
        """Let the replication stream drop the data that it has kept for this snapshot.

        Call this once no further replica will get the snapshot.
        """
        self._stream.set_replica_offset(self, None)

    def raise_if_failed(self) -> None:
        if self.error:
            raise FullSyncError(self.error)

    def is_usable(self, stream: ReplicaStream, min_number: int, dialect: Dialect) -> bool:
        """Whether this RDB snapshot can be reused for another replica.

        An unfinished snapshot always can. A finished one must be recent, in the format ``dialect``,
        and numbered ``min_number`` or higher. ``stream`` must also still have all writes since the
        snapshot.
        """
        if not self.done.is_set():
            return True
        if self.number < min_number or self.dialect is not dialect:
            return False
        is_fresh = not self.error and self._clock.now_s() < self.made_s + FRESH_S
        return is_fresh and self.stream_id == stream.id and stream.can_resume_at(self.offset)

    def chunks(self) -> Iterator[bytes]:
        """Yield the file's bytes. Any number of threads may read it concurrently."""
        assert self._fd is not None
        offset = 0
        while data := os.pread(self._fd, CHUNK_BYTES, offset):
            yield data
            offset += len(data)


class RdbSnapshots:
    """Creates RDB snapshots on demand, and caches the latest."""

    def __init__(
        self, open_snapshot: Callable[[], SnapshotReader], machine: StoreMachine, clock: Clock
    ) -> None:
        """``open_snapshot`` saves the state and returns a reader for it.

        The RDB files are written to the data directory, and unlinked once they are open.
        """
        self._clock = clock
        self._open_snapshot = open_snapshot
        self._machine = machine
        self._lock = threading.Lock()
        self._last: RdbSnapshot | None = None
        self.count = 0  # snapshots started
        # Called with the path of each finished file, before any client gets it.
        self.on_written: Callable[[Path], None] = lambda _: None
        # Remove any temporary folders that a crash during an earlier full sync has left behind.
        for folder in machine.disk.directory.glob(f"{FOLDER}*"):
            shutil.rmtree(folder, ignore_errors=True)

    def get(self, stream: ReplicaStream | None, min_number: int, dialect: Dialect) -> RdbSnapshot:
        """Return the cached RDB snapshot, or start a new one if ``is_usable`` rejects it.

        The result may be unfinished, and may turn out not to match ``min_number`` or ``dialect``,
        because only one snapshot is made at a time. In that case, call again once it has finished.
        Raises FullSyncError.
        """
        with self._lock:
            if stream is None:
                raise FullSyncError("the stream for replicas has just ended")
            if self._last is None or not self._last.is_usable(stream, min_number, dialect):
                self._release()
                self.count += 1
                self._last = RdbSnapshot(self.count, stream, dialect, self._clock)
                thread = threading.Thread(
                    target=self._create_snapshot,
                    args=(self._last,),
                    name="full-sync",
                    daemon=True,
                )
                try:
                    thread.start()
                except RuntimeError:
                    self._release()
                    raise FullSyncError("the server has no thread left") from None
            return self._last

    @property
    def needs_cron(self) -> bool:
        """Whether a snapshot is cached, which ``cron`` has to release once it is too old."""
        return self._last is not None

    def cron(self) -> None:
        """Release the cached snapshot once it is too old."""
        with self._lock:
            last = self._last
            if last and last.done.is_set() and self._clock.now_s() > last.made_s + FRESH_S:
                self._release()

    def _release(self) -> None:
        if self._last is not None:
            self._last.release()
            self._last = None  # threads that are still sending the snapshot keep it alive

    # ---- Thread full-sync ----

    def _create_snapshot(self, snapshot: RdbSnapshot) -> None:
        began_s = self._clock.now_s()
        try:
            snapshot.create(self._open_snapshot, self._machine, self.on_written)
            took_s = self._clock.now_s() - began_s
            log.info("full sync snapshot written bytes=%d took=%.1f", snapshot.size_bytes, took_s)
        except (OSError, StateError, FullSyncError) as error:
            log.warning("full sync snapshot failed: %s", error)
            snapshot.error = str(error) or "the copy has failed"
        finally:
            snapshot.done.set()


class SyncBackoff:
    """Exponential backoff, by address, for replicas that request full syncs repeatedly."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # Each replica's number of full syncs, and the time of its last.
        self._seen: dict[tuple[str, int], tuple[int, float]] = {}

    def delay_s(self, address: tuple[str, int]) -> float:
        """Record a replica's request for a full sync, and return how long to delay that sync.

        Full syncs are expensive, so the delay grows exponentially for a replica that keeps asking.
        """
        now_s = self._clock.now_s()
        count, last_s = self._seen.pop(address, (0, now_s))
        if now_s > last_s + BACKOFF_RESET_S:
            count = 0
        pause_s = min(2.0 ** min(count, _DOUBLINGS_MAX) - 1, BACKOFF_S_MAX)
        # Cap the delay. It counts from ``last_s``, the time for which the previous sync was
        # scheduled. If a replica keeps reconnecting instead of waiting, its delays would otherwise
        # add up without limit.
        delay_s = min(max(0.0, last_s + pause_s - now_s), BACKOFF_S_MAX)
        self._seen[address] = count + 1, now_s + delay_s
        if len(self._seen) > TRACKED_REPLICAS_MAX:
            del self._seen[next(iter(self._seen))]
        return delay_s
