"""The states of an ``Upstream``, the proxy's connection to a node, and all their transitions."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import Final


class UpstreamState(IntEnum):
    """The state of an upstream, which says whether it has a socket and a connecting task."""

    DISCONNECTED = auto()  # no socket or task; a request or the watchdog makes it connect
    CONNECTING = auto()  # a task is connecting or sending internal requests, and reads the replies
    READY = auto()  # connected; the node's replies go to the application
    BROKEN = auto()  # the connection has failed; nothing is sent until the reason is known
    CLOSED = auto()  # the application's connection has ended


DISCONNECTED, CONNECTING, READY, BROKEN, CLOSED = UpstreamState

# For each event, a map from the current state to the next. An event in an unlisted state is a bug.
TRANSITIONS: Final[Mapping[str, Mapping[UpstreamState, UpstreamState]]] = {
    "connect": {DISCONNECTED: CONNECTING},
    # The socket stays open, but the client's requests must wait while the proxy sends setup
    # commands. For example, the proxy sends ONCE HELLO after the application has logged in.
    "prepare": {READY: CONNECTING},
    "borrow": {DISCONNECTED: READY},  # it takes over an open connection from the pool
    "connected": {CONNECTING: READY},
    "break": {READY: BROKEN},
    "disconnect": dict.fromkeys((DISCONNECTED, CONNECTING, READY, BROKEN), DISCONNECTED),
    "close": dict.fromkeys((DISCONNECTED, CONNECTING, READY, BROKEN), CLOSED),
}
