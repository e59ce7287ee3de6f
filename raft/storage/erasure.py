"""``ErasureSchedule``: decides when a node erases deleted data from its files.

Deleted or overwritten data stays in the log and in the saved state until both are compacted. Their
size alone may never call for that. So a deletion starts a *round* of two steps:

1. SEAL_AFTER_S later, the node *seals* its log: it begins a new segment.
2. Up to ERASE_AFTER_S after that, it rewrites its saved state, and drops the sealed segments.

The pause between the steps lets a follower that is briefly away catch up from the log. Data that is
deleted after the seal waits for the next round, so it is erased within twice ERASE_AFTER_S.

Rule 1: without a deletion there is no round.
Rule 2: the file ``erasure`` records a deletion before a saved state includes it. So a restart
postpones nothing. If the file is missing or torn, the node assumes a deletion.

``raft/driver/snapshots.py`` carries the steps out, one thread at a time.
"""

import os
import random
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from raft.storage.disk import sync
from raft.util.clock import Clock

FILE_NAME: Final = "erasure"
SEAL_AFTER_S: Final = 3600
ERASE_AFTER_S: Final = 10 * 3600
# Each node erases up to this much earlier, at random, so that the nodes seldom do it together.
JITTER_S: Final = 2 * 3600
# For this long after it is due, an erasure lets another node finish its work first.
PATIENCE_S: Final = 3600

_FIELDS: Final = struct.Struct(">QQQ")


class _Record(NamedTuple):
    """The content of the file. The times are Unix times, and 0 means that no such step is due."""

    seal_at_s: int = 0
    erase_at_s: int = 0
    sealed_index: int = 0  # the last entry that was applied when the log was sealed

    def encode(self) -> bytes:
        data = _FIELDS.pack(*self)
        return data + crc32(data).to_bytes(4, "big")


class ErasureSchedule:
    """The times of one data directory's next seal and erasure."""

    def __init__(self, directory: Path, clock: Clock, *, is_new: bool, fsync: bool) -> None:
        """Read the schedule. ``is_new`` says that the directory has no saved state yet."""
        self._path, self._clock, self._fsync = directory / FILE_NAME, clock, fsync
        self._written = _read(self._path)
        self._record = self._written or _Record(0 if is_new else self._now_s() + SEAL_AFTER_S)

    def _now_s(self) -> int:
        return self._clock.wall_ms() // 1000

    @property
    def is_pending(self) -> bool:
        """Whether the files may hold deleted data."""
        return bool(self._record.seal_at_s or self._record.erase_at_s)

    @property
    def sealed_index(self) -> int:
        return self._record.sealed_index

    @property
    def is_seal_due(self) -> bool:
        return not self._record.erase_at_s and self._is_due(self._record.seal_at_s, SEAL_AFTER_S)

    @property
    def is_erasure_due(self) -> bool:
        return self._is_due(self._record.erase_at_s, ERASE_AFTER_S)

    @property
    def is_erasure_overdue(self) -> bool:
        return self._now_s() > self._record.erase_at_s + PATIENCE_S

    def _is_due(self, at_s: int, wait_s_max: int) -> bool:
        # A step that is too far ahead was planned before the clock was set back, by an unknown time.
        return bool(at_s) and not 0 < at_s - self._now_s() <= wait_s_max + PATIENCE_S

    def on_deleted(self) -> None:
        if not self._record.seal_at_s:
            self._record = self._record._replace(seal_at_s=self._now_s() + SEAL_AFTER_S)

    def on_sealed(self, index: int) -> None:
        self._record = _Record(0, self._now_s() + ERASE_AFTER_S - random.randrange(JITTER_S), index)

    def on_erased(self) -> None:
        self._record = _Record(self._record.seal_at_s)

    def write(self) -> None:
        """Make the schedule durable, if it has changed. After a failure, the next call retries."""
        if self._record == self._written:
            return
        try:
            # Overwriting the file in place takes no new space, so it works on a full disk.
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb", 0) as file:
                file.write(self._record.encode())
                if self._fsync:
                    sync(file.fileno())
            self._written = self._record
        except OSError:
            self._written = None
            with suppress(OSError):
                self._path.unlink()


def _read(path: Path) -> _Record | None:
    try:
        data = path.read_bytes()
        record = _Record(*_FIELDS.unpack_from(data))
    except OSError, struct.error:
        return None
    return record if record.encode() == data else None
