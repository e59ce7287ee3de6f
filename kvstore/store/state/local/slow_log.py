"""The slow log: commands that kept the store busy.

It shows the commands that clients sent, without internal wrappers such as SESSION DO. Every node
applies the same writes and records the slow ones, so ``merge_slow_logs`` removes the duplicates.
"""

import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from kvstore.protocol.replies import Argv
from kvstore.store.commands.registry import unwrap_session
from kvstore.store.data.table.moved_objects import Originals, move_bytes
from kvstore.store.state.local.command_times import CommandTimes
from raft.util.clock import REAL_CLOCK

# The most arguments that a slow log entry shows. As in Redis, if a command has more, the last one
# shown is replaced by a note of how many were left out.
SLOW_ARGS_MAX: Final = 32
SLOW_ARG_BYTES_MAX: Final = 128
# A slow write is recorded when it is applied. Its client's address is filled in later, when the
# reply is sent. The slow log remembers at most UNCLAIMED_MAX writes for that purpose, and only
# those from the last UNCLAIMED_ENTRIES_MAX entries of the Raft log.
UNCLAIMED_MAX: Final = 32
UNCLAIMED_ENTRIES_MAX: Final = 100

# The slow log skips these commands of the Raft log:
#
# - EXEC, because the transaction's commands are shown instead.
# - ANSWER and REPLY, because they only carry the result of a forwarded script.
# - VERSION, because the client's WATCH that caused it is shown instead.
_RECORDED_ELSEWHERE: Final = frozenset((b"EXEC", b"ANSWER", b"REPLY", b"VERSION"))
# For each of these internal commands, how many leading arguments the slow log shows. The remaining
# arguments are redacted, because they hold password hashes or data in an internal format.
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

    # The Unix time in microseconds. This makes ids unique in the cluster, and orders them by age.
    id: int
    duration_us: int
    # The command's index in the Raft log, or 0 if it is not logged. A logged command may be in
    # other nodes' slow logs too.
    index: int
    address: str  # the client's address; "" if it is not known (yet)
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
    """The most recent commands that kept the store busy for long. Waiting time does not count."""

    def __init__(self) -> None:
        self.clock = REAL_CLOCK  # ``StoreMachine`` replaces this with the node's clock
        self.entries: deque[SlowLogEntry] = deque(maxlen=128)  # the newest last
        self.slower_than_s = 0.01  # the threshold; infinity turns the slow log off
        # The latest slow writes from the Raft log. They are recorded without a client address,
        # which ``attribute_to_clients`` may add later. Most never get one, because they came from a
        # client of another node.
        self.unclaimed: deque[SlowLogEntry] = deque(maxlen=UNCLAIMED_MAX)
        self._lock = threading.Lock()  # guards ``entries``, ``unclaimed`` and ``_last_id``
        self._last_id = 0
        self.command_times = CommandTimes()  # covers all commands, not only slow ones

    def resize(self, entries_max: int) -> None:
        """Set the maximum number of entries."""
        self.entries = deque(self.entries, entries_max)

    def defragment(self) -> Iterator[Originals]:
        """Copy each entry's arguments to newly allocated memory, for the defragmenter."""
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
        """Add one slow log entry for a group of commands that took ``duration_s`` in total.

        The entry shows the first command. ``index`` is the commands' index in the Raft log, or 0 if
        they don't come from that log.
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
        """Fill in the client's address and name in recent slow log entries for writes.

        ``done`` has a (commands, address, name) tuple for each client that was just answered. Slow
        log entries are matched to those commands by their arguments. Only writes up to Raft log
        index ``last_index`` are considered.
        """
        with self._lock:
            while self.unclaimed and self.unclaimed[0].index <= last_index - UNCLAIMED_ENTRIES_MAX:
                self.unclaimed.popleft()
            due = [e for e in self.unclaimed if e.index <= last_index and not e.address]
        # Match the clients' commands against the entries in ``due``, without holding the lock.
        # There may be very many commands, and the thread that applies the Raft log needs the lock
        # too.
        keys = {arg[:SLOW_ARG_BYTES_MAX] for entry in due for arg in entry.args[1:2]}
        for commands, address, client_name in done if due else ():
            for argv in map(unwrap_session, commands):
                if len(argv) > 1 and argv[1][:SLOW_ARG_BYTES_MAX] not in keys:
                    continue
                args = truncated_args(argv)
                for entry in due:
                    if not entry.address and entry.args[: len(args)] == args:
                        entry.address, entry.client_name = address, client_name


def merge_slow_logs(
    logs: Sequence[Sequence[SlowLogEntry]], primary: Sequence[SlowLogEntry]
) -> list[SlowLogEntry]:
    """Merge ``logs``, the slow logs of all nodes.

    Every node may record the same slow write. To avoid duplicates, writes are taken only from
    ``primary``, the primary's slow log.
    """
    # Only the node that a client is connected to knows its address. So collect the addresses from
    # all nodes' slow logs.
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
