"""Discovery: learns a cluster's nodes from ``ONCE NODES``, and keeps the list current.

A *given* address is one that the user has configured, and a *learned* one comes from a node.

Rule 1: a list is accepted only from a node that has accepted the login and can serve.

Rule 2: a learned address is not used if it is unreachable from here, or leads to another cluster.

Rule 3: a given address that leads to several nodes belongs to a load balancer. A health probe
through that address may reach the wrong node, so direct addresses are better. Once one of them is
known to work, the load balancer is tried last.

Each connection asks for the list when it connects, but can't ask again while it is idle, blocked or
subscribed. So the class ``Refresher`` also fetches the list every second, in the background. There
is no lock, because each update is a single assignment.
"""

import ipaddress
import logging
from contextlib import suppress
from typing import Any, Final

from kvstore.failover.commands import pack
from kvstore.failover.errors import NodeUnavailableError, SilenceError
from kvstore.failover.nodes import KnownCluster, KnownNode, parse_nodes, shared_node

log = logging.getLogger(__name__)

NODES: Final = pack(b"ONCE", b"NODES")
REFRESH_INTERVAL_S: Final = 1.0
RECHECK_ROUNDS: Final = 5  # an unreachable address is retried once in this many refreshes


class DiscoveringCluster(KnownCluster):
    """A cluster whose nodes are the configured ones, followed by the discovered ones."""

    def __init__(self, given: list[KnownNode]) -> None:
        super().__init__(given)
        self.learned: list[KnownNode] = []
        # For each discovered address, whether it has ever answered. There is no entry until the
        # address has been tried.
        self.is_reachable: dict[KnownNode, bool] = {}
        # For each configured address, the address that the node behind it advertises.
        self._leads_to: dict[KnownNode, KnownNode] = {}
        self._misrouting: frozenset[KnownNode] = frozenset()
        # The last list of nodes that we received, and the node that sent it. Most new connections
        # get the same list, which is then not parsed again.
        self._last_learned: tuple[KnownNode, Any] | None = None

    def is_known(self, node: KnownNode) -> bool:
        return node in self.given or self.is_reachable.get(node, False)

    def on_connect(self, node: KnownNode, reply: Any) -> KnownNode:
        """Update the known nodes from ``reply``, the list of nodes that a new connection got.

        Returns the address that the connected node advertises, which differs from ``node`` behind a
        load balancer.
        """
        if (node, reply) != self._last_learned:
            self.learn(node, reply)
        return self._leads_to.get(node, node)

    def on_misrouted(self, node: KnownNode) -> None:
        if node in self._leads_to and node not in self._misrouting:
            log.info("using the nodes' own addresses, since %s leads to several nodes", node)
            self._misrouting |= {node}
            self._update_nodes()

    def learn(self, source: KnownNode, reply: Any) -> None:
        """Replace the discovered nodes with the list that ``source`` has sent in ``reply``."""
        named = self.parse(source, reply)
        self._last_learned = source, reply
        if named and source in self.given and source not in named:
            previous, self._leads_to[source] = self._leads_to.get(source, named[0]), named[0]
            if previous is not named[0] and previous in named:
                self.on_misrouted(source)
        # Decide the order in which a failover tries the nodes. ``named[0]`` is the address that the
        # answering node advertises. If we reached that node at a configured address, put
        # ``named[0]`` last, because failing over to the same node is useless. If we reached the
        # node at a discovered address, keep the existing order.
        if source in self.given:
            named = named[1:] + named[:1]
        else:
            named = [node for node in dict.fromkeys(self.learned + named) if node in named]
        self.learned = [node for node in named if node not in self.given]
        self.is_reachable = {
            node: value for node, value in self.is_reachable.copy().items() if node in named
        }
        self._update_nodes()

    def parse(self, source: KnownNode, reply: Any) -> list[KnownNode]:
        """Parse the list of nodes that ``source`` has sent, without those that we may not dial.

        Raises a LinkError if the reply comes from another cluster.
        """
        cluster_id, *texts = (each.decode() if isinstance(each, bytes) else each for each in reply)
        self.check_id(source, cluster_id)
        return [shared_node(each) for each in parse_nodes(texts) if _may_dial(each[0], source.host)]

    def set_reachable(self, node: KnownNode, is_reachable: bool) -> None:
        self.is_reachable[node] = is_reachable
        self._update_nodes()

    def _update_nodes(self) -> None:
        balancers = self._misrouting if any(self.is_reachable.copy().values()) else frozenset()
        if balancers != self.balancers:
            self.balancers, self._chosen = balancers, None
        self.nodes = self.given + [n for n in self.learned if self.is_reachable.get(n, True)]


def _may_dial(host: str, source_host: str) -> bool:
    """Whether an address that the node at ``source_host`` advertises is usable from here.

    A wildcard address never is. A loopback address is usable only if that node is local too.
    """
    with suppress(ValueError):
        if ipaddress.ip_address(host).is_unspecified:
            return False
    return _is_loopback(source_host) or not _is_loopback(host)


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.lower() == "localhost"
    return address.is_loopback or address.is_unspecified


class Refresher:
    """Keeps the list of a cluster's nodes current. Call ``refresh`` every REFRESH_INTERVAL_S."""

    def __init__(self, cluster: DiscoveringCluster) -> None:
        self._cluster = cluster
        # The node that answered last, and the open connection to it.
        self._source: tuple[KnownNode, Any] | None = None
        self._rounds = 0
        self.last_error = ""  # the error of the last node that failed

    async def refresh(self) -> bool:
        """Fetch the list of nodes, and test its new addresses. Return whether any node answered."""
        retries, self._rounds = self._rounds % RECHECK_ROUNDS == 0, self._rounds + 1
        if not await self._ask_any_node():
            return False
        await self._check_learned(retries=retries)
        return True

    async def _ask_any_node(self) -> bool:
        cluster = self._cluster
        known = cluster.given + cluster.learned
        last = [self._source[0]] if self._source and self._source[0] in known else []
        for node in last + known:
            if not self._is_needed():
                break
            try:
                if self._source is None or self._source[0] is not node:
                    self.close()
                    self._source = node, self._io_new_connection(node)
                if (reply := await self._io_ask_nodes(self._source[1])) is not None:
                    cluster.learn(node, reply)
            except Exception as error:  # noqa: BLE001 - a credential provider may raise anything
                log.debug("no list of nodes from %s: %s", node, error)
                self.last_error = str(error)
                self.close()
            else:
                if node in cluster.learned:
                    cluster.set_reachable(node, True)
                return True
        return False

    async def _check_learned(self, *, retries: bool) -> None:
        """Test the discovered addresses that have never answered, before a failover needs them."""
        cluster = self._cluster
        for node in cluster.learned:
            state = cluster.is_reachable.get(node)
            if state or (state is False and not retries) or not self._is_needed():
                continue
            connection = self._io_new_connection(node)
            try:
                if (reply := await self._io_ask_nodes(connection)) is not None:
                    cluster.parse(node, reply)
            except Exception as error:  # noqa: BLE001 - as above
                if isinstance(error, NodeUnavailableError) and not isinstance(error, SilenceError):
                    continue  # the node is reachable, but is still starting or joining
                if state is None:
                    log.warning("no failover to the node at %s until it answers: %s", node, error)
                cluster.set_reachable(node, False)
            else:
                cluster.set_reachable(node, True)
            finally:
                self._io_close(connection)

    def close(self) -> None:
        """Close the connection that is kept open from one refresh to the next."""
        source, self._source = self._source, None
        if source is not None:
            self._io_close(source[1])

    # ---- From the driver ----

    def _is_needed(self) -> bool:
        """Whether the current refresh should continue. A subclass may end it early."""
        return True

    def _io_new_connection(self, node: KnownNode) -> Any:
        """Return a new connection object, which connects at its first request."""
        raise NotImplementedError

    async def _io_ask_nodes(self, connection: Any) -> Any:
        """Fetch the list of nodes. Return None if the node works, but gives no list.

        A node that is cut off from the majority may have a stale list. An implementation must
        detect such a node by first sending the handshake ONCE HELLO, which it refuses. Raises a
        LinkError.
        """
        raise NotImplementedError

    def _io_close(self, connection: Any) -> None:
        raise NotImplementedError
