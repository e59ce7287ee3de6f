"""Serves PSYNC to Redis and Valkey replicas, and to tools that act like one.

A replica resumes the replication stream from its offset, on any node, or starts with a full sync.
Its connection's thread then sends new data, at most 50 times a second. Replication is asynchronous:
nothing waits for the replica.

The nodes produce the stream only while replicas use it. An internal key, replicated by Raft, says
whether the stream is on (``kvstore/store/state/replica_stream.py``). The first replica to attach turns it
on. A node with replicas regularly proposes a log entry that adds a heartbeat to the stream. After a
long time without any heartbeat, the primary turns the stream off.
"""

import logging
import re
import secrets
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Literal

from kvstore.node.feeds.output_buffers import DuplexSocket
from kvstore.node.feeds.psync.full_sync import (
    FullSyncError,
    RdbSnapshot,
    RdbSnapshots,
    SyncBackoff,
    rdb_without_keys,
)
from kvstore.node.feeds.psync.stream_writer import StreamWriter
from kvstore.node.persistence.rdb_writer import Dialect
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.replies import Argv
from kvstore.store.state.entry_payload import NO_ENVELOPE, Write
from kvstore.store.state.replica_stream import REPLICA_STREAM, ReplicaStream, StreamOffsetChecksum
from kvstore.store.state.system_keys import LIBRARIES
from raft.core.errors import RaftError
from raft.node import RaftNode
from raft.requests.pending import PendingRequest
from raft.util.clock import Clock

log = logging.getLogger(__name__)

HEARTBEAT_S: Final = 10.0  # as in Redis, whose replicas give up after 60 s of silence
# Any node with Redis replicas may propose a heartbeat for them. A secondary waits this much longer
# than HEARTBEAT_S, so that normally only the primary proposes one.
HEARTBEAT_GRACE_S: Final = 1.0
# The stream ends after this long without a replica. Redis frees its backlog after the same time.
IDLE_S_MAX: Final = 3600.0
PROPOSE_PAUSE_S: Final = 2.0
CHUNK_BYTES: Final = 1024 * 1024
# The pause between chunks of the stream. Each chunk costs a thread switch and two system calls,
# which matters on a small machine. The pause adds this much replication lag.
SEND_INTERVAL_S: Final = 0.02
ACK_POLL_S: Final = 0.25  # how often to read a replica's ACKs
# The time between keepalive newlines to a replica that waits for a full sync.
KEEPALIVE_S: Final = 1.0

_NEEDS_FIELD_EXPIRY: Final = (
    "hash fields have an expiry, which this replica may lose: use Redis 8 or Valkey 9, or remove "
    "those expiries with HPERSIST"
)
_ACK: Final = re.compile(rb"\$3\r\nACK\r\n\$\d+\r\n(\d{1,19})\r\n", re.IGNORECASE)
_ACK_BYTES_MAX: Final = 64
_DIGITS_MAX: Final = 20  # the length limit for an offset in PSYNC

# A function that takes the current replication stream, if any, and returns its new encoded state,
# or None for no change. The state is stored in the system key REPLICA_STREAM. The function is
# called under the store lock.
StreamUpdate = Callable[[ReplicaStream | None], bytes | None]
# With REPLCONF rdb-filter-only, a client asks for an RDB file without keys. The file then holds
# either the function libraries or nothing.
RdbFilter = Literal["functions", "nothing"]


class RedisReplica:
    """A Redis replica attached to this node."""

    def __init__(
        self,
        host: str,
        port: int,
        reply_socket: DuplexSocket,
        clock: Clock,
        *,
        rdb_only: bool = False,
        rdb_filter: RdbFilter | None = None,
        dialect: Dialect | None = None,
    ) -> None:
        """``port`` is the replica's REPLCONF listening-port."""
        self._clock = clock
        self.host, self.port = host, port
        self.rdb_only = rdb_only  # whether the client wants only the RDB file, as a backup
        self.rdb_filter = rdb_filter
        # The RDB variant in which the replica reads hash fields' expiry; None if it may have none.
        self.dialect = dialect
        self.state = "wait_bgsave"  # Redis' state name; later "send_bulk" and "online"
        self.offset = 0  # the last acknowledged offset
        self.last_input_s = self._clock.now_s()
        self.has_new_data = threading.Event()
        self._socket = reply_socket
        self._rest = b""

    def read_acks(self) -> None:
        """Read the replica's REPLCONF ACKs. Raises OSError if it has disconnected."""
        self._socket.receive_now()
        while self._socket.has_received:
            data = self._socket.pop_received()
            if not data:
                raise ConnectionError("the replica has closed the connection")
            self.last_input_s = self._clock.now_s()
            self._rest += data
            if acks := _ACK.findall(self._rest):
                self.offset = int(acks[-1])
            self._rest = self._rest[-_ACK_BYTES_MAX:]


class ReplicaServer:
    """Serves this node's Redis replicas, and starts, stops and pings the replication stream.

    Every node produces the same stream from the Raft log, so a replica can resume at any node.
    """

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        snapshots: RdbSnapshots,
        *,
        propose: Callable[[Sequence[Write], Callable[[PendingRequest], None]], None],
        defer_if_closed: Callable[[Callable[[], None]], bool],
    ) -> None:
        """``defer_if_closed(call)`` queues ``call`` if writes are blocked, and then returns True.

        Writes are blocked while scripts run, to avoid a conflict (see ``WriteGate``).
        """
        self._clock = node.clock
        self._node = node
        self._machine = machine
        self._snapshots = snapshots
        self._propose = propose
        self._defer_if_closed = defer_if_closed
        self.default_dialect = Dialect.REDIS_7_4  # for a client that names none, such as redis-cli
        self._backoff = SyncBackoff(node.clock)
        # The tuple is replaced on every change, so readers need no lock.
        self.attached: tuple[RedisReplica, ...] = ()
        self._attached_lock = threading.Lock()
        # For INFO, counted without a lock: full syncs, and accepted and refused partial resyncs.
        self.full_count = self.partial_count = self.partial_error_count = 0
        self._writer = StreamWriter(machine, self._wake_replicas)
        # (last heartbeat, when ``cron`` first saw it), from which ``cron`` computes the heartbeat's
        # age. A heartbeat is identified by the stream's ``mark_before_last_heartbeat``.
        self._beat: tuple[StreamOffsetChecksum | None, float] = None, self._clock.now_s()
        # When ``cron`` last proposed any change to the replication stream, such as a heartbeat.
        self._proposed_s = 0.0
        machine.add_observer(self._writer)

    @property
    def stream(self) -> ReplicaStream | None:
        """The current replication stream, if any."""
        return self._machine.store.stream

    def set_memory_limit(self, memory_bytes_max: int) -> None:
        """Resize the stream's backlog for a new ``--max-memory``."""
        self._writer.set_memory_limit(memory_bytes_max)

    # ---- The thread that applies entries ----

    def _wake_replicas(self) -> None:
        for replica in self.attached:
            if not replica.has_new_data.is_set():
                replica.has_new_data.set()

    # ---- Threads client-N ----

    def serve(self, replica: RedisReplica, argv: Argv) -> Iterator[bytes]:
        """Yield the bytes to send to a replica after PSYNC or SYNC. Raises OSError.

        An empty item tells the caller to flush. The iterator ends when the replica must sync again.
        """
        yield b""  # flush all earlier replies first
        with self._attached_lock:
            self.attached = (*self.attached, replica)
        # If this node is a secondary, ask the primary to announce each commit at once, so that the
        # replica does not lag. That request expires, and ``kvstore/node/service/commit_waiters.py``
        # renews it.
        self._node.peers.expect_commits()
        try:
            yield from self._serve(replica, argv)
        except (RaftError, FullSyncError) as error:
            log.info("no stream for replica=%s:%d: %s", replica.host, replica.port, error)
            yield b"-NOMASTERLINK %b\r\n" % str(error).replace("\n", " ").encode()
        finally:
            with self._attached_lock:
                self.attached = tuple(each for each in self.attached if each is not replica)
            if (stream := self.stream) is not None:
                stream.set_replica_offset(replica, None)

    def _serve(self, replica: RedisReplica, argv: Argv) -> Iterator[bytes]:
        if replica.rdb_filter is not None:
            yield self._filtered_rdb_reply(replica.rdb_filter, with_id=len(argv) > 1)
            return
        stream_id, offset = _parse_psync(argv)
        stream = self._ensure_stream()
        # A client that sends SYNC is an old backup tool, which needs only the file.
        if not replica.rdb_only and len(argv) > 1 and self._would_lose_field_expiry(replica):
            raise FullSyncError(_NEEDS_FIELD_EXPIRY)
        if stream.id == stream_id and stream.can_resume_at(offset):
            log.info("partial sync replica=%s:%d offset=%d", replica.host, replica.port, offset)
            self.partial_count += 1
            yield b"+CONTINUE %b\r\n" % stream.id
            yield b""  # flush now, because the next write may be a long time away
        else:
            self.partial_error_count += bool(stream_id)
            stream_id, offset = yield from self._send_full_sync(replica, with_id=len(argv) > 1)
            if replica.rdb_only:
                return
        replica.state, replica.offset = "online", offset
        yield from self._send_stream(replica, stream_id, offset)

    def _filtered_rdb_reply(self, rdb_filter: RdbFilter, *, with_id: bool) -> bytes:
        """Return the reply to a sync request that wants no keys (REPLCONF rdb-filter-only).

        The reply is an RDB file that is empty or holds only the functions. No replication stream
        follows it. Raises a RaftError.
        """
        self._node.read_barrier(forward_to_leader=True)
        with self._machine.lock:
            libraries = self._machine.store.system_value(LIBRARIES)
        data = rdb_without_keys(libraries if rdb_filter == "functions" else None)
        head = b"+FULLRESYNC %b 0\r\n" % (b"0" * 40) if with_id else b""
        return head + b"$%d\r\n%b" % (len(data), data)

    def _ensure_stream(self) -> ReplicaStream:
        """Pass a read barrier, and return the replication stream, starting a new one if needed.

        Raises a RaftError or FullSyncError.
        """
        while True:
            self._node.read_barrier(forward_to_leader=True)
            if reason := self._node.halt_reason:
                raise FullSyncError(reason)
            stream = self.stream
            if stream is not None and not stream.is_invalid:
                return stream
            self._begin_stream()

    def _begin_stream(self) -> None:
        """Start the stream of writes for Redis replicas, under a random replication id.

        This goes through the Raft log, and waits for the outcome. It has no effect if another node
        starts a stream first. Raises a RaftError.
        """
        done = threading.Event()
        if self._propose_update(_new_stream_id_if_needed, lambda _: done.set()):
            done.wait()

    def _send_full_sync(
        self, replica: RedisReplica, *, with_id: bool
    ) -> Generator[bytes, None, tuple[bytes, int]]:
        """Send an RDB snapshot. Return the replication id and offset at which it ends."""
        until_s = self._clock.now_s() + self._backoff.delay_s((replica.host, replica.port))
        while (left_s := until_s - self._clock.now_s()) > 0:
            time.sleep(min(left_s, KEEPALIVE_S))
            yield from _keepalive(replica)
        # A backup tool needs a new snapshot, because unlike a replica it does not get the later
        # writes. Such a tool sends REPLCONF rdb-only or, if it is old, SYNC instead of PSYNC.
        needs_new = replica.rdb_only or not with_id
        snapshot = yield from self._await_snapshot(
            replica, self._snapshots.count + 1 if needs_new else 0
        )
        if snapshot.has_field_expiry and replica.dialect is None and not needs_new:
            # A cached snapshot may have expiries that are gone by now. Don't send it, because a
            # replica deletes its keys before it finds that it can't read a file.
            snapshot = yield from self._await_snapshot(replica, snapshot.number + 1)
            if snapshot.has_field_expiry:
                raise FullSyncError(_NEEDS_FIELD_EXPIRY)
        if (stream := self.stream) is not None and not replica.rdb_only:
            stream.set_replica_offset(replica, snapshot.offset)
        log.info(
            "full sync replica=%s:%d bytes=%d offset=%d",
            replica.host,
            replica.port,
            snapshot.size_bytes,
            snapshot.offset,
        )
        replica.state = "send_bulk"
        self.full_count += 1
        head = b"+FULLRESYNC %b %d\r\n" % (snapshot.stream_id, snapshot.offset) if with_id else b""
        yield head + b"$%d\r\n" % snapshot.size_bytes
        for data in snapshot.chunks():
            yield data
            yield b""
        return snapshot.stream_id, snapshot.offset

    def _would_lose_field_expiry(self, replica: RedisReplica) -> bool:
        """Whether hash fields have an expiry, and this replica may not support that.

        Such a replica is not served, because it would keep those fields forever once promoted.
        """
        if replica.dialect is not None:
            return False
        with self._machine.lock:
            return any(keys.expiring_hashes_count for keys in self._machine.store.databases)

    def _await_snapshot(
        self, replica: RedisReplica, min_number: int
    ) -> Generator[bytes, None, RdbSnapshot]:
        """Wait for an RDB snapshot, and yield keepalive newlines for the replica meanwhile.

        Snapshots are numbered as they start, and those below ``min_number`` are too old. Raises
        FullSyncError.
        """
        dialect = replica.dialect or self.default_dialect
        while True:
            snapshot = self._snapshots.get(self.stream, min_number, dialect)
            while not snapshot.done.wait(KEEPALIVE_S):
                yield from _keepalive(replica)
            if snapshot.number >= min_number and snapshot.dialect is dialect:
                snapshot.raise_if_failed()
                return snapshot

    def _send_stream(self, replica: RedisReplica, stream_id: bytes, offset: int) -> Iterator[bytes]:
        """Send the stream from this offset on, as it grows."""
        heard_s = 0.0
        while True:
            replica.has_new_data.clear()
            now_s = self._clock.now_s()
            if now_s > heard_s + ACK_POLL_S:
                replica.read_acks()
                heard_s = now_s
            stream = self.stream
            if stream is None or stream.id != stream_id or stream.is_invalid:
                return
            stream.set_replica_offset(replica, offset)
            data = stream.read(offset, CHUNK_BYTES)
            if data is None:
                log.warning("replica=%s:%d is too far behind", replica.host, replica.port)
                return
            if data and self._would_lose_field_expiry(replica):
                log.warning("replica=%s:%d: %s", replica.host, replica.port, _NEEDS_FIELD_EXPIRY)
                return
            if data:
                yield data
                yield b""
                offset += len(data)
                time.sleep(SEND_INTERVAL_S)
            else:
                replica.has_new_data.wait(ACK_POLL_S)

    # ---- Called periodically, by one thread ----

    @property
    def needs_cron(self) -> bool:
        """Whether a replication stream or a cached RDB snapshot exists."""
        return self.stream is not None or self._snapshots.needs_cron

    def cron(self) -> None:
        """Maintain the replication stream for Redis replicas.

        This adds heartbeats to the stream, replaces it if it is invalid, and ends it once it is
        unused.
        """
        self._snapshots.cron()
        stream, now_s = self.stream, self._clock.now_s()
        if stream is None:
            return
        if stream.mark_before_last_heartbeat is not self._beat[0]:
            self._beat = stream.mark_before_last_heartbeat, now_s
        silent_s = now_s - self._beat[1]
        if now_s < self._proposed_s + PROPOSE_PAUSE_S:
            return
        is_leader = self._node.is_leader
        change: StreamUpdate | None = None
        if stream.is_invalid:
            log.error("the replication stream is invalid: all replicas need a full sync")
            change = _new_stream_id_if_needed
        elif self.attached and silent_s > HEARTBEAT_S + HEARTBEAT_GRACE_S * (not is_leader):
            change = _stream_state_with_heartbeat
        elif is_leader and silent_s > IDLE_S_MAX:
            change = _ended_stream_state
        if change is not None:
            self._proposed_s = now_s
            propose = partial(self._try_propose_update, change)
            if not self._defer_if_closed(propose):
                propose()

    def _try_propose_update(self, change: StreamUpdate) -> None:
        with suppress(RaftError):  # the next ``cron`` retries
            self._propose_update(change)

    def _propose_update(
        self, change: StreamUpdate, on_done: Callable[[PendingRequest], None] = lambda pending: None
    ) -> bool:
        """Call ``change`` on the replication stream, and propose the state that it returns.

        Returns False if ``change`` returns None. Raises a RaftError.
        """
        with self._machine.lock:
            version = self._machine.store.system_version(REPLICA_STREAM)
            text = change(self._machine.store.stream)
        if text is None:
            return False
        self._propose([(NO_ENVELOPE, [b"SYSTEM", REPLICA_STREAM, b"%d" % version, text])], on_done)
        return True


# ---- Updates of the stream's system key ----


def _new_stream_id_if_needed(stream: ReplicaStream | None) -> bytes | None:
    is_good = stream is not None and not stream.is_invalid
    return None if is_good else secrets.token_hex(20).encode()


def _stream_state_with_heartbeat(stream: ReplicaStream | None) -> bytes | None:
    return (
        b"%b %d %d" % (stream.id, *stream.mark_before_last_heartbeat)
        if stream is not None
        else None
    )


def _ended_stream_state(stream: ReplicaStream | None) -> bytes:
    return b""


# ---- Protocol helpers ----


def _keepalive(replica: RedisReplica) -> Iterator[bytes]:
    replica.read_acks()
    yield b"\n"
    yield b""  # an empty item tells the caller to flush the socket


def _parse_psync(argv: Argv) -> tuple[bytes, int]:
    """Return the stream id in a PSYNC, and how many bytes of that stream the replica has."""
    if len(argv) < 3 or not (argv[2].isdigit() and len(argv[2]) < _DIGITS_MAX):
        return b"", 0
    return argv[1], int(argv[2]) - 1
