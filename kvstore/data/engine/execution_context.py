"""``ExecutionContext``: the time, revision, counters and events of the running command.

All databases of a store share one context. The rules in ``kvstore/data/engine/keyspace.py`` explain
when a key counts as expired, and why a read can't decide that by its own clock.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, NewType

from kvstore.data.engine.local_key_state import LocalKeyState
from kvstore.version import IDLE_TIMES_LEVEL, UNIX_EXPIRY_LEVEL

# When a key expires, in milliseconds. A positive number is cluster time. A negative number is a
# negated Unix time.
ExpiryTime = NewType("ExpiryTime", int)


class ExpiredKeysError(Exception):
    """A read met a key that has expired by this node's clock, but not yet by the log's time.

    Another primary with a slower clock could still show that key. So the node first appends the
    current time to the log, and then retries the read.
    """


class KeyspaceEvent(NamedTuple):
    """A keyspace notification, with Redis' event name: ``set``, ``incrby``, ``expired``, ..."""

    name: str
    database: int
    key: bytes


class ExecutionContext:
    """The time, revision and settings of the running command. The store sets them before each."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.log_timestamp_ms = 0  # for a read: the timestamp of the latest log entry
        self.next_revision = 1  # the revision that this command gets if it changes anything
        # What the command does when it meets an expired key. A log entry deletes the key. A read
        # "reports" it by raising ExpiredKeysError, unless it had already expired at
        # ``log_timestamp_ms``. A stale read just hides it.
        self.if_expired: Literal["delete", "report", "hide"] = "delete"
        self.clock_offset_ms = 0  # how far Unix time is ahead of cluster time
        self.swap_count = 0  # how often this node has swapped databases
        self.level = 1  # the cluster level
        self.supports_unix_expiry = False  # whether all members can keep expiries in Unix time
        self.supports_idle_times = False  # whether stream idle times are stored in cluster time
        # ---- Maintained by the keyspaces ----
        self.revision = 0  # the revision of the last write that changed something
        # The last revision in which SPOP removed members, and the number of such SPOPs in that
        # revision. The number gives each SPOP of a transaction its own random seed.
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
        """The command's Unix time. It is the same on every node that applies the log entry."""
        return self.now_ms + self.clock_offset_ms

    def to_cluster_ms(self, expires_at: ExpiryTime) -> int:
        """Convert an expiry to cluster time, with the current clock offset."""
        return expires_at if expires_at >= 0 else -expires_at - self.clock_offset_ms

    def has_passed(self, expires_at: ExpiryTime) -> bool:
        return expires_at <= self.now_ms and self.to_cluster_ms(expires_at) <= self.now_ms

    def check_expired(self, expires_at: ExpiryTime) -> bool:
        """Return whether an expiry has passed.

        For a read, raise ExpiredKeysError instead if it passed only after the log's latest
        timestamp.
        """
        if expires_at > self.now_ms or not self.has_passed(expires_at):
            return False
        if self.if_expired == "report" and self.to_cluster_ms(expires_at) > self.log_timestamp_ms:
            raise ExpiredKeysError
        return True
