"""The replicated state of a migration of all keys to another store.

A migration first pauses writes until a deadline. It is then either abandoned, and writes resume, or
completed, and the other store owns the keys.

The current phase is stored in a system key (replicated cluster metadata). ``KeyValueStore`` checks
the phase for each log entry, so a new phase begins at the same log index on every node, even if the
leader changes.
"""

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.errors import KVError, MovedAwayError, StaleAdmissionError
from kvstore.protocol.slot_map import Shard, parse_shards

MIGRATION_KEY: Final = b"handover"  # the cluster metadata key that holds the ``MigrationState``


class WritesPausedError(StaleAdmissionError):
    """A write was not executed, because writes are paused while the keys move to another store.

    Clients see this error only if that pause is long.
    """

    def __init__(self) -> None:
        super().__init__("writes stop for a moment, while all keys move to another store")


class MigrationState(NamedTuple):
    """The progress of moving all keys to another store: writes are paused, or the move is done."""

    # The cluster time at which the write pause ends. 0 means that the migration is complete.
    ends_ms: int = 0
    shards: Sequence[Shard] = ()  # where the keys have moved to; empty until the move is done

    @classmethod
    def decode(cls, text: bytes | None) -> MigrationState | None:
        if not text:
            return None
        return cls(int(text)) if text.isdigit() else cls(shards=parse_shards(text))

    def encode(self) -> bytes:
        return b"%d" % self.ends_ms if self.ends_ms else json.dumps(self.shards).encode()

    def is_pause_over(self, now_ms: int) -> bool:
        """Return whether the write pause for moving the keys to another store has timed out."""
        return 0 < self.ends_ms <= now_ms

    @property
    def is_done(self) -> bool:
        """Whether the migration is complete, so that the other store has the keys."""
        return not self.ends_ms

    @property
    def error(self) -> KVError:
        """The error for a refused command: "writes are paused", or "the keys have moved".

        During the migration only writes are refused. Once it is complete, reads are refused too.
        """
        if not self.is_done:
            return WritesPausedError()
        return MovedAwayError([(shard.last, str(shard.master)) for shard in self.shards])
