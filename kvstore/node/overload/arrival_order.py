"""``ArrivalOrder``: keeps a request from overtaking an earlier one of another connection.

Redis executes commands in the order of their arrival, and programs rely on that. For example, they
send SUBSCRIBE on one connection, and PUBLISH on another without waiting for the confirmation. Here,
a command may have to wait for its connection's previous commit, and a read needs no commit at all.

So each write, script and subscription has a ``Ticket`` from its arrival until its reply. A later
request waits until the tickets that it *conflicts* with are far enough ahead:

- Two tickets conflict if the earlier one writes a key that the later one names. A command without
  keys, such as FLUSHALL or SCAN, names all keys. A message names its channel.
- A subscription conflicts with every write and script, because any of them may publish. So does
  CLIENT TRACKING.

Rule 1: a ticket holds others up for WAIT_S_MAX at most, so that a slow script or a failover of one
client's write delays nobody for long.

Rule 2: a request is compared with the latest TICKETS_MAX tickets only. The writes of one batch share
a ticket, so it takes many connections that send ahead of their replies, or whose writes run alone,
to exceed that.

Everything here runs on the event loop, but any thread may call ``ArrivalOrder.advance``.
"""

import math
import threading
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum, auto
from itertools import islice
from typing import Final, Literal

from kvstore.protocol.fast_path import FastPathCommands
from kvstore.protocol.replies import Argv
from kvstore.store.commands import registry
from raft.transport.event_loop import Step
from raft.util.clock import Clock

WAIT_S_MAX: Final = 0.25
TICKETS_MAX: Final = 64
# Only this many commands of a request count, and this many keys of a command.
_NAMES_MAX: Final = 1024

# Where a request waits for its start. "alone" is for a write that shares no proposal.
Lane = Literal["write", "alone", "script", "read", "wait"]


class Stage(IntEnum):
    """How far the commands of a ticket have come."""

    RECEIVED = auto()  # They wait in their connection.
    WAITING = auto()  # They wait for earlier tickets.
    QUEUED = auto()  # They wait in their lane, which keeps its order.
    STARTED = auto()
    DONE = auto()


RECEIVED, WAITING, QUEUED, STARTED, DONE = Stage


class Footprint:
    """What some commands read and change, as far as their arguments tell."""

    __slots__ = (
        "named",
        "names_all",
        "sees_subscriptions",
        "subscribes",
        "writes",
        "writes_all",
        "written",
    )

    def __init__(self, commands: Sequence[Argv] = ()) -> None:
        self.named: set[bytes] = set()
        self.written: set[bytes] = set()
        self.names_all = self.writes_all = self.writes = False
        self.subscribes = self.sees_subscriptions = False
        self.add(commands)

    def add(self, commands: Sequence[Argv]) -> None:
        if isinstance(commands, FastPathCommands):
            self._add_keys(commands.keys, writes=commands.kind == "write")
            return
        for argv in map(registry.unwrap_session, islice(commands, _NAMES_MAX)):
            spec = registry.lookup(argv)
            keys = argv[1:2] if "publishes" in spec.flags else registry.keys_of(spec, argv)
            writes = "write" in spec.flags or "script" in spec.flags
            self.subscribes |= spec.listens(argv)
            self.sees_subscriptions |= "sees_subscriptions" in spec.flags
            self._add_keys(keys[:_NAMES_MAX], writes=writes)
            if not keys and spec.is_for_store and spec.group not in ("scripting", "session"):
                self.names_all = True
                self.writes_all |= writes

    def _add_keys(self, keys: Iterable[bytes], *, writes: bool) -> None:
        self.named.update(keys)
        if writes:
            self.written.update(keys)
            self.writes = True

    def affects(self, later: Footprint) -> bool:
        """Whether it could matter that these commands run before the ``later`` ones."""
        if (self.subscribes and later.writes) or (self.writes and later.subscribes):
            return True
        if self.subscribes and later.sees_subscriptions:
            return True
        if later.names_all:
            return self.writes_all or bool(self.written)
        return bool(later.named) and (self.writes_all or not self.written.isdisjoint(later.named))


class Ticket:
    """A position in the order of arrival, for one connection's commands or one batch's."""

    __slots__ = ("_footprint", "earlier", "expires_s", "lane", "stage", "unscanned")

    def __init__(self, stage: Stage, lane: Lane | None, now_s: float) -> None:
        self.stage, self.lane = stage, lane  # The lane is None while the stage is RECEIVED.
        self.expires_s = now_s + WAIT_S_MAX
        self.earlier: list[Ticket] = []  # The tickets that must go first.
        # The commands that ``footprint`` has yet to add. Most tickets are never asked for it.
        self.unscanned: list[Sequence[Argv]] = []
        self._footprint: Footprint | None = None

    @property
    def footprint(self) -> Footprint:
        footprint = self._footprint = self._footprint or Footprint()
        unscanned = self.unscanned  # Another thread may replace the list.
        while unscanned:
            footprint.add(unscanned.pop())
        return footprint

    def finish(self) -> None:
        """Let go of the commands, because an idle client keeps its last ticket."""
        self.earlier, self.unscanned, self._footprint = [], [], None

    def lets_pass(self, lane: Lane | None, now_s: float) -> bool:
        """Whether a later request that conflicts with this ticket may enter ``lane`` now."""
        if self.stage is DONE or self.expires_s <= now_s:
            return True
        if lane is None or lane == "read":
            return False
        if lane == "script" and self.lane != "script":
            return False  # A script reads the store, at a secondary even its local copy.
        if self.lane == "script" and self.stage is WAITING:
            # Otherwise writes and scripts on one key would take turns, with a commit for each.
            return lane != "script"
        is_behind = lane == "wait" or lane == self.lane
        return self.stage >= (QUEUED if is_behind else STARTED)

    def follows(self, other: Ticket) -> bool:
        """Whether this ticket waits for ``other``, directly or through further tickets."""
        found, unvisited = {self}, [self]
        while unvisited and other not in found:
            new = {*unvisited.pop().earlier} - found
            found |= new
            unvisited += new
        return other in found


class ArrivalOrder:
    """The tickets of one node, and the requests that wait for earlier ones."""

    def __init__(self, clock: Clock, step: Step) -> None:
        """``step`` must call ``release``."""
        self._clock, self._step = clock, step
        self._lock = threading.Lock()  # It guards changes to the next two fields, and to stages.
        self.tickets: dict[Ticket, None] = {}  # Those that are not done, oldest first.
        # Those of them that are not a batch of writes. Only these can hold up a write.
        self.write_blockers: dict[Ticket, None] = {}
        self.waiting: list[tuple[Ticket, Callable[[], None]]] = []
        self._has_changed = False  # A ticket has advanced since ``release`` last looked.
        self._release_s = math.inf  # When the first ticket expires that one of ``waiting`` needs.

    def open_batch(self, lane: Lane) -> Ticket:
        """Return a ticket for the requests that are about to be queued in ``lane``."""
        ticket = Ticket(QUEUED, lane, self._clock.now_s())
        self._add(ticket)
        return ticket

    def reserve(self, last: Ticket | None, commands: Sequence[Argv]) -> Ticket | None:
        """Keep a ticket for commands that must wait in their connection, and return it.

        ``last`` is the connection's latest ticket. It is returned if no new one is needed.
        """
        footprint, now_s = Footprint(commands), self._clock.now_s()
        if last is None or last.stage is not RECEIVED:
            if not (footprint.writes or footprint.subscribes):
                return last
            ticket = Ticket(RECEIVED, None, now_s)
            ticket.earlier = [*filter(None, [last]), *self._find_conflicts(footprint, None, now_s)]
            self._add(ticket)
        else:
            # The new commands will run along with the reserved ones. A ticket that waits for those
            # must not hold them up.
            ticket, found = last, self._find_conflicts(footprint, None, now_s)
            ticket.earlier += [
                p for p in found if p not in ticket.earlier and not p.follows(ticket)
            ]
        ticket.unscanned.append(commands)
        return ticket

    def enter(self, last: Ticket | None, lane: Lane, commands: Sequence[Argv]) -> Ticket | None:
        """Return the ticket in which a request must wait, or None if it may enter ``lane`` now.

        ``last`` is the connection's latest ticket. If that was reserved, it is now the request's.
        """
        now_s = self._clock.now_s()
        if last is not None and last.stage is RECEIVED:
            last.stage, last.lane = WAITING, lane
            return last
        if all(each.lets_pass(lane, now_s) for each in self._list_latest(now_s)):
            return None
        if not (earlier := self._find_conflicts(Footprint(commands), lane, now_s)):
            return None
        ticket = Ticket(WAITING, lane, now_s)
        ticket.earlier = earlier
        if lane not in ("read", "wait"):
            ticket.unscanned.append(commands)
            self._add(ticket)
        return ticket

    def wait(self, ticket: Ticket, proceed: Callable[[], None]) -> None:
        """Have ``release`` call ``proceed`` once the earlier tickets let ``ticket`` pass."""
        self.waiting.append((ticket, proceed))
        self._has_changed = True
        self._step.schedule()

    def advance(self, ticket: Ticket, stage: Stage) -> None:
        """Record that the commands of a ticket have reached ``stage``."""
        with self._lock:
            ticket.stage = max(ticket.stage, stage)
            if stage is DONE:
                ticket.finish()
                self.tickets.pop(ticket, None)
                self.write_blockers.pop(ticket, None)
        if self.waiting:
            self._has_changed = True
            self._step.schedule()

    def release(self) -> float:
        """Let the requests proceed that need not wait any more. Return when to be called again."""
        now_s = self._clock.now_s()
        while self._has_changed or self._release_s <= now_s:
            self._has_changed, self._release_s = False, math.inf
            still_waiting = []
            for ticket, proceed in sorted(self.waiting, key=lambda each: each[0].expires_s):
                ticket.earlier = [p for p in ticket.earlier if not p.lets_pass(ticket.lane, now_s)]
                if ticket.earlier:
                    still_waiting.append((ticket, proceed))
                    self._release_s = min(self._release_s, *(p.expires_s for p in ticket.earlier))
                else:
                    proceed()
            self.waiting = still_waiting
        return self._release_s

    def _add(self, ticket: Ticket) -> None:
        with self._lock:
            self.tickets[ticket] = None
            if ticket.lane != "write" or ticket.stage is not QUEUED:
                self.write_blockers[ticket] = None

    def _list_latest(self, now_s: float) -> list[Ticket]:
        """Return the tickets to compare a request with, and forget those that have expired."""
        with self._lock:
            while self.tickets and (oldest := next(iter(self.tickets))).expires_s <= now_s:
                del self.tickets[oldest]
                self.write_blockers.pop(oldest, None)
            return [*islice(reversed(self.tickets), TICKETS_MAX)]

    def _find_conflicts(
        self, footprint: Footprint, lane: Lane | None, now_s: float
    ) -> list[Ticket]:
        return [
            each
            for each in self._list_latest(now_s)
            if not each.lets_pass(lane, now_s) and each.footprint.affects(footprint)
        ]
