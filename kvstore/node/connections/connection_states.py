"""The states of a client connection, and all their transitions.

A state says who handles the connection's requests: the event loop, or the client's own thread.
"""

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ConnectionState(IntEnum):
    """Says which thread owns the connection's requests, and which one reads its socket."""

    # There is no request. The event loop reads the socket.
    IDLE = auto()
    # The event loop has received a long input, and will parse it later. Nobody reads the socket.
    POSTPONED = auto()
    # The event loop is executing the client's request. It keeps reading the socket, and further
    # commands wait in the connection.
    BATCHED = auto()
    # The event loop is executing a request, and has received more than it may keep. Nobody reads
    # the socket until that request is done. The client's thread then takes over.
    BACKLOGGED = auto()
    # The event loop has handed requests or replies to the client's thread, which has yet to take
    # them.
    RETURNED = auto()
    # The client's thread reads the socket and executes the requests.
    AWAKE = auto()
    CLOSED = auto()


# These short names keep the transitions below readable.
IDLE, POSTPONED, BATCHED, BACKLOGGED, RETURNED, AWAKE, CLOSED = ConnectionState

# For each event, this maps the current state to the next one. Any other combination is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[ConnectionState, ConnectionState]]] = {
    "sleep": {AWAKE: IDLE, POSTPONED: IDLE},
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
    "leave_loop": {IDLE: AWAKE, BATCHED: BACKLOGGED}
    | {state: state for state in (POSTPONED, BACKLOGGED, RETURNED, AWAKE, CLOSED)},
    "close": {IDLE: CLOSED, AWAKE: CLOSED},
}
