"""The states and transitions of a ``ProxyClient``, an application's connection to the proxy."""

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class ClientState(IntEnum):
    """The stages of closing a client's connection. A client only moves forward through them."""

    OPEN = auto()
    # The proxy has decided to close the connection, but still reads the rest of the client's
    # pipeline. The reason is an EOF from the client, a lost Pub/Sub or other pushed message, or a
    # shutdown.
    ENDING = auto()
    DRAINING = auto()  # no more input is accepted, but received requests are answered
    FINISHED = auto()  # all that is left is to close the socket


OPEN, ENDING, DRAINING, FINISHED = ClientState

# Maps each event to {current state: next state}. An event in a state that is not listed is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[ClientState, ClientState]]] = {
    "end": {OPEN: ENDING},
    "last_request": {ENDING: DRAINING},
    "finish": dict.fromkeys((OPEN, ENDING, DRAINING), FINISHED),
}
