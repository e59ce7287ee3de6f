"""``ExecutionContext``: the time, revision, counters and events of the running command.

All databases of a store share one context. Its times are in *cluster time*, the clock by which TTLs
count: it begins as Unix time, but does not jump when a system clock is set. The rules in
``kvstore/store/data/engine/keyspace.py`` explain when a key counts as expired, and why a read can't
decide that by its own clock.
"""

from typing import Literal, NamedTuple, NewType

from kvstore.protocol.replies import Double, Double17
from kvstore.protocol.subscriber_command import SubscriberChange
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.store.data.engine.local_key_state import LocalKeyState
from kvstore.version import IDLE_TIMES_LEVEL, REDIS_7_4_LEVEL, UNIX_EXPIRY_LEVEL

# When a key expires, in milliseconds. A positive number comes from a TTL, and is in cluster time,
# which does not jump when a system clock is set. An expiry that was given in Unix time, as by
# EXPIREAT, is stored negated.
ExpiryTime = NewType("ExpiryTime", int)


class ExpiredKeysError(Exception):
    """A read met a key that has expired by this node's clock, but not by the last log entry's time.

    If the read reported the key as missing, a later primary with a slower clock could show it
    again. So the node first appends the current time to the log, and then retries the read.
    """


class KeyspaceEvent(NamedTuple):
    """A keyspace notification, with Redis' event name: ``set``, ``incrby``, ``expired``, ..."""

    name: str
    database: int
    key: bytes


class PublishedMessage(NamedTuple):
    """A message of PUBLISH or SPUBLISH."""

    kind: SubscriptionKind
    channel: bytes
    text: bytes


PubSubEvent = KeyspaceEvent | PublishedMessage | SubscriberChange


class ExecutionContext:
    """The time, revision and settings of the running command, as set by the store."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.log_timestamp_ms = 0  # for a read or script: the timestamp of the latest log entry
        # Set by ``note_unlogged_expiry``. Whoever needs this flag clears it first.
        self.has_met_unlogged_expiry = False
        self.next_revision = 1  # the revision that this command gets if it changes anything
        # What the command does when it meets an expired key:
        #
        # - "delete": delete the key. This is for applying a log entry.
        # - "report": for a normal read. If the key had expired by ``log_timestamp_ms``, treat it as
        #   missing. If it expired later, raise ExpiredKeysError, because a new primary with a
        #   slower clock could revive the key. The server then logs the current time, and reads
        #   again.
        # - "hide": treat the key as missing. This is for a read that may be stale.
        self.if_expired: Literal["delete", "report", "hide"] = "delete"
        # ``now_ms`` is cluster time, which does not jump when a system clock is set. Adding this
        # offset gives Unix time.
        self.clock_offset_ms = 0
        self.swap_count = 0  # how often this node has swapped databases
        self.level = 1  # the cluster level: the feature version that all members support
        # Whether an EXPIREAT deadline is kept as a Unix time. In a log below level 6, the deadline
        # is converted to cluster time, the clock of ``now_ms``.
        self.supports_unix_expiry = False
        # Whether the idle times of pending stream entries count in cluster time, which does not
        # jump when a system clock is set. In a log below level 7, they count in Unix time.
        self.supports_idle_times = False
        self.double: type[Double] = Double17  # the type of a score in a reply
        # ---- Maintained by the keyspaces ----
        self.revision = 0  # a counter that each write increments if it changes something
        # (revision, number of SPOPs so far that removed members at that revision). SPOP seeds its
        # random choice from both. The revision alone is not enough below
        # COMMAND_REVISIONS_LEVEL, where all commands of a transaction share it.
        self.draws = 0, 0
        # ---- Not replicated ----
        # The list that collects keyspace events among other things (``AppliedChanges.events``), or
        # None if keyspace notifications are off.
        self.events: list[PubSubEvent] | None = None
        self.local = LocalKeyState()
        # Whether a script is running. Its commands enter the log only if they change something.
        self.is_in_script = False

    def set_cluster_settings(self, level: int, clock_offset_ms: int) -> None:
        """Set the cluster level (feature version), and ``clock_offset_ms``.

        The offset converts the cluster's internal clock to Unix time.
        """
        self.level, self.clock_offset_ms = level, clock_offset_ms
        self.supports_unix_expiry = level >= UNIX_EXPIRY_LEVEL
        self.supports_idle_times = level >= IDLE_TIMES_LEVEL
        self.double = Double if level >= REDIS_7_4_LEVEL else Double17

    @property
    def unix_ms(self) -> int:
        """The command's Unix time. It is the same on every node that applies the log entry."""
        return self.now_ms + self.clock_offset_ms

    def to_cluster_ms(self, expires_at: ExpiryTime) -> int:
        """Return an expiry on the same clock as ``now_ms``. An expiry in Unix time is converted."""
        return expires_at if expires_at >= 0 else -expires_at - self.clock_offset_ms

    def has_passed(self, expires_at: ExpiryTime) -> bool:
        return expires_at <= self.now_ms and self.to_cluster_ms(expires_at) <= self.now_ms

    def check_expired(self, expires_at: ExpiryTime) -> bool:
        """Return whether an expiry has passed. May raise ExpiredKeysError."""
        if expires_at > self.now_ms or not self.has_passed(expires_at):
            return False
        if self.to_cluster_ms(expires_at) > self.log_timestamp_ms:
            self.note_unlogged_expiry()
        return True

    def note_unlogged_expiry(self) -> None:
        """Note that the command has met an expiry that is later than the last log entry.

        No client may learn of that expiry before a later time is in the log, or a write with an
        earlier timestamp could revive the key or field. So a normal read raises ExpiredKeysError,
        which makes the server log the current time and read again.
        """
        if self.if_expired == "report":
            raise ExpiredKeysError
        self.has_met_unlogged_expiry = True
