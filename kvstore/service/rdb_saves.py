"""SAVE and BGSAVE: all keys as a ``dump.rdb``, for scripts that copy that file.

This node never reads it, because its log has every write. Each time the file is written anew, and takes the
place of the one before when it is complete and on the disk. If that fails, the old file stays, with the time
that LASTSAVE tells.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.feeds.psync.full_sync import CopyError, redis_file
from kvstore.state.rdb_snapshot import Dialect
from kvstore.state.snapshots import SnapshotReader
from kvstore.state.state_machine import StoreMachine
from raft.core.errors import StateError
from raft.storage.disk import sync, sync_directory

log = logging.getLogger(__name__)

FILE_NAME: Final = "dump.rdb"
RETRY_S: Final = 60.0  # after a file that was due could not be written


class Saves:
    """The file, and what INFO tells about it."""

    def __init__(
        self,
        machine: StoreMachine,
        open_snapshot: Callable[[], SnapshotReader],
        directory: Path,
        has_caught_up: Callable[[], bool],
    ) -> None:
        """``open_snapshot`` saves the state before. The file lies in ``directory``.

        ``has_caught_up`` says whether this node has all that there was when it started.
        """
        self._machine = machine
        self._open_snapshot = open_snapshot
        self._directory = directory
        self._lock = threading.Lock()  # guards _began_s, so that one is written at a time
        self._began_s: float | None = None  # None: none is being written
        self._tried_s = -RETRY_S
        self._has_caught_up = has_caught_up
        # In the newest file; before there is one, when this node had caught up. A new cluster's first
        # revision is a Unix time, so it must not be counted from there.
        self._revision: int | None = None
        # As in Redis it is the time of the start until there is a file. Unix time.
        self.last_s = int(time.time())
        self.took_s = -1  # to write the newest one
        self.count = 0
        self._has_field_expiry = False  # when the newest one was written
        self.trouble = ""  # why the last attempt has failed
        # After so many seconds with so many changes a file is due, as CONFIG SET save has it.
        self.points: tuple[tuple[int, int], ...] = ()

    @property
    def running_s(self) -> int:
        """How long the file is being written; -1 if it is not."""
        began_s = self._began_s
        return -1 if began_s is None else int(time.monotonic() - began_s)

    @property
    def changes(self) -> int:
        """How many are not in the file."""
        if self._revision is None and self._has_caught_up():
            self._revision = self._machine.store.revision
        return 0 if self._revision is None else self._machine.store.revision - self._revision

    def save(self) -> None:
        """Write the file. Raises BadRequestError if that fails, or is being done."""
        self._begin()
        self._write()
        if self.trouble:
            raise BadRequestError(f"{FILE_NAME} was not written: {self.trouble}")

    def start(self) -> None:
        """Have a thread write the file. Raises BadRequestError if that is being done."""
        self._begin()
        try:
            threading.Thread(target=self._write, name="dump-writer", daemon=True).start()
        except RuntimeError:
            self._began_s = None
            raise BadRequestError("the server has no thread left") from None

    def look(self) -> None:
        """Have the file written if it is due. Called again and again."""
        age_s, changes = time.time() - self.last_s, self.changes
        is_due = any(age_s > seconds and changes >= count for seconds, count in self.points)
        if is_due and time.monotonic() >= self._tried_s + RETRY_S:
            with suppress(BadRequestError):  # it is being written, or will be at a later look
                self.start()

    def _begin(self) -> None:
        with self._lock:
            if self._began_s is not None:
                raise BadRequestError("Background save already in progress")
            self._began_s = time.monotonic()

    # ---- The thread dump-writer, or that of a client that has said SAVE ----

    def _write(self) -> None:
        assert self._began_s is not None
        try:
            self._revision = self._write_file()
            # Scripts wait until this has changed, even if the clock has not.
            self.last_s = max(int(time.time()), self.last_s + 1)
            self.took_s = self.running_s
            self.count += 1
            self.trouble = ""
            log.info("saved path=%s took=%d", self._directory / FILE_NAME, self.took_s)
        except (OSError, StateError, CopyError) as error:
            self.trouble = str(error)
            self._tried_s = time.monotonic()
            log.warning("%s was not written: %s", FILE_NAME, error)
        finally:
            self._began_s = None

    def _write_file(self) -> int:
        """Returns the revision that is in it."""
        reader = self._open_snapshot()
        try:
            with redis_file(reader, self._directory, Dialect.REDIS_7_0) as path:
                with path.open("rb") as file:
                    sync(file.fileno())
                path.replace(self._directory / FILE_NAME)
                sync_directory(self._directory)
            self._warn_of_field_expiry()
            return reader.header.revision
        finally:
            reader.close()

    def _warn_of_field_expiry(self) -> None:
        """Warn when the file begins to have expiry that Redis would not restore."""
        before = self._has_field_expiry
        with self._machine.lock:
            databases = self._machine.store.databases
            self._has_field_expiry = any(keys.expiring_hashes_count for keys in databases)
        if self._has_field_expiry and not before:
            log.warning(
                "%s has hash fields that expire: an import into this store restores their expiry, but "
                "Redis and Valkey load them without it. To keep it there, use a replica with Redis 8 "
                "or Valkey 9",
                FILE_NAME,
            )


def parse_points(text: str) -> tuple[tuple[int, int], ...]:
    """``900 1 60 10000``: seconds and changes by turns. Raises ValueError in Redis' words."""
    if not re.fullmatch(r"\s*(\d{1,9}\s+\d{1,9}(\s+|$)){0,20}", text):
        raise ValueError("Invalid save parameters")
    numbers = iter(map(int, text.split()))
    points = tuple(zip(numbers, numbers, strict=True))
    if any(seconds < 1 for seconds, _ in points):
        raise ValueError("Invalid save parameters")
    return points
