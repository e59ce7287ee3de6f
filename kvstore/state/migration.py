"""The move of all keys to another store, as the log knows it.

One of the cluster's own texts says how far it is. First writes stop, for a time that ends by itself.
Then either they go on, or the keys are elsewhere from now on. ``KeyValueStore`` looks at it for each entry.
So it holds at every node, from the same place in the log on, whoever leads.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.errors import KVError, MovedAwayError, NoPrimaryError
from kvstore.shards import Shard, parse_shards

HANDOVER: Final = b"handover"  # the name of the text


class StoppedError(NoPrimaryError):
    """There are no writes for a moment. This one was not done, and clients get it only if it goes on."""

    def __init__(self) -> None:
        super().__init__("writes stop for a moment, while all keys move to another store")


class Handover(NamedTuple):
    """What the text says."""

    ends_ms: int = 0  # in cluster time: until then there are no writes. 0: the keys are elsewhere
    shards: Sequence[Shard] = ()  # that have the keys

    @classmethod
    def decode(cls, text: bytes | None) -> Handover | None:
        if not text:
            return None
        return cls(int(text)) if text.isdigit() else cls(shards=parse_shards(text))

    def encode(self) -> bytes:
        return b"%d" % self.ends_ms if self.ends_ms else json.dumps(self.shards).encode()

    def has_ended(self, now_ms: int) -> bool:
        """Whether writes go on by themselves."""
        return 0 < self.ends_ms <= now_ms

    @property
    def is_done(self) -> bool:
        """Whether the keys are elsewhere."""
        return not self.ends_ms

    @property
    def refusal(self) -> KVError:
        """What a client gets for a write, and for a read if it ``is_done``."""
        if not self.is_done:
            return StoppedError()
        return MovedAwayError([(shard.last, str(shard.master)) for shard in self.shards])
