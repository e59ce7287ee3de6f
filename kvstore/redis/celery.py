"""Celery's broker transport and result backend on ``kvstore.redis``: Celery takes no client or pool.

kombu polls the sockets of its BRPOP and its subscription itself. A failover replaces a socket, and
that of a frozen node never becomes readable. The classes here handle both by overriding private
methods, so this module refuses the releases of kombu and Celery that it was not tested with.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from queue import Empty
from typing import Any, Final

import celery
import kombu
from celery.backends import redis as redis_backend
from celery.states import READY_STATES
from kombu.transport import redis as redis_transport

from kvstore.redis import Connection, ConnectionPool, SSLConnection

__all__ = ["Backend", "Transport"]

TESTED_RELEASES: Final = ("5.4", "5.5", "5.6", "5.7")
_CHECK_INTERVAL_S: Final = 1.0


def _require_tested_release(package: Any) -> None:
    if ".".join(package.__version__.split(".")[:2]) not in TESTED_RELEASES:
        oldest, newest = TESTED_RELEASES[0], TESTED_RELEASES[-1]
        raise ImportError(
            f"kvstore.redis.celery works with Celery and kombu {oldest} to {newest}, not with"
            f" {package.__name__} {package.__version__}. Run"
            f" pip install 'celery=={newest}.*' 'kombu=={newest}.*', or use Celery's own Redis"
            " transport and backend, which have no exactly-once writes"
        )


_require_tested_release(celery)
_require_tested_release(kombu)


# ---- The broker ----------------------------------------------------------------------------------


class _Channel(redis_transport.Channel):
    """A channel whose connections fail over to the transport option ``nodes``."""

    connection_class = Connection
    connection_class_ssl = SSLConnection
    _in_poll: Any  # the connection with a BRPOP in flight
    _in_listen: Any  # the connection that has subscribed
    keyprefix_fanout: str

    def _get_pool(self, asynchronous: bool = False) -> ConnectionPool:
        options = self._connparams()
        self.keyprefix_fanout = self.keyprefix_fanout.format(db=options["db"])
        if asynchronous:
            options["connection_class"] = self._polled_class(options["connection_class"])
        nodes = self.connection.client.transport_options.get("nodes", ())
        return ConnectionPool(nodes=nodes, **options)

    def _polled_class(self, base: Any) -> type:
        """A connection class that unregisters its socket before closing it.

        kombu's own class does so afterwards, which leaves the poller with a stale descriptor.
        """
        channel, poller = self, self.connection.cycle

        class PolledConnection(base):
            def disconnect(self, *args: Any, **options: Any) -> None:
                if self.pid == os.getpid():  # a forked child shares the parent's epoll instance
                    poller.unregister_socket(self._sock)
                if channel._in_poll is self:
                    channel._in_poll = None
                if channel._in_listen is self:
                    channel._in_listen = None
                super().disconnect(*args, **options)

        return PolledConnection

    def _subscribe(self) -> None:
        # PubSub registers this only for a connection that it takes itself, and kombu gives it one.
        self.subclient.connection.register_connect_callback(self.subclient.on_connect)
        super()._subscribe()

    def _brpop_start(self, *args: Any, **options: Any) -> None:
        if self.client.connection.awaits_reply:  # a failover has moved the BRPOP to a new socket
            self._in_poll = self.client.connection
        else:
            super()._brpop_start(*args, **options)

    def check_connections(self) -> bool:
        """Leave a silent node, and read what is buffered. Returns whether it delivered a message."""
        if not self.qos.can_consume():
            return False
        is_delivered = bool(self._in_listen and self._in_listen.can_read(0) and self._receive())
        if self._in_poll and self._in_poll.can_read(0):
            with suppress(Empty):
                is_delivered |= self._brpop_read()
        return is_delivered


class _Poller(redis_transport.MultiChannelPoller):
    """Polls the channels' sockets, in a worker's event loop or in ``drain_events``."""

    loop: Any = None

    def unregister_socket(self, sock: socket.socket | None) -> None:
        """Stop polling a socket. kombu registers its successor before the next poll."""
        for key, registered in list(self._chan_to_sock.items()):
            if sock is not None and registered is sock:
                del self._chan_to_sock[key]
                descriptor = sock.fileno()
                self._fd_to_chan.pop(descriptor, None)
                if self.loop is not None:
                    self.loop.remove(descriptor)
                else:
                    with suppress(KeyError):
                        self.poller.unregister(descriptor)

    def check_connections(self) -> bool:
        delivered = [channel.check_connections() for channel in list(self._channels)]
        return any(delivered)

    def get(self, callback: Any, timeout: float | None = None) -> None:
        if not self.check_connections():
            wait_s = _CHECK_INTERVAL_S if timeout is None else min(timeout, _CHECK_INTERVAL_S)
            super().get(callback, wait_s)  # raises Empty, and kombu calls again


class Transport(redis_transport.Transport):
    """The class for ``broker_transport``. ``broker_transport_options`` names the other ``nodes``."""

    Channel = _Channel
    _check_timer: Any = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.cycle = _Poller()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        super().register_with_event_loop(connection, loop)
        self.cycle.loop = loop
        self._check_timer = loop.call_repeatedly(_CHECK_INTERVAL_S, self.cycle.check_connections)

    def close_connection(self, connection: Any) -> None:
        if self._check_timer is not None:
            self._check_timer.cancel()
        super().close_connection(connection)


# ---- The results ---------------------------------------------------------------------------------


class _ResultConsumer(redis_backend.ResultConsumer):
    """Also polls the stored results while a caller waits, since a failover can lose a message."""

    _polled_s = 0.0

    def drain_events(self, timeout: float | None = None) -> None:
        super().drain_events(timeout)
        keys = list(self.subscribed_to)
        if not keys or time.monotonic() - self._polled_s < _CHECK_INTERVAL_S:
            return
        self._polled_s = time.monotonic()
        with self.reconnect_on_error():
            for stored in filter(None, self.backend.mget(keys)):
                meta = self.backend.decode_result(stored)
                if meta["status"] in READY_STATES:
                    self.on_state_change(meta, None)


class Backend(redis_backend.RedisBackend):
    """The class for ``result_backend``. The query of its URL names the other ``nodes``."""

    ConnectionPool = ConnectionPool
    ResultConsumer = _ResultConsumer
