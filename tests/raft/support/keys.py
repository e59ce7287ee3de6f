"""A small key-value state machine for tests of whole nodes.

Commands are space-separated words: ``SET key value``, ``DEL key`` or ``INCR key``.
"""

import ast
import time
from collections.abc import Sequence
from pathlib import Path

from raft.apply.file_state import StateFile
from raft.core.entries import Entry, EntryKind
from raft.core.errors import NewerProgramNeededError
from raft.core.limits import STEP_S_MAX

TIME_KEY = "time"  # the key under which the latest timestamp is stored


def command(*args: str) -> bytes:
    """Encode a command as the data of a log entry."""
    return " ".join(args).encode()


class Keys:
    """A dictionary that implements ``raft.apply.file_state.State``."""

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
    """A file-backed key-value state machine with state hashes, timestamps and injectable faults."""

    is_wrong = False  # if True, it applies wrong commands, so its state diverges
    failure: Exception | None = None  # if set, ``apply`` raises this exception

    def __init__(self, directory: Path) -> None:
        self.keys = Keys()
        super().__init__(directory, self.keys)
        self._hashes = {self.position.index: self.state_hash}  # the state hash after each index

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
                    break  # the next call starts with this entry, and raises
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
        """Hash the state. ``hash`` suffices, because all nodes of a test share one process."""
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
