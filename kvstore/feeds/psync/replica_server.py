"""Serves PSYNC to Redis and Valkey replicas, and to tools that act like one.

A replica resumes the stream from its offset, on any node, or starts with a full sync. Its
connection's thread then sends new data, at most some hundred times a second. Replication is
asynchronous: nothing waits for the replica.

A system key records whether the stream exists (``kvstore/state/replica_stream.py``). The first
replica starts it. Nodes with replicas propose its heartbeats, and the primary ends it after a long
time without one.
"""

from __future__ import annotations

import logging
import re
import secrets
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Literal

from kvstore.feeds.output_buffers import TwoWaySocket
from kvstore.feeds.psync.full_sync import CopyError, Pace, WholeCopies, WholeCopy, file_without_keys
from kvstore.feeds.psync.stream_writer import StreamWriter
from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import PLAIN, Write
from kvstore.state.rdb_snapshot import Dialect
from kvstore.state.replica_stream import REPLICA_STREAM, ReplicaStream, StreamMark
from kvstore.state.state_machine import StoreMachine
from kvstore.state.store import LIBRARIES
from kvstore.version import REPLICAS_LEVEL
from raft.core.errors import RaftError
from raft.node import RaftNode
from raft.requests.pending import Pending

log = logging.getLogger(__name__)

BEAT_S: Final = 10.0  # as in Redis, whose replicas give up after 60 s of silence
# How long a secondary leaves the heartbeat to the primary.
BEAT_PATIENCE_S: Final = 1.0
# Redis frees its backlog after the same time without a replica.
IDLE_S_MAX: Final = 3600.0
PROPOSE_PAUSE_S: Final = 2.0
PART_BYTES: Final = 1024 * 1024
# The pause between chunks of the stream. Each costs a thread switch and two system calls, which
# matters on a small machine. It adds this much replication lag.
REST_S: Final = 0.02
HEAR_S: Final = 0.25  # how often to read a replica's ACKs
SIGN_S: Final = 1.0  # between newlines to a replica that waits for a full sync

_ACK: Final = re.compile(rb"\$3\r\nACK\r\n\$\d+\r\n(\d{1,19})\r\n", re.IGNORECASE)
_ACK_BYTES_MAX: Final = 64
_DIGITS_MAX: Final = 20  # of an offset

# Computes the stream's new system key value, under the store lock. None: no change.
NewText = Callable[[ReplicaStream | None], bytes | None]
# What an RDB file without keys holds: see REPLCONF rdb-filter-only.
RdbFilter = Literal["functions", "nothing"]


class Replica:
    """A Redis replica attached to this node."""

    def __init__(
        self,
        host: str,
        port: int,
        link: TwoWaySocket,
        *,
        wants_only_file: bool = False,
        rdb_filter: RdbFilter | None = None,
        dialect: Dialect = Dialect.REDIS_7_0,
    ) -> None:
        """``port`` is the replica's REPLCONF listening-port."""
        self.host, self.port = host, port
        self.wants_only_file = wants_only_file  # it wants only the file, as a backup
        self.rdb_filter = rdb_filter
        self.dialect = dialect  # the RDB format that it is known to read
        self.was_warned_of = False  # logged that it may lose hash field expiry
        self.state = "wait_bgsave"  # Redis' state name; later "send_bulk" and "online"
        self.offset = 0  # the last acknowledged offset
        self.heard_s = time.monotonic()
        self.news = threading.Event()
        self._link = link
        self._rest = b""

    def hear(self) -> None:
        """Read the replica's REPLCONF ACKs. Raises OSError if it has disconnected."""
        self._link.receive_now()
        while self._link.has_received:
            data = self._link.take()
            if not data:
                raise ConnectionError("the replica has closed the connection")
            self.heard_s = time.monotonic()
            self._rest += data
            if acks := _ACK.findall(self._rest):
                self.offset = int(acks[-1])
            self._rest = self._rest[-_ACK_BYTES_MAX:]


class Replicas:
    """Serves this node's Redis replicas, and maintains the stream that all nodes write."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        copies: WholeCopies,
        *,
        propose: Callable[[Sequence[Write], Callable[[Pending], None]], None],
        keep: Callable[[Callable[[], None]], bool],
        memory_bytes_max: int,
    ) -> None:
        """``defer_if_closed`` is the ``WriteGate``'s, and ``memory_bytes_max`` is ``--max-memory``."""
        self._node = node
        self._machine = machine
        self._copies = copies
        self._propose = propose
        self._keep = keep
        self._memory_bytes_max = memory_bytes_max
        self._pace = Pace(time.monotonic)
        self.attached: tuple[Replica, ...] = ()  # replaced when it changes
        self._changing = threading.Lock()
        # For INFO, counted without a lock: full syncs, and accepted and refused partial resyncs.
        self.full_count = self.partial_count = self.partial_error_count = 0
        self._writer: StreamWriter | None = None
        # The last heartbeat and when it was seen, and the time of the last proposal.
        self._beat: tuple[StreamMark | None, float] = None, time.monotonic()
        self._proposed_s = 0.0
        with machine.lock:
            machine.store.on_stream = self._follow_store
            self._follow_store()

    @property
    def stream(self) -> ReplicaStream | None:
        """The current replication stream, if any."""
        return self._machine.store.stream

    def keep_within(self, memory_bytes_max: int) -> None:
        """Resize the stream's backlog for a new ``--max-memory``."""
        self._memory_bytes_max = memory_bytes_max
        if (stream := self.stream) is not None:
            stream.keep_within(memory_bytes_max)

    # ---- The thread that applies entries, with the store's lock ----

    def _follow_store(self) -> None:
        """Attach a ``StreamWriter`` to the current store, if it has a stream."""
        store = self._machine.store
        followers = [each for each in store.followers if each is not self._writer]
        self._writer = None
        if store.stream is not None:
            store.stream.keep_within(self._memory_bytes_max)
            self._writer = StreamWriter(store, store.stream, self._tell)
            followers.append(self._writer)
        store.follow(followers)

    def _tell(self) -> None:
        for replica in self.attached:
            if not replica.news.is_set():
                replica.news.set()

    # ---- Threads client-N ----

    def serve(self, replica: Replica, argv: Argv) -> Iterator[bytes]:
        """Yield everything that a replica gets after PSYNC or SYNC, until it must resync. Raises OSError."""
        yield b""  # flush all earlier replies first
        with self._changing:
            self.attached = (*self.attached, replica)
        try:
            yield from self._serve(replica, argv)
        except (RaftError, CopyError) as error:
            log.info("no stream for replica=%s:%d: %s", replica.host, replica.port, error)
            yield b"-NOMASTERLINK %b\r\n" % str(error).replace("\n", " ").encode()
        finally:
            with self._changing:
                self.attached = tuple(each for each in self.attached if each is not replica)
            if (stream := self.stream) is not None:
                stream.await_from(replica, None)

    def _serve(self, replica: Replica, argv: Argv) -> Iterator[bytes]:
        if replica.rdb_filter is not None:
            yield self._filtered_copy(replica.rdb_filter, with_id=len(argv) > 1)
            return
        stream_id, offset = _asked_for(argv)
        stream = self._present_stream()
        if stream.id == stream_id and stream.has(offset):
            log.info("replica=%s:%d continues offset=%d", replica.host, replica.port, offset)
            self.partial_count += 1
            yield b"+CONTINUE %b\r\n" % stream.id
        else:
            self.partial_error_count += bool(stream_id)
            stream_id, offset = yield from self._send_copy(replica, with_id=len(argv) > 1)
            if replica.wants_only_file:
                return
        replica.state, replica.offset = "online", offset
        yield from self._send_stream(replica, stream_id, offset)

    def _filtered_copy(self, rdb_filter: RdbFilter, *, with_id: bool) -> bytes:
        """Return the reply with an RDB file that has no keys. No stream follows. Raises a RaftError."""
        self._node.read_barrier(may_follow=True)
        with self._machine.lock:
            libraries = self._machine.store.system_text(LIBRARIES)
        data = file_without_keys(libraries if rdb_filter == "functions" else None)
        head = b"+FULLRESYNC %b 0\r\n" % (b"0" * 40) if with_id else b""
        return head + b"$%d\r\n%b" % (len(data), data)

    def _present_stream(self) -> ReplicaStream:
        """Catch up and return the stream, starting one if needed. Raises a RaftError."""
        while True:
            self._node.read_barrier(may_follow=True)
            if why := self._node.stands_still:
                raise CopyError(why)
            if (level := self._machine.store.agreement.level) < REPLICAS_LEVEL:
                text = f"the members have agreed on level {level}: upgrade all nodes first"
                raise CopyError(text)
            stream = self.stream
            if stream is not None and not stream.has_fault:
                return stream
            self._begin_stream()

    def _begin_stream(self) -> None:
        """Give the stream a new id, unless another node is faster. Raises a RaftError."""
        done = threading.Event()
        if self._change(_begun_if_needed, lambda _: done.set()):
            done.wait()

    def _send_copy(
        self, replica: Replica, *, with_id: bool
    ) -> Generator[bytes, None, tuple[bytes, int]]:
        """Send an RDB snapshot. Returns the stream id and offset that follow it."""
        until_s = time.monotonic() + self._pace.delay_s((replica.host, replica.port))
        while (left_s := until_s - time.monotonic()) > 0:
            time.sleep(min(left_s, SIGN_S))
            yield from _sign_of_life(replica)
        # Backup clients use SYNC, and older ones give no other sign.
        needs_new = replica.wants_only_file or not with_id
        copy = yield from self._await_copy(replica, self._copies.count + 1 if needs_new else 0)
        if (stream := self.stream) is not None and not replica.wants_only_file:
            stream.await_from(replica, copy.offset)
        log.info(
            "replica=%s:%d gets a copy bytes=%d offset=%d",
            *(replica.host, replica.port, copy.size_bytes, copy.offset),
        )
        self._warn_of_field_expiry(replica)
        replica.state = "send_bulk"
        self.full_count += 1
        head = b"+FULLRESYNC %b %d\r\n" % (copy.stream_id, copy.offset) if with_id else b""
        yield head + b"$%d\r\n" % copy.size_bytes
        for data in copy.chunks():
            yield data
            yield b""
        return copy.stream_id, copy.offset

    def _warn_of_field_expiry(self, replica: Replica) -> None:
        """Warn once if hash fields expire, and this replica is not known to understand that."""
        if replica.was_warned_of or replica.dialect is not Dialect.REDIS_7_0:
            return
        if any(keys.expiring_hashes_count for keys in self._machine.store.databases):
            replica.was_warned_of = True
            log.warning(
                "hash fields lose their expiry in the copy for replica=%s:%d, which may be Redis "
                "7.0: to keep it, use a replica with Redis 8 or Valkey 9. An import of the copy into "
                "this store keeps it too",
                *(replica.host, replica.port),
            )

    def _await_copy(self, replica: Replica, least: int) -> Generator[bytes, None, WholeCopy]:
        """Wait for a snapshot numbered at least ``min_number``. Raises FullSyncError."""
        while True:
            copy = self._copies.get(self.stream, least, replica.dialect)
            while not copy.done.wait(SIGN_S):
                yield from _sign_of_life(replica)
            if copy.number >= least and copy.dialect is replica.dialect:
                copy.check()
                return copy

    def _send_stream(self, replica: Replica, stream_id: bytes, offset: int) -> Iterator[bytes]:
        """Send the stream from this offset on, as it grows."""
        heard_s = 0.0
        while True:
            replica.news.clear()
            now_s = time.monotonic()
            if now_s > heard_s + HEAR_S:
                replica.hear()
                self._warn_of_field_expiry(replica)
                heard_s = now_s
            stream = self.stream
            if stream is None or stream.id != stream_id or stream.has_fault:
                return
            stream.await_from(replica, offset)
            data = stream.read(offset, PART_BYTES)
            if data is None:
                log.warning("replica=%s:%d is too far behind", replica.host, replica.port)
                return
            if data:
                yield data
                yield b""
                offset += len(data)
                time.sleep(REST_S)
            else:
                replica.news.wait(HEAR_S)

    # ---- Called periodically, by one thread ----

    def look(self) -> None:
        """Propose the stream's heartbeats, restart it after a fault, and end it when idle."""
        self._copies.look()
        stream, now_s = self.stream, time.monotonic()
        if stream is None:
            return
        if stream.last_beat is not self._beat[0]:
            self._beat = stream.last_beat, now_s
        silent_s = now_s - self._beat[1]
        if now_s < self._proposed_s + PROPOSE_PAUSE_S:
            return
        is_leader = self._node.is_leader
        change: NewText | None = None
        if stream.has_fault:
            log.error("the stream for replicas has a fault: all get another copy")
            change = _begun_if_needed
        elif self.attached and silent_s > BEAT_S + BEAT_PATIENCE_S * (not is_leader):
            change = _with_heartbeat
        elif is_leader and silent_s > IDLE_S_MAX:
            change = _ended
        if change is not None:
            self._proposed_s = now_s
            propose = partial(self._try_to_change, change)
            if not self._keep(propose):
                propose()

    def _try_to_change(self, change: NewText) -> None:
        with suppress(RaftError):  # the next ``cron`` retries
            self._change(change)

    def _change(
        self, change: NewText, on_done: Callable[[Pending], None] = lambda pending: None
    ) -> bool:
        """Propose a new value for the stream's system key, if it changes. Raises a RaftError."""
        with self._machine.lock:
            version = self._machine.store.system_version(REPLICA_STREAM)
            text = change(self._machine.store.stream)
        if text is None:
            return False
        self._propose([(PLAIN, [b"SYSTEM", REPLICA_STREAM, b"%d" % version, text])], on_done)
        return True


# ---- Updates of the stream's system key ----


def _begun_if_needed(stream: ReplicaStream | None) -> bytes | None:
    is_good = stream is not None and not stream.has_fault
    return None if is_good else secrets.token_hex(20).encode()


def _with_heartbeat(stream: ReplicaStream | None) -> bytes | None:
    return b"%b %d %d" % (stream.id, *stream.last_beat) if stream is not None else None


def _ended(stream: ReplicaStream | None) -> bytes:
    return b""


# ---- Protocol helpers ----


def _sign_of_life(replica: Replica) -> Iterator[bytes]:
    replica.hear()
    yield b"\n"
    yield b""  # flush


def _asked_for(argv: Argv) -> tuple[bytes, int]:
    """Return the stream id in PSYNC, and how many of its bytes the replica has."""
    if len(argv) < 3 or not (argv[2].isdigit() and len(argv[2]) < _DIGITS_MAX):
        return b"", 0
    return argv[1], int(argv[2]) - 1
