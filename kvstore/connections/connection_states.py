"""The states of a client connection, which say who owns its requests, and all their transitions.

A client is LISTENING instead of IDLE if it receives push messages or has turned replies off. A
reply must not split a push, so all its output goes through its output buffer. A client that only
receives invalidations can be IDLE: they are held while a reply is due
(``kvstore/feeds/tracking/tracker.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ConnectionState(IntEnum):
    """Who has the connection's requests, and who reads its socket."""

    IDLE = auto()  # there are none; the event loop reads
    LISTENING = auto()  # like IDLE, but any input wakes the client's thread
    POSTPONED = auto()  # the event loop has a long input to parse later, and nobody reads
    BATCHED = auto()  # the event loop has them, and reads
    BACKLOGGED = auto()  # the event loop has them, more are queued, and nobody reads
    RETURNED = auto()  # the event loop has handed them, or their replies, to the client's thread
    AWAKE = auto()  # the client's thread has them, and reads
    CLOSED = auto()


# Enum attribute access is five times slower in Python 3.11, and each request reads these.
IDLE, LISTENING, POSTPONED, BATCHED, BACKLOGGED, RETURNED, AWAKE, CLOSED = ConnectionState

# For each event, the next state. Any other combination is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[ConnectionState, ConnectionState]]] = {
    "sleep": {AWAKE: IDLE, POSTPONED: IDLE},
    "listen": {AWAKE: LISTENING, POSTPONED: LISTENING},
    "postpone": {IDLE: POSTPONED},
    "open_with_requests": {AWAKE: BATCHED},  # they came with the end of a TLS handshake
    "begin_batch": {IDLE: BATCHED},
    "end_batch": {BATCHED: IDLE, BACKLOGGED: AWAKE},
    "return": {BATCHED: RETURNED, BACKLOGGED: RETURNED},
    "take_back": {RETURNED: AWAKE},
    # The event loop may still see the socket once after it has returned the requests.
    "leave_loop": {IDLE: AWAKE, LISTENING: AWAKE, BATCHED: BACKLOGGED}
    | {state: state for state in (POSTPONED, BACKLOGGED, RETURNED, AWAKE, CLOSED)},
    "close": {IDLE: CLOSED, LISTENING: CLOSED, AWAKE: CLOSED},
}
