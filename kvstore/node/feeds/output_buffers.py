"""Client output buffers: replies and pushes that wait for slow readers.

Rule 1: a large value is sent directly from the store's objects, with no copy per client.
Rule 2: a client that keeps reading loses no reply, however slow it is. When the unsent replies of
all clients exceed REPLIES_WAITING_BYTES_MAX, clients that have read nothing for a while are
disconnected, longest idle first. Redis closes such clients too (client-output-buffer-limit).
Rule 3: a client may send all its requests before it reads a reply (``DuplexSocket``).
Rule 4: no thread waits to send a push (``OutputBuffer``). The client is disconnected if too many
bytes of pushes are queued for it, but never just because it reads them slowly.

Used by ``kvstore/node/connections/connection.py``. Under ``--max-memory``, replies and pushes also
count toward the limit of ``kvstore/node/overload/client_memory.py``.
"""

import errno
import logging
import math
import select
import socket
import sys
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final, Protocol

from kvstore.node.feeds.client_sockets import (
    send_nonblocking_without_gil,
    sleep_unless_disconnected,
)
from kvstore.protocol.replies import REPLIES_BYTES_MAX, ChunkedBytes, Encoded, reply_size_bytes
from kvstore.settings.buffer_limits import BufferLimit
from raft.transport.sockets import SocketReader, send_nonblocking, shutdown_socket
from raft.util.clock import Clock

log = logging.getLogger(__name__)

REPLIES_WAITING_BYTES_MAX: Final = 256 * 1024 * 1024
# A reply longer than this is sent in chunks of this size. Only such replies count toward
# REPLIES_WAITING_BYTES_MAX.
CHUNK_BYTES: Final = 64 * 1024
# If no chunk of a reply can be sent for this long, the client counts as not reading.
IDLE_S: Final = 5.0
# A client may send its whole pipeline before it reads any reply. To avoid a deadlock, the node
# keeps reading requests at this interval while it waits to send replies.
READ_AHEAD_POLL_S: Final = 0.02
BUFFER_POLL_S: Final = 1.0  # how often to recheck whether more requests may be buffered
# A reply counts toward --max-memory once none of its chunks could be sent for this long. A slow
# reader's socket may be tried only once in BUFFER_POLL_S, so this must be longer.
STALLED_S: Final = 2 * BUFFER_POLL_S
# As in Redis, a client with this many unsent bytes is disconnected at the next push. CONFIG SET
# client-output-buffer-limit changes the limit for subscribers.
PUSHES_WAITING_BYTES_MAX: Final = 32 * 1024 * 1024
# The memory of a queued push beyond its length: once for the message, and once in each queue.
_PUSH_OVERHEAD_BYTES: Final = 140
_QUEUE_ITEM_BYTES: Final = 16
# The memory of the results that a pipeline holds while it waits to send some of them.
_RESULTS_BYTES: Final = REPLIES_BYTES_MAX * 3 // 2


def coalesce_replies(replies: Iterable[Encoded]) -> Iterator[Encoded]:
    """Join short replies into larger writes. A long reply is passed on without copying.

    An empty reply is a flush: everything gathered is yielded before the next reply is requested.
    """
    group: list[bytes] = []
    size_bytes = 0
    for reply in replies:
        if isinstance(reply, ChunkedBytes) or len(reply) > CHUNK_BYTES:
            if group:
                yield _take_joined(group)
            yield reply
        elif not reply:
            if group:
                yield _take_joined(group)
        else:
            group.append(reply)
            size_bytes += len(reply)
            if size_bytes <= CHUNK_BYTES:
                continue
            yield _take_joined(group)
        size_bytes = 0
    if group:
        yield _take_joined(group)


def _take_joined(group: list[bytes]) -> bytes:
    """Join the replies and empty the list, so that a slow client does not hold them twice."""
    joined = b"".join(group)
    group.clear()
    return joined


def rechunk(buffers: Iterable[bytes]) -> Iterator[bytes | memoryview]:
    """Yield the same bytes in chunks of up to CHUNK_BYTES."""
    group: list[bytes] = []
    size_bytes = 0
    for buffer in buffers:
        size_bytes += len(buffer)
        if size_bytes > CHUNK_BYTES and group:
            yield b"".join(group)
            group.clear()
            size_bytes = len(buffer)
        if size_bytes <= CHUNK_BYTES:
            group.append(buffer)
            continue
        with memoryview(buffer) as view:
            for begin in range(0, len(buffer), CHUNK_BYTES):
                yield view[begin : begin + CHUNK_BYTES]
        size_bytes = 0
    if group:
        yield b"".join(group)


@dataclass(eq=False, slots=True)
class PendingSend:
    """A large reply that is being sent."""

    buffers: Sequence[bytes]
    disconnect: Callable[[], None]
    progress_s: float  # when part of the reply was last sent successfully

    @property
    def source_bytes(self) -> int:
        """The memory of the results that a single buffer, and the next ones, are encoded from."""
        return 0 if isinstance(self.buffers, ChunkedBytes) else _RESULTS_BYTES


class Sendable(Protocol):
    """A socket, or an object with the same ``sendall``."""

    def sendall(self, data: bytes | memoryview, /) -> None: ...


class ByteCounter:
    """Counts the bytes sent to clients, or those received. Any thread may use it.

    ``record`` is called for every request, so it must be fast. It is simply the ``append`` of a
    list, which is four times as fast as a Python method. ``totals`` sums and empties that list, and
    is called several times a second.
    """

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self.record: Final = self._sizes.append  # call it with the byte count of each send or recv
        self._lock = threading.Lock()  # guards the two totals below
        self._calls_count = self._bytes = 0

    def reset(self) -> None:
        self.totals()
        with self._lock:
            self._calls_count = self._bytes = 0

    def totals(self) -> tuple[int, int]:
        """Return the total bytes, and the number of system calls that moved any."""
        with self._lock:
            sizes = self._sizes[:]
            del self._sizes[: len(sizes)]  # not ``clear``: other threads may have appended since
            self._bytes += sum(sizes)
            # Don't count calls that moved 0 bytes, such as a send to a full socket.
            self._calls_count += len(sizes) - sizes.count(0)
            return self._bytes, self._calls_count


class Traffic:
    """The byte counters for data received from and sent to clients."""

    def __init__(self) -> None:
        self.received, self.sent = ByteCounter(), ByteCounter()

    def reset(self) -> None:
        self.received.reset()
        self.sent.reset()


class QueuedPushes:
    """Counts the memory of the pushes in all output buffers. A shared message counts once."""

    def __init__(self) -> None:
        # An output buffer calls ``on_full`` after a push that leaves more than ``bytes_max`` here.
        self.bytes_max = sys.maxsize
        self.on_full: Callable[[], None] = lambda: None
        # Guards the fields below. No other lock is taken while it is held.
        self._lock = threading.Lock()
        self._queue_counts: dict[int, int] = {}  # by the ``id`` of each message
        self._long_sizes: dict[int, int] = {}  # by ``id``, for messages above REPLIES_BYTES_MAX
        self.size_bytes = 0

    def __contains__(self, message: bytes) -> bool:
        return id(message) in self._queue_counts

    @property
    def largest_bytes(self) -> int:
        """The size of the largest message, or 0 if none is long."""
        with self._lock:
            return max(self._long_sizes.values(), default=0)

    def add(self, message: bytes) -> None:
        """Count a message. The caller must keep a reference to it until it calls ``remove``."""
        key = id(message)
        with self._lock:
            count = self._queue_counts.get(key, 0)
            self._queue_counts[key] = count + 1
            self.size_bytes += _QUEUE_ITEM_BYTES
            if not count:
                self.size_bytes += len(message) + _PUSH_OVERHEAD_BYTES
                if len(message) > REPLIES_BYTES_MAX:
                    self._long_sizes[key] = len(message)

    def remove(self, messages: Iterable[bytes]) -> None:
        with self._lock:
            for message in messages:
                key = id(message)
                self.size_bytes -= _QUEUE_ITEM_BYTES
                if count := self._queue_counts[key] - 1:
                    self._queue_counts[key] = count
                else:
                    del self._queue_counts[key]
                    self._long_sizes.pop(key, None)
                    self.size_bytes -= len(message) + _PUSH_OVERHEAD_BYTES


class ReplySender:
    """Sends replies, and limits the memory that unsent ones hold across all connections."""

    def __init__(
        self,
        clock: Clock,
        bytes_max: int = REPLIES_WAITING_BYTES_MAX,
        traffic: Traffic | None = None,
    ) -> None:
        self._bytes_max = bytes_max
        self.clock = clock
        # Guards the fields below. It is never held during I/O.
        self._lock = threading.Lock()
        self._waiting: set[PendingSend] = set()
        # The total size of the replies being sent. A shared buffer counts once for each client.
        self._bytes = 0
        # The total size of the requests that are buffered for clients that keep sending without
        # reading their replies (see ``DuplexSocket``).
        self.requests_bytes = 0
        self.traffic = traffic or Traffic()
        # The buffers with unsent data. Each adds and removes itself, under its own lock.
        self.backlogged: set[OutputBuffer] = set()
        self.pushes = QueuedPushes()

    def can_buffer_requests(self, own_bytes: int) -> bool:
        """Whether to read more requests from a client that is not reading its replies.

        All clients share one memory limit. ``own_bytes`` is how much is buffered for this client
        already. Reading stops once this client holds as much as is still free. So one client can
        take at most half of the limit, and leaves room for the others.
        """
        return own_bytes < self._bytes_max - self._bytes - self.requests_bytes

    def count_buffered_requests(self, added_bytes: int) -> None:
        """Adjust the total of buffered requests. ``added_bytes`` may be negative."""
        with self._lock:
            self.requests_bytes += added_bytes

    def send(self, sock: Sendable, replies: Encoded, disconnect: Callable[[], None]) -> None:
        """Send all of ``replies``. Another thread may call ``disconnect`` meanwhile. Raises OSError."""
        if isinstance(replies, bytes) and len(replies) <= CHUNK_BYTES:
            sock.sendall(replies)
            self.traffic.sent.record(len(replies))
            return
        buffers = replies if isinstance(replies, ChunkedBytes) else (replies,)
        size_bytes = reply_size_bytes(replies)
        waiting = PendingSend(buffers, disconnect, self.clock.now_s())
        with self._lock:
            self._waiting.add(waiting)
            self._bytes += size_bytes
        try:
            for chunk in rechunk(buffers):
                sock.sendall(chunk)
                self.traffic.sent.record(len(chunk))
                waiting.progress_s = self.clock.now_s()
        finally:
            with self._lock:
                self._waiting.discard(waiting)
                self._bytes -= size_bytes

    def list_stalled(self, since_s: float) -> list[PendingSend]:
        """Return the large replies of which nothing could be sent since this time."""
        with self._lock:
            return [each for each in self._waiting if each.progress_s <= since_s]

    def abort(self, send: PendingSend) -> None:
        """Disconnect the client of a reply, which is then no longer listed as stalled."""
        with self._lock:
            self._waiting.discard(send)
        send.disconnect()

    def enforce_limit(self) -> None:
        """Disconnect clients that are not reading, if over the limit. Called periodically."""
        if self._bytes <= self._bytes_max:
            return
        with self._lock:
            waiting = sorted(self._waiting, key=lambda w: w.progress_s)
        # Several clients may be sending the same large value, which is in memory only once. So
        # count each buffer once, and as freed only when the last of its clients is disconnected.
        sharers = Counter(id(buffer) for w in waiting for buffer in w.buffers)
        held_bytes = sum(
            {id(buffer): len(buffer) for w in waiting for buffer in w.buffers}.values()
        )
        for slowest in waiting:
            if held_bytes <= self._bytes_max or slowest.progress_s > self.clock.now_s() - IDLE_S:
                break
            for buffer in slowest.buffers:
                sharers[id(buffer)] -= 1
                if not sharers[id(buffer)]:
                    held_bytes -= len(buffer)
            log.warning("a client that does not read is cut off: too many replies wait")
            slowest.disconnect()


class DuplexSocket:
    """Sends replies, and buffers the client's requests while the client is not reading.

    Most libraries send a whole pipeline before reading any reply. If the server stopped reading,
    both sides would deadlock until a timeout. The server buffers requests rather than replies
    because replies are usually larger.
    """

    def __init__(
        self,
        sock: socket.socket,
        replies: ReplySender,
        stall_s: float,
        may_receive: Callable[[], bool],
    ) -> None:
        """``stall_s`` is the timeout for a client that neither reads nor sends.

        Whenever a send has to wait, the sending thread calls ``may_receive``. If that returns True,
        the thread may use the wait to read and buffer more of the client's requests.
        """
        self._sock = sock
        self._replies = replies
        self.stall_s = stall_s
        self._may_receive = may_receive
        self._received: deque[bytes] = deque()
        self.received_bytes = 0  # the size of the buffered requests
        self._has_ended = False

    @property
    def has_received(self) -> bool:
        return bool(self._received)

    def pop_received(self) -> bytes:
        """Return the next buffered bytes. Empty data means EOF."""
        data = self._received.popleft()
        self._count_buffered(-sys.getsizeof(data))
        return data

    def _count_buffered(self, added_bytes: int) -> None:
        self.received_bytes += added_bytes
        self._replies.count_buffered_requests(added_bytes)

    def sendall(self, data: bytes | memoryview, /) -> None:
        """Send all data. Raises OSError, such as BlockingIOError if the client stalls."""
        with memoryview(data) as view:
            at, progress_s = 0, self._replies.clock.now_s()
            while at < len(view):
                try:
                    at += send_nonblocking_without_gil(self._sock, view[at:])
                except BlockingIOError:
                    if self._poll():
                        progress_s = self._replies.clock.now_s()
                    elif self._replies.clock.now_s() > progress_s + self.stall_s:
                        raise

    def _poll(self) -> bool:
        """Wait briefly. Returns whether the socket became writable or received data."""
        # Ask again on every poll whether there is room to buffer requests, because other clients
        # may have freed memory.
        receives = self._may_buffer_more()
        poll = select.poll()
        poll.register(self._sock, select.POLLOUT | (select.POLLIN if receives else 0))
        events = poll.poll(BUFFER_POLL_S * 1000)
        if events and receives and events[0][1] & select.POLLIN:
            self._receive()
        return bool(events)

    def receive_now(self) -> None:
        """Buffer some received data without blocking, while another thread sends. Raises OSError."""
        # Limit the number of reads, because other threads may be waiting for a lock that the caller
        # holds.
        for _ in range(REPLIES_BYTES_MAX // CHUNK_BYTES):
            if not self._may_buffer_more() or not self._receive():
                return

    def _may_buffer_more(self) -> bool:
        can_buffer = self._replies.can_buffer_requests(self.received_bytes)
        return not self._has_ended and can_buffer and self._may_receive()

    def _receive(self) -> bool:
        """Read from the socket once, and buffer the data.

        Returns False if there is no data, or only part of a TLS record.
        """
        try:
            data = SocketReader(CHUNK_BYTES).receive(self._sock)
        except BlockingIOError:
            return False
        self._received.append(data)
        self._count_buffered(sys.getsizeof(data))
        self._has_ended = not data
        return True

    def close(self) -> None:
        """Discard the requests that were read ahead while a reply was being sent."""
        # Break the reference cycle, so that the memory is freed together with the connection.
        self._may_receive = lambda: False
        while self._received:
            self.pop_received()


class OutputBuffer:
    """Serializes the pushes and replies for a client that receives pushes.

    The kernel accepts most data immediately. A thread ``output-drain`` sends the rest, and exits
    when the buffer is empty.
    """

    def __init__(
        self,
        sock: socket.socket,
        replies: ReplySender,
        limit: Callable[[], BufferLimit | None] = lambda: None,
        address: str = "",
    ) -> None:
        """``limit`` returns this client's client-output-buffer-limit, or None for the default.

        It must not block.
        """
        self._sock = sock
        self._replies = replies
        self._limit = limit
        self._address = address  # the client's address, for log messages
        # Guards the fields below, and every use of the socket except by ``output-drain``.
        self._lock = threading.Lock()
        self._progress = threading.Condition(self._lock)
        # The replies and push messages that are not sent yet. A thread named "output-drain" runs as
        # long as there are any.
        self._waiting: deque[Encoded] = deque()
        self._waiting_bytes = 0  # It leaves out what is already sent of a long item.
        # The push messages among them, which ``QueuedPushes`` counts. It is empty once closed.
        self._pushes: deque[bytes] = deque()
        # items queued so far, and how many of those were sent
        self._added_count = self._sent_count = 0
        self.progress_s = 0.0  # when ``output-drain`` started, or last sent a chunk
        # The number of queued items up to and including the replies that ``send`` is waiting for.
        # ``send`` returns once ``_sent_count`` has reached it.
        self._awaited_count = 0
        self._over_soft_limit_since_s: float | None = None
        self._is_closed = self._was_reset = False
        # The thread "output-drain" calls this once it has sent everything queued. It must not
        # block.
        self.on_empty: Callable[[], None] = lambda: None

    def push(self, message: bytes) -> None:
        """Queue a push message. Never blocks; any thread."""
        with self._lock:
            if self._waiting:
                self._enforce_limit_locked()
            queued = self._add_locked(message)
            if not isinstance(queued, bytes):
                return
            self._pushes.append(queued)
            self._replies.pushes.add(queued)
        pushes = self._replies.pushes
        if pushes.size_bytes > pushes.bytes_max:
            pushes.on_full()

    @property
    def has_pushes(self) -> bool:
        """Whether closing the client would release any queued push."""
        return bool(self._pushes)

    def evict(self, reason: str) -> None:
        """Disconnect the client to free its queued pushes, and log ``reason``. Never blocks."""
        with self._lock:
            if not self._is_closed:
                log.warning(
                    "a subscriber is cut off: %d bytes of messages wait%s, and %s",
                    self._waiting_bytes,
                    self._address and f" for {self._address}",
                    reason,
                )
                self._close_locked()

    def enforce_limit(self) -> None:
        """Disconnect the client if its output buffer is over a configured limit. Never blocks.

        The limit is also checked at each push. This method covers a client that gets no more
        pushes.
        """
        if self._waiting and self._limit() is not None:
            with self._lock:
                self._enforce_limit_locked()

    def _enforce_limit_locked(self) -> None:
        configured = self._limit()
        limit = configured or BufferLimit(PUSHES_WAITING_BYTES_MAX)
        is_over = 0 < limit.hard_bytes < self._waiting_bytes
        if not 0 < limit.soft_bytes < self._waiting_bytes:
            self._over_soft_limit_since_s = None
        elif self._over_soft_limit_since_s is None:
            self._over_soft_limit_since_s = self._replies.clock.now_s()
        else:
            is_over |= self._replies.clock.now_s() - self._over_soft_limit_since_s > limit.soft_s
        if is_over and not self._is_closed:
            log.warning(
                "a subscriber that does not read is cut off: %d bytes of messages wait%s, more than %s allows",
                self._waiting_bytes,
                self._address and f" for {self._address}",
                "client-output-buffer-limit" if configured else "the fixed limit",
            )
            self._close_locked()

    def send(
        self,
        replies: Encoded,
        while_waiting: Callable[[], None] = lambda: None,
        stall_s: float = math.inf,
    ) -> None:
        """Queue replies, and wait until they are sent. Raises OSError if they can't be.

        A failure to send a later push message does not raise, because the client may have read the
        replies.

        ``while_waiting`` is called periodically during a slow send, and must not block. The client
        is disconnected if no whole chunk can be sent to it for ``stall_s``.
        """
        with self._lock:
            self._add_locked(replies)
            is_refused = self._is_closed
            mine = self._awaited_count = self._added_count
            began_s = self._replies.clock.now_s()
            while self._waiting and self._sent_count < mine:
                if self._progress.wait(READ_AHEAD_POLL_S):
                    continue
                while_waiting()
                if self._replies.clock.now_s() > max(began_s, self.progress_s) + stall_s:
                    self._close_locked()
                    raise BlockingIOError(errno.EAGAIN, "the client does not read its replies")
            if is_refused or self._sent_count < mine:
                raise ConnectionError("the client is cut off")

    def was_reset(self) -> bool:
        """Whether a send has failed with ConnectionResetError.

        The socket reports a reset only once, so the caller can't find out by asking the socket.
        """
        with self._lock:
            while self._waiting and not sleep_unless_disconnected(self._sock, 0):
                # The client has disconnected, so the send in progress is about to fail. Wait to see
                # whether it fails with ConnectionResetError.
                self._progress.wait()
            return self._was_reset

    def close(self) -> None:
        """Send nothing more. When this returns, no thread uses the socket."""
        with self._lock:
            self._close_locked()
            while self._waiting:
                self._progress.wait()

    @property
    def is_empty(self) -> bool:
        """Whether everything is sent."""
        return not self._waiting

    @property
    def backlog(self) -> tuple[int, int]:
        """The number of unsent replies and pushes, and their size."""
        return len(self._waiting), self._waiting_bytes

    def _close_locked(self) -> None:
        self._is_closed = True
        self._replies.pushes.remove(self._pushes)
        self._pushes.clear()
        shutdown_socket(self._sock)

    def _fail_locked(self, error: OSError) -> None:
        self._was_reset |= isinstance(error, ConnectionResetError)
        self._close_locked()

    def _add_locked(self, data: Encoded) -> Encoded | None:
        """Send what the socket takes at once, and queue the rest. Returns what was queued."""
        if self._is_closed:
            return None
        if not self._waiting:
            try:
                # Try to send a short message at once. Don't try with a long one: slicing off the
                # unsent part would make a large copy for each slow subscriber.
                if isinstance(data, bytes) and len(data) <= CHUNK_BYTES:
                    sent_bytes = send_nonblocking(self._sock, data)
                    self._replies.traffic.sent.record(sent_bytes)
                    data = data[sent_bytes:]
            except BlockingIOError:
                pass
            except OSError as error:
                self._fail_locked(error)
                return None
            if not data:
                return None
            try:
                threading.Thread(
                    target=self._send_backlog, name="output-drain", daemon=True
                ).start()
            except RuntimeError:  # the process can't start another thread
                self._close_locked()
                return None
            self.progress_s = self._replies.clock.now_s()
            self._replies.backlogged.add(self)
        self._waiting.append(data)
        self._waiting_bytes += reply_size_bytes(data)
        self._added_count += 1
        return data

    # ---- Thread output-drain ----

    def sendall(self, data: bytes | memoryview, /) -> None:
        """Send one piece of a reply, however long that takes. ``ReplySender`` calls this."""
        self._sock.sendall(data)
        with self._lock:
            self._waiting_bytes -= len(data)
            self.progress_s = self._replies.clock.now_s()

    def _peek_batch_locked(self) -> list[Encoded]:
        """Return the next items to send: one of any size, or several within CHUNK_BYTES."""
        # If ``send`` is waiting for some replies, send nothing beyond them in this batch. Otherwise
        # a failure on a later push message would make ``send`` report its replies as failed.
        count = self._awaited_count - self._sent_count
        batch: list[Encoded] = []
        size_bytes = 0
        for item in islice(self._waiting, count if count > 0 else None):
            size_bytes += reply_size_bytes(item)
            if batch and size_bytes > CHUNK_BYTES:
                break
            batch.append(item)
        return batch

    def _send_backlog(self) -> None:
        while True:
            with self._lock:
                waiting = self._peek_batch_locked()
            try:
                for group in coalesce_replies(waiting):
                    self._replies.send(self, group, partial(shutdown_socket, self._sock))
            except OSError as error:  # the client is gone, or was disconnected
                with self._lock:
                    self._fail_locked(error)
                    self._waiting.clear()
                    self._replies.backlogged.remove(self)
                    self._progress.notify_all()
                return
            with self._lock:
                sent_pushes = []
                for item in waiting:
                    self._waiting.popleft()
                    if self._pushes and self._pushes[0] is item:
                        sent_pushes.append(self._pushes.popleft())
                self._replies.pushes.remove(sent_pushes)
                self._sent_count += len(waiting)
                self._progress.notify_all()
                if not self._waiting:
                    self._over_soft_limit_since_s = None
                    self._replies.backlogged.remove(self)
                    break
        self.on_empty()
