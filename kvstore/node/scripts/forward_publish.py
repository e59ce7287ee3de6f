"""Delays a forwarded script's reply until the script's Pub/Sub messages have reached this node.

Suppose that a secondary's client runs a script that calls PUBLISH. The script runs on the primary,
and its reply comes back in a log entry. The primary sends the Pub/Sub messages only after applying
that entry, to keep them in log order. So the secondary may have the reply before the messages. If
it answered at once, the client's next PUBLISH could overtake the script's.

To prevent that, the primary follows the messages with a marker, PUBLISHED, on the same connection.
The secondary answers the client once the marker has arrived. The marker may be lost, so the wait
also ends with a new term, or after PUBLISHED_WAIT_S.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.node.scripts.forward_encoding import PUBLISHED_MESSAGE
from kvstore.store.state.entry_payload import encode_argvs
from raft.node import RaftNode
from raft.transport.event_loop import EventLoop

PUBLISHED_WAIT_S: Final = 2.0


def announce_published(node: RaftNode, index: int) -> None:
    """Tell the other nodes that scripts' Pub/Sub messages have been sent, up to log ``index``."""
    message = encode_argvs(0, [[PUBLISHED_MESSAGE, b"%d" % index]])
    node.peers.broadcast(message)


class _HeldReply(NamedTuple):
    """A script's reply, held on a secondary until that node has the script's Pub/Sub messages."""

    entry_index: int
    until_s: float
    send: Callable[[], None]


class PublishBarrier:
    """Delays a script's reply on a secondary until the script's Pub/Sub messages have arrived.

    The script has run on the primary, which sends the reply and the messages separately. Without
    the delay, the client's next PUBLISH could overtake the messages. This class is thread-safe.
    """

    def __init__(self, loop: EventLoop) -> None:
        self._clock = loop.clock
        self._expiry = loop.call_at(math.inf, self.release)
        self._lock = threading.Lock()  # guards the fields below
        self._published_index = 0
        self._held: list[_HeldReply] = []

    def call_after(self, index: int, send: Callable[[], None]) -> None:
        """Delay a script's reply until the script's Pub/Sub messages have reached this node.

        ``index`` is the script's log entry, and ``send`` sends the reply to the client. The primary
        announces when it has sent the messages. Without that announcement, ``send`` is called after
        PUBLISHED_WAIT_S.
        """
        with self._lock:
            self._held.append(_HeldReply(index, self._clock.now_s() + PUBLISHED_WAIT_S, send))
        self.release()

    def on_message(self, index: bytes) -> None:
        """Handle PUBLISHED: the primary has sent all Pub/Sub messages up to entry ``index``."""
        self.release(int(index))

    def release(self, through_index: int = 0) -> None:
        """Send the held script replies whose Pub/Sub messages have arrived, or are overdue.

        The messages of all log entries up to ``through_index`` count as arrived, also in later
        calls. Messages are overdue once their reply has been held for PUBLISHED_WAIT_S.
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
