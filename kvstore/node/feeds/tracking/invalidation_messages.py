"""Encoding of CLIENT TRACKING invalidation messages.

No I/O. ``kvstore/node/feeds/tracking/tracker.py`` decides when they are sent.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import Final, Protocol

from kvstore.node.feeds.tracking.tracking_table import ClientCache
from kvstore.protocol.resp import encode_push

CHANNEL: Final = b"__redis__:invalidate"

# The keys of each invalidation message. None stands for a message that invalidates everything.
Invalidations = Sequence[Sequence[bytes] | None]


class InvalidationReceiver(Protocol):
    """A client that receives invalidations. These attributes decide how they are encoded for it."""

    protocol: int

    @property
    def is_subscribed(self) -> bool: ...


def group_invalidations(
    cache: ClientCache, invalidated: Mapping[bytes, object] | None
) -> Invalidations:
    """Group invalidated keys into messages. ``invalidated=None`` flushes the whole cache."""
    if invalidated is None:
        return [None]
    # redis-py expects one key per message, except in broadcast mode.
    return (
        _by_prefix(cache, invalidated) if cache.mode.broadcasts else [[key] for key in invalidated]
    )


def _by_prefix(cache: ClientCache, keys: Iterable[bytes]) -> Invalidations:
    """Sort the keys and group them by prefix. Prefixes don't overlap, so each key has only one."""
    prefixes = cache.mode.prefixes
    groups = groupby(sorted(keys), key=lambda key: bisect_right(prefixes, key))
    return [[*group] for _, group in groups]


def encode_invalidations(
    invalidations: Invalidations, listener: InvalidationReceiver, *, is_redirected: bool
) -> bytes:
    """Encode invalidation messages for the client ``listener``; b"" if it can't receive them.

    RESP2 has no push messages. So a RESP2 client gets invalidations only as Pub/Sub messages: it
    must be named in a CLIENT TRACKING REDIRECT, and be subscribed to a channel.
    """
    if listener.protocol == 3:
        header = [b"invalidate"]
    elif is_redirected and listener.is_subscribed:
        header = [b"message", CHANNEL]
    else:
        return b""
    protocol = listener.protocol
    # Most messages have one key. Filling in a prepared format string encodes those several times
    # faster.
    one_key = encode_push([*header, []], protocol).removesuffix(b"*0\r\n") + b"*1\r\n$%d\r\n%b\r\n"
    return b"".join(
        [
            one_key % (len(keys[0]), keys[0])
            if keys and len(keys) == 1
            else encode_push([*header, None if keys is None else [*keys]], protocol)
            for keys in invalidations
        ]
    )
