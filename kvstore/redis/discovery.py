"""Implements ``discover=True``: a background thread keeps a cluster's list of nodes up to date.

Connections with the same configured nodes, login and TLS options share one thread and one list.
Nothing here reads a clock, because the application's tests may have frozen it.
"""

import _thread
import os
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import redis
import redis.asyncio

from kvstore.failover.blocking import complete
from kvstore.failover.discovery import NODES, REFRESH_INTERVAL_S, DiscoveringCluster, Refresher
from kvstore.failover.nodes import KnownCluster, KnownNode
from kvstore.failover.session import HELLO
from kvstore.redis.failures import failure_of
from kvstore.redis.options import comparable, failover_options, login_options
from kvstore.redis.tls import SharingConnection

CLUSTERS_MAX: Final = 100  # at this size, the cache ``_clusters`` drops its unused entries
# ``discover=True`` is refused for a connection class that overrides one of these methods. The
# discovery thread uses plain redis-py connections, and would bypass the override.
_TRANSPORT_METHODS: Final = {"_connect", "_wrap_socket_with_ssl", "_connection_arguments"}


class RefreshedCluster(DiscoveringCluster):
    """A cluster's discovered nodes, and the thread that keeps that list up to date.

    Connections share one such object if they have the same configured nodes, login and TLS options.
    """

    def __init__(self, given: list[KnownNode], make_connection: Callable[..., Any]) -> None:
        super().__init__(given)
        self.make_connection = make_connection  # creates a blocking connection to a host and port
        # All connection objects that use this cluster, open or not. The thread that refreshes the
        # list of nodes runs as long as any of them exists.
        self.connections: weakref.WeakSet[object] = weakref.WeakSet()
        self.refreshers: dict[int, _RefresherThread] = {}  # the running thread, by process id
        self.has_connected = False

    def on_connect(self, node: KnownNode, reply: Any) -> KnownNode:
        self.has_connected = True
        self.start_refresher()
        return super().on_connect(node, reply)

    def start_refresher(self, *, waits: bool = False) -> None:
        """Start the thread that refreshes the list of nodes, if the cluster is in use.

        Does nothing if that thread is already running.
        """
        if self.has_connected and self.connections and os.getpid() not in self.refreshers:
            # Avoid ``Thread.start``, which waits for the new thread. That would block an event
            # loop, or run gevent's loop inside a fork handler.
            _thread.start_new_thread(_RefresherThread(self).run, (waits,))


class _RefresherThread(Refresher):
    """The background thread of one cluster. It ends when the cluster's connections are gone."""

    def __init__(self, cluster: RefreshedCluster) -> None:
        super().__init__(cluster)
        self._shared, self._pid = cluster, os.getpid()

    def run(self, waits: bool) -> None:
        cluster = self._shared
        if cluster.refreshers.setdefault(self._pid, self) is not self:
            return
        try:
            if waits:
                _pause()
            while self._is_needed():
                complete(self.refresh())
                _pause()
        finally:
            cluster.refreshers.pop(self._pid, None)
            self.close()
        # A connection that was created just now may have seen this thread as still running, and so
        # started no new one. Start one for it if needed.
        cluster.start_refresher()

    def _is_needed(self) -> bool:
        # With gevent this thread is a greenlet, which survives a fork. The pid check ends it in the
        # child.
        return bool(self._shared.connections) and self._pid == os.getpid()

    def _io_new_connection(self, node: KnownNode) -> Any:
        return self._shared.make_connection(host=node.host, port=node.port)

    async def _io_ask_nodes(self, connection: Any) -> Any:
        try:
            connection.send_packed_command([HELLO + NODES])
            connection.read_response()
            return connection.read_response()
        except redis.RedisError as error:
            raise failure_of(error) or error from None

    def _io_close(self, connection: Any) -> None:
        connection.disconnect()


def _pause() -> None:
    threading.Event().wait(REFRESH_INTERVAL_S)  # a mock of ``time.sleep`` would make the loop spin


_clusters: Final[dict[object, RefreshedCluster]] = {}


def refreshed_cluster(
    cluster: KnownCluster, connection: object, options: dict[str, Any]
) -> RefreshedCluster:
    """Return the auto-updated list of nodes for a new connection, and register the connection.

    Connections with the same options share one list. The list is kept even after its last
    connection is gone. After an outage, libraries reconnect with the original URL, and only the
    nodes discovered since may still exist.
    """
    _refuse_own_transport(type(connection))
    has_tls = isinstance(connection, redis.SSLConnection | redis.asyncio.SSLConnection)
    login = login_options(options)
    key = (cluster, has_tls, frozenset((name, comparable(options[name])) for name in login))
    if (found := _clusters.get(key)) is None:
        if len(_clusters) >= CLUSTERS_MAX:
            for old_key, old in _clusters.copy().items():
                if not old.connections:
                    _clusters.pop(old_key, None)
        timeout_s = max(failover_options(options).silence_s, REFRESH_INTERVAL_S)
        make_connection = partial(
            SharingConnection if has_tls else redis.Connection,
            **login,
            protocol=2,
            socket_timeout=timeout_s,
            socket_connect_timeout=timeout_s,
        )
        found = _clusters.setdefault(key, RefreshedCluster(cluster.given, make_connection))
    found.connections.add(connection)
    return found


def _refuse_own_transport(connection_class: type) -> None:
    for base in connection_class.__mro__:
        is_foreign = not base.__module__.startswith(("redis.", "kvstore."))
        if is_foreign and not _TRANSPORT_METHODS.isdisjoint(vars(base)):
            raise TypeError(
                f"discover=True would bypass the way in which {base.__name__} connects:"
                " leave it out, and name all nodes"
            )


def _after_fork() -> None:
    """In a forked child, restart the threads that keep the lists of nodes up to date.

    Even an idle child needs them. Otherwise all the nodes that it knows could be gone by its next
    request.
    """
    for cluster in _clusters.values():
        cluster.idle_sessions.clear()
        cluster.refreshers.clear()
        # A process that daemonizes closes all its file descriptors right after the fork. So make
        # the new thread wait, and open its socket only after that.
        cluster.start_refresher(waits=True)


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork)
