"""The consumer reserve: extra room that lets a queue worker put a job back while the node is full.

Rule 1: only a connection that has just popped a job may use the reserve, because any other write
could be a producer's. A library that must write before it pops is refused and waits, as with Redis.
If that write were admitted, the library would pop jobs that it then can't put back.

Rule 2: that connection may make WRITES_PER_JOB writes of any kind, including pushes. With more, a
worker whose child process is refused would keep popping jobs, and fail them all.

Rule 3: a connection that has popped no job may not acknowledge one: see ``is_acknowledgment``.

Each node decides this from its own state, like every admission check. Any thread may call this
module. See docs/adr/0051.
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

# How much the data may grow on an almost full disk. The disk needs twice this amount, because both
# the log and the state file get a copy.
DISK_GROWTH_BYTES: Final = 2 << 20
WRITES_PER_JOB: Final = 2  # one to record the job or its error, and one to push it back

_TAKING: Final = frozenset(
    name.encode() for name, spec in registry.COMMANDS.items() if "takes" in spec.flags
)
_MAY_TAKE: Final = frozenset(registry.SPECS_BY_NAME[name] for name in (*_TAKING, b"SESSION"))
_ENCODED_WITHOUT_ELEMENT: Final = (b"-", b"_", b"$-1", b"*-1", b"*0")


def is_acknowledgment(commands: Iterable[Argv]) -> bool:
    """Return whether a transaction is Celery's acknowledgment of a job, judging by its writes.

    A full node must refuse this transaction, although it only deletes. Celery sends it on another
    connection than the ones that pop and retry jobs. If it succeeded, Celery would drop a job whose
    retry was refused, and then pop another job that it can't record. A full Redis 7.0 prevents both
    by refusing every transaction.
    """
    match [argv for argv in commands if "write" in registry.lookup(argv).flags]:
        case [[b"ZREM", bytes(index), *_], [b"HDEL", bytes(jobs), *_]]:
            return index.endswith(b"unacked_index") and jobs.endswith(b"unacked")
    return False


class ReserveClaim:
    """Tracks whether one connection has just popped a job, and so may write while the node is full."""

    __slots__ = ("has_taken_job", "writes_left")

    def __init__(self) -> None:
        self.has_taken_job = False
        self.writes_left = 0

    def record(self, commands: Sequence[Argv], results: Sequence[Result]) -> None:
        """Update the claim after a request was executed, whether or not the node is full.

        A successful pop grants WRITES_PER_JOB writes. A request that adds data uses up one of them.
        """
        if not (self.writes_left or _may_take(commands)):
            return  # the common case
        has_added = False
        for wrapped, (reply, _) in zip(commands, results, strict=False):
            # A lazy reply belongs to a read, or to a command that has not run yet.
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
    for argv in commands:  # noqa: SIM110  # any() would take twice as long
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
        # The next two fields mark where the reserve begins. It can't begin at the limit itself,
        # because one admitted request may have gone far beyond the limit.
        self._bytes_at_disk_alarm: int | None = None  # the data size when the alarm began
        # The smallest excess over the memory limit since the memory became full.
        self._least_excess_bytes = sys.maxsize

    def left_bytes(self, claim: ReserveClaim) -> int:
        """Return how many bytes a connection's next write may add while the node is full."""
        if not claim.writes_left:
            return 0
        left_bytes = sys.maxsize
        if self._memory.is_out_of_memory:
            left_bytes = self._memory_end_bytes() - self._memory.excess_bytes
        if end_bytes := self._disk_end_bytes():
            left_bytes = min(left_bytes, end_bytes - self._machine.store.keys.data_bytes)
        return max(0, left_bytes)

    def script_ceilings(self) -> Ceilings:
        """Return the limits on the size of the data after a script has run.

        The check at admission is not enough, because a script can write much more than its request.
        """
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
        """Record where the reserve begins when the node becomes full, and reset that once it isn't."""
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
