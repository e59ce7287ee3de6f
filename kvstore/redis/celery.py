"""Celery on ``kvstore.redis``: an application class, its broker transport and its result backend.

kombu polls the sockets of its BRPOP and its subscription itself. That causes two problems: a
failover replaces the socket, and the socket to a frozen node never becomes readable. The classes
here solve both by overriding private methods. So this module refuses releases of kombu and Celery
that it was not tested with.
"""

import os
import socket
import ssl
import time
from contextlib import suppress
from difflib import get_close_matches
from queue import Empty
from typing import Any, Final

import celery
import kombu
import redis
from celery.app import backends
from celery.backends import redis as redis_backend
from celery.states import READY_STATES
from kombu.transport import redis as redis_transport
from kombu.utils.url import as_url, parse_url

from kvstore.failover.nodes import split_url
from kvstore.redis import Connection, ConnectionPool, SSLConnection
from kvstore.redis.celery_tools import hook_redbeat, hook_reports, own_options, url_for_flower
from kvstore.redis.options import OWN_OPTIONS
from kvstore.redis.urls import join_urls

__all__ = ["Backend", "Celery", "Transport"]

TESTED_RELEASES: Final = ("5.4", "5.5", "5.6", "5.7")
_CHECK_INTERVAL_S: Final = 0.2  # A frozen node is noticed only when its connections are checked.
_RESULT_POLL_S: Final = 1.0
_VERIFY: Final = {"ssl_cert_reqs": ssl.CERT_REQUIRED}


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


def _apply_urls(client: Any) -> None:
    """Replace a kombu connection's broker URLs by explicit connection parameters.

    The first node becomes the host, the other nodes go into the option ``nodes``, and ``rediss://``
    turns TLS on.

    kombu would get two things wrong if it read the URLs itself. It would choose TLS by the
    transport's name instead of the URL's scheme. And when failing over to the next URL, it would
    replace our transport by its built-in Redis transport.
    """
    is_tls = False
    if client.alt or "://" in (client.hostname or ""):
        first, others = split_url(join_urls([client.hostname, *client.alt]))
        given = {name: value for name, value in parse_url(first).items() if value is not None}
        is_tls = given.pop("transport") == "rediss"
        options = own_options(client.transport_options, given, {"nodes": others})
        given = {name: value for name, value in given.items() if name not in OWN_OPTIONS}
        if unknown := sorted(given.keys() - client._initial_params.keys()):
            if meant := get_close_matches(unknown[0], OWN_OPTIONS, cutoff=0.85):
                raise ValueError(f"unknown option {unknown[0]}: did you mean {meant[0]}?")
            raise ValueError(f"give {', '.join(unknown)} in broker_transport_options, not the URL")
        if isinstance(client.ssl, dict):
            given["ssl"] = {**client.ssl, **given.get("ssl", {})}
        client._init_params(**{**client._initial_params, "hostname": None, **given})
        client.transport_options = {**client.transport_options, **options}
        client.alt, client.cycle = [], None
    # kombu enables TLS only if ``ssl`` is a non-empty dict, so turn True into one.
    if is_tls or client.ssl:
        client.ssl = {**_VERIFY, **(client.ssl if isinstance(client.ssl, dict) else {})}


class _Channel(redis_transport.Channel):
    """A channel whose connections fail over to the other nodes."""

    connection_class = Connection
    connection_class_ssl = SSLConnection
    _in_poll: Any  # the connection with a BRPOP in flight
    _in_listen: Any  # the Pub/Sub connection, while it is subscribed
    keyprefix_fanout: str

    def __init__(self, *args: Any, **options: Any) -> None:
        try:
            super().__init__(*args, **options)
        except redis.ConnectionError as error:
            if "CERTIFICATE_VERIFY_FAILED" not in str(error):
                raise
            # Celery's built-in Redis transport accepts any certificate by default. Users who switch
            # from it may have no CA configured, so tell them how to set one.
            raise redis.ConnectionError(
                f"{error} Name the cluster's CA with ssl_ca_certs, in the URL or in broker_use_ssl"
            ) from error

    def _get_pool(self, asynchronous: bool = False) -> ConnectionPool:
        options = self._connparams()
        self.keyprefix_fanout = self.keyprefix_fanout.format(db=options["db"])
        if asynchronous:
            options["connection_class"] = self._polled_class(options["connection_class"])
        return ConnectionPool(**own_options(self.connection.client.transport_options), **options)

    def _polled_class(self, base: Any) -> type:
        """Return a connection class that unregisters its socket before closing it.

        kombu's own class unregisters it afterwards, which leaves the poller with a stale
        descriptor.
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
        # Make the connection subscribe again after an error. redis-py normally registers this
        # callback itself, but not when kombu supplies the connection.
        self.subclient.connection.register_connect_callback(self.subclient.on_connect)
        super()._subscribe()

    def _receive(self) -> bool:
        # kombu calls this when the socket is readable, and would block if no message has arrived.
        return bool(self.subclient.connection.can_read(0) and super()._receive())

    def _brpop_start(self, *args: Any, **options: Any) -> None:
        # A BRPOP is still in flight, because a failover has resent it on a new socket. Poll for its
        # reply, and do not send another.
        if self.client.connection.awaits_reply:
            self._in_poll = self.client.connection
        else:
            super()._brpop_start(*args, **options)

    def check_connections(self) -> bool:
        """Poll the connections, which detects a frozen node. Return whether a message arrived."""
        if not self.qos.can_consume():
            return False
        is_delivered = bool(self._in_listen and self._receive())
        if self._in_poll and self._in_poll.can_read(0):
            with suppress(Empty):
                is_delivered |= self._brpop_read()
        return is_delivered


class _Poller(redis_transport.MultiChannelPoller):
    """Polls the channels' sockets, in a worker's event loop or in ``drain_events``."""

    loop: Any = None

    def unregister_socket(self, sock: socket.socket | None) -> None:
        """Stop polling a socket. kombu registers the new socket before the next poll."""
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
            # This raises Empty after ``wait_s``, and kombu then calls again.
            super().get(callback, wait_s)


class Transport(redis_transport.Transport):
    """The class for ``broker_transport``.

    Options come from the URL and from ``broker_transport_options``.
    """

    Channel = _Channel
    can_parse_url = True
    _check_timer: Any = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        _apply_urls(self.client)
        self.cycle = _Poller()

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the first node's URL with a standard scheme, for tools such as Flower."""
        client = self.client
        url: str = as_url(
            "rediss" if client.ssl else "redis",
            client.hostname or "localhost",
            client.port or self.default_port,
            client.userid,
            client.password,
            client.virtual_host,
            sanitize=not include_password,
            mask=mask,
        )
        return url_for_flower(url, client) if include_password else url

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
    """A result consumer that also polls the stored results.

    Celery sends a task without waiting until its subscription is confirmed. In a failover, the
    result may be published before that.
    """

    _polled_s = 0.0

    def drain_events(self, timeout: float | None = None) -> None:
        super().drain_events(timeout)
        keys = list(self.subscribed_to)
        if not keys or time.monotonic() - self._polled_s < _RESULT_POLL_S:
            return
        self._polled_s = time.monotonic()
        with self.reconnect_on_error():
            for stored in filter(None, self.backend.mget(keys)):
                meta = self.backend.decode_result(stored)
                if meta["status"] in READY_STATES:
                    self.on_state_change(meta, None)


class Backend(redis_backend.RedisBackend):
    """The class for ``result_backend``. Options come from the URL and its transport options."""

    ConnectionPool = ConnectionPool
    ResultConsumer = _ResultConsumer

    def _params_from_url(self, url: str, defaults: dict[str, Any]) -> dict[str, Any]:
        first, others = split_url(join_urls(url))
        if first.startswith("rediss:"):
            defaults = {**_VERIFY, **defaults}
        params = super()._params_from_url(first, defaults)
        return {**params, **own_options(params, {"nodes": others})}

    def _get_pool(self, **params: Any) -> Any:
        given = self.app.conf.get("result_backend_transport_options") or {}
        return super()._get_pool(**{**params, **own_options(given, params)})


# ---- The application -----------------------------------------------------------------------------


class Celery(celery.Celery):
    """A ``celery.Celery`` that uses ``kvstore.redis`` for ``redis://`` and ``rediss://`` URLs."""

    def _connection(self, url: Any, *args: Any, **options: Any) -> Any:
        first = url if isinstance(url, str) or not url else url[0]
        scheme = (first or "").partition("://")[0].lower()
        name = options.get("transport") or self.conf.broker_transport or scheme
        if name == "sentinel" or scheme == "redis+socket":
            raise _no_failover("broker_url")
        if name in ("redis", "rediss"):
            options["transport"] = f"{__name__}:Transport"
        if name == "rediss":
            options["ssl"] = self.either("broker_use_ssl", options.get("ssl")) or True
        return super()._connection(url, *args, **options)

    def _get_backend(self) -> Any:
        backend, url = backends.by_url(self.backend_cls or self.conf.result_backend, self.loader)
        if backend is redis_backend.RedisBackend:
            backend = Backend
        result = backend(app=self, url=url)
        if isinstance(result, redis_backend.RedisBackend) and not isinstance(result, Backend):
            raise _no_failover("result_backend")
        return result


def _no_failover(setting: str) -> ValueError:
    return ValueError(
        f"this {setting} would bypass kvstore.redis: give a URL such as"
        f" redis://a:6379,b:6379,c:6379/0, and derive your own classes from those of {__name__}"
    )


hook_reports()
hook_redbeat(Celery, Transport)
