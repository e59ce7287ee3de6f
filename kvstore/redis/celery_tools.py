"""Hooks in the tools that bypass Celery's transport: ``celery report``, Flower and RedBeat.

Each of these tools reads the broker's URL itself, and has no setting for another client class. So
``celery.py`` installs a hook that replaces one function in each. Applications that do not use
``kvstore.redis`` keep their usual broker and RedBeat client.
"""

import asyncio
import sys
from collections.abc import Iterable, Mapping
from typing import Any, Final

import celery
from celery.app import utils as celery_utils
from kombu.utils import url as kombu_url

from kvstore.failover.nodes import Address, KnownNode, parse_nodes, split_url
from kvstore.redis import Redis, SSLConnection
from kvstore.redis.options import OWN_OPTIONS
from kvstore.redis.urls import is_redis_url, join_urls, mask_passwords
from kvstore.settings.endpoints import DEFAULT_PORT

_MASK: Final = "*" * 8  # as in Celery's reports


def own_options(*sources: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the ``kvstore.redis`` options in these mappings.

    A later value overrides an earlier one, except that the lists of ``nodes`` are joined.
    """
    options = {name: each[name] for each in sources for name in OWN_OPTIONS if name in each}
    given = [each.get("nodes") or () for each in reversed(sources)]
    nodes = [text for each in given for text in ([each] if isinstance(each, str) else each)]
    return {**options, "nodes": ",".join(nodes)}


# ---- celery report, and the banners --------------------------------------------------------------


def hook_reports() -> None:
    """Make Celery's reports mask the passwords that they would otherwise show.

    Celery misses a password in a URL's query, and in a URL that has several nodes or is prefixed
    with a class name.
    """
    filter_settings = celery_utils.filter_hidden_settings

    def filter_hidden_settings(settings: Mapping[Any, Any]) -> dict[Any, Any]:
        urls = {name: value for name, value in settings.items() if is_redis_url(value)}
        shown = filter_settings({**settings, **dict.fromkeys(urls, "redis://")})
        masked = {name: mask_passwords(urls[name], _MASK) for name in urls if shown[name] != _MASK}
        return {**shown, **masked}

    celery_utils.filter_hidden_settings = filter_hidden_settings
    _hook_sanitize_url(kombu_url, "**")
    # Newer releases of Celery have their own ``sanitize_url``. Older ones use kombu's.
    if hasattr(celery_utils, "sanitize_url"):
        _hook_sanitize_url(celery_utils, _MASK)


def _hook_sanitize_url(module: Any, default_mask: str) -> None:
    original = module.sanitize_url

    def sanitize_url(url: str, mask: str = default_mask) -> Any:
        return mask_passwords(url, mask) if is_redis_url(url) else original(url, mask)

    module.sanitize_url = sanitize_url


# ---- Flower --------------------------------------------------------------------------------------


class BrokerUrl(str):
    """A broker URL that also carries a kombu connection for Flower to use.

    If Flower connected to the URL itself, it would reach only the first node. The attached
    connection can fail over to the others.
    """

    connection: Any  # a kombu connection


class _FlowerBroker:
    """Counts the messages in queues through the application's own transport."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    async def queues(self, names: Iterable[str]) -> list[dict[str, Any]]:
        return await asyncio.to_thread(self._count, list(names))

    def _count(self, names: list[str]) -> list[dict[str, Any]]:
        with self._connection.clone() as connection, connection.channel() as channel:
            return [{"name": name, "messages": channel._size(name)} for name in names]


def url_for_flower(url: str, connection: Any) -> BrokerUrl:
    """Return ``url`` as a ``BrokerUrl`` that carries ``connection``, and patch Flower to use it."""
    module = sys.modules.get("flower.utils.broker")
    if module is not None and module.Broker.__new__.__module__ != __name__:
        flower_broker = module.Broker.__new__

        def new(cls: type, broker_url: str, *args: Any, **options: Any) -> Any:
            if isinstance(broker_url, BrokerUrl):
                return _FlowerBroker(broker_url.connection)
            return flower_broker(cls, broker_url, *args, **options)

        module.Broker.__new__ = staticmethod(new)
    result = BrokerUrl(url)
    result.connection = connection
    return result


# ---- RedBeat -------------------------------------------------------------------------------------


def hook_redbeat(app_class: type, transport_class: type) -> None:
    """Make RedBeat use a client with failover.

    This adds the lazy attribute ``redbeat_redis`` to Celery applications. RedBeat creates its own
    plain client only if that attribute is None.
    """

    class LazyRedbeatClient:
        def __get__(self, app: Any, owner: type | None = None) -> Any:
            redbeat = sys.modules.get("redbeat.schedulers")
            if app is None or redbeat is None:
                return None
            conf = redbeat.ensure_conf(app)
            if not is_redis_url(conf.redis_url) or conf.redbeat_redis_options.get("cluster"):
                return None
            url = join_urls(conf.redis_url)
            with app.connection_for_write() as broker:
                is_ours = isinstance(broker.transport, transport_class)
            is_shared = is_ours and _first_node(url) in _broker_nodes(broker)
            if not is_shared and not issubclass(type(app), app_class):
                return None
            _require_supported_redbeat(conf)
            app.redbeat_redis = _redbeat_client(redbeat, conf, url, broker if is_shared else None)
            return app.redbeat_redis

    celery.Celery.redbeat_redis = LazyRedbeatClient()


def _require_supported_redbeat(conf: Any) -> None:
    """Raise ImportError if RedBeat is too old.

    Without this check, RedBeat would swallow the resulting AttributeError, and silently create a
    client without failover.
    """
    if not hasattr(conf, "is_key_in_conf"):
        raise ImportError(
            "this release of RedBeat is too old for kvstore.redis.celery, and would have no"
            " failover. Run pip install 'celery-redbeat>=2.4,<3'"
        )


def _first_node(url: str) -> Address:
    parts = kombu_url.url_to_parts(split_url(url)[0])
    return parts.hostname, parts.port or DEFAULT_PORT


def _broker_nodes(broker: Any) -> list[Address]:
    others = parse_nodes(broker.transport_options.get("nodes", ()))
    return [(broker.hostname, broker.port or DEFAULT_PORT), *others]


def _redbeat_client(redbeat: Any, conf: Any, url: str, broker: Any) -> Any:
    """Create RedBeat's client. If ``broker`` is given, inherit its nodes and TLS settings."""
    given = dict(conf.redbeat_redis_options)
    retry_period_s = given.pop("retry_period", None)
    if not conf.is_key_in_conf("redbeat_redis_options"):
        # Without options of its own, RedBeat falls back to ``broker_transport_options``. Drop
        # those, because they are not valid arguments for a Redis client.
        given = {}
    options = {**given, "decode_responses": True}
    tls = (broker and broker.ssl) or {}
    if broker is not None:
        nodes = [str(KnownNode(*address)) for address in _broker_nodes(broker)]
        options |= own_options({**broker.transport_options, "nodes": nodes}, given)
    if tls or url.startswith("rediss:"):
        own_tls = conf.redis_use_ssl if isinstance(conf.redis_use_ssl, dict) else {}
        options = {**tls, **own_tls, **options, "connection_class": SSLConnection}
    client = Redis.from_url(url, **options)
    return client if retry_period_s is None else redbeat.RetryingConnection(retry_period_s, client)
