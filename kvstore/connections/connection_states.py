"""The states of a client connection, which say who owns its requests, and all their transitions.

A client is LISTENING instead of IDLE if it receives push messages or has turned replies off. A
reply must not land in the middle of a push message, so all output of such a client goes through its
output buffer. A client that only receives invalidations can be IDLE, because invalidations are held
back while a reply is due (``kvstore/feeds/tracking/tracker.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ConnectionState(IntEnum):
    """Says which thread owns the connection's requests, and which one reads its socket."""

    # There is no request. The event loop reads the socket.
    IDLE = auto()
    # There is no request. Any input makes the event loop wake the client's thread.
    LISTENING = auto()
    # The event loop has received a long input, and will parse it later. Nobody reads the socket.
    POSTPONED = auto()
    # The event loop owns the requests, and reads the socket.
    BATCHED = auto()
    # The event loop is executing a request, and further input has arrived, which the client's
    # thread will handle afterwards. Until then, nobody reads the socket.
    BACKLOGGED = auto()
    # The event loop has handed requests or replies to the client's thread, which has yet to take
    # them.
    RETURNED = auto()
    # The client's thread owns the requests, and reads the socket.
    AWAKE = auto()
    CLOSED = auto()


# Enum attribute access is five times slower in Python 3.11, and each request reads these.
IDLE, LISTENING, POSTPONED, BATCHED, BACKLOGGED, RETURNED, AWAKE, CLOSED = ConnectionState

# For each event, this maps the current state to the next one. Any other combination is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[ConnectionState, ConnectionState]]] = {
    "sleep": {AWAKE: IDLE, POSTPONED: IDLE},
    "listen": {AWAKE: LISTENING, POSTPONED: LISTENING},
    "postpone": {IDLE: POSTPONED},
    # A new connection already has requests, because they arrived with the end of its TLS handshake.
    "open_with_requests": {AWAKE: BATCHED},
    "begin_batch": {IDLE: BATCHED},
    "end_batch": {BATCHED: IDLE, BACKLOGGED: AWAKE},
    "return": {BATCHED: RETURNED, BACKLOGGED: RETURNED},
    "take_back": {RETURNED: AWAKE},
    # The event loop stops reading the socket. This event can repeat, because the loop may see the
    # socket as readable once more afterwards. The repeat leaves the state unchanged.
    "leave_loop": {IDLE: AWAKE, LISTENING: AWAKE, BATCHED: BACKLOGGED}
    | {state: state for state in (POSTPONED, BACKLOGGED, RETURNED, AWAKE, CLOSED)},
    "close": {IDLE: CLOSED, LISTENING: CLOSED, AWAKE: CLOSED},
}
