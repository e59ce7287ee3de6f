"""``ArrivalOrder``: keeps a request from overtaking another client's that waits in the proxy.

A request waits in the proxy while its client's previous batch is in flight, or while the client has
no connection to a node. A node keeps the order of what has reached it, so the proxy only has to
send in order. An *arrival* is the requests of one read from a client's socket. Its *predecessors*
are the unsent arrivals of other clients that must go first.

Rule 1: a request follows the earlier writes that name one of its keys (``request_keys.py``). A
write also follows all earlier subscription commands, because any write may lead to a PUBLISH.
CLIENT TRACKING, MONITOR and FLUSHALL precede all later writes too.

Rule 2: a client waits only for the predecessors of its oldest arrival, so waits form no cycle. If a
later arrival has a predecessor, the batch ends before that arrival.

Rule 3: a batch does not end early if another client follows the requests that it has so far. Two
clients that take turns at one key would otherwise need a commit for each turn. So they lose their
order within one batch. The batch still ends for a predecessor that precedes all writes.

Rule 4: nobody waits for a client whose oldest arrival is HOLD_S_MAX old. Nobody waits at all for
requests behind a blocking command or a full batch, which Redis would not execute yet either.

Rule 5: nothing is recorded while all writes are sent at once. Keys are parsed only when a second
client's request arrives.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sized
from itertools import chain, islice, takewhile
from operator import itemgetter
from typing import Final

from kvstore.failover.clock import TIMER_ERROR_S, now_s
from kvstore.failover.commands import (
    NON_WRITING,
    STREAMING,
    Request,
    ends_batch,
    first_argument,
    parse_names,
)
from kvstore.failover.session import Session
from kvstore.protocol.limits import SESSION_BATCH_REQUESTS_MAX
from kvstore.proxy.request_keys import find_keys

HOLD_S_MAX: Final = 0.25
# An arrival follows this many of the latest writers of a key. They follow the earlier ones, so one
# would do, except that a writer may leave or go ahead (rule 3).
_WRITERS_MAX: Final = 3
_NAME: Final = itemgetter(0)  # gets the command name of a request
_BEFORE_ALL_WRITES: Final = STREAMING | parse_names("FLUSHALL FLUSHDB SWAPDB")
_HANDSHAKE: Final = parse_names("AUTH CLIENT HELLO SELECT")
_ONLY_FOLLOWING: Final = NON_WRITING - STREAMING - {b"CLIENT"}  # nothing has to follow these

# A key, or None, which stands for "all writes".
type _Key = bytes | None


class _Arrival:
    """Requests of one client that have arrived together, and are not all sent."""

    __slots__ = (
        "changed",
        "end",
        "held",
        "is_followed",
        "predecessors",
        "requests",
        "sender",
        "start",
        "time_s",
    )

    def __init__(self, sender: Sender, requests: list[Request], end: int) -> None:
        self.sender, self.requests, self.time_s = sender, requests, now_s()
        # The positions among all requests of the sender. ``start`` may leave out a handshake.
        self.start, self.end = end - len(requests), end
        self.changed: set[_Key] | None = None  # what it writes; None until its keys are parsed
        self.predecessors: dict[_Arrival, None] = {}
        self.is_followed = False  # whether it is a predecessor of another arrival
        self.held: list[Sender] = []  # the clients that wait for it


class ArrivalOrder:
    """The unsent writes of all clients. Only the event loop's thread uses it."""

    def __init__(self) -> None:
        # The arrivals that later ones must follow. Each is in ``_unindexed`` or in ``_writers``.
        self.leading: set[_Arrival] = set()
        self._unindexed: dict[_Arrival, None] = {}
        # For each key, the latest arrival of each client that writes it, with the newest last.
        self._writers: dict[_Key, dict[Sender, _Arrival]] = {}
        self._released: deque[Sender] = deque()
        self._is_releasing = False

    def add(self, arrival: _Arrival) -> None:
        self.leading.add(arrival)
        self._unindexed[arrival] = None

    def remove(self, arrival: _Arrival) -> None:
        self.leading.remove(arrival)
        if arrival in self._unindexed:
            del self._unindexed[arrival]
            return
        for key in arrival.changed or ():
            writers = self._writers.get(key)
            if writers and writers.get(arrival.sender) is arrival:
                del writers[arrival.sender]
                if not writers:
                    del self._writers[key]

    def find_predecessors(self, arrival: _Arrival) -> None:
        for earlier in self._unindexed:
            if earlier.changed is None:
                earlier.changed, _ = _list_keys(earlier.requests, earlier.sender.session)
            for key in earlier.changed:
                writers = self._writers.setdefault(key, {})
                writers.pop(earlier.sender, None)
                writers[earlier.sender] = earlier
        self._unindexed.clear()
        arrival.changed, used = _list_keys(arrival.requests, arrival.sender.session)
        for key in used:
            if key in self._writers:
                for earlier in islice(reversed(self._writers[key].values()), _WRITERS_MAX):
                    if earlier.sender is not arrival.sender:
                        earlier.is_followed = True
                        arrival.predecessors[earlier] = None
        # A handshake need not wait. Otherwise new clients would log in one after the other.
        if arrival.predecessors:
            names = map(_NAME, arrival.requests)
            arrival.start += len([*takewhile(_HANDSHAKE.__contains__, names)])

    def release(self, senders: Iterable[Sender]) -> None:
        """Let held clients try again. They may release others, so this loops and does not recurse."""
        self._released += senders
        if self._is_releasing:
            return
        self._is_releasing = True
        try:
            while self._released:
                self._released.popleft().resume()
        finally:
            self._is_releasing = False


class Sender:
    """One client's place in the ``ArrivalOrder``."""

    __slots__ = (
        "_arrivals",
        "_backlog",
        "_leading_count",
        "_order",
        "_received_count",
        "_send",
        "_timer",
        "session",
        "was_held",
    )

    def __init__(self, order: ArrivalOrder, session: Session) -> None:
        self._order, self.session = order, session
        self._backlog: Sized = ()  # the client's parsed requests that the session has not got yet
        self._send: Callable[[list[Request]], None] | None = None  # set while it is open
        self._arrivals: list[_Arrival] = []  # those that lead or have a predecessor, oldest first
        self._received_count = 0
        self._leading_count = 0  # how many of ``_arrivals`` are in ``ArrivalOrder.leading``
        self._timer: asyncio.TimerHandle | None = None  # exists while this client is held
        self.was_held = False  # whether it has been held since its last batch

    def open(self, backlog: Sized, send: Callable[[list[Request]], None]) -> None:
        """Begin to record arrivals. ``send`` is called with no new requests when a wait ends."""
        self._backlog, self._send = backlog, send

    @property
    def is_held(self) -> bool:
        return self._timer is not None

    @property
    def _unsent_count(self) -> int:
        return len(self._backlog) + len(self.session.queued)

    @property
    def _is_stuck(self) -> bool:
        """Whether the unsent requests are behind a blocking command, or lack a login."""
        session = self.session
        if session.in_flight and ends_batch(session.in_flight[-1]):
            return True
        return not (session.is_logged_in or session.state.logins) and session.sent_count > 1

    def add(self, requests: list[Request]) -> None:
        """Record an arrival. This may be left out if it is sent at once and no arrival leads."""
        order = self._order
        self._received_count += len(requests)
        may_follow = len(order.leading) > self._leading_count
        leads = not _ONLY_FOLLOWING.issuperset(map(_NAME, requests))
        leads = leads and self._unsent_count < SESSION_BATCH_REQUESTS_MAX and not self._is_stuck
        if self._send is None or not (leads or may_follow):
            return
        arrival = _Arrival(self, requests, self._received_count)
        if may_follow:
            order.find_predecessors(arrival)
        if leads:
            order.add(arrival)
            self._leading_count += 1
        if leads or arrival.predecessors:
            self._arrivals.append(arrival)

    def count_sendable(self) -> int:
        """Return the most requests that may be sent now. If that is 0, ``send`` is called later."""
        if self._timer is not None:
            return 0
        if not (self._arrivals and self.session.is_logged_in):
            return SESSION_BATCH_REQUESTS_MAX
        sent_count, is_followed = self._received_count - self._unsent_count, False
        for arrival in self._arrivals:
            count = arrival.start - sent_count  # how many requests are before it
            if count >= min(len(self.session.queued), SESSION_BATCH_REQUESTS_MAX):
                break
            for earlier in filter(self._order.leading.__contains__, arrival.predecessors):
                rest_s = earlier.sender._arrivals[0].time_s + HOLD_S_MAX - now_s()
                if rest_s <= TIMER_ERROR_S:
                    continue
                if count <= 0:
                    earlier.held.append(self)
                    self._timer = asyncio.get_running_loop().call_later(rest_s, self.resume)
                    self.was_held = True
                    return 0
                if not is_followed or None in (earlier.changed or ()):
                    return count
            is_followed |= arrival.is_followed
        return SESSION_BATCH_REQUESTS_MAX

    def resume(self) -> None:
        if self._timer is not None and self._send is not None:
            self._timer.cancel()
            self._timer = None
            self._send([])

    def on_sent(self) -> None:
        """Let other clients follow the requests that were just sent, or answered by the proxy."""
        if not (arrivals := self._arrivals):
            return
        self.was_held = False
        sent_count, held = self._received_count - self._unsent_count, []
        while arrivals and arrivals[0].end <= sent_count:
            arrival = arrivals.pop(0)
            arrival.predecessors.clear()  # or all writers of a busy key would stay in memory
            held += self._stop_leading(arrival)
        if arrivals and self._is_stuck:
            self.step_aside()
        if held:
            self._order.release(held)

    def step_aside(self) -> None:
        """Let other clients overtake the requests received so far, which can't be sent soon."""
        if held := [each for arrival in self._arrivals for each in self._stop_leading(arrival)]:
            asyncio.get_running_loop().call_soon(self._order.release, held)

    def _stop_leading(self, arrival: _Arrival) -> list[Sender]:
        """Return the clients that have waited for ``arrival``."""
        if arrival not in self._order.leading:
            return []
        self._order.remove(arrival)
        self._leading_count -= 1
        return arrival.held

    def close(self) -> None:
        self.step_aside()
        if self._timer is not None:
            self._timer.cancel()
        self._arrivals.clear()
        self._timer = self._send = None


def _list_keys(requests: list[Request], session: Session) -> tuple[set[_Key], set[_Key]]:
    """Return what these requests write, and what they read or write."""
    changed: set[_Key] = set()
    used: set[_Key] = set()
    for request in _with_transaction(requests, session):
        name, data = request
        if name in _BEFORE_ALL_WRITES or (
            name == b"CLIENT" and first_argument(data) == b"tracking"
        ):
            changed.add(None)
        if name not in NON_WRITING:
            changed.update(find_keys(request))
        else:
            used.update(find_keys(request))
        if name not in NON_WRITING or name == b"PUBSUB":
            used.add(None)
    return changed, used | changed


def _with_transaction(requests: list[Request], session: Session) -> Iterable[Request]:
    """Add the commands that an EXEC among these requests executes, if they have arrived earlier."""
    for name, _ in requests:
        if name == b"MULTI":
            break
        if name == b"EXEC":
            return chain(session.state.transaction, session.in_flight, requests)
    return requests
