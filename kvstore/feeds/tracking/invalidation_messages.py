"""What clients hear in CLIENT TRACKING: the keys that they have to drop.

No I/O. ``kvstore/feeds/tracking/tracker.py`` says when.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import Final, Protocol

from kvstore.feeds.tracking.tracking_table import Cache
from kvstore.protocol.resp import encode_push

CHANNEL: Final = b"__redis__:invalidate"

Drops = Sequence[Sequence[bytes] | None]  # the keys of each message; None: everything


class Listener(Protocol):
    """A client as far as it matters for what it is told."""

    protocol: int

    @property
    def is_subscribed(self) -> bool: ...


def drops_of(cache: Cache, ended: Mapping[bytes, object] | None) -> Drops:
    """Messages for these keys; None: for everything."""
    if ended is None:
        return [None]
    # redis-py expects one key in each message, unless it has asked for all changes.
    return _by_prefix(cache, ended) if cache.mode.broadcasts else [[key] for key in ended]


def _by_prefix(cache: Cache, keys: Iterable[bytes]) -> Drops:
    """These keys in order, in a list for each prefix. None of them has two: prefixes do not overlap."""
    prefixes = cache.mode.prefixes
    groups = groupby(sorted(keys), key=lambda key: bisect_right(prefixes, key))
    return [[*group] for _, group in groups]


def encode_drops(drops: Drops, listener: Listener, *, for_others: bool) -> bytes:
    """These messages; b"" if it can't hear them. RESP2 has them for subscribers who listen for others."""
    if listener.protocol == 3:
        words = [b"invalidate"]
    elif for_others and listener.is_subscribed:
        words = [b"message", CHANNEL]
    else:
        return b""
    return b"".join(
        encode_push([*words, None if keys is None else [*keys]], listener.protocol)
        for keys in drops
    )
