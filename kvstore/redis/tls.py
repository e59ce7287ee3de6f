"""Connections of redis-py that share their ``SSLContext``, and resume TLS sessions.

redis-py builds a context for each connection, which takes as long as dozens of handshakes. Here all
connections with equal options and unchanged certificate files use one context. That context is
still built by redis-py's code, because the supported options differ between redis-py's versions.
"""

import copy
import os
import socket
import ssl
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import redis
import redis.asyncio

from kvstore.failover.tls_sessions import NodeContext, SharedContext
from kvstore.redis.options import comparable

CONTEXTS_MAX: Final = 100
# How long to wait for another thread that is building the context. The wait is limited because a
# fork may have left the lock held.
_BUILD_S_MAX: Final = 1.0
_FILES: Final = ("keyfile", "certfile", "ca_certs", "ca_path")
_SETTINGS: Final = (*_FILES, "cert_reqs", "ca_data", "check_hostname", "certificate_password")


class _Entry:
    """A cache entry: the shared TLS context for one set of options."""

    def __init__(self, settings: Mapping[str, object]) -> None:
        # Keep the option values alive, because the cache key contains their ``id``s, which could
        # otherwise be reused.
        self.settings = settings
        self.lock = threading.Lock()
        self.shared: SharedContext | None = None


_entries: Final[dict[object, _Entry]] = {}


def _shared_context(
    settings: Mapping[str, Any], build: Callable[[], ssl.SSLContext]
) -> SharedContext:
    defaults = ssl.get_default_verify_paths()
    paths = (*map(settings.get, _FILES), defaults.cafile, defaults.capath)
    key = (*((name, comparable(value)) for name, value in settings.items()), *map(_version, paths))
    if (entry := _entries.get(key)) is None:
        if len(_entries) >= CONTEXTS_MAX:
            _entries.clear()
        entry = _entries.setdefault(key, _Entry(settings))
    if (shared := entry.shared) is None:
        is_locked = entry.lock.acquire(timeout=_BUILD_S_MAX)
        try:
            shared = entry.shared = entry.shared or SharedContext(_lenient(build(), settings))
        finally:
            if is_locked:
                entry.lock.release()
    return shared


def _lenient(context: ssl.SSLContext, settings: Mapping[str, Any]) -> ssl.SSLContext:
    """Turn off Python's strict X.509 checks, unless the application has asked for them.

    They reject a CA made with a plain ``openssl req``, which the nodes accept.
    """
    asked = settings.get("ssl_include_verify_flags") or settings.get("include_verify_flags") or ()
    if not any(flag & ssl.VERIFY_X509_STRICT for flag in asked):
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _version(path: Any) -> tuple[int, int, int] | None:
    """A value that changes when the file does."""
    with suppress(OSError, TypeError):  # redis-py will report a bad path
        status = os.stat(path)
        return status.st_ino, status.st_mtime_ns, status.st_size
    return None


class SharingConnection(redis.SSLConnection):
    """A blocking TLS connection that resumes TLS sessions.

    All connections with the same options use one ``SSLContext``.
    """

    _sock: Any
    _node_context: NodeContext | None = None

    def _wrap_socket_with_ssl(self, sock: socket.socket) -> Any:
        # With OCSP, redis-py has to check each handshake itself, so do not use a shared
        # ``SSLContext``.
        if self.ssl_validate_ocsp or self.ssl_validate_ocsp_stapled:
            return self._wrap_as_redis_py(sock)
        settings = {n: v for n, v in vars(self).items() if n in _SETTINGS or n.startswith("ssl_")}
        settings["builder"] = getattr(type(self), "_build_ssl_context", None)
        shared = _shared_context(settings, self._build_context)
        context = self._node_context = shared.towards(self.host, self.port)
        sock.settimeout(self.socket_connect_timeout)
        wrapped = context.wrap_socket(sock, self.host)
        wrapped.settimeout(self.socket_timeout)
        return wrapped

    def _wrap_as_redis_py(self, sock: socket.socket) -> Any:
        return super()._wrap_socket_with_ssl(sock)  # type: ignore[no-untyped-call]

    def _build_context(self) -> ssl.SSLContext:
        """Have redis-py build a context, by wrapping an unconnected socket, and return it."""
        with socket.socket() as sock, self._wrap_as_redis_py(sock) as wrapped:
            return wrapped.context  # type: ignore[no-any-return]

    def _keep_tls_session(self) -> None:
        if self._node_context is not None and isinstance(self._sock, ssl.SSLSocket):
            self._node_context.keep_session(self._sock)


class AsyncSharingConnection(redis.asyncio.SSLConnection):
    """An asyncio TLS connection that shares its context and resumes TLS sessions."""

    _node_context: NodeContext | None = None

    def _connection_arguments(self) -> Mapping[str, Any]:
        options = self.ssl_context
        if type(options) is not redis.asyncio.connection.RedisSSLContext or options.context:
            return super()._connection_arguments()  # the application has its own context
        settings = {name: getattr(options, name, None) for name in options.__slots__}
        shared = _shared_context(settings, copy.copy(options).get)
        context = self._node_context = shared.towards(self.host, self.port)
        return {**redis.asyncio.Connection._connection_arguments(self), "ssl": context}

    def _keep_tls_session(self) -> None:
        if self._node_context is not None and self._writer is not None:
            self._node_context.keep_session(self._writer.get_extra_info("ssl_object"))
