"""The HTTP server of ``--http-port``: health checks, metrics, backups and the status page.

| path | answers |
|---|---|
| ``/livez`` | 200 while the process works |
| ``/readyz`` | 200 if this node is ready (``kvstore/health/node_checks.py``), else 503; always 503 on a witness |
| ``/readyz?primary`` | 200 only on the primary |
| ``/metrics`` | Prometheus metrics: ``kvstore/node/http/metrics.py`` |
| ``/status.json`` | the reply to CLUSTER, and this node's statistics of the last hour |
| ``/history.json`` | the last hour's statistics for the whole cluster |
| ``/top.json`` | the reply to TOP |
| ``/troubleshooting?section=`` | a section of the manual, which the status page shows |
| ``/backup`` | the state as a file, which ``kv-cluster verify`` can check |
| ``/changes?keys=config:*`` | changes to these keys, as server-sent events |
| ``/`` | the status page: ``kvstore/node/http/page/`` |
| ``/command`` | POST: one command as a JSON list of arguments. The status page uses it |
| ``/keys`` | key names with type, size and expiry, for the status page |
| ``/memory`` | what fills the memory: ``kvstore/node/http/memory_route.py`` |

``/livez`` and ``/readyz`` need neither a login nor TLS. But only users who may run STATUS are told
why a node is not ready, because the reason may name other nodes. All other paths are authorized by
``kvstore/node/http/base_handler.py``.

The server runs on the thread ``http``, plus one thread per connection.
"""

import json
import socket
import ssl
import threading
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Final

from kvstore.errors import NO_DATA_AT_WITNESS, KVError, NoSpaceError
from kvstore.health.node_checks import unready_reason
from kvstore.node.client_state.client import Client
from kvstore.node.connections.connection_limit import ConnectionSlot, LimitedTCPServer
from kvstore.node.http import (
    changes_route,
    command_route,
    history_route,
    keys_route,
    memory_route,
    troubleshooting_route,
)
from kvstore.node.http.base_handler import IO_TIMEOUT_S, BaseHttpHandler, HttpError
from kvstore.node.http.metrics import render_metrics
from kvstore.node.http.page import render_page
from kvstore.node.server_commands import admin_commands
from kvstore.node.server_commands.top.command import top_report
from kvstore.node.service.service import Service
from kvstore.settings.config import Settings
from raft.transport.tls import HELLO_BYTE, Certificates
from raft.util.clock import Clock

# The most connections that may stay open between requests. Each has a thread, and counts toward
# --max-clients, of which they may take only this share.
KEEP_ALIVE_SLOTS_MAX: Final = 256
KEEP_ALIVE_SHARE_MAX: Final = 0.25


class HttpServer(LimitedTCPServer):
    """The HTTP listener. It binds on creation and serves after ``start``."""

    # If the OS limits the number of threads, the node keeps some in reserve, which Redis clients
    # can't use. HTTP connections may use half of that reserve, so that health checks are still
    # answered.
    task_reserve_share = 0.5

    def __init__(self, settings: Settings, certificates: Certificates | None, clock: Clock) -> None:
        assert settings.http_port is not None
        super().__init__(settings.host, settings.http_port, clock)
        self.settings = settings
        # None until the node has loaded its state and joined a cluster
        self.service: Service | None = None
        self.startup_status: Callable[[], str] = lambda: "the node starts"
        self._certificates = certificates
        # The connections that are registered as clients, and so count toward --max-clients.
        self._client_slots: set[ConnectionSlot] = set()
        # Those of ``_client_slots`` that may stay open between requests.
        self._keep_alive_slots: set[ConnectionSlot] = set()

    @property
    def slots_max(self) -> int:
        """The most connections that this port may have at a time.

        Connections that count as Redis clients, such as ``/changes`` streams, come on top of the
        base limit. So they can't crowd out health checks.
        """
        return super().slots_max + len(self._client_slots)

    def add_client(self, client: Client, slot: ConnectionSlot) -> bool:
        """Register a connection as a client until it ends. Returns False if there are too many."""
        service = client.service
        is_new = slot not in self._client_slots
        has_thread = not is_new or self._task_limit.allows_thread()
        with self._slot_freed:
            if len(service.clients) >= service.settings.max_clients or not has_thread:
                return False
            service.add_client(client)
            self._client_slots.add(slot)
            service.http_clients_count = len(self._client_slots)
        if is_new:
            service.statistics.connections_count += 1
            client.socket.configure(service.settings.dead_peer_timeout_s)
        return True

    def reserve_keep_alive(self, slot: ConnectionSlot) -> bool:
        """Return whether a connection may stay open for another request.

        Only a registered client may, because its connection takes no slot from the health checks.
        """
        assert self.service is not None
        if self.service.is_stopping or slot not in self._client_slots:
            return False
        share = KEEP_ALIVE_SHARE_MAX * self.service.settings.max_clients
        with self._slot_freed:
            if len(self._keep_alive_slots) + 1 <= min(share, KEEP_ALIVE_SLOTS_MAX):
                self._keep_alive_slots.add(slot)
            return slot in self._keep_alive_slots

    def close_request(self, request: object) -> None:
        """Release the connection's slot and its client registration."""
        slot = self._slots.get(request)
        # Close the connection before removing it from ``_client_slots``. That removal lowers the
        # connection limit, ``slots_max``, by one. In the other order, the server could briefly seem
        # to be over its limit.
        super().close_request(request)
        if slot is not None and slot in self._client_slots:
            assert self.service is not None
            with self._slot_freed:
                self._client_slots.remove(slot)
                self._keep_alive_slots.discard(slot)
                self.service.http_clients_count = len(self._client_slots)

    def start(self) -> None:
        """Start accepting connections."""
        self.server_activate()
        threading.Thread(target=self.serve_forever, name="http", daemon=True).start()

    # ---- Connection threads ----

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        request.settimeout(IO_TIMEOUT_S)
        slot = self.slot_of(request)
        if self._certificates is None:
            _Router(slot, request, client_address, self)
        elif request.recv(1, socket.MSG_PEEK) == HELLO_BYTE:
            if self.settings.tls_auth_clients:
                context = self._certificates.server_context(ssl.CERT_OPTIONAL)
            else:
                context = self._certificates.server_context(ssl.CERT_NONE)
            encrypted = slot.start_tls(context)
            encrypted.handshake(IO_TIMEOUT_S)
            _Router(slot, encrypted, client_address, self)
        else:
            _PlainHealthRouter(slot, request, client_address, self)


class _Router(BaseHttpHandler):
    """Routes each HTTP path to its handler."""

    # ``http.server`` dispatches on these names.
    def do_GET(self) -> None:  # noqa: N802
        path, _, query = self.path.partition("?")
        answer = {
            "/livez": self._serve_livez,
            "/readyz": lambda: self._serve_readyz(needs_primary=query == "primary"),
            "/metrics": self._serve_metrics,
            "/status.json": self._serve_status,
            "/history.json": lambda: history_route.handle(self),
            "/top.json": self._serve_top,
            "/troubleshooting": lambda: troubleshooting_route.handle(self, query),
            "/backup": self._serve_backup,
            "/changes": lambda: changes_route.handle(self, query),
            "/command": self._require_post,
            "/keys": lambda: keys_route.handle(self, query),
            "/memory": lambda: memory_route.handle(self, query),
            "/": self._serve_page,
        }.get(path)
        self._run_handler(answer or self._not_found)

    do_HEAD = do_GET  # noqa: N815

    def do_POST(self) -> None:  # noqa: N802
        path, _, query = self.path.partition("?")
        answer = partial(command_route.handle, self, query)
        self._run_handler(answer if path == "/command" else self._not_found)

    def _run_handler(self, function: Callable[[], None]) -> None:
        try:
            function()
        except HttpError as error:
            self.refuse(error)

    def _not_found(self) -> None:
        raise HttpError(HTTPStatus.NOT_FOUND, "there is no such page. Start at /")

    def _require_post(self) -> None:
        raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, "send a command with POST")

    # ---- No login needed ----

    def _serve_livez(self) -> None:
        self.send(HTTPStatus.OK, "ok\n")

    def _serve_readyz(self, *, needs_primary: bool) -> None:
        node = self.service.node
        status = node.status()
        if status.is_witness:
            raise self.not_ready_error(NO_DATA_AT_WITNESS)
        if reason := self.service.access.explain_closure() or unready_reason(status):
            raise self.not_ready_error(reason)
        if needs_primary and not node.is_leader:
            name = status.leader.node_id if status.leader else "another node"
            raise self.not_ready_error(f"{name} is the primary")
        self.send(HTTPStatus.OK, "ready\n")

    # ---- Login needed ----

    def _serve_metrics(self) -> None:
        self.authorize(b"INFO")
        try:
            text, content_type = render_metrics(self.service)
        except ImportError as error:
            self.service.dependencies.has_refused_metrics = True
            reason = f"metrics need another prometheus_client: {error}"
            if isinstance(error, ModuleNotFoundError):
                reason = "metrics need the package prometheus_client: pip install prometheus_client"
            raise HttpError(HTTPStatus.NOT_IMPLEMENTED, reason) from None
        self.send(HTTPStatus.OK, text, content_type)

    def _serve_status(self) -> None:
        client = self.authorize(b"CLUSTER")
        service = self.service
        fields = admin_commands.cluster_fields(service)
        fields["user"] = client.user.name if client.user else ""
        fields["has_login"] = self.basic_credentials() is not None
        fields["http_port"] = service.settings.http_port
        fields["clients"] = len(service.clients)
        fields["leader_changes"] = service.node.internal.leader_changes
        fields["history"] = [
            sample._asdict() for sample in list(service.statistics.history.samples)
        ]
        self.send(HTTPStatus.OK, json.dumps(fields), "application/json")

    def _serve_top(self) -> None:
        report = top_report(self.authorize(b"TOP"))
        self.send(HTTPStatus.OK, json.dumps(report), "application/json")

    def _serve_backup(self) -> None:
        self.authorize(b"BACKUP")
        service = self.service
        if not service.backups.acquire(blocking=False):
            text = "too many backups are in progress: try again later"
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, text)
        try:
            reader = admin_commands.open_backup(service.node, service.machine)
        except KVError as error:
            service.backups.release()
            is_full = isinstance(error, NoSpaceError)
            status = HTTPStatus.INSUFFICIENT_STORAGE if is_full else HTTPStatus.SERVICE_UNAVAILABLE
            raise HttpError(status, str(error)) from None
        try:
            name = f"{service.node.identity.node_id}-{reader.header.applied_index}.backup"
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", "application/octet-stream")
            self.send_header("Content-Length", str(reader.size_bytes))
            self.send_header("Content-Disposition", f'attachment; filename="{name}"')
            self.send_header("Connection", "close")
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.writelines(reader.chunks())
        finally:
            reader.close()
            service.backups.release()

    def _serve_page(self) -> None:
        status = HTTPStatus.OK
        try:
            self.authorize(b"CLUSTER")
        except HttpError as error:
            # A browser gets the page for its login form. The page itself has no data.
            is_browser = "text/html" in self.head.headers.get("accept", "")
            if error.status != HTTPStatus.UNAUTHORIZED or not is_browser:
                raise
            status = error.status
        self.send(status, render_page(), "text/html; charset=utf-8")


class _PlainHealthRouter(_Router):
    """Handles connections without TLS on a node that uses TLS. It answers only health checks.

    So probes and load balancers keep working when a node gets a certificate.
    """

    def _run_handler(self, function: Callable[[], None]) -> None:
        if self.command != "POST" and self.path.partition("?")[0] in ("/livez", "/readyz"):
            super()._run_handler(function)

    def _may_see_status(self) -> bool:
        return False
