"""The states of a client connection, and all their transitions.

A state says who handles the connection's requests: the event loop, or the client's own thread.

Between requests, a connection is normally IDLE. It is LISTENING instead if it receives push
messages or has turned replies off. All output of such a client goes through its output buffer, so
that no reply lands in the middle of a push message.

Invalidations for client-side caching are push messages too, but don't require LISTENING. They can't
collide with a reply, because they are held back while a reply is due
(``kvstore/node/feeds/tracking/tracker.py``).
"""

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ConnectionState(IntEnum):
    """Says which thread owns the connection's requests, and which one reads its socket."""

    # There is no request. The event loop reads the socket.
    IDLE = auto()
    # No request is in progress, and the event loop watches the socket. When input arrives, the loop
    # wakes the client's thread to handle it.
    LISTENING = auto()
    # The event loop has received a long input, and will parse it later. Nobody reads the socket.
    POSTPONED = auto()
    # The event loop is executing the client's request, and keeps reading the socket.
    BATCHED = auto()
    # The event loop is executing a request, and the client has sent more input. Nobody reads the
    # socket until that request is done. The client's thread then takes over.
    BACKLOGGED = auto()
    # The event loop has handed requests or replies to the client's thread, which has yet to take
    # them.
    RETURNED = auto()
    # The client's thread reads the socket and executes the requests.
    AWAKE = auto()
    CLOSED = auto()


# These short names keep the transitions below readable.
IDLE, LISTENING, POSTPONED, BATCHED, BACKLOGGED, RETURNED, AWAKE, CLOSED = ConnectionState

# For each event, this maps the current state to the next one. Any other combination is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[ConnectionState, ConnectionState]]] = {
    "sleep": {AWAKE: IDLE, POSTPONED: IDLE},
    "listen": {AWAKE: LISTENING, POSTPONED: LISTENING},
    "postpone": {IDLE: POSTPONED},
    # A new connection's first requests came with the end of its TLS handshake. They go straight to
    # the event loop for execution.
    "open_with_requests": {AWAKE: BATCHED},
    "begin_batch": {IDLE: BATCHED},
    "end_batch": {BATCHED: IDLE, BACKLOGGED: AWAKE},
    "return": {BATCHED: RETURNED, BACKLOGGED: RETURNED},
    "take_back": {RETURNED: AWAKE},
    # The event loop stops reading the socket. "leave_loop" can happen again afterwards, because the
    # socket may be reported as readable once more. Such a repeat leaves the state unchanged.
    "leave_loop": {IDLE: AWAKE, LISTENING: AWAKE, BATCHED: BACKLOGGED}
    | {state: state for state in (POSTPONED, BACKLOGGED, RETURNED, AWAKE, CLOSED)},
    "close": {IDLE: CLOSED, LISTENING: CLOSED, AWAKE: CLOSED},
}
