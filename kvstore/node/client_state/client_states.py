"""Two state machines of a ``Client``, with all their transitions.

``ClientState`` says how close the client's connection is to closing. ``CommandState`` says where
its current command runs.

To see which thread handles the client's requests, read
``kvstore/node/connections/connection_states.py``.
"""

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ClientState(IntEnum):
    """How close the connection is to closing. The state only moves forward."""

    OPEN = auto()
    DRAINING = auto()  # the node has stopped reading, and answers what it has received
    CLOSING = auto()  # as after QUIT: the current command is the last that is answered


class CommandState(IntEnum):
    """Where the client's current command runs, or what it waits for."""

    ON_THREAD = auto()  # on the client's thread, where it may block; also between commands
    ON_LOOP = auto()  # on the event loop; a command that would block raises WouldBlockError
    IN_EXEC = auto()  # inside EXEC, where it neither blocks nor is paused
    # In the remaining states, the client counts as blocked.
    PAUSED = auto()  # held by CLIENT PAUSE
    IN_WAIT = auto()  # WAIT or WAITAOF
    WAIT_TIMED_OUT = auto()  # CLIENT UNBLOCK TIMEOUT ended the WAIT; its thread has yet to notice
    WAIT_FAILED = auto()  # CLIENT UNBLOCK ERROR ended the WAIT; its thread has yet to notice


# These short names keep the transitions below readable.
OPEN, DRAINING, CLOSING = ClientState
ON_THREAD, ON_LOOP, IN_EXEC, PAUSED, IN_WAIT, WAIT_TIMED_OUT, WAIT_FAILED = CommandState

# For each event, a map from the current state to the next one. In a state that is not listed, the
# event has no effect.
TRANSITIONS: Final[Mapping[str, Mapping[CommandState, CommandState]]] = {
    "run_on_loop": {ON_THREAD: ON_LOOP},
    "run_queue": {ON_THREAD: IN_EXEC},
    "pause": {ON_THREAD: PAUSED},
    "wait": {ON_THREAD: IN_WAIT},
    "time_out_wait": {IN_WAIT: WAIT_TIMED_OUT},
    "fail_wait": {IN_WAIT: WAIT_FAILED},
    "finish": {state: ON_THREAD for state in CommandState if state is not ON_THREAD},
}
