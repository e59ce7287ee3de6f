"""The states of a ``Client``, and all their transitions.

A client has two: how far its connection has got towards its end, and what its current command may
do. Which thread has its requests is the connection's state (``kvstore/connections/connection_states.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ClientState(IntEnum):
    """How far the connection has got towards its end. It never goes back."""

    OPEN = auto()
    DRAINING = auto()  # the node has stopped reading, and answers what it has received
    CLOSING = auto()  # as after QUIT: the current command is the last that is answered


class CommandState(IntEnum):
    """Where the client's current command runs, or what it waits for."""

    ON_THREAD = auto()  # it may block; also the state between commands
    ON_LOOP = auto()  # it raises WouldBlockError instead
    IN_EXEC = auto()  # it was queued by MULTI, so nothing holds it up any more
    # In the remaining states, the client counts as blocked.
    PAUSED = auto()  # by CLIENT PAUSE
    IN_WAIT = auto()  # WAIT or WAITAOF
    WAIT_TIMED_OUT = auto()  # by CLIENT UNBLOCK TIMEOUT, which its thread has yet to notice
    WAIT_FAILED = auto()  # the same by CLIENT UNBLOCK ERROR


# Enum attribute access is five times slower in Python 3.11, and each request reads these.
OPEN, DRAINING, CLOSING = ClientState
ON_THREAD, ON_LOOP, IN_EXEC, PAUSED, IN_WAIT, WAIT_TIMED_OUT, WAIT_FAILED = CommandState

# For each event, the next state. In any other state the event has no effect.
TRANSITIONS: Final[Mapping[str, Mapping[CommandState, CommandState]]] = {
    "run_on_loop": {ON_THREAD: ON_LOOP},
    "run_queue": {ON_THREAD: IN_EXEC},
    "pause": {ON_THREAD: PAUSED},
    "wait": {ON_THREAD: IN_WAIT},
    "time_out_wait": {IN_WAIT: WAIT_TIMED_OUT},
    "fail_wait": {IN_WAIT: WAIT_FAILED},
    "finish": {state: ON_THREAD for state in CommandState if state is not ON_THREAD},
}
