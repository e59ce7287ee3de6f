"""The replicated state of a migration of all keys to another store.

A system key records its progress. First writes are paused, until a deadline. Then either they
resume, or the keys are elsewhere from now on. ``KeyValueStore`` checks it for each entry. So it
takes effect on every node at the same log index, whichever node leads.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.errors import KVError, MovedAwayError, StaleAdmissionError
from kvstore.protocol.slot_map import Shard, parse_shards

MIGRATION_KEY: Final = b"handover"  # the name of the system key


class WritesPausedError(StaleAdmissionError):
    """Writes are paused for a migration. Not executed; clients see it only if the pause lasts."""

    def __init__(self) -> None:
        super().__init__("writes stop for a moment, while all keys move to another store")


class MigrationState(NamedTuple):
    """The decoded system key: either a write pause, or the shards that now have the keys."""

    ends_ms: int = 0  # in cluster time: until then there are no writes. 0: the keys are elsewhere
    shards: Sequence[Shard] = ()  # that have the keys

    @classmethod
    def decode(cls, text: bytes | None) -> MigrationState | None:
        if not text:
            return None
        return cls(int(text)) if text.isdigit() else cls(shards=parse_shards(text))

    def encode(self) -> bytes:
        return b"%d" % self.ends_ms if self.ends_ms else json.dumps(self.shards).encode()

    def is_pause_over(self, now_ms: int) -> bool:
        """Whether the write pause has timed out."""
        return 0 < self.ends_ms <= now_ms

    @property
    def is_done(self) -> bool:
        """Whether the keys are elsewhere."""
        return not self.ends_ms

    @property
    def error(self) -> KVError:
        """The error for a write, and also for a read if the migration ``is_done``."""
        if not self.is_done:
            return WritesPausedError()
        return MovedAwayError([(shard.last, str(shard.master)) for shard in self.shards])
