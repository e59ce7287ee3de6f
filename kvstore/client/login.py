"""How clients authenticate: passwords, TLS, URLs.

A ``Login`` comes from an address such as ``rediss://ann:secret@10.0.0.1:6379``, from the environment,
or from a server's settings. Never from a command line, which other users of the machine can read.

| variable | holds |
|---|---|
| ``KV_USER`` | the user's name; without it, ``default`` |
| ``KV_PASSWORD``, ``KV_PASSWORD_FILE`` | the password, or a file of which the first line is one |
| ``KV_TLS_CA`` | the authority's certificate: then TLS is spoken |
| ``KV_TLS_CERT``, ``KV_TLS_KEY`` | the client's own certificate, if the cluster asks for one |
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self
from urllib.parse import unquote, urlsplit

from kvstore.errors import AccessError
from kvstore.settings.address import Address
from kvstore.settings.config import Settings
from kvstore.settings.passwords import DEFAULT_USER, read_passwords
from raft.transport.sockets import dial
from raft.transport.tls import CertificateError, TlsSocket, load_authority, load_certificate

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
        return [b"AUTH", (self.user or DEFAULT_USER).encode(), password.encode()]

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


def parse_addresses(nodes: Iterable[str], login: Login) -> tuple[list[Address], Login]:
    """As ``parse_nodes``, but checks the addresses too. The ValueError repeats what was given.

    It does not if there may be a password in it.
    """
    nodes = list(nodes)
    text = ",".join(nodes)
    try:
        addresses, login = parse_nodes(nodes, login)
        return [Address.parse(address) for address in addresses], login
    except ValueError as error:
        shown = "" if "@" in text or "://" in text else f", not {text!r}"
        raise ValueError(f"{error}{shown}") from None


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
            host, port = url.hostname, url.port or 6379
        except ValueError:
            host = None
        if not host or url.scheme not in ("redis", "rediss"):
            raise ValueError(
                "expected redis://HOST:PORT or rediss://HOST:PORT; in a password write / as %2F, "
                "and other special characters like that"
            ) from None
        found.append(str(Address(host, port)))
        if url.scheme == "rediss":
            login = replace(login, speaks_tls=True)
        if url.password:
            user, password = unquote(url.username or ""), unquote(url.password)
            login = replace(login, user=user, password=password)
        elif url.username:
            login = replace(login, user=unquote(url.username))
        if database := url.path.strip("/"):
            if not database.isdecimal():
                raise ValueError("expected the number of a database at the end of the URL")
            login = replace(login, database=int(database))
    return found, login
