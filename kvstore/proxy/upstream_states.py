"""The states of an ``Upstream``, the proxy's connection to a node, and all their transitions."""

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class UpstreamState(IntEnum):
    """The state of the proxy's connection to a node, for one client."""

    DISCONNECTED = auto()  # no socket or task; a request or the watchdog makes it connect
    CONNECTING = auto()  # an asyncio task is connecting, or running setup commands
    READY = auto()  # connected; the node's replies go to the application
    BROKEN = auto()  # The connection has failed. Nothing is sent until the proxy knows why.
    CLOSED = auto()  # the application's connection has ended


DISCONNECTED, CONNECTING, READY, BROKEN, CLOSED = UpstreamState

# For each event, a map from the current state to the next. An event in an unlisted state is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[UpstreamState, UpstreamState]]] = {
    "connect": {DISCONNECTED: CONNECTING},
    # The socket stays open, but the client's requests wait while the proxy sends setup commands.
    # For example, after the application has logged in, the proxy opens a session for safe retries.
    "prepare": {READY: CONNECTING},
    "borrow": {DISCONNECTED: READY},  # the client gets an open connection from the pool
    "connected": {CONNECTING: READY},
    "break": {READY: BROKEN},
    "disconnect": dict.fromkeys((DISCONNECTED, CONNECTING, READY, BROKEN), DISCONNECTED),
    "close": dict.fromkeys((DISCONNECTED, CONNECTING, READY, BROKEN), CLOSED),
}
