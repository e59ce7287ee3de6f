"""A small state machine for the tests of whole nodes: keys with values.

A command is words with blanks between them: ``SET key value``, ``DEL key`` or ``INCR key``.
"""

from __future__ import annotations

import ast
import time
from collections.abc import Sequence
from pathlib import Path

from raft.apply.file_state import StateFile
from raft.core.entries import Entry, EntryKind
from raft.core.errors import NewerProgramNeededError
from raft.core.limits import STEP_S_MAX

TIME_KEY = "time"  # holds the latest timestamp


def command(*args: str) -> bytes:
    """The data of a command's log entry."""
    return " ".join(args).encode()


class Keys:
    """The state, as ``raft.apply.file_state.State`` asks for it."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def apply(self, command: bytes) -> object:
        verb, key, *value = command.split(b" ", 2)
        if verb == b"DEL":
            return self.values.pop(key, None)
        if verb == b"INCR":
            number = int(self.values.get(key, b"0")) + 1
            self.values[key] = b"%d" % number
            return number
        (self.values[key],) = value
        return "OK"

    def save(self) -> bytes:
        return repr(self.values).encode()

    def load(self, data: bytes) -> None:
        self.values = ast.literal_eval(data.decode())


class KeysMachine(StateFile):
    """Keys in a file, with hashes for the hash check, timestamps, and faults that a test may enable."""

    is_wrong = False  # it no longer does what the log says, as if its memory were broken
    failure: Exception | None = None  # raised by ``apply``

    def __init__(self, directory: Path) -> None:
        self.keys = Keys()
        super().__init__(directory, self.keys)
        self._hashes = {self.position.index: self.state_hash}  # by index

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        if self.failure is not None:
            raise self.failure
        results: list[object] = []
        until_s = time.monotonic() + STEP_S_MAX
        for entry in entries:
            if self.is_wrong:
                entry = entry._replace(data=command("SET", "k", "wrong"))
            is_known = entry.data.startswith((b"SET ", b"DEL ", b"INCR "))
            if entry.kind is EntryKind.COMMAND and not is_known:
                if results:
                    break  # it comes again, as the first
                raise NewerProgramNeededError(f"start the version that knows {entry.data!r}")
            results += super().apply([entry])
            self._hashes[entry.index] = self.state_hash
            if time.monotonic() > until_s:
                break
        return results

    def get(self, key: str) -> bytes | None:
        with self.locked():
            return self.keys.values.get(key.encode())

    @property
    def state_hash(self) -> int:
        """Python's own hash will do, because all nodes of a test are in one process."""
        with self.locked():
            return hash(frozenset(self.keys.values.items())) % (1 << 64)

    def hash_at(self, index: int) -> int | None:
        return self._hashes.get(index)

    @property
    def refused_when_short(self) -> str:
        return "all but deletions"

    def stamp(self, now_ms: int) -> bytes:
        return command("SET", TIME_KEY, str(now_ms))

    @property
    def last_stamp_ms(self) -> int:
        return int(self.keys.values.get(TIME_KEY.encode(), b"0"))
