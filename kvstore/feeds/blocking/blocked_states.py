"""The states of a client in a blocking command, and all their transitions.

A client is *caught up* once this node has applied everything written before its command arrived.
That is certain after a read barrier, or after this node has applied a pop for the client. A client
is *cancelled* by its timeout, by CLIENT UNBLOCK or by a disconnect. At most one request is in
flight for a client, a barrier or a pop, and the client never finishes before that request has
ended.

``kvstore/feeds/blocking/blocked_clients.py`` triggers the transitions, and explains the rules
behind them.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class BlockedState(IntEnum):
    """What a blocked client waits for."""

    # Not in the wait queues yet.
    NEW = auto()  # the client's keys have yet to be checked
    CATCHING_UP = auto()  # a read barrier is in flight
    CAUGHT_UP = auto()  # a read barrier has completed, so the keys must be checked again
    TRYING = auto()  # a pop was proposed, because a key had an element when it was checked
    # In the wait queues. This node believes that it is the primary, but needs a read barrier to be
    # sure. In UNCONFIRMED, that barrier is still to come.
    UNCONFIRMED = auto()  # the read barrier that confirms the leadership has not started yet
    CONFIRMING = auto()  # the read barrier is in flight
    POPPING_UNCONFIRMED = auto()
    # In the wait queues, and this node is sure to have missed no write that preceded the client's
    # command.
    WAITING = auto()
    POPPING = auto()
    # Ended by a timeout, CLIENT UNBLOCK or a disconnect, but not answered yet. The client still
    # gets an element that was pushed before its wait ended.
    CANCELLED_NEW = auto()
    CANCELLED_CATCHING_UP = auto()
    CANCELLED_CAUGHT_UP = auto()
    CANCELLED_POPPING = auto()
    DONE = auto()


# Module-level names for the states, because enum attribute access is five times slower in Python
# 3.11.
(
    NEW,
    CATCHING_UP,
    CAUGHT_UP,
    TRYING,
    UNCONFIRMED,
    CONFIRMING,
    POPPING_UNCONFIRMED,
    WAITING,
    POPPING,
    CANCELLED_NEW,
    CANCELLED_CATCHING_UP,
    CANCELLED_CAUGHT_UP,
    CANCELLED_POPPING,
    DONE,
) = BlockedState

CANCELLED: Final = frozenset(
    (CANCELLED_NEW, CANCELLED_CATCHING_UP, CANCELLED_CAUGHT_UP, CANCELLED_POPPING)
)
# AT_REST holds the states in which a client can be served, because no read barrier or pop is in
# flight for it. In AFTER_BARRIER, this node has applied every write that preceded the client's
# command. In BEFORE_BARRIER, that is not certain yet.
BEFORE_BARRIER: Final = frozenset((NEW, UNCONFIRMED, CANCELLED_NEW))
AFTER_BARRIER: Final = frozenset((CAUGHT_UP, WAITING, CANCELLED_CAUGHT_UP))
AT_REST: Final = BEFORE_BARRIER | AFTER_BARRIER

# For each event, the next state. Any other combination is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[BlockedState, BlockedState]]] = {
    "enqueue": {NEW: UNCONFIRMED, CAUGHT_UP: WAITING},
    "start_barrier": {
        NEW: CATCHING_UP,
        UNCONFIRMED: CONFIRMING,
        CANCELLED_NEW: CANCELLED_CATCHING_UP,
    },
    "end_barrier": {
        CATCHING_UP: CAUGHT_UP,
        CONFIRMING: WAITING,
        CANCELLED_CATCHING_UP: CANCELLED_CAUGHT_UP,
    },
    "start_pop": {
        NEW: TRYING,
        CAUGHT_UP: TRYING,
        UNCONFIRMED: POPPING_UNCONFIRMED,
        WAITING: POPPING,
        CANCELLED_NEW: CANCELLED_POPPING,
        CANCELLED_CAUGHT_UP: CANCELLED_POPPING,
    },
    "pop_applied": {  # whether or not the pop found an element
        TRYING: CAUGHT_UP,
        POPPING_UNCONFIRMED: WAITING,
        POPPING: WAITING,
        CANCELLED_POPPING: CANCELLED_CAUGHT_UP,
    },
    "pop_failed": {  # also used if the pop's outcome is unknown
        TRYING: NEW,
        POPPING_UNCONFIRMED: UNCONFIRMED,
        POPPING: WAITING,
        CANCELLED_POPPING: CANCELLED_NEW,
    },
    # A timeout, CLIENT UNBLOCK or a disconnect can come at any time, so the five dicts below
    # together cover every state.
    "cancel": dict.fromkeys((NEW, UNCONFIRMED), CANCELLED_NEW)
    | dict.fromkeys((CATCHING_UP, CONFIRMING), CANCELLED_CATCHING_UP)
    | dict.fromkeys((CAUGHT_UP, WAITING), CANCELLED_CAUGHT_UP)
    | dict.fromkeys((TRYING, POPPING_UNCONFIRMED, POPPING), CANCELLED_POPPING)
    | {state: state for state in (*CANCELLED, DONE)},
    "finish": dict.fromkeys(AT_REST, DONE),
}
