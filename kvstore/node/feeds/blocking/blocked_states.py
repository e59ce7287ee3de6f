"""The states of a client in a blocking command, and all their transitions.

A client is *caught up* once this node has applied everything written before its command arrived. A
read barrier ensures that. So does a pop for the client, because the pop goes through the log.

A client is *cancelled* by its timeout, by CLIENT UNBLOCK or by a disconnect.

A client has at most one read barrier or pop in flight, and is never finished before that has
completed.

``kvstore/node/feeds/blocking/blocked_clients.py`` triggers the transitions, and explains the rules
behind them.
"""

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
    # In the next three states the client is in the wait queues, but this node has yet to confirm
    # that it is still the primary.
    UNCONFIRMED = auto()  # the read barrier has not started yet
    CONFIRMING = auto()  # the read barrier is in flight
    POPPING_UNCONFIRMED = auto()
    # In the next two states the client is in the wait queues, and this node has applied all writes
    # that preceded the client's command.
    WAITING = auto()
    POPPING = auto()
    # In the CANCELLED states, a timeout, CLIENT UNBLOCK or a disconnect has ended the wait, but no
    # reply has been sent. The client may still get an element that was pushed in time.
    CANCELLED_NEW = auto()
    CANCELLED_CATCHING_UP = auto()
    CANCELLED_CAUGHT_UP = auto()
    CANCELLED_POPPING = auto()
    DONE = auto()


# These short names keep the transitions below readable.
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
# A client can be served only while no read barrier or pop is in flight for it. AT_REST has all
# those states, and consists of two parts:
#
# - BEFORE_BARRIER: this node may still lack writes that preceded the client's command.
# - AFTER_BARRIER: this node has applied all those writes.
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
    "pop_applied": {  # also used if the pop found no element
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
    # "cancel" is valid in every state, because a timeout, CLIENT UNBLOCK or a disconnect can come
    # at any time.
    "cancel": dict.fromkeys((NEW, UNCONFIRMED), CANCELLED_NEW)
    | dict.fromkeys((CATCHING_UP, CONFIRMING), CANCELLED_CATCHING_UP)
    | dict.fromkeys((CAUGHT_UP, WAITING), CANCELLED_CAUGHT_UP)
    | dict.fromkeys((TRYING, POPPING_UNCONFIRMED, POPPING), CANCELLED_POPPING)
    | {state: state for state in (*CANCELLED, DONE)},
    "finish": dict.fromkeys(AT_REST, DONE),
}
