"""Parses a cluster's endpoints and the TLS variables, for all tools and the proxy.

An endpoint is ``HOST[:PORT]`` or ``redis[s]://[USER:PASSWORD@]HOST[:PORT][/DATABASE]``. Error
messages never repeat a text that may contain a password. ``packaging/client`` ships this file and
``address.py``.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from kvstore.settings.address import Address, parse_host

DEFAULT_PORT: Final = 6379
ENDPOINTS_VARIABLE: Final = "KV_ENDPOINTS"
# The variables for a client's TLS files. Setting KV_TLS_CA turns TLS on; the other two do not.
TLS_VARIABLES: Final = ("KV_TLS_CA", "KV_TLS_CERT", "KV_TLS_KEY")
# Matches an endpoint without a host, such as "redis://$HOST/0" if that variable is unset.
_EMPTY: Final = re.compile(r"(rediss?://)?\s*/?(/0)?")


class Endpoint(NamedTuple):
    """An address, with the TLS choice, login and database from its URL."""

    address: Address
    speaks_tls: bool = False
    user: str = ""
    password: str = ""
    database: int | None = None


def tls_paths(environ: Mapping[str, str]) -> list[Path | None]:
    """The files that TLS_VARIABLES name. An empty variable counts as unset."""
    return [Path(environ[name]) if environ.get(name) else None for name in TLS_VARIABLES]


def read_endpoints(given: str | Iterable[str], *, is_lenient: bool = False) -> list[Endpoint]:
    """Parse a list of endpoints, or a comma-separated string of them. Raises ValueError.

    ``is_lenient`` is for kv-proxy and ``kvstore.redis``, which read each endpoint as redis-py reads
    a URL: the host is percent-decoded and not checked. It also skips empty endpoints.
    """
    # Refuse a URL with a comma in its password. Splitting at the comma would turn parts of the
    # password into host names.
    if isinstance(given, str) and re.search(r"://[^@]*,(?![^@]*://)[^@]*@", given):
        raise ValueError("expected a comma in a password as %2C")
    texts = given.split(",") if isinstance(given, str) else [*given]
    try:
        return [
            _parse(each, is_lenient)
            for each in map(str.strip, texts)
            if not (is_lenient and _EMPTY.fullmatch(each))
        ]
    except ValueError as error:
        text = ",".join(texts)
        shown = "" if "@" in text or "://" in text else f", not {text!r}"
        raise ValueError(f"{error}{shown}") from None


def _parse(text: str, is_lenient: bool) -> Endpoint:
    if "://" in text:
        return _parse_url(text, is_lenient)
    if text.isdecimal():  # the resolver would take 6380 for the host 0.0.24.236
        raise ValueError(f"expected HOST or HOST:PORT, such as 127.0.0.1:{text}")
    if _is_ipv6(text):
        host, _, last = text.rpartition(":")
        if _is_ipv6(host) and re.fullmatch(r"[0-9]{4}", last):
            raise ValueError(f"expected brackets, as in [{host}]:{last} or [{text}]")
        return Endpoint(Address(text, DEFAULT_PORT))
    if is_lenient and "@" not in text:
        with suppress(ValueError):
            return _parse_url(f"redis://{text}", is_lenient)
    lacks_port = ":" not in text or text.endswith("]")
    return Endpoint(Address.parse(f"{text}:{DEFAULT_PORT}" if lacks_port else text))


def _is_ipv6(text: str) -> bool:
    with suppress(ValueError):
        IPv6Address(text)
        return True
    return False


def _parse_url(text: str, is_lenient: bool) -> Endpoint:
    try:
        url = urlsplit(re.sub(r"\s*/\s*", "/", text) if is_lenient else text)
        host, port = url.hostname, url.port or DEFAULT_PORT
    except ValueError:
        host = None
    # An unescaped ? or # in a password ends the URL's host part early, so the start of the password
    # would be taken for the port. An @ in the query or fragment reveals that.
    if not host or url.scheme not in ("redis", "rediss") or "@" in url.query + url.fragment:
        raise ValueError(
            "expected redis://HOST:PORT or rediss://HOST:PORT; in a password write / as %2F, "
            "and other special characters like that"
        )
    if (database := url.path.strip("/")) and not database.isdecimal():
        raise ValueError("expected the number of a database at the end of the URL")
    return Endpoint(
        Address(unquote(host.strip()) if is_lenient else parse_host(host.strip()), port),
        speaks_tls=url.scheme == "rediss",
        user=unquote(url.username or ""),
        password=unquote(url.password or "", errors="surrogateescape"),
        database=int(database) if database else None,
    )
