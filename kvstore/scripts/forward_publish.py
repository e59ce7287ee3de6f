"""Holds a forwarded script's reply until the script's Pub/Sub messages have reached this node.

The primary publishes a script's messages after it has applied the script's entry, so that the
messages of all scripts are in log order. A secondary may apply that entry before the messages
arrive. If it answered at once, the client's next PUBLISH would overtake the script's messages.

So the primary sends PUBLISHED after the messages, on the same connection, and the secondary waits
for it. PUBLISHED may be lost, so the wait also ends with a new term, or after PUBLISHED_WAIT_S.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.scripts.forward_encoding import PUBLISHED_MESSAGE
from kvstore.state.entry_payload import encode_argvs
from kvstore.version import PUBLISHED_LEVEL
from raft.node import RaftNode
from raft.transport.event_loop import EventLoop

PUBLISHED_WAIT_S: Final = 2.0


def announce_published(node: RaftNode, index: int) -> None:
    """Tell the other nodes that this primary has sent the messages of all scripts up to this entry."""
    message = encode_argvs(0, [[PUBLISHED_MESSAGE, b"%d" % index]])
    node.peers.broadcast(message, level=PUBLISHED_LEVEL)


class _HeldReply(NamedTuple):
    """A forwarded script's reply that waits until the script's Pub/Sub messages have arrived."""

    entry_index: int
    until_s: float
    send: Callable[[], None]


class PublishBarrier:
    """Delays a forwarded script's reply until its Pub/Sub messages have reached this node.

    Otherwise the client's next PUBLISH could overtake those messages. Any thread may call this.
    """

    def __init__(self, loop: EventLoop) -> None:
        self._clock = loop.clock
        self._expiry = loop.call_at(math.inf, self.release)
        self._lock = threading.Lock()  # guards the fields below
        self._published_index = 0
        self._held: list[_HeldReply] = []

    def call_after(self, index: int, send: Callable[[], None]) -> None:
        """Call ``send`` once the messages published by the scripts in entry ``index`` have arrived.

        If the primary does not confirm that within PUBLISHED_WAIT_S, call ``send`` anyway.
        """
        with self._lock:
            self._held.append(_HeldReply(index, self._clock.now_s() + PUBLISHED_WAIT_S, send))
        self.release()

    def on_message(self, index: bytes) -> None:
        """Handle PUBLISHED: the primary has sent all Pub/Sub messages up to entry ``index``."""
        self.release(int(index))

    def release(self, through_index: int = 0) -> None:
        """Send the held script replies that need not wait any longer for Pub/Sub messages.

        The messages of all log entries up to ``through_index`` count as arrived. Replies that have
        waited for PUBLISHED_WAIT_S are sent too.
        """
        with self._lock:
            self._published_index = published = max(self._published_index, through_index)
            held, now_s = self._held, self._clock.now_s()
            self._held = [
                each for each in held if each.entry_index > published and each.until_s > now_s
            ]
            self._expiry.reschedule(self._held[0].until_s if self._held else math.inf)
        for each in held:
            if each.entry_index <= published or each.until_s <= now_s:
                each.send()
