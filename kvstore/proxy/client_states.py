"""The states of a ``ProxyClient``, an application's connection to the proxy, and all their transitions."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ClientState(IntEnum):
    """How far the connection has got towards its end. It never goes back."""

    OPEN = auto()
    # The application, a missed message or SIGTERM ends it. Its pipeline may still be arriving.
    ENDING = auto()
    DRAINING = auto()  # it takes no more input, and answers the requests that have arrived
    FINISHED = auto()  # all that is left is to close the socket


OPEN, ENDING, DRAINING, FINISHED = ClientState

# For each event, the next state. Any other combination is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[ClientState, ClientState]]] = {
    "end": {OPEN: ENDING},
    "last_request": {ENDING: DRAINING},
    "finish": dict.fromkeys((OPEN, ENDING, DRAINING), FINISHED),
}
