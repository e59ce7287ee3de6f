"""Parses the options of ``kvstore.redis``, and refuses those that would rule out failover."""

import asyncio
import inspect
import math
import os
import ssl
from dataclasses import dataclass
from typing import Any, Final

from redis.credentials import CredentialProvider

from kvstore.failover.blocking import SILENCE_TIMEOUT_S
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import parse_nodes, split_url
from kvstore.protocol.timeouts import FAILOVER_TIMEOUT_S
from kvstore.redis.urls import django_cache_nodes

OWN_OPTIONS: Final[tuple[str, ...]] = (
    "nodes",
    "discover",
    "silence_timeout",
    "failover_timeout",
    "keep_watches",
)
# For these options, this package's defaults replace those of ``redis.Redis``. Unless the caller has
# passed the option, redis-py's value is removed from the pool's arguments.
_ONLY_IF_GIVEN: Final = ("socket_timeout", "socket_connect_timeout", "ssl_check_hostname")
_BOOLEANS: Final = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


def failover_options(options: dict[str, Any]) -> FailoverOptions:
    """Parse a connection's options. Values from a URL's query are strings. Raises ValueError."""
    return FailoverOptions(
        silence_s=_seconds(options, "silence_timeout", SILENCE_TIMEOUT_S),
        failover_s=_seconds(options, "failover_timeout", FAILOVER_TIMEOUT_S),
        keeps_watches=_boolean(options, "keep_watches", default=True),
        connect_timeout_s=options.get("socket_connect_timeout"),
        accepts_rebuilt_cluster=True,
        is_adaptive="silence_timeout" not in options,
    )


def discovers(options: dict[str, Any]) -> bool:
    return _boolean(options, "discover", default=False)


def _boolean(options: dict[str, Any], name: str, *, default: bool) -> bool:
    value = _BOOLEANS.get(str(options.get(name, default)).lower())
    if value is None:
        raise ValueError(f"{name} must be true or false, not {options[name]!r}")
    return value


def _seconds(options: dict[str, Any], name: str, default_s: float) -> float:
    value = options.get(name, default_s)
    try:
        if 0 < float(value) < math.inf:
            return float(value)
    except TypeError, ValueError:
        pass
    raise ValueError(f"{name} must be a positive number of seconds, not {value!r}")


def with_hostname_check(options: dict[str, Any]) -> dict[str, Any]:
    """Return the TLS options with host name checking on by default. In redis-py 5 it is off."""
    verifies = options.get("ssl_cert_reqs", "required") not in (None, "none", ssl.CERT_NONE)
    return {"ssl_check_hostname": verifies, **options}


def comparable(value: object) -> object:
    """Return a hashable form of an option's value, for use in a cache key.

    An object other than a simple value, such as a string, is represented by its ``id``. So the
    cache must also keep the object alive, or the id could be reused.
    """
    # ``login_options`` may have wrapped a credential provider. Compare the provider itself.
    value = getattr(value, "provider", value)
    if isinstance(value, list | tuple):
        return tuple(value)
    return value if isinstance(value, str | bytes | int | os.PathLike | None) else (id, id(value))


def login_options(options: dict[str, Any]) -> dict[str, Any]:
    """Extract the login and TLS options, for a blocking connection with the same identity.

    ``options`` are those of a blocking or an asyncio connection. The result is for
    ``redis.SSLConnection`` if that connection has TLS, and else for ``redis.Connection``.
    """
    login = {name: value for name, value in options.items() if name.startswith("ssl_")}
    login |= {name: options[name] for name in ("username", "password") if options.get(name)}
    if (provider := options.get("credential_provider")) is not None:
        is_blocking = isinstance(provider, _BlockingCredentials)
        login["credential_provider"] = provider if is_blocking else _BlockingCredentials(provider)
    if (log_in := options.get("redis_connect_func")) and not inspect.iscoroutinefunction(log_in):
        login["redis_connect_func"] = log_in
    return login


@dataclass(frozen=True)
class _BlockingCredentials(CredentialProvider):
    """Adapts a credential provider, even an async-only one, to a thread without an event loop."""

    provider: Any

    def get_credentials(self) -> Any:
        try:
            return self.provider.get_credentials()
        except NotImplementedError:
            return asyncio.run(self.provider.get_credentials_async())


class ConnectionClasses:
    """Replaces redis-py's connection classes, sync or asyncio, by those with failover."""

    def __init__(self, library: Any, tcp: type, tls: type) -> None:
        self._library = library  # ``redis`` or ``redis.asyncio``
        self._tcp, self._tls = tcp, tls

    def pool_options(self, options: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments for a pool with failover.

        Raises if an option is invalid, or can't be combined with failover.
        """
        if "path" in options:
            raise ValueError("a Unix socket reaches one node only: give the nodes' TCP addresses")
        _refuse_cache(
            options.get("cache") or options.get("cache_config") or options.get("cache_factory")
        )
        failover_options(options)
        discovers(options)
        parse_nodes(options.get("nodes", ()))
        given = options.get("connection_class", self._tcp)
        replacements = {self._library.Connection: self._tcp, self._library.SSLConnection: self._tls}
        return {**options, "connection_class": self._checked(replacements.get(given, given))}

    def url_options(self, url: str, options: dict[str, Any]) -> dict[str, Any]:
        """The arguments for a pool, from a URL that may name several nodes."""
        first, others = split_url(url)
        parsed = self._library.connection.parse_url(first)
        merged = {**options, **parsed}  # the URL wins, as in redis-py
        if "connection_class" in options:
            merged["connection_class"] = given = options["connection_class"]
            if first.lower().startswith("rediss:") and not issubclass(
                given, self._library.SSLConnection
            ):
                raise ValueError(
                    f"rediss:// needs a connection class with TLS, not {given.__name__}"
                )
        for nodes in (parsed.get("nodes", ()), options.get("nodes", ()), django_cache_nodes()):
            others += [nodes] if isinstance(nodes, str) else nodes
        return {**merged, "nodes": ",".join(others)} if others else merged

    def client_options(self, args: tuple[Any, ...], options: dict[str, Any]) -> dict[str, Any]:
        """Return the arguments for ``redis.Redis``, with a pool whose connections fail over."""
        if args:
            signature = inspect.signature(self._library.Redis.__init__)
            known = {name: options[name] for name in options if name not in OWN_OPTIONS}
            _, *named = signature.bind(None, *args, **known).arguments.items()
            options = {**options, **dict(named)}
        _refuse_cache(options.get("cache") or options.get("cache_config"))
        own = {name: options.pop(name) for name in OWN_OPTIONS if name in options}
        if (pool := options.get("connection_pool")) is None:
            kept = {
                name: options.pop(name) for name in ("single_connection_client",) if name in options
            }
            if "event_dispatcher" in options:
                kept["event_dispatcher"] = options["event_dispatcher"]
            return {**kept, "connection_pool": self._new_pool(options, own)}
        if own:
            raise TypeError(f"give {', '.join(own)} to the connection pool, not to the client")
        self._checked(pool.connection_class)
        _refuse_cache(getattr(pool, "cache", None))
        return options

    def _new_pool(self, options: dict[str, Any], own: dict[str, Any]) -> Any:
        # Let redis-py create a throwaway client, and take its pool. How a client's arguments become
        # a pool's differs between redis-py's versions.
        template = self._library.Redis(**options)
        template.auto_close_connection_pool = False
        pool = template.connection_pool
        for name in _ONLY_IF_GIVEN:
            if name not in options:
                pool.connection_kwargs.pop(name, None)
        pool.connection_kwargs.update(own)
        arguments = {**pool.connection_kwargs, "connection_class": pool.connection_class}
        pool.connection_class = self.pool_options(arguments)["connection_class"]
        return pool

    def _checked(self, connection_class: type) -> type:
        if not issubclass(connection_class, self._tcp):
            package = self._tcp.__module__.removesuffix(".client")
            raise TypeError(
                f"{connection_class.__module__}.{connection_class.__name__} has no failover:"
                f" use {package}.ConnectionPool, or a subclass of {package}.Connection"
            )
        return connection_class


def _refuse_cache(cache: object) -> None:
    if cache is not None:
        raise ValueError(
            "client-side caching would miss invalidations in a failover: use redis.Redis for it"
        )
