"""The states of an ``Upstream``, the proxy's connection to a node, and all their transitions."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class UpstreamState(IntEnum):
    """Whether it has a socket and a task, and who gets the node's frames."""

    DISCONNECTED = auto()  # neither; a request, or the watchdog, makes it connect
    CONNECTING = auto()  # its task searches for a node, and reads the frames
    READY = auto()  # no task; frames go to the application
    BROKEN = auto()  # the node has ended the connection, and nothing is sent until it is known why
    CLOSED = auto()  # the application's connection has ended


DISCONNECTED, CONNECTING, READY, BROKEN, CLOSED = UpstreamState

# For each event, the next state. Any other combination is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[UpstreamState, UpstreamState]]] = {
    "connect": {DISCONNECTED: CONNECTING},
    # The open socket needs requests of the proxy's own, as when the application's login has succeeded.
    "prepare": {READY: CONNECTING},
    "borrow": {DISCONNECTED: READY},  # from the pool
    "connected": {CONNECTING: READY},
    "break": {READY: BROKEN},
    "disconnect": dict.fromkeys((DISCONNECTED, CONNECTING, READY, BROKEN), DISCONNECTED),
    "close": dict.fromkeys((DISCONNECTED, CONNECTING, READY, BROKEN), CLOSED),
}
