"""``LoggedReadBudget``: decides which reads are small enough to go into the log between writes.

Every node executes such a read in one piece, and all later writes wait for it. That is harmless for
a read with the flag ``fast``. The time of any other read, and the size of its reply, are estimated
from the size of its keys. A read that is too large ends its request, and runs after a read barrier.
"""

import math
from collections import defaultdict
from typing import Final

from kvstore.errors import KVError
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Argv
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import COMMANDS_WITH_DATABASE_ARG
from kvstore.store.data.engine.scan_options import parse_scan_options
from raft.core.limits import STEP_S_MAX

LOGGED_READS_BYTES_MAX: Final = (
    1024 * 1024
)  # The most that the logged reads of one request may visit.
# The time of a read without the flag ``brief`` may grow with the square of its keys' size, as that of
# LCS does. Keys of this size use up a request's budget.
SLOW_READ_BYTES_MAX: Final = 4096
KEY_BYTES: Final = 64  # What a read without keys, such as KEYS, is charged for each key it visits.
ELEMENT_BYTES: Final = 1024  # What a page of a large collection is charged for each element.


class LoggedReadBudget:
    """The reads that one request may still take."""

    def __init__(self, machine: StoreMachine) -> None:
        self._machine = machine
        self._left_bytes: float = LOGGED_READS_BYTES_MAX
        # The request's writes, with their databases. The caller appends to this list.
        self.writes: list[tuple[int, Argv]] = []
        self._writes_count = 0  # How many writes have left that list.
        self._grown_bytes = defaultdict[bytes, float](float)  # What they may add to each key.

    def try_charge(self, database: int, spec: CommandSpec, argv: Argv) -> float | None:
        """Return the bytes that a read may visit, or None if it does not fit."""
        if not self._machine.try_lock(STEP_S_MAX):
            return None
        try:
            self._count_writes()
            size_bytes = self._estimate_bytes(database, spec, registry.unwrap_session(argv))
        except KVError:  # The read's options are invalid.
            return None
        finally:
            self._machine.lock.release()
        if size_bytes > self._left_bytes:
            return None
        self._left_bytes -= size_bytes
        return size_bytes

    def _count_writes(self) -> None:
        for database, sent in self.writes:
            spec = registry.lookup(argv := registry.unwrap_session(sent))
            keys = registry.keys_of(spec, argv)
            if spec.name in COMMANDS_WITH_DATABASE_ARG:
                self._left_bytes = -math.inf  # Any key of another database may be large now.
            added_bytes = math.inf if "amplifies" in spec.flags else sum(map(len, argv))
            if len(keys) > 1:  # The write may move one key's value to another, as RENAME does.
                added_bytes += sum(self._measure(database, key) for key in keys)
            for key in keys:
                self._grown_bytes[key] += added_bytes
        self._writes_count += len(self.writes)
        self.writes.clear()

    def _estimate_bytes(self, database: int, spec: CommandSpec, argv: Argv) -> float:
        keys = registry.keys_of(spec, argv)
        if "repeats" in spec.flags and len(argv) > 2 and argv[2].startswith(b"-"):
            return math.inf
        count_max = math.inf
        if "pages" in spec.flags:
            count_max = parse_scan_options(argv, 2 + len(keys)).count_min
        if not keys:
            count = len(self._machine.store.databases[database]) + self._writes_count
            return KEY_BYTES * min(count, count_max)
        size_bytes = sum(self._measure(database, key) for key in keys)
        if not spec.is_brief_read:
            return max(size_bytes, LOGGED_READS_BYTES_MAX * (size_bytes / SLOW_READ_BYTES_MAX) ** 2)
        return min(size_bytes, ELEMENT_BYTES * count_max)

    def _measure(self, database: int, key: bytes) -> float:
        keys = self._machine.store.databases[database]
        return self._grown_bytes[key] + (keys.memory_usage(key) if key in keys else 0)
