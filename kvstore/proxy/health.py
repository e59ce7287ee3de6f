"""The proxy's HTTP port: ``/livez``, ``/readyz`` and ``/metrics``.

The event loop answers these requests, so ``/livez`` shows that the loop is running. It deliberately
ignores the cluster, because restarting the proxy during an outage would only disconnect its
clients.
"""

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
# Each metric's help text. A name that ends in ``_total`` is a counter, and all others are gauges.
# ``make tables`` puts their names into docs/MONITORING.md.
METRICS: Final = {
    "kv_proxy_ready": "Whether /readyz succeeds.",
    "kv_proxy_node_in_use": "Whether the proxy uses this node.",
    "kv_proxy_moves_total": "Moves to another node.",
    "kv_proxy_clients": "Open client connections.",
    "kv_proxy_connections_total": "Client connections accepted.",
    "kv_proxy_refused_connections_total": "Connections refused at the limit of open files.",
    "kv_proxy_resumed_connections_total": "Connections whose requests survived a failure.",
    "kv_proxy_requests_total": "Requests received.",
    "kv_proxy_unknown_requests_total": "Failed requests that may have taken effect.",
    "kv_proxy_failed_requests_total": "Failed requests that had no effect.",
    "kv_proxy_requeued_pops_total": "Popped elements put back because their client left.",
    "kv_proxy_abandoning_clients_total": "Clients that left before a write was answered.",
    "kv_proxy_refused_retries_total": "Writes refused as copies of ones that had timed out.",
    "kv_proxy_pooled_connections": "Connections in the pool.",
    "kv_proxy_idle_connections": "Pooled connections that are free.",
    "kv_proxy_waiting_clients": "Clients that wait for a pooled connection.",
    "kv_proxy_kept_connections": "Connections that one client keeps.",
}
LABELS: Final = {"kv_proxy_node_in_use": ("node",), "kv_proxy_kept_connections": ("reason",)}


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
        in_use = {str(node): int(node is shared.node) for node in shared.cluster.nodes}
        lines = [
            *_family("kv_proxy_ready", int(not self._unready_reason())),
            *_family("kv_proxy_clients", len(proxy.clients)),
            *_labelled_family("kv_proxy_node_in_use", in_use),
        ]
        for name, count in asdict(shared.counters).items():
            lines += _family(f"kv_proxy_{name}_total", count)
        if shared.pool is not None:
            lines += _pool_metrics(shared.pool)
        return "\n".join([*lines, ""])


def _pool_metrics(pool: Pool) -> list[str]:
    kept_counts = pool.count_kept()
    return [
        *_family("kv_proxy_pooled_connections", pool.count_pooled()),
        *_family("kv_proxy_idle_connections", pool.count_idle()),
        *_family("kv_proxy_waiting_clients", pool.count_waiting()),
        *_labelled_family(
            "kv_proxy_kept_connections", {str(why): kept_counts[why] for why in KeepReason}
        ),
    ]


def _family(name: str, value: int) -> list[str]:
    return [*_header(name), f"{name} {value}"]


def _labelled_family(name: str, values: dict[str, int]) -> list[str]:
    """The lines of a metric that has one label. ``values`` has a sample for each label value."""
    (label,) = LABELS[name]
    lines = _header(name)
    for text, value in values.items():
        escaped = text.replace("\\", "\\\\").replace('"', '\\"')
        lines.append(f'{name}{{{label}="{escaped}"}} {value}')
    return lines


def _header(name: str) -> list[str]:
    kind = "counter" if name.endswith("_total") else "gauge"
    return [f"# HELP {name} {METRICS[name]}", f"# TYPE {name} {kind}"]
