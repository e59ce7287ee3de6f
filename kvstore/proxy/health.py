"""The proxy's HTTP port: ``/livez``, ``/readyz`` and ``/metrics``.

The event loop answers these requests, so ``/livez`` shows that the loop is running. It deliberately
ignores the cluster, because restarting the proxy during an outage would only disconnect its
clients.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress
from dataclasses import asdict
from http import HTTPStatus
from typing import Final

from kvstore.proxy.pool import Pool
from kvstore.proxy.pool_rules import KeepReason
from kvstore.proxy.server import Proxy, listen_error

_TIMEOUT_S: Final = 5.0
_HEAD_BYTES_MAX: Final = 16 * 1024
_CONNECTIONS_MAX: Final = 16
_COUNTER_HELP: Final = {
    "connections": "Connections of applications that were accepted.",
    "refused_connections": "Connections that were refused, because the open files would not suffice.",
    "requests": "Requests of applications.",
    "moves": "Changes of the node in use.",
    "resumed_connections": "Connections that went on after a failure, with requests in flight.",
    "unknown_requests": "Requests that were given up, and may have taken effect.",
    "failed_requests": "Requests that were given up, and had no effect.",
    "requeued_pops": "Elements of blocking pops that went back, because their client had gone.",
    "abandoning_clients": "Clients that left before a write was answered: their timeout is too short.",
}


class HealthServer:
    """Answers one GET or HEAD request on each connection."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self._writers: list[asyncio.StreamWriter] = []  # open connections, the oldest first

    async def listen(self, host: str, port: int) -> asyncio.Server:
        """Serve HTTP on this address. Raises ListenError."""
        try:
            return await asyncio.start_server(self._serve, host, port, limit=_HEAD_BYTES_MAX)
        except (OSError, UnicodeError) as error:
            raise listen_error(host, port, "--http-port", error) from None

    async def adopt(self, sock: socket.socket) -> asyncio.Server:
        """Serve on a listening socket that systemd has passed."""
        return await asyncio.start_server(self._serve, sock=sock, limit=_HEAD_BYTES_MAX)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        # Drop the oldest connection, so that idle connections cannot lock out a health probe.
        if len(self._writers) > _CONNECTIONS_MAX:
            self._writers.pop(0).transport.abort()
        ended = OSError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError
        with closing(writer), suppress(*ended):
            async with asyncio.timeout(_TIMEOUT_S):
                writer.write(self._response(await reader.readuntil(b"\r\n\r\n")))
        with suppress(ValueError):
            self._writers.remove(writer)

    def _response(self, head: bytes) -> bytes:
        method, _, rest = head.partition(b" ")
        status, text = HTTPStatus.METHOD_NOT_ALLOWED, "use GET\n"
        if method in (b"GET", b"HEAD"):
            status, text = self._page(rest.partition(b" ")[0].partition(b"?")[0])
        body = text.encode(errors="backslashreplace")
        headers = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nConnection: close\r\n"
            "Content-Type: text/plain; version=0.0.4; charset=utf-8\r\n"
            f"X-Content-Type-Options: nosniff\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        return headers.encode() + (b"" if method == b"HEAD" else body)

    def _page(self, path: bytes) -> tuple[HTTPStatus, str]:
        match path:
            case b"/livez":
                return HTTPStatus.OK, "alive\n"
            case b"/readyz" if reason := self._unready_reason():
                return HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {reason}\n"
            case b"/readyz":
                return HTTPStatus.OK, "ready\n"
            case b"/metrics":
                return HTTPStatus.OK, self._metrics()
        return HTTPStatus.NOT_FOUND, "kv-proxy has /livez, /readyz and /metrics\n"

    def _unready_reason(self) -> str:
        proxy = self._proxy
        if proxy.is_stopping:
            return "it is stopping"
        return "" if proxy.shared.is_ready else f"no node serves ({proxy.monitor.last_error})"

    def _metrics(self) -> str:
        proxy, shared = self._proxy, self._proxy.shared
        lines = [
            *_family("ready", "gauge", "Whether /readyz succeeds."),
            f"kv_proxy_ready {int(not self._unready_reason())}",
            *_family("clients", "gauge", "Connected applications."),
            f"kv_proxy_clients {len(proxy.clients)}",
            *_family("node_in_use", "gauge", "For each known node, whether it is the one in use."),
        ]
        for node in shared.cluster.nodes:
            label = str(node).replace("\\", "\\\\").replace('"', '\\"')
            lines.append(f'kv_proxy_node_in_use{{node="{label}"}} {int(node is shared.node)}')
        for name, count in asdict(shared.counters).items():
            lines += _family(f"{name}_total", "counter", _COUNTER_HELP[name])
            lines.append(f"kv_proxy_{name}_total {count}")
        if shared.pool is not None:
            lines += _pool_metrics(shared.pool)
        return "\n".join([*lines, ""])


def _pool_metrics(pool: Pool) -> list[str]:
    kept_counts = pool.count_kept()
    return [
        *_family("pooled_connections", "gauge", "Connections to nodes that belong to the pool."),
        f"kv_proxy_pooled_connections {pool.count_pooled()}",
        *_family("idle_connections", "gauge", "Pooled connections that a client could borrow now."),
        f"kv_proxy_idle_connections {pool.count_idle()}",
        *_family("waiting_clients", "gauge", "Clients that wait for a pooled connection."),
        f"kv_proxy_waiting_clients {pool.count_waiting()}",
        *_family("kept_connections", "gauge", "Connections that one client keeps, by reason."),
        *(f'kv_proxy_kept_connections{{reason="{why}"}} {kept_counts[why]}' for why in KeepReason),
    ]


def _family(name: str, kind: str, text: str) -> list[str]:
    return [f"# HELP kv_proxy_{name} {text}", f"# TYPE kv_proxy_{name} {kind}"]
