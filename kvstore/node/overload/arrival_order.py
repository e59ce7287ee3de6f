"""``ArrivalOrder``: keeps a request from overtaking an earlier one of another connection.

Redis executes commands in the order of their arrival, and programs rely on that. For example, they
send SUBSCRIBE on one connection, and PUBLISH on another without waiting for the confirmation. Here,
a command may have to wait for its connection's previous commit, and a read needs no commit at all.

So each write, script and subscription has a ``Place`` from its arrival until its reply. A later
request waits until the places that it *conflicts* with are far enough ahead:

- Two places conflict if the earlier one writes a key that the later one names. A command without
  keys, such as FLUSHALL or SCAN, names all keys. A message names its channel.
- A subscription conflicts with every write and script, because any of them may publish.

Rule 1: a place holds others up for WAIT_S_MAX at most, so that a slow script or a failover of one
client's write delays nobody for long.

Rule 2: a request is compared with the latest PLACES_MAX places only. The writes of one batch share
a place, so only many connections that all send ahead of their replies exceed that.

Everything here runs on the event loop, but any thread may call ``ArrivalOrder.advance``.
"""

import math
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
PLACES_MAX: Final = 64
# Only this many commands of a request count, and this many keys of a command.
_NAMES_MAX: Final = 1024

# Where a request waits for its start. "alone" is for a write that shares no proposal.
Lane = Literal["write", "alone", "script", "read", "wait"]


class Stage(IntEnum):
    """How far the commands of a place have come."""

    RECEIVED = auto()  # They wait in their connection.
    WAITING = auto()  # They wait for earlier places.
    QUEUED = auto()  # They wait in their lane, which keeps its order.
    STARTED = auto()
    DONE = auto()


RECEIVED, WAITING, QUEUED, STARTED, DONE = Stage


class Footprint:
    """What some commands read and change, as far as their arguments tell."""

    __slots__ = ("named", "names_all", "subscribes", "writes", "writes_all", "written")

    def __init__(self, commands: Sequence[Argv] = ()) -> None:
        self.named: set[bytes] = set()
        self.written: set[bytes] = set()
        self.names_all = self.writes_all = self.writes = self.subscribes = False
        self.add(commands)

    def add(self, commands: Sequence[Argv]) -> None:
        if isinstance(commands, FastPathCommands):
            self._add_keys(commands.keys, writes=commands.kind == "write")
            return
        for argv in map(registry.unwrap_session, islice(commands, _NAMES_MAX)):
            spec = registry.lookup(argv)
            keys = argv[1:2] if "publishes" in spec.flags else registry.keys_of(spec, argv)
            writes = "write" in spec.flags or "script" in spec.flags
            self.subscribes |= "subscribes" in spec.flags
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
        if later.names_all:
            return self.writes_all or bool(self.written)
        return bool(later.named) and (self.writes_all or not self.written.isdisjoint(later.named))


class Place:
    """A position in the order of arrival, for one connection's commands or one batch's."""

    __slots__ = ("_footprint", "earlier", "expires_s", "lane", "stage", "unseen")

    def __init__(self, stage: Stage, lane: Lane | None, now_s: float) -> None:
        self.stage, self.lane = stage, lane  # The lane is None while the stage is RECEIVED.
        self.expires_s = now_s + WAIT_S_MAX
        self.earlier: list[Place] = []  # The places that must go first.
        # The commands that ``footprint`` has yet to add. Most places are never asked for it.
        self.unseen: list[Sequence[Argv]] = []
        self._footprint: Footprint | None = None

    @property
    def footprint(self) -> Footprint:
        footprint = self._footprint = self._footprint or Footprint()
        unseen = self.unseen  # Another thread may replace the list.
        while unseen:
            footprint.add(unseen.pop())
        return footprint

    def finish(self) -> None:
        """Let go of the commands, because an idle client keeps its last place."""
        self.earlier, self.unseen, self._footprint = [], [], None

    def lets_pass(self, lane: Lane | None, now_s: float) -> bool:
        """Whether a later request that conflicts with this place may enter ``lane`` now."""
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

    def follows(self, other: Place) -> bool:
        """Whether this place waits for ``other``, directly or through further places."""
        found, unvisited = {self}, [self]
        while unvisited and other not in found:
            new = {*unvisited.pop().earlier} - found
            found |= new
            unvisited += new
        return other in found


class ArrivalOrder:
    """The places of one node, and the requests that wait for earlier ones."""

    def __init__(self, clock: Clock, step: Step) -> None:
        """``step`` must call ``release``."""
        self._clock, self._step = clock, step
        self.places: dict[Place, None] = {}  # Those that are not done, oldest first.
        # Those of them that are not a batch of writes. Only these can hold up a write.
        self.others: dict[Place, None] = {}
        self.waiting: list[tuple[Place, Callable[[], None]]] = []
        self._has_changed = False  # A place has advanced since ``release`` last looked.
        self._release_s = math.inf  # When the first place expires that one of ``waiting`` needs.

    def open_batch(self, lane: Lane) -> Place:
        """Return a place for the requests that are about to be queued in ``lane``."""
        place = Place(QUEUED, lane, self._clock.now_s())
        self.places[place] = None
        if lane != "write":
            self.others[place] = None
        return place

    def reserve(self, last: Place | None, commands: Sequence[Argv]) -> Place | None:
        """Keep a place for commands that must wait in their connection, and return it.

        ``last`` is the connection's latest place. It is returned if no new one is needed.
        """
        footprint, now_s = Footprint(commands), self._clock.now_s()
        if last is None or last.stage is not RECEIVED:
            if not (footprint.writes or footprint.subscribes):
                return last
            place = Place(RECEIVED, None, now_s)
            place.earlier = [*filter(None, [last]), *self._find_conflicts(footprint, None, now_s)]
            self.places[place] = self.others[place] = None
        else:
            # The new commands will run along with the reserved ones. A place that waits for those
            # must not hold them up.
            place, found = last, self._find_conflicts(footprint, None, now_s)
            place.earlier += [p for p in found if p not in place.earlier and not p.follows(place)]
        place.unseen.append(commands)
        return place

    def enter(self, last: Place | None, lane: Lane, commands: Sequence[Argv]) -> Place | None:
        """Return the place in which a request must wait, or None if it may enter ``lane`` now.

        ``last`` is the connection's latest place. If that was reserved, it is now the request's.
        """
        now_s = self._clock.now_s()
        if last is not None and last.stage is RECEIVED:
            last.stage, last.lane = WAITING, lane
            return last
        if all(each.lets_pass(lane, now_s) for each in self._list_latest()):
            return None
        if not (earlier := self._find_conflicts(Footprint(commands), lane, now_s)):
            return None
        place = Place(WAITING, lane, now_s)
        place.earlier = earlier
        if lane not in ("read", "wait"):
            place.unseen.append(commands)
            self.places[place] = self.others[place] = None
        return place

    def wait(self, place: Place, proceed: Callable[[], None]) -> None:
        """Have ``release`` call ``proceed`` once the earlier places let ``place`` pass."""
        self.waiting.append((place, proceed))
        self._has_changed = True
        self._step.schedule()

    def advance(self, place: Place, stage: Stage) -> None:
        """Record that the commands of a place have reached ``stage``."""
        place.stage = max(place.stage, stage)
        if stage is DONE:
            place.finish()
            self.places.pop(place, None)
            self.others.pop(place, None)
        if self.waiting:
            self._has_changed = True
            self._step.schedule()

    def release(self) -> float:
        """Let the requests proceed that need not wait any more. Return when to be called again."""
        now_s = self._clock.now_s()
        while self._has_changed or self._release_s <= now_s:
            self._has_changed, self._release_s = False, math.inf
            still_waiting = []
            for place, proceed in sorted(self.waiting, key=lambda each: each[0].expires_s):
                place.earlier = [p for p in place.earlier if not p.lets_pass(place.lane, now_s)]
                if place.earlier:
                    still_waiting.append((place, proceed))
                    self._release_s = min(self._release_s, *(p.expires_s for p in place.earlier))
                else:
                    proceed()
            self.waiting = still_waiting
        return self._release_s

    def _list_latest(self) -> list[Place]:
        return [*islice(reversed(self.places), PLACES_MAX)]

    def _find_conflicts(self, footprint: Footprint, lane: Lane | None, now_s: float) -> list[Place]:
        return [
            each
            for each in self._list_latest()
            if not each.lets_pass(lane, now_s) and each.footprint.affects(footprint)
        ]
