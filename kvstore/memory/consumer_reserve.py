"""The consumer reserve: room in which the worker of a full node can put back the job that it took.

Rule 1: the reserve is for a connection that has just taken a job, and for no other. Any other write
could be a producer's. A library that must write before it takes a job is refused and waits, as with
Redis: admitting that write would let it take jobs whose retries are refused.
Rule 2: that connection gets WRITES_PER_JOB writes of any kind, pushes too. If it got more, a worker
whose child process is refused would go on taking jobs, and fail them all.
Rule 3: a connection that has taken no job may not acknowledge one: see ``is_acknowledgment``.

Each node decides this from its own state, like all admission. Any thread. See docs/adr/0051.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.commands import registry
from kvstore.errors import KVError
from kvstore.memory.memory_limit import MemoryLimit
from kvstore.persistence.state_machine import StoreMachine
from kvstore.protocol.command import Command
from kvstore.protocol.replies import Argv, EncodedReply, LazyReply, NullArray, Reply
from kvstore.scripts.script_batch import Ceilings
from kvstore.state.store import Result
from raft.node import RaftNode

# By how much the data may grow on an almost full disk. The log and the state file each get a copy.
DISK_GROWTH_BYTES: Final = 2 << 20
WRITES_PER_JOB: Final = 2  # one notes the job or its error, and one pushes it again

_TAKING: Final = frozenset(
    name.encode() for name, spec in registry.COMMANDS.items() if "takes" in spec.flags
)
_MAY_TAKE: Final = frozenset(registry.SPECS_BY_NAME[name] for name in (*_TAKING, b"SESSION"))
_ENCODED_WITHOUT_ELEMENT: Final = (b"-", b"_", b"$-1", b"*-1", b"*0")


def is_acknowledgment(commands: Iterable[Argv]) -> bool:
    """Whether a transaction is Celery's acknowledgment, going by its writes and the names of their keys.

    Celery sends that on another connection than those that pop and retry. Afterwards it would drop a
    job whose retry was refused, and pop one that it can't note. A full Redis 7.0 prevents both by
    refusing every transaction.
    """
    match [argv for argv in commands if "write" in registry.lookup(argv).flags]:
        case [[b"ZREM", bytes(index), *_], [b"HDEL", bytes(jobs), *_]]:
            return index.endswith(b"unacked_index") and jobs.endswith(b"unacked")
    return False


class ReserveClaim:
    """A connection's right to use the reserve."""

    __slots__ = ("has_taken_job", "writes_left")

    def __init__(self) -> None:
        self.has_taken_job = False
        self.writes_left = 0

    def record(self, commands: Sequence[Argv], results: Sequence[Result]) -> None:
        """Record an executed request, also while there is room. It counts as one write at most."""
        if not (self.writes_left or _may_take(commands)):
            return  # the common case
        has_added = False
        for wrapped, (reply, _) in zip(commands, results, strict=False):
            # A lazy reply is that of a read, or of a command that has yet to run.
            if isinstance(reply, KVError | LazyReply):
                continue
            argv = registry.unwrap_session(wrapped)
            if argv[0].upper() in _TAKING and _has_element(reply):
                self.has_taken_job, self.writes_left = True, WRITES_PER_JOB
                return
            if self.writes_left and not has_added:
                has_added = registry.lookup(argv).may_add_data(argv)
        self.writes_left -= has_added


def _may_take(commands: Sequence[Argv]) -> bool:
    for argv in commands:  # noqa: SIM110  # a generator would take twice as long
        if type(argv) is not Command or argv.spec in _MAY_TAKE:
            return True
    return False


def _has_element(reply: Reply) -> bool:
    """Whether a pop has found an element."""
    if isinstance(reply, EncodedReply):
        return not reply.data.startswith(_ENCODED_WITHOUT_ELEMENT)
    return not (reply is None or isinstance(reply, NullArray) or reply == [])


class ConsumerReserve:
    """Tracks how much of a full node's reserve is left."""

    def __init__(self, machine: StoreMachine, memory: MemoryLimit, node: RaftNode) -> None:
        self._machine = machine
        self._memory = memory
        self._node = node
        # Where the reserve begins. One admitted request may have gone far beyond the limit.
        self._bytes_at_disk_alarm: int | None = None  # of the data
        self._least_excess_bytes = sys.maxsize  # since the memory has been full

    def left_bytes(self, claim: ReserveClaim) -> int:
        """How much a connection's next write may add, while the node rejects writes."""
        if not claim.writes_left:
            return 0
        left_bytes = sys.maxsize
        if self._memory.is_out_of_memory:
            left_bytes = self._memory_end_bytes() - self._memory.excess_bytes
        if end_bytes := self._disk_end_bytes():
            left_bytes = min(left_bytes, end_bytes - self._machine.store.keys.data_bytes)
        return max(0, left_bytes)

    def script_ceilings(self) -> Ceilings:
        """What the data may take after a script. Admission alone does not bound that."""
        memory, disk_bytes = self._memory, self._disk_end_bytes()
        producer_bytes = consumer_bytes = memory.command_bytes_max(self._machine.level)
        if producer_bytes and memory.excess_bytes > 0:
            consumer_bytes += self._memory_end_bytes()
        return Ceilings(
            producer_bytes,
            consumer_bytes,
            disk_bytes,
            disk_bytes and disk_bytes + DISK_GROWTH_BYTES,
        )

    def cron(self) -> None:
        """Note where the reserve begins, and forget that once there is room."""
        self._disk_end_bytes()
        if self._memory.excess_bytes <= 0:
            self._least_excess_bytes = sys.maxsize

    def _memory_end_bytes(self) -> int:
        """The excess over the memory limit at which the reserve ends."""
        self._least_excess_bytes = max(0, min(self._least_excess_bytes, self._memory.excess_bytes))
        return self._least_excess_bytes + self._memory.reserve_bytes

    def _disk_end_bytes(self) -> int:
        """The size of the data at which the reserve ends; 0 while the disk has space."""
        began_bytes = self._bytes_at_disk_alarm
        if not self._node.internal.disk_space_alarm:
            began_bytes = None
        elif began_bytes is None:
            began_bytes = self._machine.store.keys.data_bytes
        self._bytes_at_disk_alarm = began_bytes
        return 0 if began_bytes is None else began_bytes + DISK_GROWTH_BYTES
