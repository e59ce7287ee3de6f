"""When a command is done, what is told of it, and which deadlines have passed by then.

All databases of a store live at the same ``Moment``. What expires, and why a reader's clock proves nothing:
see the rules in ``kvstore/data/engine/keyspace.py``.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, NewType

from kvstore.data.engine.key_access import KeyUses
from kvstore.version import IDLE_TIMES_LEVEL, UNIX_DEADLINES_LEVEL

# When a key expires: in cluster time, or, if less than 0, minus the moment in Unix time.
Deadline = NewType("Deadline", int)


class ExpiredKeysError(Exception):
    """A read met a key that has expired since the latest stamp in the log: see rule 2."""


class Event(NamedTuple):
    """What happened to a key, in Redis' words: ``set``, ``incrby``, ``expired``, ..."""

    name: str
    database: int
    key: bytes


class Moment:
    """When a command is done, and how. The store sets it before each command."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.stamp_ms = 0  # the latest in the log, for a read
        self.next_revision = 1  # of this command, if it changes anything
        # What happens to an expired key that the command meets: an entry of the log deletes it, a
        # read reports it with ExpiredKeysError unless the log says so too, and a stale read hides
        # it.
        self.if_expired: Literal["delete", "report", "hide"] = "delete"
        self.clock_offset_ms = 0  # how far Unix time is ahead of cluster time
        self.level = 1  # that the members have agreed on
        self.keeps_unix_time = False  # whether the members know deadlines in Unix time
        self.keeps_idle_times = False  # whether they know idle times in cluster time
        # ---- Followed by the keyspaces ----
        self.revision = 0  # of the last write that changed something
        # The last revision in which SPOP removed members, and how many SPOPs did so in it.
        self.draws = 0, 0
        # ---- For INFO: counted since this node has had this state ----
        self.lost_counts = {"expired": 0, "evicted": 0}  # keys that no client has deleted
        self.hits = 0  # keys that were found by those who wanted to read them
        self.misses = 0
        self.events: list[Event] | None = None  # None: nobody wants to know
        self.uses = KeyUses()  # which is no part of the state: each node has its own

    def agree(self, level: int, clock_offset_ms: int) -> None:
        """This is what the members have agreed on."""
        self.level, self.clock_offset_ms = level, clock_offset_ms
        self.keeps_unix_time = level >= UNIX_DEADLINES_LEVEL
        self.keeps_idle_times = level >= IDLE_TIMES_LEVEL

    @property
    def unix_ms(self) -> int:
        """Unix time, the same on every node that applies an entry of the log."""
        return self.now_ms + self.clock_offset_ms

    def deadline_ms(self, deadline: Deadline) -> int:
        """A deadline in cluster time, as the members' clocks are now."""
        return deadline if deadline >= 0 else -deadline - self.clock_offset_ms

    def has_passed(self, deadline: Deadline) -> bool:
        return deadline <= self.now_ms and self.deadline_ms(deadline) <= self.now_ms

    def is_over(self, deadline: Deadline) -> bool:
        """The same for what a command meets. Raises ExpiredKeysError if the log does not say so yet."""
        if not self.has_passed(deadline):
            return False
        if self.if_expired == "report" and self.deadline_ms(deadline) > self.stamp_ms:
            raise ExpiredKeysError
        return True
