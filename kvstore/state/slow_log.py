"""The slow log: commands that kept the store busy.

Where a log entry wraps a client's command in another one, only the client's is shown. Every node
executes the log's writes and records the slow ones; ``kvstore/handlers/diagnostic_commands.py``
shows each once.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from kvstore.commands.registry import acting
from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import Write

SLOW_WORDS_MAX: Final = 32  # of a command in the slow log; the last one then counts the rest
SLOW_WORD_BYTES_MAX: Final = 128
# A write's client is known only when it is answered, soon after it was applied.
UNCLAIMED_MAX: Final = 32
UNCLAIMED_ENTRIES_MAX: Final = 100

# These are recorded elsewhere: transactions by their commands, and the third one as WATCH.
_NOTED_ELSEWHERE: Final = frozenset((b"EXEC", b"ANSWER", b"VERSION"))
# How many args may be shown. The rest are password hashes, or data that only nodes can read.
_SHOWN_WORDS: Final = {b"SYSTEM": 3, b"JOB": 2, b"CALLED": 2, b"UNREAD": 2}


@dataclass
class SlowCommand:
    """An entry of the slow log."""

    id: int  # its time in microseconds: so it is unique in the cluster, and the newest is the highest
    duration_us: int
    index: int  # in the Raft log, so that other nodes may have recorded it too; 0: not in the log
    address: str  # of the client; "" if nobody knows that, or not yet
    client_name: bytes
    words: Sequence[bytes]

    @property
    def unix_s(self) -> int:
        return self.id // 1_000_000

    def encode(self) -> Argv:
        """Encode as a list of arguments, for other nodes."""
        numbers = (b"%d" % each for each in (self.id, self.duration_us, self.index))
        return [*numbers, self.address.encode(), self.client_name, *self.words]

    @classmethod
    def decode(cls, argv: Argv) -> SlowCommand:
        """The inverse of ``encode``."""
        number, duration_us, index, address, client_name, *words = argv
        return cls(int(number), int(duration_us), int(index), address.decode(), client_name, words)


class SlowLog:
    """The last commands that kept the store busy for long. Waiting for others does not count."""

    clock = staticmethod(time.monotonic)
    busy_clock = staticmethod(time.thread_time)  # does not advance while the thread waits

    def __init__(self) -> None:
        self.entries: deque[SlowCommand] = deque(maxlen=128)  # the newest last
        self.slower_than_s = 0.01  # what takes at least this is logged; infinite: nothing
        # The last ones that came from the log of the cluster. Most clients are at other nodes.
        self.unclaimed: deque[SlowCommand] = deque(maxlen=UNCLAIMED_MAX)
        self._lock = threading.Lock()  # guards these, and the next field
        self._last_id = 0

    def resize(self, entries_max: int) -> None:
        """Set the maximum number of entries."""
        self.entries = deque(self.entries, entries_max)

    def note(
        self,
        duration_s: float,
        run: Sequence[Argv],
        address: str = "",
        client_name: bytes = b"",
        *,
        index: int = 0,
    ) -> None:
        """Record commands that were slow together, as one entry for the first of them.

        ``index`` is that of their log entry, if they come from the Raft log.
        """
        first = run[0][2:] if run[0][0] == b"DELIVER" else run[0]
        if first[0] in _NOTED_ELSEWHERE:
            return
        words = _shortened(first)
        if shown := _SHOWN_WORDS.get(first[0]):
            words[shown:] = [b"(redacted)"]
        if len(run) > 1:
            words.append(b"... (%d more commands)" % (len(run) - 1))
        with self._lock:
            self._last_id = max(self._last_id + 1, time.time_ns() // 1000)
            duration_us = int(duration_s * 1e6)
            entry = SlowCommand(self._last_id, duration_us, index, address, client_name, words)
            self.entries.append(entry)
            if index:
                self.unclaimed.append(entry)

    def claim(self, last_index: int, done: Iterable[tuple[Iterable[Argv], str, bytes]]) -> None:
        """Fill in the client of recent slow writes, up to the log entry ``last_index``.

        Each item of ``done`` has one client's commands, its address and its name.
        """
        with self._lock:
            while self.unclaimed and self.unclaimed[0].index <= last_index - UNCLAIMED_ENTRIES_MAX:
                self.unclaimed.popleft()
            due = [e for e in self.unclaimed if e.index <= last_index and not e.address]
        # Without the lock, for which the log would wait: there may be very many commands.
        keys = {word[:SLOW_WORD_BYTES_MAX] for entry in due for word in entry.words[1:2]}
        for run, address, client_name in done if due else ():
            for argv in map(acting, run):
                if len(argv) > 1 and argv[1][:SLOW_WORD_BYTES_MAX] not in keys:
                    continue
                words = _shortened(argv)
                for entry in due:
                    if not entry.address and entry.words[: len(words)] == words:
                        entry.address, entry.client_name = address, client_name

    def note_transaction(
        self, writes: Iterable[Write], times_s: Sequence[float], index: int = 0
    ) -> None:
        """Record the slow ones of ``writes``. ``times_s`` has the start time, then each end time."""
        if times_s[-1] - times_s[0] >= self.slower_than_s:
            for (_, argv), (began_s, ended_s) in zip(writes, pairwise(times_s), strict=True):
                if ended_s - began_s >= self.slower_than_s:
                    self.note(ended_s - began_s, [argv], index=index)


def _shortened(argv: Argv) -> list[bytes]:
    shown = argv if len(argv) <= SLOW_WORDS_MAX else argv[: SLOW_WORDS_MAX - 1]
    words = [
        word
        if len(word) <= SLOW_WORD_BYTES_MAX
        else word[:SLOW_WORD_BYTES_MAX] + b"... (%d more bytes)" % (len(word) - SLOW_WORD_BYTES_MAX)
        for word in shown
    ]
    if len(argv) > len(shown):
        words.append(b"... (%d more arguments)" % (len(argv) - len(shown)))
    return words
