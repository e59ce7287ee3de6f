"""Authentication and responses for a request to ``--http-port``.

Rule 1: the access rules of the client port apply here too. Remote clients must log in (with HTTP
Basic authentication), the ACL limits each user, and ``--tls-auth-clients yes`` requires a
certificate.

Rule 2: a web page from another site must not be able to use the permissions of the person whose
browser shows it. Three things ensure that:

- Against DNS rebinding, a request without a verified password or a client certificate must have a
  ``Host`` header that is an IP address, ``localhost``, or the node's ``--advertise-host``.
- A command must have a content type that no HTML form can send, and the browser must not have
  marked it as cross-site.
- A connection stays open only after a command that was executed, whose body has therefore been read
  to its end. An unread body, such as a form's, could be crafted to look like a second request.

Rule 3: the requests of a connection share no state. Each logs in anew, and gets a new ``Client``.

Each connection has its own thread. The routes are in ``kvstore/node/http/server.py``.
"""

import base64
import logging
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from io import BufferedReader
from ipaddress import ip_address
from typing import Final, Protocol, cast

from kvstore.errors import AccessError
from kvstore.node.access.access_control import is_loopback
from kvstore.node.client_state.client import Client
from kvstore.node.connections.connection import RECEIVE_BYTES
from kvstore.node.connections.connection_limit import TOO_MANY_CLIENTS, ConnectionSlot
from kvstore.node.http.request_head import read_request_head
from kvstore.node.server_commands import witness_commands
from kvstore.node.service.service import Service
from kvstore.settings.config import Settings
from kvstore.store.commands import registry
from raft.util.clock import RealDeadline

log = logging.getLogger(__name__)

# After a response, wait this long for the client to read it and close the connection.
READ_S: Final = 1.0
# The timeout of each read and write during a request.
IO_TIMEOUT_S: Final = 15.0
# How long an open connection may wait for its next request. Many load balancers close theirs after
# 60 s. If the node closed first, a request could cross with the close, and fail.
KEEP_ALIVE_S: Final = 75
_KEEP_ALIVE_HEADERS: Final = ("Connection: keep-alive", f"Keep-Alive: timeout={KEEP_ALIVE_S}")
# These restrict what a browser lets a page do. Because of "nosniff", only HTML can be a page.
_PAGE_HEADERS: Final = (
    "X-Frame-Options: DENY",
    "Referrer-Policy: no-referrer",
    "Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'; "
    "script-src 'unsafe-inline'; connect-src 'self'; img-src data:; frame-ancestors 'none'; "
    "form-action 'none'",
)


class HttpError(Exception):
    """Aborts a request with an HTTP status and a human-readable message."""

    def __init__(self, status: HTTPStatus, text: str) -> None:
        super().__init__(text)
        self.status = status


class Server(Protocol):
    """The interface that a request needs from ``HttpServer``."""

    settings: Settings
    service: Service | None
    startup_status: Callable[[], str]

    def add_client(self, client: Client, slot: ConnectionSlot) -> bool: ...

    def reserve_keep_alive(self, slot: ConnectionSlot) -> bool: ...


class BaseHttpHandler(BaseHTTPRequestHandler):
    """The base of the HTTP handler: authentication, authorization and responses."""

    protocol_version = "HTTP/1.1"
    server_version = "kv"
    sys_version = ""
    server: Server  # type: ignore[assignment]
    raw_requestline: bytes

    def __init__(
        self, slot: ConnectionSlot, sock: socket.socket, client_address: object, server: Server
    ) -> None:
        self.slot = slot
        super().__init__(sock, client_address, server)  # type: ignore[arg-type]

    # ---- The connection ----

    def parse_request(self) -> bool:
        """Read the headers. The connection will close, unless a route calls ``offer_keep_alive``."""
        self.close_connection = True
        self.requestline = self.raw_requestline.decode("latin-1").rstrip()
        try:
            self.head = read_request_head(self.requestline, self.rfile)
        except ValueError as error:
            self.command = ""
            self.refuse(HttpError(HTTPStatus.BAD_REQUEST, str(error)))
            return False
        self.command, self.path, self.request_version, _ = self.head
        return True

    def offer_keep_alive(self) -> None:
        """Keep the connection open after the response, if the client and the limits allow it.

        The caller must have read the whole body, and must not have sent the headers yet.
        """
        if self.head.allows_keep_alive and self.server.reserve_keep_alive(self.slot):
            self.close_connection = False

    def await_next_request(self) -> None:
        """Wait until the client sends more or closes. Raises OSError, such as TimeoutError."""
        self.connection.settimeout(KEEP_ALIVE_S)
        cast("BufferedReader", self.rfile).peek(1)
        self.connection.settimeout(IO_TIMEOUT_S)

    # ---- Authentication ----

    @cached_property
    def service(self) -> Service:
        if self.server.service is None:
            raise self.not_ready_error(self.server.startup_status())
        return self.server.service

    def authenticate(self) -> Client:
        """Return a ``Client`` logged in with the request's credentials. Raises HttpError."""
        host, port = self.client_address[:2]
        client = Client(self.service, self.connection, f"{host}:{port}")
        client.wire_protocol = "lines"
        if self.server.settings.tls_auth_clients and not client.socket.has_certificate:
            text = "this page needs a client certificate (--tls-auth-clients yes)"
            raise HttpError(HTTPStatus.FORBIDDEN, text)
        # Once this client has logged in, its connection is no longer closed to make room for new
        # ones.
        self.slot.client = client
        login = self.basic_credentials()
        if login is None:
            self.service.access.log_in_as_default(client)
        else:
            try:
                self.service.log_in(client, *login)
            except AccessError as error:
                raise HttpError(HTTPStatus.UNAUTHORIZED, str(error)) from None
        user = client.user
        # Guard against DNS rebinding, in which a foreign web page reaches this port under its own
        # host name. The Host header must therefore be an IP address, localhost or the node's
        # --advertise-host, with two exceptions:
        # - The client knows one of the user's passwords. Logging in as a ``nopass`` user does not
        #   count.
        # - The client has a certificate. It then uses TLS, and has verified our host name.
        is_verified = client.socket.has_certificate or (
            login is not None and user is not None and user.has_password(login[1])
        )
        if user is not None and not is_verified and not self._is_host_header_ip_or_local():
            text = "without a password, ask for this page by an address or by localhost"
            raise HttpError(HTTPStatus.FORBIDDEN, text)
        return client

    def basic_credentials(self) -> tuple[bytes, bytes] | None:
        """Return the request's user and password, if it has any. Raises HttpError."""
        kind, _, text = self.head.headers.get("authorization", "").partition(" ")
        if kind.lower() != "basic":
            return None
        try:
            user, _, password = base64.b64decode(text, validate=True).partition(b":")
        except ValueError:
            raise HttpError(HTTPStatus.BAD_REQUEST, "the login is not Base64") from None
        return user or b"default", password

    def _is_host_header_ip_or_local(self) -> bool:
        host = self.head.headers.get("host", "")
        name = host.rpartition(":")[0] or host
        if name in ("localhost", self.server.settings.advertise_host):
            return True
        try:
            ip_address(name.strip("[]"))
        except ValueError:
            return False
        return True

    def is_cross_site(self) -> bool:
        """Whether the browser says that a page of another site has made this request.

        ``Sec-Fetch-Site`` is preferred, because comparing ``Origin`` with ``Host`` fails if a proxy
        has changed ``Host``. But only newer browsers send that header, and not to every address.
        """
        site = self.head.headers.get("sec-fetch-site")
        if site is not None:
            return site not in ("same-origin", "none")
        origin = self.head.headers.get("origin")
        return origin is not None and origin.partition("://")[2] != self.head.headers.get("host")

    def authorize(self, *args: bytes, is_probe: bool = False) -> Client:
        """Authenticate the request, check that its user may run ``args``, and return the Client.

        A refusal raises HttpError and is recorded in ACL LOG. Set ``is_probe`` when the server only
        tests what it may show to this user: the refusal is then not recorded.
        """
        client = self.authenticate()
        refusal = self.service.access.permission_error(client, registry.lookup(args), args)
        if refusal is not None:
            if not is_probe:
                self.service.access.record_denial(client, refusal)
            known = client.user is not None
            status = HTTPStatus.FORBIDDEN if known else HTTPStatus.UNAUTHORIZED
            raise HttpError(status, str(refusal))
        if self.service.settings.witness and (
            refusal := witness_commands.rejection(client, registry.lookup(args), args)
        ):
            raise HttpError(HTTPStatus.MISDIRECTED_REQUEST, str(refusal))
        return client

    def not_ready_error(self, reason: str) -> HttpError:
        """Return a 503 error. It shows ``reason`` only to users who may run STATUS.

        Others just see "not ready", because the reason may name the cluster's nodes.
        """
        return HttpError(
            HTTPStatus.SERVICE_UNAVAILABLE, reason if self._may_see_status() else "not ready"
        )

    def _may_see_status(self) -> bool:
        if self.server.service is None:  # the ACL is not loaded yet
            settings = self.server.settings
            is_open = not settings.has_password and not settings.tls_auth_clients
            return (
                is_open
                and is_loopback(self.client_address[0])
                and self._is_host_header_ip_or_local()
            )
        try:
            self.authorize(b"STATUS", is_probe=True)
        except HttpError:
            return False
        return True

    @contextmanager
    def registered_client(self, client: Client) -> Iterator[None]:
        """Register the caller as a regular client for the duration of a long request.

        It then appears in CLIENT LIST, counts toward --max-clients, and follows ACL changes. Raises
        HttpError.
        """
        service = self.service
        if not self.server.add_client(client, self.slot):
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, TOO_MANY_CLIENTS)
        try:
            service.access.on_users_changed([client])  # the ACL may have changed since the login
            yield
        finally:
            service.remove_client(client)

    # ---- Responses ----

    def send(
        self, status: HTTPStatus, body: str | bytes, content_type: str = "text/plain; charset=utf-8"
    ) -> None:
        """Send a complete response."""
        data = body.encode() if isinstance(body, str) else body
        self.send_head(status, len(data), content_type)
        if self.command != "HEAD":
            self.wfile.write(data)

    def refuse(self, error: HttpError) -> None:
        """Send an error as the connection's last response."""
        self.send(error.status, f"{error}\n")
        # Wait for the client to close. If a part of its request is still unread, closing now would
        # reset the connection, and the client could lose the response.
        self.linger(READ_S)

    def send_head(self, status: HTTPStatus, size_bytes: int | None, content_type: str) -> None:
        """Send the status line and the headers. The arguments are those of ``format_head``."""
        self.wfile.write(self.format_head(status, size_bytes, content_type))

    def format_head(self, status: HTTPStatus, size_bytes: int | None, content_type: str) -> bytes:
        """Return the status line and the headers.

        If ``size_bytes`` is None, there is no Content-Length, and the body ends when the connection
        closes.
        """
        self.log_request(status)
        is_page = content_type.startswith("text/html")
        lines = [
            f"HTTP/1.1 {status:d} {status.phrase}",
            f"Date: {self.date_time_string()}",
            f"Content-Type: {content_type}",
            "Cache-Control: no-store",
            "X-Content-Type-Options: nosniff",
        ]
        if size_bytes is not None:
            lines.append(f"Content-Length: {size_bytes}")
        if status == HTTPStatus.UNAUTHORIZED:
            # "Basic" opens a browser's login box. The status page has a form instead, so the page
            # and its requests get a scheme that browsers ignore.
            has_form = is_page or self.head.headers.get("x-requested-with") == "fetch"
            scheme = "Form" if has_form else "Basic"
            lines.append(f'WWW-Authenticate: {scheme} realm="kv", charset="UTF-8"')
        if status == HTTPStatus.METHOD_NOT_ALLOWED:
            lines.append("Allow: POST")
        if is_page:
            lines += _PAGE_HEADERS
        lines += ("Connection: close",) if self.close_connection else _KEEP_ALIVE_HEADERS
        return "\r\n".join([*lines, "", ""]).encode()

    def linger(self, within_s: float) -> bool:
        """Shut down the sending side, and wait up to ``within_s`` for the client to close.

        Closing with unread input would reset the connection and lose the response. Returns
        whether the client has closed. Raises ConnectionError on a reset.
        """
        with suppress(OSError):  # if the connection was reset, the ``recv`` below raises that
            self.connection.shutdown(socket.SHUT_WR)
        deadline = RealDeadline(within_s)
        with suppress(TimeoutError):
            while left_s := deadline.left_s:
                self.connection.settimeout(left_s)
                if not self.connection.recv(RECEIVE_BYTES):
                    return True
        return False

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Log each request at debug level."""
        log.debug("http client=%s %s", self.client_address[0], format % args)
