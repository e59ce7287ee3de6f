"""``Subscriptions``: what a subscriber needs to continue on another node. No I/O.

Every node delivers the same messages in the same order. A node tells a subscriber its *position* in
that order, before it confirms a subscription and at times later. After a failure, the subscriber
sends ONCE RESUBSCRIBE to another node, which replays the messages that it has not read (ADR 57).

Rule 1: the next message is named by the last position and the number of messages since. Only a
message that has been read to its end counts.

Rule 2: a subscription begins and ends when its confirmation is read. A request that lacks a
confirmation is sent again, and the confirmations that the application already has are dropped.

Rule 3: the application never sees a position.

Rule 4: invalidations of a client-side cache are not in that order, even where they look like
messages. They are neither counted nor replayed (``tracking.py``).
"""

from typing import Any, Final

from kvstore.failover.commands import REPEATABLE, Request, pack, unpack
from kvstore.failover.tracking import INVALIDATION_CHANNEL

# Asks the node to send positions, if this connection subscribes.
POSITIONS: Final = pack(b"ONCE", b"POSITIONS")
POSITION: Final = b"POSITION "  # A simple string with this prefix holds a position.
# The first items of the arrays that a node pushes to a subscriber.
MESSAGES: Final = (b"message", b"pmessage", b"smessage")
_INVALIDATION: Final = b"invalidate"
_INVALIDATION_MESSAGE: Final = b"message", INVALIDATION_CHANNEL
_INVALIDATIONS: Final = b"SUBSCRIBE", INVALIDATION_CHANNEL


class Subscriptions:
    """A connection's confirmed subscriptions, and its place in the order of messages."""

    __slots__ = (
        "_attempt",
        "_confirmed_count",
        "_has_other_feed",
        "_message_count",
        "_names",
        "_position",
        "_repeated_count",
        "_subscribed",
        "unanswered",
    )

    def __init__(self) -> None:
        self._attempt = 0  # The nodes void an ONCE RESUBSCRIBE that a higher attempt has overtaken.
        self.clear()

    def clear(self) -> None:
        """Forget everything, because the subscriptions have ended."""
        # The keys are pairs such as (b"PSUBSCRIBE", b"news.*").
        self._subscribed: dict[tuple[bytes, bytes], None] = {}
        self._position, self._message_count = b"", 0
        self._has_other_feed = False  # True if pushes come that have no position, as after MONITOR
        self.unanswered: list[Request] = []  # The driver appends each request before it sends it.
        # The next three fields concern the first unanswered request. ``_names`` has an item for
        # each confirmation that it gets, and is empty until the first has arrived.
        self._names: list[bytes | None] = []
        self._confirmed_count = 0
        self._repeated_count = 0  # how many of its confirmations the new node has yet to repeat

    @property
    def is_subscribed(self) -> bool:
        return bool(self._subscribed)

    @property
    def can_continue(self) -> bool:
        """Whether another node can go on where this one has stopped, so that nothing is missed."""
        if self._has_other_feed or (self._subscribed and not self._position):
            return False
        return all(name in REPEATABLE for name, _ in self.unanswered)

    def renew_invalidations(self) -> bytes:
        """Return the SUBSCRIBE to the channel of invalidations, if the client has it, or b""."""
        return pack(*_INVALIDATIONS) if _INVALIDATIONS in self._subscribed else b""

    def resubscribe(self, *, renews_invalidations: bool = False) -> bytes:
        """Return the request that continues the subscriptions on a new connection, or b"".

        Every node refuses to continue the channel of invalidations. It is left out if the caller
        will send ``renew_invalidations``, and have the cache dropped.
        """
        has_names = bool(self._names) and self._names[0] is not None
        self._repeated_count = self._confirmed_count if has_names else 0
        kept = [s for s in self._subscribed if not (renews_invalidations and s == _INVALIDATIONS)]
        if not kept:
            return b""
        self._attempt += 1
        numbers = b"%d" % self._message_count, b"%d" % self._attempt
        pairs = (each for pair in kept for each in pair)
        return pack(b"ONCE", b"RESUBSCRIBE", self._position, *numbers, *pairs)

    # ---- The node's output ----

    def on_frame(self, frame: Any) -> bool:
        """Take any decoded reply or push. Return whether it is for the application.

        A driver that does not decode frames calls the methods below instead.
        """
        kind = _as_bytes(frame[0]) if isinstance(frame, list) and len(frame) > 1 else b""
        if kind in MESSAGES and self._subscribed:
            self.on_message(is_invalidation=(kind, _as_bytes(frame[1])) == _INVALIDATION_MESSAGE)
        elif (text := _as_bytes(frame)).startswith(POSITION):
            self.on_position(text.removeprefix(POSITION))
            return False
        elif (
            self.unanswered
            and kind.endswith(b"subscribe")
            and kind.upper() == self.unanswered[0][0]
        ):
            return self.on_confirmation(_as_bytes(frame[1]))
        elif self.unanswered and kind != _INVALIDATION:
            self.on_reply(is_error=isinstance(frame, Exception))
        return True

    def on_position(self, position: bytes) -> None:
        self._position, self._message_count = position, 0

    def on_message(self, *, is_invalidation: bool = False) -> None:
        if not is_invalidation:
            self._message_count += 1

    def on_confirmation(self, name: bytes) -> bool:
        """Take a confirmation of the first unanswered request. Return False for a repeated one."""
        if self._repeated_count:
            self._repeated_count -= 1
            return False
        command, data = self.unanswered[0]
        kind = command.replace(b"UN", b"")
        if not self._names:
            # UNSUBSCRIBE without arguments gets a confirmation for each subscription of its kind,
            # and at least one.
            self._names = [*unpack(data)[1:]] or [None] * (len(self._list(kind)) or 1)
        # A driver may have decoded the confirmation, so the name in the request is more exact.
        given = self._names[self._confirmed_count]
        subscription = kind, name if given is None else given
        if command == kind:
            self._subscribed[subscription] = None
        else:
            self._subscribed.pop(subscription, None)
        self._confirmed_count += 1
        if self._confirmed_count == len(self._names):
            for each in self._list(kind) if given is None else ():
                del self._subscribed[each]
            self._end_request()
        if not self._subscribed:
            self._position = b""
        return True

    def on_reply(self, *, is_error: bool) -> None:
        """Take a reply to the first unanswered request that is no confirmation."""
        name = self.unanswered[0][0]
        self._end_request()
        if is_error:
            return
        if name == b"RESET":
            self._subscribed, self._position, self._has_other_feed = {}, b"", False
        # After a subscribing request, such a reply means that the driver can't see the pushes.
        elif name in (b"MONITOR", b"FOLLOW") or name.endswith(b"SUBSCRIBE"):
            self._has_other_feed = True

    def _list(self, kind: bytes) -> list[tuple[bytes, bytes]]:
        return [each for each in self._subscribed if each[0] == kind]

    def _end_request(self) -> None:
        del self.unanswered[0]
        self._names, self._confirmed_count, self._repeated_count = [], 0, 0


def _as_bytes(item: object) -> bytes:
    if isinstance(item, str):
        return item.encode(errors="replace")
    return item if isinstance(item, bytes) else b""
