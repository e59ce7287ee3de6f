"""``Pushes``: decides whether a node's output is a pushed message or a reply. No I/O.

This is hard because SUBSCRIBE gets one confirmation for each channel, and in RESP2 a message looks
like any array reply. The proxy still has to match replies to requests, because the same connection
may also send writes. ``kvstore/failover/subscriptions.py`` keeps what a failover needs.
"""

import re
from enum import Enum, auto
from typing import Final

from kvstore.failover.subscriptions import MESSAGES, POSITION, Subscriptions
from kvstore.failover.tracking import INVALIDATION_CHANNEL
from kvstore.proxy.reply_scanner import ERROR, PUSH, decode

# Captures the first item of an array or a push, such as "message" or "subscribe".
_KIND: Final = re.compile(rb"[*>]\d+\r\n\$\d\d?\r\n([a-z]+)\r\n")
_POSITION: Final = b"+" + POSITION
_MONITORED: Final = re.compile(rb"\+\d+\.\d{6} \[")
# A message of the channel of invalidations begins so, after its first byte.
_INVALIDATION_HEAD: Final = b"3\r\n$7\r\nmessage\r\n$20\r\n%b\r\n" % INVALIDATION_CHANNEL
# These tell a client to drop its whole cache.
INVALIDATE_ALL_RESP2: Final = b"*%b$-1\r\n" % _INVALIDATION_HEAD
INVALIDATE_ALL_RESP3: Final = b">2\r\n$10\r\ninvalidate\r\n_\r\n"
REDIRECT_BROKEN: Final = b">2\r\n$21\r\ntracking-redir-broken\r\n"


class Role(Enum):
    """What a frame is to the application."""

    PUSHED = auto()  # a message, or a confirmation that more confirmations follow
    REPLY = auto()  # the end of the reply to the oldest request
    HIDDEN = auto()  # a position, or a confirmation that the application already has


class Pushes:
    """The pushes of one connection.

    While SUBSCRIBE and the like are in flight, no other request but PING may be.
    """

    def __init__(self, subscriptions: Subscriptions) -> None:
        self._subscriptions = subscriptions
        self.is_monitor = self._follows = False
        self.is_resp2 = False  # whether the last confirmation of a subscription came in RESP2

    @property
    def is_listening(self) -> bool:
        return self._subscriptions.is_subscribed or self.is_monitor or self._follows

    @property
    def _command(self) -> bytes:
        """The first subscribing command in flight, or a PING among them, in lower case, or b""."""
        unanswered = self._subscriptions.unanswered
        return unanswered[0][0].lower() if unanswered else b""

    def is_message(self, frame: bytes) -> bool:
        """Whether a frame is a message or a position, and no reply. Its first bytes are enough."""
        return frame.startswith(_POSITION) or self._is_pushed(frame, _kind_of(frame))

    def _is_pushed(self, frame: bytes, kind: bytes) -> bool:
        if frame[0] == PUSH:
            return not self._confirms(kind)
        if kind in MESSAGES:
            return self._subscriptions.is_subscribed and self.is_resp2
        if kind == b"changes":
            return self._follows
        return self.is_monitor and bool(_MONITORED.match(frame))

    def _confirms(self, kind: bytes) -> bool:
        if self._command == b"follow":
            return kind == b"changes" and not self._follows
        return bool(kind) and kind == self._command

    def take(self, frame: bytes) -> Role:
        """Process the node's next frame. Of a message, the first bytes are enough."""
        subscriptions, kind = self._subscriptions, _kind_of(frame)
        if frame.startswith(_POSITION):
            subscriptions.on_position(frame[len(_POSITION) : -2])
            return Role.HIDDEN
        if self._is_pushed(frame, kind):
            if kind in MESSAGES:
                subscriptions.on_message(is_invalidation=frame.startswith(_INVALIDATION_HEAD, 1))
            return Role.PUSHED
        if not (command := self._command):
            return Role.REPLY
        if frame[0] == ERROR or kind != command:
            self.is_monitor |= command == b"monitor" and frame[0] != ERROR
            self._follows |= command == b"follow" and frame[0] != ERROR
            subscriptions.on_reply(is_error=frame[0] == ERROR)
            return Role.REPLY
        self.is_resp2 = frame[0] != PUSH
        unanswered_count = len(subscriptions.unanswered)
        if not subscriptions.on_confirmation(decode(frame)[1] or b""):
            return Role.HIDDEN
        return Role.REPLY if len(subscriptions.unanswered) < unanswered_count else Role.PUSHED


def is_confirmation(frame: bytes) -> bool:
    """Whether a frame confirms a SUBSCRIBE."""
    return _kind_of(frame) == b"subscribe"


def _kind_of(frame: bytes) -> bytes:
    return found[1] if (found := _KIND.match(frame)) else b""
