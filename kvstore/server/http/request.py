"""A request to ``--http-port``: who sends it, and how it is answered.

Rule 1: the rules are those of the port for clients: who comes from another host has to log in (Basic),
each user may do what ACL allows, and with ``--tls-auth-clients yes`` there is no answer without a
certificate.
Rule 2: no page of another site can use the rights of somebody who sits at this host. So a request
that proves no password needs a ``Host`` that is an address, as another site may let its own name lead
here. Commands need a content type that no form sends, and no browser may say that they come from
elsewhere. And each connection ends with its first answer: a form's text could look like one more
request.

Each request has a thread of its own. What it asks for is in ``kvstore/server/http/port.py``.
"""

from __future__ import annotations

import base64
import logging
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_address
from typing import Final, Protocol

from kvstore.access.access_control import is_loopback
from kvstore.commands import registry
from kvstore.errors import AccessError
from kvstore.handlers import witness_commands
from kvstore.server.connection import RECEIVE_BYTES, STALL_S
from kvstore.server.connection_limit import Place
from kvstore.service.client import Client
from kvstore.service.service import Service
from kvstore.settings.config import Settings
from raft.transport.sockets import configure

log = logging.getLogger(__name__)

READ_S: Final = 1.0  # in which a client reads its answer, if it is not known how long it takes


class RefusedError(Exception):
    """There is no other answer than this status, and a text for people."""

    def __init__(self, status: HTTPStatus, text: str) -> None:
        super().__init__(text)
        self.status = status


class Server(Protocol):
    """What a request needs of the port: see ``kvstore/server/http/port.py``."""

    settings: Settings
    service: Service | None
    waits_for: Callable[[], str]

    def add_client(self, client: Client, place: Place) -> bool: ...


class HttpRequest(BaseHTTPRequestHandler):
    """What all requests have in common."""

    protocol_version = "HTTP/1.0"  # one request for each connection
    server_version = "kv"
    sys_version = ""
    server: Server  # type: ignore[assignment]

    def __init__(
        self, place: Place, sock: socket.socket, client_address: object, server: Server
    ) -> None:
        self.place = place
        super().__init__(sock, client_address, server)  # type: ignore[arg-type]

    # ---- Who asks? ----

    @cached_property
    def service(self) -> Service:
        if self.server.service is None:
            raise self.not_ready(self.server.waits_for())
        return self.server.service

    def client(self) -> Client:
        """Who asks. Raises RefusedError."""
        host, port = self.client_address[:2]
        client = Client(self.service, self.connection, f"{host}:{port}")
        client.language = "lines"
        if self.server.settings.tls_auth_clients and not client.link.has_certificate:
            text = "this page needs a client certificate (--tls-auth-clients yes)"
            raise RefusedError(HTTPStatus.FORBIDDEN, text)
        self.place.client = client  # from now on others can't push it out, if it is a user
        login = self._login()
        if login is None:
            self.service.access.log_in_as_default(client)
        else:
            try:
                self.service.log_in(client, *login)
            except AccessError as error:
                raise RefusedError(HTTPStatus.UNAUTHORIZED, str(error)) from None
        user = client.user
        # A user without a password gets in with any, so only a password that was checked proves
        # something. Whoever shows a certificate has checked the name in ours.
        is_proven = client.link.has_certificate or (
            login is not None and user is not None and user.has_password(login[1])
        )
        if user is not None and not is_proven and not self._is_host_an_address():
            text = "without a password, ask for this page by an address or by localhost"
            raise RefusedError(HTTPStatus.FORBIDDEN, text)
        return client

    def _login(self) -> tuple[bytes, bytes] | None:
        kind, _, text = self.headers.get("Authorization", "").partition(" ")
        if kind.lower() != "basic":
            return None
        try:
            user, _, password = base64.b64decode(text, validate=True).partition(b":")
        except ValueError:
            raise RefusedError(HTTPStatus.BAD_REQUEST, "the login is not Base64") from None
        return user or b"default", password

    def _is_host_an_address(self) -> bool:
        name = self.headers.get("Host", "").rpartition(":")[0] or self.headers.get("Host", "")
        if name in ("localhost", self.server.settings.advertise_host):
            return True
        try:
            ip_address(name.strip("[]"))
        except ValueError:
            return False
        return True

    def is_from_another_site(self) -> bool:
        """Whether a browser says that another site's page has made this request.

        Only new browsers send ``Sec-Fetch-Site``, and not to every address. It comes first, because a
        proxy may have changed ``Host``.
        """
        site = self.headers.get("Sec-Fetch-Site")
        if site is not None:
            return site not in ("same-origin", "none")
        origin = self.headers.get("Origin")
        return origin is not None and origin.partition("://")[2] != self.headers.get("Host")

    def require(self, *words: bytes) -> Client:
        """The client, who may send this request. Raises RefusedError."""
        client = self.client()
        refusal = self.service.access.refusal(client, registry.lookup(words), words)
        if refusal is not None:
            known = client.user is not None
            status = HTTPStatus.FORBIDDEN if known else HTTPStatus.UNAUTHORIZED
            raise RefusedError(status, str(refusal))
        if self.service.settings.witness and (
            refusal := witness_commands.refusal(client, registry.lookup(words), words)
        ):
            raise RefusedError(HTTPStatus.MISDIRECTED_REQUEST, str(refusal))
        return client

    def not_ready(self, why: str) -> RefusedError:
        """The reason names nodes, so it is for those who may ask for it."""
        return RefusedError(
            HTTPStatus.SERVICE_UNAVAILABLE, why if self._may_know() else "not ready"
        )

    def _may_know(self) -> bool:
        if self.server.service is None:  # nobody knows the users yet
            settings = self.server.settings
            is_open = settings.password_file is None and not settings.tls_auth_clients
            return is_open and is_loopback(self.client_address[0]) and self._is_host_an_address()
        try:
            self.require(b"STATUS")
        except RefusedError:
            return False
        return True

    @contextmanager
    def serving(self, client: Client) -> Iterator[None]:
        """Let it be like the clients of the other port, as its request may last.

        So it is in CLIENT LIST, counts for --max-clients, and its user's rules are those of now.
        Raises RefusedError.
        """
        service = self.service
        if not self.server.add_client(client, self.place):
            raise RefusedError(HTTPStatus.SERVICE_UNAVAILABLE, "max number of clients reached")
        try:
            service.statistics.connections_count += 1
            configure(self.connection, service.live_settings.silence_s, STALL_S)
            service.access.users_changed([client])  # since it has logged in
            yield
        finally:
            del service.clients[client.id]

    # ---- Answers ----

    def send(
        self, status: HTTPStatus, body: str | bytes, content_type: str = "text/plain; charset=utf-8"
    ) -> None:
        """The whole answer."""
        data = body.encode() if isinstance(body, str) else body
        self.send_head(status, len(data), content_type)
        if self.command != "HEAD":
            self.wfile.write(data)

    def send_head(self, status: HTTPStatus, size_bytes: int, content_type: str) -> None:
        """All but the body."""
        self.send_response(status)
        if status == HTTPStatus.UNAUTHORIZED:
            self.send_header("WWW-Authenticate", 'Basic realm="kv", charset="UTF-8"')
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(size_bytes))
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("X-Frame-Options", "DENY")
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header(
            "Content-Security-Policy",
            "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
            "connect-src 'self'; img-src data:; frame-ancestors 'none'; form-action 'none'",
        )
        self.end_headers()

    def let_read(self, within_s: float) -> None:
        """Say that this was all, and wait until the client has read it, for up to this time.

        To close the connection while bytes of the client are unread would take the answer from it.
        Raises ConnectionError if the client ends without having read all.
        """
        with suppress(OSError):  # it was reset, which the next line finds out
            self.connection.shutdown(socket.SHUT_WR)
        self.has_ended(within_s)

    def has_ended(self, within_s: float) -> bool:
        """Whether the client ends the connection within this time. Raises ConnectionError as above."""
        until_s = time.monotonic() + within_s
        with suppress(TimeoutError):
            while (left_s := until_s - time.monotonic()) > 0:
                self.connection.settimeout(left_s)
                if not self.connection.recv(RECEIVE_BYTES):
                    return True
        return False

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Each request, for those who look for it."""
        log.debug("http client=%s %s", self.client_address[0], format % args)
