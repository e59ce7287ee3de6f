"""``ExecutionContext``: the time, revision, counters and events of the running command.

All databases of a store share one context. For what expires, and why a reader's clock proves
nothing, see the rules in ``kvstore/data/engine/keyspace.py``.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, NewType

from kvstore.data.engine.local_key_state import LocalKeyState
from kvstore.version import IDLE_TIMES_LEVEL, UNIX_EXPIRY_LEVEL

# When a key expires: in cluster time, or, if negative, minus the Unix time.
ExpiryTime = NewType("ExpiryTime", int)


class ExpiredKeysError(Exception):
    """A read met a key that expired after the log's latest timestamp: see the keyspace's rule 2."""


class KeyspaceEvent(NamedTuple):
    """A keyspace notification, with Redis' event name: ``set``, ``incrby``, ``expired``, ..."""

    name: str
    database: int
    key: bytes


class ExecutionContext:
    """The time, revision and settings of the running command. The store sets them before each."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.log_timestamp_ms = 0  # the latest in the log, for a read
        self.next_revision = 1  # of this command, if it changes anything
        # What happens to an expired key that the command meets: an entry of the log deletes it, a
        # read reports it with ExpiredKeysError unless the log says so too, and a stale read hides
        # it.
        self.if_expired: Literal["delete", "report", "hide"] = "delete"
        self.clock_offset_ms = 0  # how far Unix time is ahead of cluster time
        self.swap_count = 0  # of databases, on this node
        self.level = 1  # the cluster level
        self.supports_unix_expiry = False  # whether all members can keep expiries in Unix time
        self.supports_idle_times = False  # whether they keep idle times in cluster time
        # ---- Maintained by the keyspaces ----
        self.revision = 0  # of the last write that changed something
        # The last revision in which SPOP removed members, and how many SPOPs did so in it.
        self.draws = 0, 0
        # ---- Not replicated ----
        self.events: list[KeyspaceEvent] | None = None  # None: keyspace notifications are off
        self.local = LocalKeyState()

    def set_cluster_settings(self, level: int, clock_offset_ms: int) -> None:
        """Set the cluster level and the clock offset that the members have agreed on."""
        self.level, self.clock_offset_ms = level, clock_offset_ms
        self.supports_unix_expiry = level >= UNIX_EXPIRY_LEVEL
        self.supports_idle_times = level >= IDLE_TIMES_LEVEL

    @property
    def unix_ms(self) -> int:
        """Unix time, the same on every node that applies an entry of the log."""
        return self.now_ms + self.clock_offset_ms

    def to_cluster_ms(self, expires_at: ExpiryTime) -> int:
        """Convert an expiry to cluster time, with the current clock offset."""
        return expires_at if expires_at >= 0 else -expires_at - self.clock_offset_ms

    def has_passed(self, expires_at: ExpiryTime) -> bool:
        return expires_at <= self.now_ms and self.to_cluster_ms(expires_at) <= self.now_ms

    def check_expired(self, expires_at: ExpiryTime) -> bool:
        """Like ``has_passed``, but raises ExpiredKeysError if a read is ahead of the log's time."""
        if expires_at > self.now_ms or not self.has_passed(expires_at):
            return False
        if self.if_expired == "report" and self.to_cluster_ms(expires_at) > self.log_timestamp_ms:
            raise ExpiredKeysError
        return True
