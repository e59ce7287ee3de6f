"""The slow log: commands that kept the store busy.

Where a log entry wraps a client's command in another one, only the client's is shown. Every node
executes the log's writes and records the slow ones; ``merge_slow_logs`` keeps each once.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import sub
from typing import Final

from kvstore.commands.registry import unwrap_session
from kvstore.data.table.moved_objects import Originals, move_bytes
from kvstore.protocol.replies import Argv
from kvstore.state.local.command_times import CommandTimes
from raft.util.clock import REAL_CLOCK

SLOW_ARGS_MAX: Final = 32  # of a command in the slow log; the last one then counts the rest
SLOW_ARG_BYTES_MAX: Final = 128
# A write's client is known only when it is answered, soon after it was applied.
UNCLAIMED_MAX: Final = 32
UNCLAIMED_ENTRIES_MAX: Final = 100

# These are recorded elsewhere: transactions and scripts by their commands, and VERSION as WATCH.
_RECORDED_ELSEWHERE: Final = frozenset((b"EXEC", b"ANSWER", b"REPLY", b"VERSION"))
# How many args may be shown. The rest are password hashes, or data that only nodes can read.
_VISIBLE_ARGS: Final = {
    b"SYSTEM": 3,
    b"JOB": 2,
    b"CALLED": 2,
    b"UNREAD": 2,
    b"UNACK": 1,
    b"KEEP": 1,
}


@dataclass
class SlowLogEntry:
    """An entry of the slow log."""

    id: int  # its time in microseconds: so it is unique in the cluster, and the newest is the highest
    duration_us: int
    index: int  # in the Raft log, so that other nodes may have recorded it too; 0: not in the log
    address: str  # of the client; "" if nobody knows that, or not yet
    client_name: bytes
    args: Sequence[bytes]

    @property
    def unix_s(self) -> int:
        return self.id // 1_000_000

    def encode(self) -> Argv:
        """Encode as a list of arguments, for other nodes."""
        numbers = (b"%d" % each for each in (self.id, self.duration_us, self.index))
        return [*numbers, self.address.encode(), self.client_name, *self.args]

    @classmethod
    def decode(cls, argv: Argv) -> SlowLogEntry:
        """The inverse of ``encode``."""
        number, duration_us, index, address, client_name, *args = argv
        return cls(int(number), int(duration_us), int(index), address.decode(), client_name, args)


class SlowLog:
    """The last commands that kept the store busy for long. Waiting for others does not count."""

    def __init__(self) -> None:
        self.clock = REAL_CLOCK  # in a node, ``StoreMachine`` sets its own
        self.entries: deque[SlowLogEntry] = deque(maxlen=128)  # the newest last
        self.slower_than_s = 0.01  # what takes at least this is logged; infinite: nothing
        # The last ones that came from the log of the cluster. Most clients are at other nodes.
        self.unclaimed: deque[SlowLogEntry] = deque(maxlen=UNCLAIMED_MAX)
        self._lock = threading.Lock()  # guards these, and the next field
        self._last_id = 0
        self.command_times = CommandTimes()  # of all commands, slow or not

    def resize(self, entries_max: int) -> None:
        """Set the maximum number of entries."""
        self.entries = deque(self.entries, entries_max)

    def defragment(self) -> Iterator[Originals]:
        """Move the arguments of each entry."""
        for entry in self.entries.copy():
            originals, entry.args = entry.args, [*map(move_bytes, entry.args)]
            yield (originals,)

    def record(
        self,
        duration_s: float,
        commands: Sequence[Argv],
        address: str = "",
        client_name: bytes = b"",
        *,
        index: int = 0,
    ) -> None:
        """Record commands that were slow together, as one entry for the first of them.

        ``index`` is that of their log entry, if they come from the Raft log.
        """
        first = commands[0][2:] if commands[0][0] == b"DELIVER" else commands[0]
        if first[0] in _RECORDED_ELSEWHERE:
            return
        args = truncated_args(first)
        if shown := _VISIBLE_ARGS.get(first[0]):
            args[shown:] = [b"(redacted)"]
        if len(commands) > 1:
            args.append(b"... (%d more commands)" % (len(commands) - 1))
        with self._lock:
            self._last_id = max(self._last_id + 1, time.time_ns() // 1000)
            duration_us = int(duration_s * 1e6)
            entry = SlowLogEntry(self._last_id, duration_us, index, address, client_name, args)
            self.entries.append(entry)
            if index:
                self.unclaimed.append(entry)

    def attribute_to_clients(
        self, last_index: int, done: Iterable[tuple[Iterable[Argv], str, bytes]]
    ) -> None:
        """Fill in the client of recent slow writes, up to the log entry ``last_index``.

        Each item of ``done`` has one client's commands, its address and its name.
        """
        with self._lock:
            while self.unclaimed and self.unclaimed[0].index <= last_index - UNCLAIMED_ENTRIES_MAX:
                self.unclaimed.popleft()
            due = [e for e in self.unclaimed if e.index <= last_index and not e.address]
        # Without the lock, for which the log would wait: there may be very many commands.
        keys = {arg[:SLOW_ARG_BYTES_MAX] for entry in due for arg in entry.args[1:2]}
        for commands, address, client_name in done if due else ():
            for argv in map(unwrap_session, commands):
                if len(argv) > 1 and argv[1][:SLOW_ARG_BYTES_MAX] not in keys:
                    continue
                args = truncated_args(argv)
                for entry in due:
                    if not entry.address and entry.args[: len(args)] == args:
                        entry.address, entry.client_name = address, client_name

    def record_transaction(
        self, writes: Iterable[tuple[object, Argv]], times_s: Sequence[float], index: int = 0
    ) -> None:
        """Record the times of ``writes``. ``times_s`` has the start time, then each end time."""
        times = self.command_times
        is_counted = times.counts_applied or not index
        if not is_counted and times_s[-1] - times_s[0] < self.slower_than_s:
            return
        for (_, argv), took_s in zip(writes, map(sub, times_s[1:], times_s), strict=True):
            if is_counted:
                times.totals_s[argv[0]] += took_s
            if took_s >= self.slower_than_s:
                self.record(took_s, [argv], index=index)


def merge_slow_logs(
    logs: Sequence[Sequence[SlowLogEntry]], primary: Sequence[SlowLogEntry]
) -> list[SlowLogEntry]:
    """The entries of all nodes. Those from the Raft log are taken from ``primary``, one of ``logs``."""
    # Only the node that received a write knows its client.
    known = {(e.index, *e.args): e for log in logs for e in log if e.index and e.address}
    merged = [entry for log in logs for entry in log if not entry.index]
    for entry in primary:
        if entry.index:
            origin = known.get((entry.index, *entry.args), entry)
            merged.append(replace(entry, address=origin.address, client_name=origin.client_name))
    return merged


def truncated_arg(arg: bytes) -> bytes:
    """An argument as the slow log shows it."""
    if len(arg) <= SLOW_ARG_BYTES_MAX:
        return arg
    return arg[:SLOW_ARG_BYTES_MAX] + b"... (%d more bytes)" % (len(arg) - SLOW_ARG_BYTES_MAX)


def truncated_args(argv: Argv) -> list[bytes]:
    """A command as the slow log shows it."""
    shown = argv if len(argv) <= SLOW_ARGS_MAX else argv[: SLOW_ARGS_MAX - 1]
    args = [*map(truncated_arg, shown)]
    if len(argv) > len(shown):
        args.append(b"... (%d more arguments)" % (len(argv) - len(shown)))
    return args
