"""The HTTP server of ``--http-port``: health checks, metrics, backups and the status page.

| path | answers |
|---|---|
| ``/livez`` | 200 while the process works |
| ``/readyz`` | 200 if this node serves by itself or through the primary, else 503; never on a witness |
| ``/readyz?primary`` | 200 on the primary alone |
| ``/metrics`` | ``kvstore/server/http/metrics.py`` |
| ``/status.json`` | the reply to CLUSTER, and the last hour's statistics |
| ``/backup`` | the state as a file, which ``cluster_manager.py --action verify`` can check |
| ``/changes?keys=config:*`` | changes to these keys, as server-sent events |
| ``/`` | the status page: ``kvstore/server/http/page.html`` |
| ``/command`` | POST: one command as a JSON list of arguments. The status page uses it |

The first three need no login. The reason why a node is not ready names nodes, so it is shown only
to users who may run STATUS. ``kvstore/server/http/request.py`` authorizes the rest.

Runs on the thread ``http``, plus one thread per connection.
"""

from __future__ import annotations

import json
import socket
import ssl
import threading
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

from kvstore.errors import NO_DATA_AT_WITNESS, KVError, NoSpaceError
from kvstore.handlers import admin_commands
from kvstore.server.connection_limit import Place, Port
from kvstore.server.http import changes_route, command_route
from kvstore.server.http.request import READ_S, HttpRequest, RefusedError
from kvstore.service.client import Client
from kvstore.service.service import Service
from kvstore.settings.config import Settings
from raft.transport.tls import HELLO_BYTE, Certificates

IDLE_S: Final = 15.0
PAGE: Final = Path(__file__).with_name("page.html")


class HttpPort(Port):
    """The HTTP listener. It binds on creation and serves after ``start``."""

    task_reserve_share = 0.5  # so health checks are answered when no thread is left for clients

    def __init__(self, settings: Settings, certificates: Certificates | None) -> None:
        assert settings.http_port is not None
        super().__init__(settings.host, settings.http_port)
        self.settings = settings
        self.service: Service | None = None  # until the node belongs to a cluster
        self.waits_for: Callable[[], str] = lambda: "the node starts"
        self._certificates = certificates
        self._clients: set[Place] = set()  # connections that count as clients

    @property
    def places_max(self) -> int:
        """The limit, plus one per client, so that clients never crowd out health checks."""
        return super().places_max + len(self._clients)

    def add_client(self, client: Client, place: Place) -> bool:
        """Register a connection as a client until it ends. Returns False if there are too many."""
        service = client.service
        has_thread = self._task_limit.allows_thread()
        with self._change:
            if len(service.clients) >= service.settings.max_clients or not has_thread:
                return False
            service.clients[client.id] = client
            self._clients.add(place)
            service.http_clients_count = len(self._clients)
            return True

    def close_request(self, request: object) -> None:
        """Release the connection's slot and its client registration."""
        place = self._taken.get(request)
        super().close_request(request)  # first, or the limit would briefly be too low
        if place is not None and place in self._clients:
            assert self.service is not None
            with self._change:
                self._clients.remove(place)
                self.service.http_clients_count = len(self._clients)

    def start(self) -> None:
        """Start accepting connections."""
        self.server_activate()
        threading.Thread(target=self.serve_forever, name="http", daemon=True).start()

    # ---- Connection threads ----

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        request.settimeout(IDLE_S)
        place = self.place_of(request)
        if self._certificates is None:
            _Handler(place, request, client_address, self)
        elif request.recv(1, socket.MSG_PEEK) == HELLO_BYTE:
            if self.settings.tls_auth_clients:
                context = self._certificates.for_callers(ssl.CERT_OPTIONAL)
            else:
                context = self._certificates.for_callers(ssl.CERT_NONE)
            encrypted = place.encrypt(context)
            encrypted.shake_hands(IDLE_S)
            _Handler(place, encrypted, client_address, self)


class _Handler(HttpRequest):
    """Routes each HTTP path to its handler."""

    # ``http.server`` dispatches on these names.
    def do_GET(self) -> None:  # noqa: N802
        path, _, query = self.path.partition("?")
        answer = {
            "/livez": self._live,
            "/readyz": lambda: self._ready(needs_primary=query == "primary"),
            "/metrics": self._metrics,
            "/status.json": self._status,
            "/backup": self._back_up,
            "/changes": lambda: changes_route.answer(self, query),
            "/": self._page,
        }.get(path)
        self._answer(answer or self._unknown)

    do_HEAD = do_GET  # noqa: N815

    def do_POST(self) -> None:  # noqa: N802
        is_command = self.path == "/command"
        self._answer(partial(command_route.answer, self) if is_command else self._unknown)

    def _answer(self, function: Callable[[], None]) -> None:
        try:
            function()
        except RefusedError as error:
            self.send(error.status, f"{error}\n")
            self.let_read(READ_S)  # the client may have sent more than was read

    def _unknown(self) -> None:
        raise RefusedError(HTTPStatus.NOT_FOUND, "there is no such page. Start at /")

    # ---- No login needed ----

    def _live(self) -> None:
        self.send(HTTPStatus.OK, "ok\n")

    def _ready(self, *, needs_primary: bool) -> None:
        node = self.service.node
        status = node.status()
        if status.is_witness:
            raise self.not_ready(NO_DATA_AT_WITNESS)
        if not status.is_serving:
            raise self.not_ready(status.trouble or "no primary is known")
        if needs_primary and not node.is_leader:
            name = status.leader.node_id if status.leader else "another node"
            raise self.not_ready(f"{name} is the primary")
        self.send(HTTPStatus.OK, "ready\n")

    # ---- Login needed ----

    def _metrics(self) -> None:
        self.require(b"INFO")
        try:
            from kvstore.server.http.metrics import exposition

            text, content_type = exposition(self.service)
        except ImportError as error:
            why = f"metrics need another prometheus_client: {error}"
            if isinstance(error, ModuleNotFoundError):
                why = "metrics need the package prometheus_client: pip install prometheus_client"
            raise RefusedError(HTTPStatus.NOT_IMPLEMENTED, why) from None
        self.send(HTTPStatus.OK, text, content_type)

    def _status(self) -> None:
        client = self.require(b"CLUSTER")
        service = self.service
        fields = admin_commands.cluster_fields(service)
        fields["user"] = client.user.name if client.user else ""
        fields["http_port"] = service.settings.http_port
        fields["clients"] = len(service.clients)
        fields["leader_changes"] = service.node.driver.leader_changes
        fields["history"] = [
            sample._asdict() for sample in list(service.statistics.history.samples)
        ]
        self.send(HTTPStatus.OK, json.dumps(fields), "application/json")

    def _back_up(self) -> None:
        self.require(b"BACKUP")
        service = self.service
        if not service.backups.acquire(blocking=False):
            text = "too many backups are in progress: try again later"
            raise RefusedError(HTTPStatus.SERVICE_UNAVAILABLE, text)
        try:
            reader = admin_commands.open_copy(service.node, service.machine)
        except KVError as error:
            service.backups.release()
            is_full = isinstance(error, NoSpaceError)
            status = HTTPStatus.INSUFFICIENT_STORAGE if is_full else HTTPStatus.SERVICE_UNAVAILABLE
            raise RefusedError(status, str(error)) from None
        try:
            name = f"{service.node.identity.node_id}-{reader.header.applied_index}.backup"
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", "application/octet-stream")
            self.send_header("Content-Length", str(reader.size_bytes))
            self.send_header("Content-Disposition", f'attachment; filename="{name}"')
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.writelines(reader.chunks())
        finally:
            reader.close()
            service.backups.release()

    def _page(self) -> None:
        self.require(b"CLUSTER")
        self.send(HTTPStatus.OK, PAGE.read_bytes(), "text/html; charset=utf-8")
