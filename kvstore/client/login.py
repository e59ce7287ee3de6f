"""How clients authenticate: passwords, TLS, URLs.

A ``Login`` comes from an address such as ``rediss://ann:secret@10.0.0.1:6379``, from the environment,
or from a server's settings. ``kv-client`` also takes one from redis-cli's flags, and warns that other
users of the machine can read a command line.

| variable | holds |
|---|---|
| ``KV_USER`` | the user's name; without it, ``default`` |
| ``KV_PASSWORD``, ``KV_PASSWORD_FILE`` | the password, or a file whose first line holds it |
| ``KV_TLS_CA`` | the CA certificate; setting it turns TLS on |
| ``KV_TLS_CERT``, ``KV_TLS_KEY`` | the client's own certificate, if the cluster asks for one |
"""

import os
import shlex
import socket
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self

from kvstore.errors import AccessError
from kvstore.settings.address import Address
from kvstore.settings.config import Settings
from kvstore.settings.endpoints import ENDPOINTS_VARIABLE, TLS_VARIABLES, read_endpoints, tls_paths
from kvstore.settings.passwords import DEFAULT_USER, read_passwords
from kvstore.text.manual_links import NamedCluster
from raft.transport.sockets import dial
from raft.transport.tls import CertificateError, TlsSocket, load_authority, load_certificate

LOGIN_VARIABLES: Final = ("KV_USER", "KV_PASSWORD", "KV_PASSWORD_FILE", *TLS_VARIABLES)


class TlsFileError(AccessError):
    """One of the client's own TLS files is missing or unusable. No password would help."""


@dataclass(frozen=True, slots=True)
class Login:
    """A client's credentials, TLS files and database.

    ``user`` logs in with ``password``, or with the content of ``password_file``. With
    ``speaks_tls``, ``authority`` is the CA certificate, and ``certificate`` and ``key`` identify
    the client.
    """

    user: str = ""
    password: str = field(default="", repr=False)
    password_file: Path | None = None  # read at each connection, so that a new password is used
    speaks_tls: bool = False
    authority: Path | None = None  # None means the system's trusted CAs
    certificate: Path | None = None
    key: Path | None = None
    database: int = 0  # selected on connect

    @classmethod
    def from_environment(cls, environ: Mapping[str, str] = os.environ) -> Self:
        """The login in the environment variables listed at the top of the module."""
        authority, certificate, key = tls_paths(environ)
        password_file = environ.get("KV_PASSWORD_FILE")
        return cls(
            user=environ.get("KV_USER", ""),
            password=environ.get("KV_PASSWORD", ""),
            password_file=Path(password_file) if password_file else None,
            speaks_tls=authority is not None,
            authority=authority,
            certificate=certificate,
            key=key,
        )

    @classmethod
    def of(cls, settings: Settings) -> Self:
        """Return the login for tools that run on a node's host, built from the node's settings.

        If the settings have no password, the user and password come from the environment. That lets
        a tool log in as a user created with ``ACL SETUSER``.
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
        """The AUTH request to send, or [] if there is no password. Raises PasswordFileError."""
        password = self.password
        if not password and self.password_file is not None:
            password = read_passwords(self.password_file)[0]
        if not password:
            return []
        texts = (self.user or DEFAULT_USER, password)
        return [b"AUTH", *(text.encode("utf-8", "surrogateescape") for text in texts)]

    def format_variables(self) -> str:
        """Return shell assignments that give a tool this login, except for a literal password."""
        values = {"KV_USER": self.user, "KV_PASSWORD_FILE": self.password_file}
        values |= zip(TLS_VARIABLES, (self.authority, self.certificate, self.key), strict=True)
        return " ".join(
            f"{name}={shlex.quote(str(value))}" for name, value in values.items() if value
        )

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
        """Build the client's TLS context. Raises TlsFileError if a file is missing or unusable."""
        try:
            # Check the CA file with ``load_authority`` first, because its error message is clearer
            # than that of ``create_default_context``.
            if self.authority is not None:
                load_authority(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), self.authority)
            context = ssl.create_default_context(cafile=self.authority)
            # Python enables strict X.509 checks by default. They reject a CA made with a plain
            # `openssl req`, which the nodes accept.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            if self.certificate is not None:
                load_certificate(context, self.certificate, self.key)
        except (CertificateError, OSError) as error:
            files = filter(None, (self.authority, self.certificate, self.key))
            missing = ", ".join(str(path) for path in files if not os.path.exists(path))
            why = f"is missing: {missing}" if missing else f"can't be used ({error})"
            raise TlsFileError(
                f"a file for TLS {why} (see KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY)"
            ) from None
        return context


def name_cluster_at(
    addresses: Iterable[object], login: Login, *, by_variable: bool
) -> NamedCluster:
    """Describe how a suggested command reaches these nodes with this login.

    Pass ``by_variable`` if the addresses come from KV_ENDPOINTS.
    """
    if login.database or (login.speaks_tls and login.authority is None):
        scheme = "rediss" if login.speaks_tls else "redis"
        addresses = (f"{scheme}://{each}/{login.database}" for each in addresses)
    cluster = NamedCluster.at(*addresses)._replace(variables=login.format_variables())
    if by_variable and "@" in os.environ.get(ENDPOINTS_VARIABLE, ""):
        # The variable has a password, which the command needs, but which must not be printed.
        return cluster._replace(endpoints=f'"${ENDPOINTS_VARIABLE}"')
    return cluster


def parse_endpoints(given: str | Iterable[str], login: Login) -> tuple[list[Address], Login]:
    """Return the endpoints' addresses, and ``login`` updated with the settings in their URLs.

    Raises ValueError.
    """
    endpoints = read_endpoints(given)
    for each in endpoints:
        login = replace(
            login,
            # A URL with a password but no user name means the default user, not ``login.user``.
            user=each.user if each.user or each.password else login.user,
            password=each.password or login.password,
            speaks_tls=each.speaks_tls or login.speaks_tls,
            database=login.database if each.database is None else each.database,
        )
    return [each.address for each in endpoints], login
