"""Merges several node URLs into one, and masks passwords in URLs.

Celery and Django take a list such as ``redis://a/0;redis://b/0``, which becomes ``redis://a,b/0``.
"""

import inspect
import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import parse_qsl, quote, urlencode

# The scheme, login, nodes, database and query. The login ends at the last "@".
_PARTS: Final = re.compile(r"(?:([^/]*)://)?(?:([^/?#]*)@)?([^/?#]*)/?([^?#]*)\??([^#]*)")
_REDIS_URL: Final = re.compile(r"([\w.:]+\+)?rediss?://", re.IGNORECASE)
# Django's cache backends create a pool for just one of the URLs in LOCATION. This maps each
# (module, method) that does so to the backend's attribute with the full list of URLs.
_DJANGO_CALLERS: Final = {
    ("django.core.cache.backends.redis", "_get_connection_pool"): "_servers",
    ("django_redis.client.default", "connect"): "_server",
}


def _parts(url: str) -> tuple[str, ...]:
    match = _PARTS.match(url.strip())
    assert match is not None  # every part is optional
    return match.groups("")


def _split_list(urls: str | Iterable[str]) -> list[str]:
    # Split at semicolons, except at one that is part of a password.
    if isinstance(urls, str):
        urls = re.split(r";(?![^/]*@)", urls)
    return [url for url in urls if url.strip()]


def is_redis_url(urls: object) -> bool:
    """Whether a setting is a ``redis://`` or ``rediss://`` URL, or a list that begins with one."""
    first = urls[0] if isinstance(urls, list | tuple) and urls else urls
    return isinstance(first, str) and _REDIS_URL.match(first) is not None


def join_urls(urls: str | Iterable[str]) -> str:
    """Turn ``redis://a/0;redis://b/0``, or a list of URLs, into ``redis://a,b/0``.

    The scheme, login, database and each option need to appear in only one of the URLs. Raises
    ValueError if two URLs give different values.
    """
    schemes, logins, nodes, databases, queries = zip(*map(_parts, _split_list(urls)), strict=True)
    scheme = _common("scheme", map(str.lower, schemes)) or "redis"
    login = _common("user and password", logins)
    pairs = [pair for query in queries for pair in parse_qsl(query)]
    options = {
        name: _common(name, (value for key, value in pairs if key == name)) for name, _ in pairs
    }
    return (
        f"{scheme}://{login and login + '@'}{','.join(dict.fromkeys(nodes))}"
        f"/{_common('database', databases)}{'?' if options else ''}"
        + urlencode(options, quote_via=quote)
    )


def _common(part: str, values: Iterable[str]) -> str:
    given = set(values) - {""}
    if len(given) > 1:
        raise ValueError(f"the URLs of a list name the nodes of one cluster: give all one {part}")
    return given.pop() if given else ""


def mask_passwords(urls: str | Iterable[str], mask: str) -> str:
    """A URL or a list of URLs, with ``mask`` in place of each password."""
    text = urls if isinstance(urls, str) else ";".join(urls)
    # Mask the query first, because an "@" in a password there would be mistaken for the end of a
    # login.
    text = re.sub(r"([?&]\w*password=)[^&]*", lambda found: found[1] + mask, text)
    return re.sub(r"(://[^:/]*:)(?:(?!://).)*@", lambda found: f"{found[1]}{mask}@", text)


def django_cache_nodes() -> list[str]:
    """Return the nodes of all URLs in ``LOCATION`` if the caller is a Django cache, or else [].

    Django and django-redis create one pool for each URL, and send all writes to the first. That
    pool needs the other nodes for a failover, but is not told of them. There is no hook for that,
    so this searches the call stack for the cache's client.
    """
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        caller = frame.f_globals.get("__name__", ""), frame.f_code.co_name
        if attribute := _DJANGO_CALLERS.get(caller):
            urls = getattr(frame.f_locals["self"], attribute)
            if not all("://" in url for url in urls):
                raise ValueError(
                    "the cache has split LOCATION at its commas: put the URL in a list,"
                    ' as in ["redis://a:6379,b:6379,c:6379/0"]'
                )
            lists = [url for url in urls if len(urls) > 1 and is_redis_url(url.strip())]
            return [_parts(join_urls(url))[2] for url in lists]
    return []
