"""Backpressure on large requests: limits the bytes in flight under ``--max-memory``.

A connection *reserves* bytes before it reads more of an incomplete request, and releases them when
the request is answered. While it waits for a reservation it reads nothing, so TCP slows its client
down. A request that arrives in one read needs no reservation, and never waits. The bytes come from
one of three *lanes*, which are budgets with separate limits (see Rule 4).

Rule 1: the connection with the oldest reservation in a lane may exceed the lane's limit. Otherwise
half-read requests could fill the lane and deadlock, and a very large request would never fit. A
lane thus holds at most its limit plus one request.

Rule 2: connections are served in the order in which they first asked, so none starves.

Rule 3: a reservation expires after a while, and its bytes then stop counting toward the limit. So
nobody waits long for a client that is slow to send or to read, is paused, or leaves a transaction
open. If a command such as BLPOP blocks, its reservation ends at once.

Rule 4: one lane is for ordinary requests. The second is for requests with long values, so that
ordinary ones don't wait seconds for them. The third is for long replies that need a copy of the
data in memory. A connection reserves bytes in the third lane before it builds such a reply.

Any thread may call the methods. Only ``reserve`` and ``build_reply`` block.
"""

import math
import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Final

from kvstore.protocol.replies import ChunkedBytes
from raft.transport.event_loop import EventLoop

LEASE_S: Final = 1.0
# A request's reservation of memory expires after LEASE_S, plus the time to receive and commit the
# request. That time is estimated from the reserved size at this speed.
SLOW_BYTES_PER_S: Final = 4 << 20
LEASE_S_MAX: Final = 20.0
# A value above this size makes a command slow, because it is written to the Raft log one chunk at a
# time. Such commands have a separate memory budget, so that other requests don't wait behind them.
LONG_VALUE_BYTES: Final = 1 << 20


@dataclass(slots=True)
class _Reservation:
    """The memory that one connection has reserved for its requests or its reply."""

    # The time from which ``expires_s`` is computed. At first it is the time of the first request
    # for memory. Each wait for memory moves it forward, so that waiting does not bring the expiry
    # closer.
    began_s: float
    size_bytes: int = 0
    # When the reservation expires. This is infinite while the connection waits for more memory.
    expires_s: float = math.inf
    wanted_bytes: int = 0  # the additional bytes that the connection waits for
    granted: threading.Event | None = None  # wakes the connection once ``wanted_bytes`` fit


class RequestBudget:
    """Limits the total size of the requests that a node's connections have in flight."""

    def __init__(self, loop: EventLoop) -> None:
        self.is_limited = False
        # Whether a limit was ever set. Connections may still hold reserved memory after the limit
        # is removed, and must release it.
        self.was_limited = False
        self._short, self._long, self.replies = Lane(loop), Lane(loop), Lane(loop)
        self._lanes = self._short, self._long, self.replies
        # The bytes of memory to reserve for a long reply before it is built, while its size is
        # unknown.
        self._unbuilt_reply_bytes = 0

    def set_limit(self, bytes_max: int) -> None:
        """Set the memory limit in bytes, or 0 for none.

        It applies separately to short requests, to long requests, and to replies.
        """
        self.is_limited = bytes_max > 0
        self.was_limited |= self.is_limited
        self._unbuilt_reply_bytes = bytes_max // 2
        for lane in self._lanes:
            lane.set_limit(bytes_max)

    def lane(self, owner: Hashable, value_bytes: int) -> Lane:
        """Return the memory budget to use for an argument of ``value_bytes``.

        Long arguments have their own budget. A connection (``owner``) that has memory reserved
        there uses it for short arguments too.
        """
        return (
            self._long
            if value_bytes > LONG_VALUE_BYTES or owner in self._long.holders
            else self._short
        )

    def build_reply(self, owner: Hashable, build: Callable[[], ChunkedBytes]) -> ChunkedBytes:
        """Reserve memory for a long reply, waiting if others use it all, and then call ``build``.

        Call ``release`` when the reply has been sent.
        """
        if not (reserved_bytes := self._unbuilt_reply_bytes):
            return build()
        self.replies.reserve(owner, reserved_bytes)
        reply = build()
        self.replies.adjust(owner, sum(map(len, reply)) - reserved_bytes)
        self.replies.await_client(owner)
        return reply

    def on_idle(self, owner: Hashable, *, keeps: bool) -> None:
        """Release the memory reserved for the connection ``owner``, which has gone idle.

        A connection is idle while it waits for a request, for a key (BLPOP), or for the end of
        CLIENT PAUSE.

        Pass ``keeps=True`` if the connection still holds requests, such as those queued by MULTI.
        Its reservations then last for at most LEASE_S more. They must expire even so, or an idle
        client could block the others indefinitely.
        """
        for lane in self._lanes:
            if owner in lane.holders:
                (lane.await_client if keeps else lane.release)(owner)

    def release(self, owner: Hashable) -> None:
        """Release any memory that the connection ``owner`` has reserved."""
        self.on_idle(owner, keeps=False)


class Lane:
    """A memory budget. Connections reserve bytes from it, and wait if too few are left."""

    def __init__(self, loop: EventLoop) -> None:
        self._clock = loop.clock
        # A connection's memory is reserved only for a limited time. This timer fires when the
        # earliest of those times runs out.
        self._expiry = loop.call_at(math.inf, self._expire_leases)
        # Guards the fields below. It is never held during I/O or a wait.
        self._lock = threading.Lock()
        self._bytes_max = 0
        self._reserved_bytes = 0
        self.holders: dict[Hashable, _Reservation] = {}  # oldest first
        # The connections that wait for memory and have none reserved yet, in order of arrival.
        self._newcomers: dict[Hashable, _Reservation] = {}

    @property
    def waiting_count(self) -> int:
        """The number of connections that wait in ``reserve``."""
        with self._lock:
            return len(self._newcomers) + sum(h.wanted_bytes > 0 for h in self.holders.values())

    def set_limit(self, bytes_max: int) -> None:
        """Set the limit; 0: none."""
        with self._lock:
            self._bytes_max = bytes_max
            self._grant_locked()

    def try_reserve(self, owner: Hashable, size_bytes: int) -> bool:
        """Add to ``owner``'s reservation if that needs no wait, and return whether it did."""
        if not self._bytes_max:
            return True
        with self._lock:
            held = self.holders.get(owner)
            if held is None:
                if self._newcomers or not self._fits_locked(None, size_bytes):
                    return False
                held = self.holders[owner] = _Reservation(self._clock.now_s())
            elif not self._fits_locked(held, size_bytes):
                return False
            self._add_locked(held, size_bytes)
            return True

    def reserve(self, owner: Hashable, size_bytes: int) -> None:
        """Reserve more memory for the connection ``owner``. Blocks until the budget has room."""
        if self.try_reserve(owner, size_bytes):
            return
        granted = threading.Event()
        with self._lock:
            held = self.holders.get(owner)
            if held is None:
                held = self._newcomers[owner] = _Reservation(self._clock.now_s())
            # Time spent waiting must not bring the expiry closer, so shift ``began_s`` by the
            # length of this wait. This line subtracts the wait's start time, and ``_wake_locked``
            # adds its end time.
            held.began_s -= self._clock.now_s()
            held.wanted_bytes, held.granted, held.expires_s = size_bytes, granted, math.inf
            self._grant_locked()
        granted.wait()

    def adjust(self, owner: Hashable, added_bytes: int) -> None:
        """Change the memory reserved for ``owner`` by ``added_bytes`` (+ or -). Never waits."""
        with self._lock:
            if (held := self.holders.get(owner)) is not None:
                self._add_locked(held, added_bytes)
                self._grant_locked()

    def await_client(self, owner: Hashable) -> None:
        """Shorten ``owner``'s reservation, so that it expires within LEASE_S from now.

        Call this when the connection starts to wait for its client. A large reservation normally
        lasts longer. If the connection reserves more memory later, the normal expiry applies again.
        """
        with self._lock:
            if (held := self.holders.get(owner)) is not None:
                self._lease_locked(held, min(held.expires_s, self._clock.now_s() + LEASE_S))

    def release(self, owner: Hashable) -> None:
        """End ``owner``'s reservation, if it has one."""
        with self._lock:
            if (held := self.holders.pop(owner, None)) is not None:
                self._reserved_bytes -= held.size_bytes
                self._grant_locked()

    def _expire_leases(self) -> None:
        """Take back the reserved memory of connections that have held it for too long."""
        with self._lock:
            now_s = self._clock.now_s()
            for owner in [each for each, held in self.holders.items() if held.expires_s <= now_s]:
                self._reserved_bytes -= self.holders.pop(owner).size_bytes
            self._grant_locked()
            ends_s = (held.expires_s for held in self.holders.values())
            self._expiry.reschedule(min(ends_s, default=math.inf))

    # ---- Caller holds the lock ----

    def _lease_locked(self, held: _Reservation, until_s: float) -> None:
        held.expires_s = until_s
        if until_s < self._expiry.when_s:
            self._expiry.reschedule(until_s)

    def _fits_locked(self, held: _Reservation | None, size_bytes: int) -> bool:
        is_oldest = next(iter(self.holders.values()), None) is held
        return is_oldest or not 0 < self._bytes_max < self._reserved_bytes + size_bytes

    def _add_locked(self, held: _Reservation, size_bytes: int) -> None:
        held.size_bytes += size_bytes
        self._reserved_bytes += size_bytes
        lease_s = min(LEASE_S + held.size_bytes / SLOW_BYTES_PER_S, LEASE_S_MAX)
        self._lease_locked(held, held.began_s + lease_s)

    def _grant_locked(self) -> None:
        """Wake the waiting connections whose bytes fit now, oldest first."""
        for held in self.holders.values():
            if held.wanted_bytes:
                if not self._fits_locked(held, held.wanted_bytes):
                    return
                self._wake_locked(held)
        while self._newcomers:
            owner, held = next(iter(self._newcomers.items()))
            if not self._fits_locked(None, held.wanted_bytes):
                return
            self.holders[owner] = self._newcomers.pop(owner)
            self._wake_locked(held)

    def _wake_locked(self, held: _Reservation) -> None:
        assert held.granted is not None
        held.began_s += self._clock.now_s()
        self._add_locked(held, held.wanted_bytes)
        held.wanted_bytes = 0
        held.granted.set()
