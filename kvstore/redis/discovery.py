"""The option ``discover``: learns a cluster's nodes from ``ONCE NODES``, and keeps the list current.

Rule 1: only a node that has accepted the login and can serve is believed.
Rule 2: a list is shared only by connections with the same given nodes, login and TLS options.
Rule 3: a learned address is not used if it is out of reach from here, or leads to another cluster.

Each connection asks when it connects. A background thread for each cluster asks every second, since
an idle, blocked or subscribed connection can't. Each update is a single assignment, as in
``nodes.py``, and nothing here reads a clock, which the application's tests may have frozen.
"""

from __future__ import annotations

import _thread
import ipaddress
import itertools
import logging
import os
import threading
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import redis
import redis.asyncio

from kvstore.redis.commands import pack
from kvstore.redis.failures import is_unavailable
from kvstore.redis.nodes import Cluster, Node, parse_nodes, shared_node
from kvstore.redis.options import FailoverOptions, login_options
from kvstore.redis.session import HELLO

log = logging.getLogger(__name__)

NODES: Final = pack(b"ONCE", b"NODES")
REFRESH_INTERVAL_S: Final = 1.0
RECHECK_ROUNDS: Final = 5  # between attempts to reach an address that has never answered
CLUSTERS_MAX: Final = 100  # beyond it, lists that no connection uses are forgotten
# A subclass that overrides one of these reaches the nodes in a way that its options don't describe.
_TRANSPORT_METHODS: Final = {"_connect", "_wrap_socket_with_ssl", "_connection_arguments"}


class DiscoveringCluster(Cluster):
    """The given nodes, followed by those that the cluster has named to one login."""

    def __init__(self, given: list[Node], make_connection: Callable[..., Any]) -> None:
        super().__init__(given)
        self.make_connection = make_connection  # a blocking one, from host and port
        self.connections: weakref.WeakSet[object] = weakref.WeakSet()  # open or not
        self.learned: list[Node] = []
        # Whether a learned node has ever answered. Absent until the thread has tried it.
        self.is_reachable: dict[Node, bool] = {}
        self.refreshers: dict[int, _Refresher] = {}  # the running one, by process id
        self.has_connected = False
        self._id: str | None = None
        self._has_warned_of_version = False

    def is_known(self, node: Node) -> bool:
        return node in self.given or self.is_reachable.get(node, False)

    def on_connect(self, node: Node, reply: Any, *, is_last_resort: bool) -> None:
        """Take a new connection's reply to ``NODES``, which may be an error reply.

        Raises ConnectionError if the node belongs to another cluster. A given node is accepted even
        then if ``is_last_resort``: the cluster may have been rebuilt at the same addresses.
        """
        if isinstance(reply, Exception):
            if not self._has_warned_of_version:
                self._has_warned_of_version = True
                text = (
                    f"discover=True learns no nodes from {node} until it is upgraded to 0.8.0:"
                    f" name all nodes in the URL ({reply})"
                )
                warnings.warn(text, RuntimeWarning, stacklevel=1)
        else:
            if is_last_resort and node in self.given:
                self._id = None
            self.learn(node, reply)
        self.has_connected = True
        self.start_refresher()

    def learn(self, source: Node, reply: Any) -> None:
        """Replace the learned nodes by those in a reply to ``NODES``."""
        self._id, named = self.parse(source, reply)
        # The source names itself first. If it was given under another name, that address is the
        # least likely to help when it fails. Otherwise the order stays.
        if source in self.given:
            named = named[1:] + named[:1]
        else:
            named = [node for node in dict.fromkeys(self.learned + named) if node in named]
        self.learned = [node for node in named if node not in self.given]
        self.is_reachable = {
            node: value for node, value in self.is_reachable.copy().items() if node in named
        }
        self._update_nodes()

    def parse(self, source: Node, reply: Any) -> tuple[str, list[Node]]:
        """The cluster's id and the nodes to dial. Raises ConnectionError for another cluster's."""
        cluster_id, *texts = (each.decode() if isinstance(each, bytes) else each for each in reply)
        if self._id not in (None, cluster_id):
            raise redis.ConnectionError(f"{source} belongs to another cluster now")
        addresses = [each for each in parse_nodes(texts) if _may_dial(each[0], source.host)]
        return cluster_id, [shared_node(address) for address in addresses]

    def set_reachable(self, node: Node, is_reachable: bool) -> None:
        self.is_reachable[node] = is_reachable
        self._update_nodes()

    def _update_nodes(self) -> None:
        self.nodes = self.given + [n for n in self.learned if self.is_reachable.get(n, True)]

    def start_refresher(self, *, waits: bool = False) -> None:
        """Start the thread, unless it is running or not needed."""
        if self.has_connected and self.connections and os.getpid() not in self.refreshers:
            # ``Thread.start`` waits, which would block an event loop, or run gevent's inside a fork.
            _thread.start_new_thread(_Refresher(self).run, (waits,))


def _may_dial(host: str, source_host: str) -> bool:
    """Whether an address means here what it means to the node that has named it."""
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


class _Refresher:
    """The background thread of one cluster. It ends when the cluster's connections are gone."""

    def __init__(self, cluster: DiscoveringCluster) -> None:
        self._cluster = cluster
        self._pid = os.getpid()
        self._source: tuple[Node, Any] | None = None  # the node that answered last, connected

    def run(self, waits: bool) -> None:
        cluster = self._cluster
        if cluster.refreshers.setdefault(self._pid, self) is not self:
            return
        try:
            if waits:
                _pause()
            for round_number in itertools.count():
                if not self._is_needed():
                    break
                if self._refresh():
                    self._check_learned(retries=round_number % RECHECK_ROUNDS == 0)
                _pause()
        finally:
            cluster.refreshers.pop(self._pid, None)
            self._close()
        cluster.start_refresher()  # for a connection that was made meanwhile

    def _is_needed(self) -> bool:
        # With gevent this is a greenlet, and so runs on in a forked child.
        return bool(self._cluster.connections) and self._pid == os.getpid()

    def _refresh(self) -> bool:
        """Ask the nodes in turn until one answers. Returns whether one did."""
        cluster = self._cluster
        known = cluster.given + cluster.learned
        last = [self._source[0]] if self._source and self._source[0] in known else []
        for node in last + known:
            if not self._is_needed():
                break
            try:
                if self._source is None or self._source[0] is not node:
                    self._close()
                    self._source = node, cluster.make_connection(host=node.host, port=node.port)
                cluster.learn(node, _ask(self._source[1]))
            except Exception as error:  # noqa: BLE001 - a credential provider may raise anything
                log.debug("no list of nodes from %s: %s", node, error)
                self._close()
            else:
                if node in cluster.learned:
                    cluster.set_reachable(node, True)
                return True
        return False

    def _check_learned(self, *, retries: bool) -> None:
        """Try each learned address that has never answered, so that no request waits for it."""
        cluster = self._cluster
        for node in cluster.learned:
            state = cluster.is_reachable.get(node)
            if state or (state is False and not retries) or not self._is_needed():
                continue
            connection = cluster.make_connection(host=node.host, port=node.port)
            try:
                cluster.parse(node, _ask(connection))
            except Exception as error:  # noqa: BLE001 - as above
                if is_unavailable(error):  # it is within reach, and is starting or joining
                    continue
                if state is None:
                    log.warning("no failover to the node at %s until it answers: %s", node, error)
                cluster.set_reachable(node, False)
            else:
                cluster.set_reachable(node, True)
            finally:
                connection.disconnect()

    def _close(self) -> None:
        source, self._source = self._source, None
        if source is not None:
            source[1].disconnect()


def _ask(connection: Any) -> Any:
    """The reply to ``NODES``. ``HELLO`` fails on a node that is cut off, whose list may be old."""
    connection.send_packed_command([HELLO + NODES])
    connection.read_response()
    return connection.read_response()


def _pause() -> None:
    threading.Event().wait(REFRESH_INTERVAL_S)  # a mock of ``time.sleep`` would make the loop spin


_clusters: Final[dict[object, DiscoveringCluster]] = {}


def discovering_cluster(
    cluster: Cluster, connection: object, options: dict[str, Any]
) -> DiscoveringCluster:
    """This process' ``DiscoveringCluster`` for a new connection with the nodes of ``cluster``.

    The list outlives its connections: after an outage, libraries make new ones from the old URL.
    """
    _refuse_own_transport(type(connection))
    has_tls = isinstance(connection, redis.SSLConnection | redis.asyncio.SSLConnection)
    login = login_options(options)
    key = (cluster, has_tls, frozenset((name, _comparable(options[name])) for name in login))
    if (found := _clusters.get(key)) is None:
        if len(_clusters) >= CLUSTERS_MAX:
            for old_key, old in _clusters.copy().items():
                if not old.connections:
                    _clusters.pop(old_key, None)
        timeout_s = max(FailoverOptions.parse(options).silence_s, REFRESH_INTERVAL_S)
        make_connection = partial(
            redis.SSLConnection if has_tls else redis.Connection,
            **login,
            protocol=2,
            socket_timeout=timeout_s,
            socket_connect_timeout=timeout_s,
        )
        found = _clusters.setdefault(key, DiscoveringCluster(cluster.given, make_connection))
    found.connections.add(connection)
    return found


def _comparable(value: object) -> object:
    """An option as part of a key. ``make_connection`` keeps an object alive, and so its id unique."""
    # The option has a provider if its connection was made from ``login_options``.
    value = getattr(value, "provider", value)
    if isinstance(value, list | tuple):
        return tuple(value)
    return value if isinstance(value, str | bytes | int | os.PathLike | None) else (id, id(value))


def _refuse_own_transport(connection_class: type) -> None:
    for base in connection_class.__mro__:
        is_foreign = not base.__module__.startswith(("redis.", "kvstore."))
        if is_foreign and not _TRANSPORT_METHODS.isdisjoint(vars(base)):
            raise TypeError(
                f"discover=True would bypass the way in which {base.__name__} connects:"
                " leave it out, and name all nodes"
            )


def _after_fork() -> None:
    """Give the child its own threads: it may stay idle while the machines are replaced."""
    for cluster in _clusters.values():
        cluster.idle_sessions.clear()
        cluster.refreshers.clear()
        cluster.start_refresher(waits=True)  # a daemon is about to close all its descriptors


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork)
