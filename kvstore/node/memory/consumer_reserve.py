"""The consumer reserve: extra room that lets a queue worker put a job back while the node is full.

A node is *full* when it is out of memory or disk space. It then refuses writes that add data, but
allows pops. A worker that has popped a job holds the only copy, and needs a write to put it back.

Rule 1: only a connection that has just popped a job may use the reserve, because any other write
could come from a producer. Some queue libraries write before they pop, for example to register the
worker. That write is refused, as in Redis, which stops the worker early. If it were accepted, the
worker would pop jobs that it then can't put back.

Rule 2: that connection may make WRITES_PER_JOB writes of any kind, including pushes. More writes
would let RQ's worker go on to pop job after job. Each of those jobs would fail, because RQ runs a
job in a child process, whose own connection may not use the reserve.

Rule 3: a connection that has popped no job may not acknowledge one on a full node. Celery
acknowledges a job by deleting it, even if the node has just refused to requeue the job. Accepting
that deletion would lose the job (see ``is_acknowledgment``).

Each node decides this from its own state, like every check of whether to accept a request. Any
thread may call this module. See docs/adr/0051.
"""

import sys
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.errors import KVError
from kvstore.node.memory.memory_limit import MemoryLimit
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.script_batch import Ceilings
from kvstore.protocol.command import Command
from kvstore.protocol.replies import Argv, EncodedReply, LazyReply, NullArray, Reply
from kvstore.store.commands import registry
from kvstore.store.state.store import Result
from raft.node import RaftNode

# How much the data may grow on an almost full disk. The disk needs twice this amount, because both
# the log and the state file get a copy.
DISK_GROWTH_BYTES: Final = 2 << 20
# After a pop, a worker may make this many writes on a node that is out of memory or disk space. It
# needs one write to record the job or its error, and one to push the job back.
WRITES_PER_JOB: Final = 2

_TAKING: Final = frozenset(
    name.encode() for name, spec in registry.COMMANDS.items() if "takes" in spec.flags
)
_MAY_TAKE: Final = frozenset(registry.SPECS_BY_NAME[name] for name in (*_TAKING, b"SESSION"))
_ENCODED_WITHOUT_ELEMENT: Final = (b"-", b"_", b"$-1", b"*-1", b"*0")


def is_acknowledgment(commands: Iterable[Argv]) -> bool:
    """Return whether a transaction is the one with which Celery deletes a finished job.

    A node that is out of memory or disk space normally accepts a transaction that only deletes. But
    it refuses this one from a connection that has popped no job, which is how Celery sends it.

    Celery sends this transaction even if the node has just refused to requeue the job for a retry.
    Deleting the job would then lose it. Celery would also pop the next job, and fail to record that
    one. A full Redis 7.0 prevents both losses by refusing every transaction.
    """
    match [argv for argv in commands if "write" in registry.lookup(argv).flags]:
        case [[b"ZREM", bytes(index), *_], [b"HDEL", bytes(jobs), *_]]:
            return index.endswith(b"unacked_index") and jobs.endswith(b"unacked")
    return False


class ReserveClaim:
    """Tracks whether a connection has just popped a job from a queue.

    The worker then has the only copy of the job, and may need to push it back. So its next
    WRITES_PER_JOB writes are accepted even if the node is out of memory or disk space, as long as
    they fit into the ``ConsumerReserve``.
    """

    __slots__ = ("has_taken_job", "writes_left")

    def __init__(self) -> None:
        self.has_taken_job = False
        self.writes_left = 0

    def record(self, commands: Sequence[Argv], results: Sequence[Result]) -> None:
        """Count how many more writes this connection may make if the node is or becomes full.

        Call this after each request, even while the node has room. A pop that returned an element
        allows WRITES_PER_JOB writes, so that the worker can put the job back. Each request that
        adds data uses up one of them.
        """
        if not (self.writes_left or _may_take(commands)):
            return  # the common case
        has_added = False
        for wrapped, (reply, _) in zip(commands, results, strict=False):
            # A command that failed has popped nothing. Neither has one with a ``LazyReply``,
            # because it is a read or has not run yet.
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
    """Whether this reply to a command such as LPOP holds an element, rather than null or empty."""
    if isinstance(reply, EncodedReply):
        return not reply.data.startswith(_ENCODED_WITHOUT_ELEMENT)
    return not (reply is None or isinstance(reply, NullArray) or reply == [])


class ConsumerReserve:
    """The extra bytes that job queue workers may write when the node's memory or disk is full.

    This *reserve* lets a worker put back a job that it has just popped.
    """

    def __init__(self, machine: StoreMachine, memory: MemoryLimit, node: RaftNode) -> None:
        self._machine = machine
        self._memory = memory
        self._node = node
        # The next two fields record the size of the data when disk or memory ran out. The reserve
        # is added to that size. Adding it to the limit would not work, because the last accepted
        # write may have overshot the limit by more than the whole reserve.
        self._bytes_at_disk_alarm: int | None = None  # the data size when the disk became full
        # How far the data is over the memory limit, in bytes. This is the lowest value seen since
        # memory ran out.
        self._least_excess_bytes = sys.maxsize

    def left_bytes(self, claim: ReserveClaim) -> int:
        """Return how many bytes a connection may write although memory or disk is full.

        The result is 0 unless ``claim`` shows that the connection has just popped a job from a
        queue. Such a connection may need a write to requeue the job.
        """
        if not claim.writes_left:
            return 0
        left_bytes = sys.maxsize
        if self._memory.is_out_of_memory:
            left_bytes = self._memory_end_bytes() - self._memory.excess_bytes
        if end_bytes := self._disk_end_bytes():
            left_bytes = min(left_bytes, end_bytes - self._machine.store.keys.data_bytes)
        return max(0, left_bytes)

    def script_ceilings(self) -> Ceilings:
        """Return the limits, for memory and disk, up to which a running script may grow the data.

        They are enforced while the script runs, because even a short script can write a lot.
        Scripts that pop or remove elements get higher limits, so that a queue can still be drained.
        """
        memory, disk_bytes = self._memory, self._disk_end_bytes()
        producer_bytes = consumer_bytes = memory.command_bytes_max
        if producer_bytes and memory.may_be_reached and memory.excess_bytes > 0:
            consumer_bytes += self._memory_end_bytes()
        return Ceilings(
            producer_bytes,
            consumer_bytes,
            disk_bytes,
            disk_bytes and disk_bytes + DISK_GROWTH_BYTES,
        )

    def cron(self) -> None:
        """Note the data's size when the disk becomes full, and drop such notes once there is room.

        Queue workers may write a little more on a full node, and that allowance is measured from
        the noted size. Disk and memory each have their own note.
        """
        self._disk_end_bytes()
        if self._memory.excess_bytes <= 0:
            self._least_excess_bytes = sys.maxsize

    def _memory_end_bytes(self) -> int:
        """Return by how many bytes queue workers may take the data over the memory limit."""
        self._least_excess_bytes = max(0, min(self._least_excess_bytes, self._memory.excess_bytes))
        return self._least_excess_bytes + self._memory.reserve_bytes

    def _disk_end_bytes(self) -> int:
        """Return the size up to which queue workers may grow the data while the disk is full.

        Returns 0 if the disk is not full.
        """
        began_bytes = self._bytes_at_disk_alarm
        if not self._node.internal.disk_space_alarm:
            began_bytes = None
        elif began_bytes is None:
            began_bytes = self._machine.store.keys.data_bytes
        self._bytes_at_disk_alarm = began_bytes
        return 0 if began_bytes is None else began_bytes + DISK_GROWTH_BYTES
