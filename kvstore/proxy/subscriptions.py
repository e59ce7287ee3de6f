"""``Subscriptions``: decides whether a node's output is a pushed message or a reply. No I/O.

This is hard because SUBSCRIBE gets one confirmation for each channel, and in RESP2 a message looks
like any array reply. The proxy still has to match replies to requests, because the same connection
may also send writes.
"""

from __future__ import annotations

import re
from typing import Final

from kvstore.failover.commands import Request, unpack
from kvstore.proxy.reply_scanner import ERROR, PUSH

# Captures the first item of an array or a push, such as "message" or "subscribe".
_KIND: Final = re.compile(rb"[*>]\d+\r\n\$\d\d?\r\n([a-z]+)\r\n")
_MONITORED: Final = re.compile(rb"\+\d+\.\d{6} \[")
_MESSAGES: Final = (b"message", b"pmessage", b"smessage")
_CHANNELS, _PATTERNS, _SHARD_CHANNELS = b"", b"p", b"s"  # the prefixes of (P|S)SUBSCRIBE


class Subscriptions:
    """A connection's subscriptions. SUBSCRIBE and the like must be sent one at a time."""

    def __init__(self) -> None:
        self._counts = dict.fromkeys((_CHANNELS, _PATTERNS, _SHARD_CHANNELS), 0)
        self.is_monitor = self._follows = False
        self.is_resp2 = False  # whether the last confirmation of a subscription came in RESP2
        self._command = b""  # the subscribing command in flight, in lower case
        self._missing = 0  # how many more confirmations the node will send for ``_command``

    @property
    def is_subscribed(self) -> bool:
        return any(self._counts.values())

    @property
    def is_listening(self) -> bool:
        return self.is_subscribed or self.is_monitor or self._follows

    @property
    def only_subscribes(self) -> bool:
        return self.is_subscribed and not (self.is_monitor or self._follows)

    @property
    def is_changing(self) -> bool:
        """Whether a subscribing request is in flight."""
        return bool(self._command)

    def expect(self, request: Request) -> None:
        """Prepare for the confirmations of a subscribing request."""
        self._command = request[0].lower()
        # Each argument gets a confirmation. UNSUBSCRIBE without arguments gets one for each
        # subscription of its kind, and at least one.
        subscribed = self._counts.get(self._command.removesuffix(b"unsubscribe"), 0)
        self._missing = len(unpack(request[1])) - 1 or subscribed or 1

    def is_message(self, frame: bytes) -> bool:
        """Whether a frame is a message and not a reply. The frame's first bytes are enough."""
        kind = found[1] if (found := _KIND.match(frame)) else b""
        if frame[0] == PUSH:
            return not self._confirms(kind)
        if kind in _MESSAGES:
            return self.is_subscribed and self.is_resp2
        if kind == b"changes":
            return self._follows
        return self.is_monitor and bool(_MONITORED.match(frame))

    def _confirms(self, kind: bytes) -> bool:
        if self._command == b"follow":
            return kind == b"changes" and not self._follows
        return bool(kind) and kind == self._command

    def ends_reply(self, frame: bytes) -> bool:
        """Process the node's next frame. Return whether it completes the oldest request's reply."""
        if self.is_message(frame):
            return False
        command = self._command
        if not command or frame[0] == ERROR:
            self._missing = 0
        elif command in (b"monitor", b"follow"):
            self.is_monitor |= command == b"monitor"
            self._follows |= command == b"follow"
            self._missing = 0
        else:
            self._count(command.removesuffix(b"subscribe").removesuffix(b"un"), frame)
            self._missing -= 1
        if self._missing:
            return False
        self._command = b""
        return True

    def _count(self, prefix: bytes, confirmation: bytes) -> None:
        """Update the number of subscriptions from a confirmation.

        The number at the end of a confirmation counts channels and patterns together. Shard
        channels are counted separately.
        """
        count = int(confirmation.rpartition(b":")[2])
        if prefix != _SHARD_CHANNELS:
            count -= self._counts[_PATTERNS if prefix == _CHANNELS else _CHANNELS]
        self._counts[prefix], self.is_resp2 = count, confirmation[0] != PUSH
