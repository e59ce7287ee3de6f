"""``WatchList``: the connections that the watchdog, the proxy's periodic timer, has to check.

An idle connection must cost nothing, so idle connections are not on the list. A connection adds
itself whenever something happens to it. The watchdog then checks the connection at each tick, until
it is idle again.

Idle (*resting*) connections are kept apart, grouped by the node that they are connected to. If a
node fails, all its idle connections are queued to reconnect.

Rule: any code that gives a connection a deadline must put it on the list. This module does no I/O.
"""

from collections import OrderedDict
from typing import NamedTuple, Protocol

from kvstore.failover.nodes import KnownNode


class WatchedUpstream(Protocol):
    """The interface of ``Upstream`` that the watchdog uses. It avoids a circular import."""

    @property
    def needs_checks(self) -> bool: ...

    @property
    def needs_move(self) -> bool: ...

    @property
    def connected_node(self) -> KnownNode | None: ...

    def check(self, time_s: float) -> None: ...

    def silent_s(self, time_s: float) -> float: ...

    def move_if_idle(self) -> None: ...


class WatchedClient(Protocol):
    """The interface of ``ProxyClient`` that the watchdog uses."""

    @property
    def needs_checks(self) -> bool: ...

    def check(self, time_s: float) -> None: ...


class _Resting(NamedTuple):
    """The idle connections to one node."""

    # The value of ``node.epoch`` when these connections became idle. The node gets a new epoch
    # whenever it fails or is suspected to have failed. So if the two differ, these connections must
    # reconnect.
    epoch: object
    upstreams: dict[WatchedUpstream, None]


class WatchList:
    """The connections that need periodic checks or must reconnect. The dicts are ordered sets."""

    def __init__(self) -> None:
        self.clients: dict[WatchedClient, None] = {}
        self.upstreams: dict[WatchedUpstream, None] = {}
        self.to_move = OrderedDict[WatchedUpstream, None]()
        self._resting: dict[KnownNode, _Resting] = {}

    def forget(self, upstream: WatchedUpstream) -> None:
        """Drop a connection that is closed."""
        self.upstreams.pop(upstream, None)
        self.to_move.pop(upstream, None)
        for resting in self._resting.values():
            resting.upstreams.pop(upstream, None)

    def update(self) -> None:
        """Stop checking idle connections, and queue those that must reconnect."""
        for node, resting in [*self._resting.items()]:
            if node.epoch is not resting.epoch:
                self.to_move.update(self._resting.pop(node).upstreams)
        self.clients = {each: None for each in self.clients if each.needs_checks}
        upstreams, self.upstreams = self.upstreams, {}
        for upstream in upstreams:
            if upstream.needs_checks:
                self.upstreams[upstream] = None
            elif upstream.needs_move:
                self.to_move[upstream] = None
            elif (connected_node := upstream.connected_node) is not None:
                self._rest(upstream, connected_node)

    def _rest(self, upstream: WatchedUpstream, node: KnownNode) -> None:
        if node not in self._resting:
            self._resting[node] = _Resting(node.epoch, {})
        self._resting[node].upstreams[upstream] = None
