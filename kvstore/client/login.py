"""How clients authenticate: passwords, TLS, URLs.

A ``Login`` comes from an address such as ``rediss://ann:secret@10.0.0.1:6379``, from the environment,
or from a server's settings. ``kv-client`` also takes one from redis-cli's flags, and warns that other
users of the machine can read a command line.

| variable | holds |
|---|---|
| ``KV_USER`` | the user's name; without it, ``default`` |
| ``KV_PASSWORD``, ``KV_PASSWORD_FILE`` | the password, or a file of which the first line is one |
| ``KV_TLS_CA`` | the authority's certificate: then TLS is spoken |
| ``KV_TLS_CERT``, ``KV_TLS_KEY`` | the client's own certificate, if the cluster asks for one |
"""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final, Self
from urllib.parse import unquote, urlsplit

from kvstore.errors import AccessError
from kvstore.settings.address import Address
from kvstore.settings.config import Settings
from kvstore.settings.passwords import DEFAULT_USER, read_passwords
from raft.transport.sockets import dial
from raft.transport.tls import CertificateError, TlsSocket, load_authority, load_certificate

DEFAULT_PORT: Final = 6379
ENDPOINTS_VARIABLE: Final = "KV_ENDPOINTS"  # the cluster of kv-cluster and kv-client
LOGIN_VARIABLES: Final = (
    *("KV_USER", "KV_PASSWORD", "KV_PASSWORD_FILE"),
    *("KV_TLS_CA", "KV_TLS_CERT", "KV_TLS_KEY"),
)


@dataclass(frozen=True, slots=True)
class Login:
    """A client's credentials, TLS files and database."""

    user: str = ""
    password: str = field(default="", repr=False)
    password_file: Path | None = None  # read at each connection, so that a new password is used
    speaks_tls: bool = False
    authority: Path | None = None  # None: those that the system trusts
    certificate: Path | None = None
    key: Path | None = None
    database: int = 0  # selected on connect

    @classmethod
    def from_environment(cls, environ: Mapping[str, str] = os.environ) -> Self:
        """The login in the environment variables listed at the top of the module."""

        def path(name: str) -> Path | None:
            return Path(environ[name]) if environ.get(name) else None

        authority = path("KV_TLS_CA")
        return cls(
            user=environ.get("KV_USER", ""),
            password=environ.get("KV_PASSWORD", ""),
            password_file=path("KV_PASSWORD_FILE"),
            speaks_tls=authority is not None,
            authority=authority,
            certificate=path("KV_TLS_CERT"),
            key=path("KV_TLS_KEY"),
        )

    @classmethod
    def of(cls, settings: Settings) -> Self:
        """The login of the tools on a node's own host, from the node's settings and files.

        A password can come from the environment instead, for users that ``ACL SETUSER`` has made.
        """
        login = cls.from_environment()
        if settings.password_file is not None:
            login = cls(password_file=settings.password_file)
        elif settings.redis.password:
            login = cls(password=settings.redis.password)
        return replace(
            login,
            speaks_tls=settings.tls is not None,
            authority=settings.tls_ca,
            certificate=settings.tls_cert,
            key=settings.tls_key,
        )

    @property
    def words(self) -> list[bytes]:
        """The AUTH command; none if there is no password. Raises PasswordFileError."""
        password = self.password
        if not password and self.password_file is not None:
            password = read_passwords(self.password_file)[0]
        if not password:
            return []
        texts = (self.user or DEFAULT_USER, password)
        return [b"AUTH", *(text.encode("utf-8", "surrogateescape") for text in texts)]

    def connect(self, address: Address, timeout_s: float) -> socket.socket:
        """Connect to a node, with TLS if configured. The caller still has to send AUTH.

        Raises OSError, or AccessError if a file can't be used.
        """
        sock = dial(address, timeout_s)
        if not self.speaks_tls:
            return sock
        try:
            encrypted = TlsSocket(sock, self._tls_context(), hostname=address[0])
            sock = encrypted
            encrypted.handshake(timeout_s)
        except BaseException:
            sock.close()
            raise
        return sock

    def _tls_context(self) -> ssl.SSLContext:
        """Raises AccessError: a bad file is the client's fault, not a node's."""
        try:
            if self.authority is not None:  # for its error, which names the cause
                load_authority(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), self.authority)
            context = ssl.create_default_context(cafile=self.authority)
            if self.certificate is not None:
                load_certificate(context, self.certificate, self.key)
        except (CertificateError, OSError) as error:
            files = filter(None, (self.authority, self.certificate, self.key))
            missing = ", ".join(str(path) for path in files if not os.path.exists(path))
            why = f"is missing: {missing}" if missing else f"can't be used ({error})"
            raise AccessError(
                f"a file for TLS {why} (see KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY)"
            ) from None
        return context


def parse_endpoints(text: str, login: Login) -> tuple[list[Address], Login]:
    """Parse ``HOST[:PORT],...`` from a command line. Otherwise like ``parse_addresses``."""
    # The parts of a URL whose password has a comma must not pass for hosts.
    if re.search(r"://[^@]*,(?![^@]*://)[^@]*@", text):
        raise ValueError("expected a comma in a password as %2C")
    try:
        nodes = [_with_default_port(node.strip()) for node in text.split(",")]
    except ValueError as error:
        raise _repeating(error, text) from None
    return parse_addresses(nodes, login, shown=text)


def _with_default_port(node: str) -> str:
    """The address with a port. Raises ValueError if it may have been meant to have one."""
    if node.isdecimal():  # the resolver would take 6380 for the host 0.0.24.236
        raise ValueError(f"expected HOST or HOST:PORT, such as 127.0.0.1:{DEFAULT_PORT}")
    if _is_ipv6(node):
        host, _, last = node.rpartition(":")
        if _is_ipv6(host) and re.fullmatch(r"[0-9]{4}", last):
            raise ValueError(f"expected brackets, as in [{host}]:{last} or [{node}]")
        return f"[{node}]:{DEFAULT_PORT}"
    lacks_port = "://" not in node and (":" not in node or node.endswith("]"))
    return f"{node}:{DEFAULT_PORT}" if lacks_port else node


def _is_ipv6(text: str) -> bool:
    with suppress(ValueError):
        IPv6Address(text)
        return True
    return False


def _repeating(error: ValueError, text: str) -> ValueError:
    """The error with the text that caused it, unless there may be a password in that."""
    return ValueError(str(error) if "@" in text or "://" in text else f"{error}, not {text!r}")


def parse_addresses(
    nodes: Iterable[str], login: Login, *, shown: str = ""
) -> tuple[list[Address], Login]:
    """As ``parse_nodes``, but checks the addresses too. The ValueError repeats what was given.

    It does not if there may be a password in it. ``shown`` is what was given, if not ``nodes``.
    """
    nodes = list(nodes)
    try:
        addresses, login = parse_nodes(nodes, login)
        return [Address.parse(address) for address in addresses], login
    except ValueError as error:
        raise _repeating(error, shown or ",".join(nodes)) from None


def parse_nodes(nodes: Iterable[str], login: Login) -> tuple[list[str], Login]:
    """The addresses as ``HOST:PORT``, and the login with what URLs among them say.

    ``redis://user:password@host:port/database`` is one, or ``rediss://...`` for TLS. Raises
    ValueError, which never shows a part of the URL: it may be one of the password.
    """
    found = []
    for node in nodes:
        if "://" not in node:
            found.append(node)
            continue
        try:
            url = urlsplit(node)
            host, port = url.hostname, url.port or DEFAULT_PORT
        except ValueError:
            host = None
        # After a ? or a # in a password, its beginning would pass for the port.
        if not host or url.scheme not in ("redis", "rediss") or "@" in url.query + url.fragment:
            raise ValueError(
                "expected redis://HOST:PORT or rediss://HOST:PORT; in a password write / as %2F, "
                "and other special characters like that"
            ) from None
        found.append(str(Address(host, port)))
        if url.scheme == "rediss":
            login = replace(login, speaks_tls=True)
        if url.password:
            user, password = (
                unquote(url.username or ""),
                unquote(url.password, errors="surrogateescape"),
            )
            login = replace(login, user=user, password=password)
        elif url.username:
            login = replace(login, user=unquote(url.username))
        if database := url.path.strip("/"):
            if not database.isdecimal():
                raise ValueError("expected the number of a database at the end of the URL")
            login = replace(login, database=int(database))
    return found, login
