"""Replies and pushes that wait for their readers.

Rule 1: a large value is sent from the objects that the store holds. No copy waits with a client.
Rule 2: a client that reads loses nothing, however slowly it reads. If more than
REPLIES_WAITING_BYTES_MAX wait, the clients are cut off that have taken nothing for a while,
beginning with the longest. Redis closes such clients too (client-output-buffer-limit).
Rule 3: a client may send all its requests before it reads a reply (``TwoWaySocket``).
Rule 4: nobody waits for a client that gets pushes (``Outbox``). It is cut off if too many wait.

Used by ``kvstore/server/connection.py`` and, for the bound, by ``kvstore/server/listener.py``.
"""

from __future__ import annotations

import logging
import select
import socket
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Protocol

from kvstore.protocol.replies import REPLIES_BYTES_MAX, Encoded, Pieces, reply_size_bytes
from kvstore.sockets import send_part
from raft.transport.sockets import Receiver, cut, send_without_waiting

log = logging.getLogger(__name__)

REPLIES_WAITING_BYTES_MAX: Final = 256 * 1024 * 1024
# Longer replies are sent in parts of this size. Shorter ones do not count.
PART_BYTES: Final = 64 * 1024
# A client that has not taken a part within this time does not read.
IDLE_S: Final = 5.0
LOOK_S: Final = 0.02  # how often a client that takes replies slowly is heard meanwhile
ROOM_LOOK_S: Final = 1.0  # between two checks whether there is room for its requests again
# If a client has this much to read and gets one more push, it is cut off. It is Redis' limit too.
# CONFIG SET client-output-buffer-limit changes it for subscribers.
PUSHES_WAITING_BYTES_MAX: Final = 32 * 1024 * 1024


def grouped(replies: Iterable[Encoded]) -> Iterator[Encoded]:
    """The same bytes, with short replies joined. A long one is not copied.

    An empty one is a flush: what has gathered comes before the next reply is asked for.
    """
    group: list[bytes] = []
    size_bytes = 0
    for reply in replies:
        if isinstance(reply, Pieces) or len(reply) > REPLIES_BYTES_MAX:
            if group:
                yield b"".join(group)
            yield reply
        elif not reply:
            if group:
                yield b"".join(group)
        else:
            group.append(reply)
            size_bytes += len(reply)
            if size_bytes <= REPLIES_BYTES_MAX:
                continue
            yield b"".join(group)
        group.clear()
        size_bytes = 0
    if group:
        yield b"".join(group)


def parts_of(pieces: Iterable[bytes]) -> Iterator[bytes | memoryview]:
    """The same bytes, up to PART_BYTES at a time."""
    group: list[bytes] = []
    size_bytes = 0
    for piece in pieces:
        size_bytes += len(piece)
        if size_bytes > PART_BYTES and group:
            yield b"".join(group)
            group.clear()
            size_bytes = len(piece)
        if size_bytes <= PART_BYTES:
            group.append(piece)
            continue
        with memoryview(piece) as view:
            for begin in range(0, len(piece), PART_BYTES):
                yield view[begin : begin + PART_BYTES]
        size_bytes = 0
    if group:
        yield b"".join(group)


@dataclass(eq=False, slots=True)
class _Waiting:
    """Replies that are being sent."""

    pieces: Sequence[bytes]
    cut_off: Callable[[], None]
    moved_s: float  # when the client last took a part


class Sendable(Protocol):
    """A socket, or what sends like one."""

    def sendall(self, data: bytes | memoryview, /) -> None: ...


class Flow:
    """How much has gone one way between clients and this node. Any thread.

    Each request notes a size here, and to append to a list takes a quarter of what any method takes. The sizes are
    added up when somebody looks, which happens several times a second.
    """

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self.note: Final = self._sizes.append  # the bytes that a call of the system has moved
        self._lock = threading.Lock()  # guards the next two
        self._calls_count = self._bytes = 0

    def reset(self) -> None:
        """Begin anew."""
        self.look()
        with self._lock:
            self._calls_count = self._bytes = 0

    def look(self) -> tuple[int, int]:
        """The bytes, and how many calls of the system have moved some."""
        with self._lock:
            sizes = self._sizes[:]
            del self._sizes[: len(sizes)]  # others may have come
            self._bytes += sum(sizes)
            self._calls_count += len(sizes) - sizes.count(0)  # a client may have had no room
            return self._bytes, self._calls_count


class Traffic:
    """How much has come from clients and gone to them."""

    def __init__(self) -> None:
        self.received, self.sent = Flow(), Flow()

    def reset(self) -> None:
        """Begin anew."""
        self.received.reset()
        self.sent.reset()


class WaitingReplies:
    """All replies that are being sent on a server's connections."""

    def __init__(
        self,
        bytes_max: int = REPLIES_WAITING_BYTES_MAX,
        clock: Callable[[], float] = time.monotonic,
        traffic: Traffic | None = None,
    ) -> None:
        self._bytes_max = bytes_max
        self._clock = clock
        # Guards the fields below. Held for memory work only.
        self._lock = threading.Lock()
        self._waiting: set[_Waiting] = set()
        self._bytes = 0  # of all; what several clients share counts for each of them
        self.requests_bytes = 0  # that have come behind them, and wait too: see ``TwoWaySocket``
        self.traffic = traffic or Traffic()

    def has_room(self, own_bytes: int) -> bool:
        """Whether a client of which ``own_bytes`` of requests wait here may add to them.

        It gets as much as it leaves to all others. So one that never reads stops nobody else.
        """
        return own_bytes < self._bytes_max - self._bytes - self.requests_bytes

    def note_requests(self, added_bytes: int) -> None:
        """Count the requests that wait behind replies; ``added_bytes`` is negative if some have gone."""
        with self._lock:
            self.requests_bytes += added_bytes

    def send(self, sock: Sendable, replies: Encoded, cut_off: Callable[[], None]) -> None:
        """``sendall``. Another thread may call ``cut_off`` meanwhile. Raises OSError."""
        if isinstance(replies, bytes) and len(replies) <= PART_BYTES:
            sock.sendall(replies)
            self.traffic.sent.note(len(replies))
            return
        pieces = replies if isinstance(replies, Pieces) else (replies,)
        size_bytes = reply_size_bytes(replies)
        waiting = _Waiting(pieces, cut_off, self._clock())
        with self._lock:
            self._waiting.add(waiting)
            self._bytes += size_bytes
        try:
            for part in parts_of(pieces):
                sock.sendall(part)
                self.traffic.sent.note(len(part))
                waiting.moved_s = self._clock()
        finally:
            with self._lock:
                self._waiting.discard(waiting)
                self._bytes -= size_bytes

    def make_room(self) -> None:
        """Cut off clients that do not read, if too much waits. Called again and again."""
        if self._bytes <= self._bytes_max:
            return
        with self._lock:
            waiting = sorted(self._waiting, key=lambda w: w.moved_s)
        # A piece that several clients share is in memory once, until the last of them is cut off.
        sharers = Counter(id(piece) for w in waiting for piece in w.pieces)
        held_bytes = sum({id(piece): len(piece) for w in waiting for piece in w.pieces}.values())
        for slowest in waiting:
            if held_bytes <= self._bytes_max or slowest.moved_s > self._clock() - IDLE_S:
                break
            for piece in slowest.pieces:
                sharers[id(piece)] -= 1
                if not sharers[id(piece)]:
                    held_bytes -= len(piece)
            log.warning("a client that does not read is cut off: too many replies wait")
            slowest.cut_off()


class TwoWaySocket:
    """Sends replies, and keeps what the client sends as long as it takes none.

    Most libraries send all requests of a pipeline before they read a reply. If this side did not
    read meanwhile, both would wait for each other until one gives up. The requests are kept, and not
    their replies, because these are mostly larger.
    """

    def __init__(
        self,
        sock: socket.socket,
        replies: WaitingReplies,
        stall_s: float,
        may_receive: Callable[[], bool],
    ) -> None:
        """The client may stand still for ``stall_s``.

        ``may_receive`` is asked by the thread that sends, whenever it has to wait.
        """
        self._sock = sock
        self._replies = replies
        self._stall_s = stall_s
        self._may_receive = may_receive
        self._received: deque[bytes] = deque()
        self.received_bytes = 0  # of requests that wait here
        self._has_ended = False

    @property
    def has_received(self) -> bool:
        return bool(self._received)

    def take(self) -> bytes:
        """The next bytes of those that were received; b"" is the end."""
        data = self._received.popleft()
        self._note(-sys.getsizeof(data))
        return data

    def _note(self, added_bytes: int) -> None:
        self.received_bytes += added_bytes
        self._replies.note_requests(added_bytes)

    def sendall(self, data: bytes | memoryview, /) -> None:
        """Raises OSError, such as BlockingIOError if the client neither reads nor sends."""
        with memoryview(data) as view:
            at, moved_s = 0, time.monotonic()
            while at < len(view):
                try:
                    at += send_part(self._sock, view[at:])
                except BlockingIOError:
                    if self._wait():
                        moved_s = time.monotonic()
                    elif time.monotonic() > moved_s + self._stall_s:
                        raise

    def _wait(self) -> bool:
        """Whether the client takes more, or has sent something. Looks for a moment only."""
        receives = self._may_keep_more()  # others may have made room since the last look
        poll = select.poll()
        poll.register(self._sock, select.POLLOUT | (select.POLLIN if receives else 0))
        events = poll.poll(ROOM_LOOK_S * 1000)
        if events and receives and events[0][1] & select.POLLIN:
            self._receive()
        return bool(events)

    def receive_now(self) -> None:
        """Keep some of what has arrived, for a thread that lets another one send. Raises OSError."""
        for _ in range(REPLIES_BYTES_MAX // PART_BYTES):  # others may wait for the caller's lock
            if not self._may_keep_more() or not self._receive():
                return

    def _may_keep_more(self) -> bool:
        has_room = self._replies.has_room(self.received_bytes)
        return not self._has_ended and has_room and self._may_receive()

    def _receive(self) -> bool:
        """False: nothing is there, or half of a TLS record."""
        try:
            data = Receiver(PART_BYTES).receive(self._sock)
        except BlockingIOError:
            return False
        self._received.append(data)
        self._note(sys.getsizeof(data))
        self._has_ended = not data
        return True

    def close(self) -> None:
        """Nobody will take what was received."""
        self._may_receive = lambda: False  # no cycle: the memory has to go with the connection
        while self._received:
            self.take()


class BufferLimit(NamedTuple):
    """How much may wait for a client that gets pushes; 0 bytes: no limit."""

    hard_bytes: int
    soft_bytes: int = 0  # may be exceeded for ``soft_s`` without a break
    soft_s: int = 0


class Outbox:
    """Everything that is sent to a client that gets pushes: those and its replies, one by one.

    The kernel takes most of it at once. The rest is sent by a thread ``client-slow``, which ends
    when nothing is left.
    """

    def __init__(
        self,
        sock: socket.socket,
        replies: WaitingReplies,
        limit: Callable[[], BufferLimit | None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
        address: str = "",
    ) -> None:
        """``limit`` returns the client's present limit, or None for the default. It must not wait."""
        self._sock = sock
        self._replies = replies
        self._limit = limit
        self._address = address  # of the client, for the log
        self._clock = clock
        # Guards the fields below, and every use of the socket but for that by ``client-slow``.
        self._lock = threading.Lock()
        self._progress = threading.Condition(self._lock)
        # ``client-slow`` runs as long as there is something.
        self._waiting: deque[Encoded] = deque()
        self._waiting_bytes = 0
        self._added_count = self._sent_count = 0  # what has waited, and waits no more
        self._over_soft_limit_since_s: float | None = None
        self._is_closed = False
        # Called by ``client-slow`` when the client has taken all. It must not wait.
        self.on_empty: Callable[[], None] = lambda: None

    def push(self, message: bytes) -> None:
        """Send a message that answers no request. Never waits, from any thread."""
        with self._lock:
            if self._waiting:
                self._enforce_limit_locked()
            self._add_locked(message)

    def enforce_limit(self) -> None:
        """Cut the client off if too much waits, also when no further push comes. Never waits."""
        if self._waiting:
            with self._lock:
                self._enforce_limit_locked()

    def _enforce_limit_locked(self) -> None:
        configured = self._limit()
        limit = configured or BufferLimit(PUSHES_WAITING_BYTES_MAX)
        is_over = 0 < limit.hard_bytes < self._waiting_bytes
        if not 0 < limit.soft_bytes < self._waiting_bytes:
            self._over_soft_limit_since_s = None
        elif self._over_soft_limit_since_s is None:
            self._over_soft_limit_since_s = self._clock()
        else:
            is_over |= self._clock() - self._over_soft_limit_since_s > limit.soft_s
        if is_over and not self._is_closed:
            log.warning(
                "a subscriber that does not read is cut off: %d bytes of messages wait%s, more than %s allows",
                self._waiting_bytes,
                self._address and f" for {self._address}",
                "client-output-buffer-limit" if configured else "the fixed limit",
            )
            self._close_locked()

    def send(self, replies: Encoded, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Send replies after everything that waits; returns when they are sent. Raises OSError.

        If that takes long, ``meanwhile`` is called again and again. It must not wait.
        """
        with self._lock:
            self._add_locked(replies)
            mine = self._added_count
            while self._waiting and self._sent_count < mine:
                if not self._progress.wait(LOOK_S):
                    meanwhile()
            if self._is_closed:
                raise ConnectionError("the client is cut off")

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
    def waiting(self) -> tuple[int, int]:
        """How many replies and pushes are not sent yet, and their bytes."""
        return len(self._waiting), self._waiting_bytes

    def _close_locked(self) -> None:
        self._is_closed = True
        cut(self._sock)

    def _add_locked(self, data: Encoded) -> None:
        if self._is_closed:
            return
        if not self._waiting:
            try:
                # A long one is left whole: its rest would be a copy for each slow subscriber.
                if isinstance(data, bytes) and len(data) <= PART_BYTES:
                    sent_bytes = send_without_waiting(self._sock, data)
                    self._replies.traffic.sent.note(sent_bytes)
                    data = data[sent_bytes:]
            except BlockingIOError:
                pass
            except OSError:
                return  # the client is gone, which its own thread will see
            if not data:
                return
            try:
                threading.Thread(target=self._run_slow, name="client-slow", daemon=True).start()
            except RuntimeError:  # no thread is left
                self._close_locked()
                return
        self._waiting.append(data)
        self._waiting_bytes += reply_size_bytes(data)
        self._added_count += 1

    # ---- Thread client-slow ----

    def _run_slow(self) -> None:
        while True:
            with self._lock:
                waiting = tuple(self._waiting)
            try:
                for group in grouped(waiting):
                    self._replies.send(self._sock, group, partial(cut, self._sock))
            except OSError:  # it is gone, cut off, or stood still for too long
                with self._lock:
                    self._close_locked()
                    self._waiting.clear()
                    self._progress.notify_all()
                return
            with self._lock:
                for replies in waiting:
                    self._waiting.popleft()
                    self._waiting_bytes -= reply_size_bytes(replies)
                self._sent_count += len(waiting)
                self._progress.notify_all()
                if not self._waiting:
                    self._over_soft_limit_since_s = None
                    break
        self.on_empty()
