"""The three kinds of pub/sub subscriptions."""

from enum import Enum

from kvstore.protocol.replies import Argv


class SubscriptionKind(Enum):
    """The kind of a subscription. The value is its prefix in Redis, such as "p" in ``psubscribe``."""

    CHANNEL = b""
    PATTERN = b"p"
    SHARD = b"s"


Subscription = tuple[SubscriptionKind, bytes]  # (kind, channel or pattern)


def get_channel_kind(argv: Argv) -> SubscriptionKind:
    """Return the kind of channel to which a PUBLISH or SPUBLISH sends its message."""
    return SubscriptionKind.SHARD if argv[0].upper() == b"SPUBLISH" else SubscriptionKind.CHANNEL
