"""``Proxy``: accepts applications' connections, and stops without dropping a request in flight.

If systemd owns the listening socket, new connections queue there during a restart, until the next
proxy starts. The next proxy can't start while this one is still waiting for a slow client. To keep
new clients from waiting that long, a stopping proxy serves them itself until the slow clients are
closed.
"""

import asyncio
import errno
import logging
import os
import resource
import socket
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from kvstore.failover.clock import now_s
from kvstore.failover.errors import TOO_MANY_CLIENTS, AbandonedError, GaveUpError
from kvstore.proxy.client import PIPELINE_END_S, ProxyClient
from kvstore.proxy.lending import Lending
from kvstore.proxy.monitor import Monitor
from kvstore.proxy.pool_connections import make_pool
from kvstore.proxy.pops import RETURN_S
from kvstore.proxy.reply_scanner import encode_error
from kvstore.proxy.shared import BACKLOG, Shared
from kvstore.proxy.watchdog import Watchdog
from kvstore.system.keepalive import has_timed_out, seconds_since_close

log = logging.getLogger(__name__)

SOCKET_MODE: Final = 0o660  # for the Unix socket: its owner and group may connect, as with a node's
DRAIN_S: Final = 10.0
# A stopping proxy gives a new connection this long to log in and send a request. The time is short
# because it delays the restart, and some libraries time out after waiting 1 s for the next proxy.
NEW_CLIENT_S: Final = 0.5
_FIRST_FD: Final = 3  # the first file descriptor that systemd passes
_RESERVED_FILES: Final = 64  # for listeners, probes, HTTP and the resolver
_FILES_MAX: Final = 65_536
# A stopping proxy reserves this much time at the end, to send errors for the requests that are
# still unanswered.
_LAST_REPLIES_S: Final = 0.5
_DRAIN_POLL_S: Final = 0.02
_NOT_ACCEPTED: Final = encode_error(f"LOADING kv-proxy executed no request: {AbandonedError()}")

# The phases of a stop must come in this order. First, clients finish their pipelines. Then,
# RETURN_S before the exit, the proxy requeues undelivered popped elements. Last, _LAST_REPLIES_S
# before the exit, it sends errors for unanswered requests.
assert NEW_CLIENT_S + PIPELINE_END_S < DRAIN_S - RETURN_S < DRAIN_S - _LAST_REPLIES_S


class ListenError(Exception):
    """An address can't be used. The text says which, and why."""


class Proxy:
    """The listeners, their clients, and the background tasks."""

    def __init__(self, shared: Shared, *, always_lends: bool = False) -> None:
        self.shared = shared
        shared.pool = make_pool(shared)
        self._lending = Lending(is_always=always_lends)
        self.clients: dict[ProxyClient, float] = {}  # with the time at which each was accepted
        self.clients_max = (_raise_file_limit() - _RESERVED_FILES) // 2
        self.monitor = Monitor(shared)
        self.watchdog = Watchdog(shared)
        self.is_stopping = False
        # True if systemd owns a listening socket, so that new clients can queue there during a
        # restart.
        self._has_successor = False
        self._servers = shared.servers
        self._socket_file: tuple[Path, os.stat_result] | None = None

    async def listen(self, host: str, port: int) -> int:
        """Accept clients on a TCP port, and return its number. Raises ListenError."""
        try:
            loop = asyncio.get_running_loop()
            server = await loop.create_server(self.new_connection, host, port, backlog=BACKLOG)
        except (OSError, UnicodeError) as error:
            raise listen_error(host, port, "--port", error) from None
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def listen_at(self, path: Path) -> None:
        """Accept clients on a Unix socket, replacing a stale socket file. Raises ListenError."""
        try:
            _check_is_unused(path)
            loop = asyncio.get_running_loop()
            server = await loop.create_unix_server(
                self.new_connection, path, backlog=BACKLOG, start_serving=False
            )
            self._servers.append(server)
            self._socket_file = path, path.lstat()
            path.chmod(SOCKET_MODE)
            await server.start_serving()
        except OSError as error:
            raise ListenError(f"can't listen on {path}: {error.strerror or error}") from None

    async def adopt(self, sock: socket.socket) -> None:
        """Accept clients on a listening socket that systemd has passed."""
        # systemd's socket must outlive this process, for the next proxy. So do not use
        # ``create_unix_server`` below, which deletes the socket file on close.
        self._has_successor = True
        loop = asyncio.get_running_loop()
        self._servers.append(
            await loop.create_server(self.new_connection, sock=sock, backlog=BACKLOG)
        )

    def new_connection(self) -> asyncio.Protocol:
        return _NewConnection(self._admit)

    def _admit(self, transport: asyncio.Transport) -> None:
        shared = self.shared
        sock = transport.get_extra_info("socket")
        # The client timed out and closed while it waited to be accepted. Drop its requests, because
        # it may have sent them again on another connection.
        if has_timed_out(sock):
            log.warning("dropped the requests of a client that timed out before it was accepted")
            shared.listen_queues.on_timed_out(now_s(), gone_s=seconds_since_close(sock))
            transport.write(_NOT_ACCEPTED)
            transport.close()
        elif len(self.clients) < self.clients_max:
            shared.counters.connections += 1
            is_pooled = self._lending.should_lend(len(self.clients), now_s())
            client = ProxyClient(shared, transport, self._forget, is_pooled=is_pooled)
            self.clients[client] = now_s()
        else:
            shared.counters.refused_connections += 1
            log.warning("refused a client: %d are connected (see ulimit -n)", len(self.clients))
            transport.write(encode_error(f"ERR {TOO_MANY_CLIENTS}"))
            transport.close()

    def _forget(self, client: ProxyClient) -> None:
        if (accepted_s := self.clients.pop(client, None)) is not None:
            self._lending.on_client_gone(accepted_s, now_s())

    async def serve(self, stop: asyncio.Event) -> None:
        """Serve until ``stop`` is set, and the requests in flight are answered."""
        # If the monitor or the watchdog raises an exception, the process ends.
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each.run()) for each in (self.monitor, self.watchdog)]
            await stop.wait()
            await self._drain()
            for task in tasks:
                task.cancel()

    async def _drain(self) -> None:
        self.shared.exit_s = now_s() + DRAIN_S
        until_s = self.shared.exit_s - _LAST_REPLIES_S
        log.info("stopping clients=%d", len(self.clients))
        # If systemd owns the socket, a new client waits from the moment we stop accepting until the
        # next proxy starts. Some clients would delay our exit, because they read slowly or wait for
        # a node. So finish with those clients first, while still accepting new ones. Skip this if
        # no node is serving, because new clients would then delay the exit too.
        if self._has_successor and self.shared.is_ready:
            await self._stop_slow_clients(until_s - 2 * NEW_CLIENT_S)
        await self._stop_accepting()
        if await self._stop_clients(until_s - now_s()):
            return
        log.warning(
            "giving up on clients=%d requeues_and_fences=%d",
            len(self.clients),
            len(self.shared.cleanups),
        )
        for client in [*self.clients]:
            # Send an error for each unanswered request. If the connection just closed, the
            # application's Redis library would send the requests again.
            if client.upstream.session.awaits_reply:
                client.upstream.give_up(GaveUpError("kv-proxy is stopping"))
        await self._stop_clients(_LAST_REPLIES_S)
        for client in [*self.clients]:
            client.close_at_exit()

    def hand_out_elements(self) -> None:
        """Before an immediate exit, send out any replies to blocking pops that we still hold.

        The proxy holds such a reply while it confirms the pop to the node (ONCE ACK). A node does
        not requeue a confirmed element by itself, so exiting without sending the reply could lose
        the element.
        """
        for client in [*self.clients]:
            if client.upstream.session.is_acknowledging:
                client.upstream.give_up(GaveUpError("kv-proxy is stopping"))

    async def _stop_slow_clients(self, until_s: float) -> None:
        """Close the clients that would delay the shutdown, while still serving all others."""
        slow = [each for each in self.clients if each.is_slow_to_stop]
        while now_s() < until_s and (slow := [each for each in slow if each in self.clients]):
            for client in slow:
                client.stop()
            await asyncio.sleep(_DRAIN_POLL_S)

    async def _stop_clients(self, timeout_s: float) -> bool:
        """Close each client once it has its replies. Return whether all finished in time."""
        until_s = now_s() + timeout_s
        while (self.clients or self.shared.cleanups) and now_s() < until_s:
            for client, accepted_s in [*self.clients.items()]:
                if now_s() >= accepted_s + NEW_CLIENT_S:
                    client.stop()
            await asyncio.sleep(_DRAIN_POLL_S)
        return not (self.clients or self.shared.cleanups)

    async def _stop_accepting(self) -> None:
        """Close the listeners, without dropping a connection that was just accepted."""
        for server in self._servers:
            for sock in server.sockets:
                asyncio.get_running_loop().remove_reader(sock.fileno())
        # Wait for two iterations of the event loop. After ``accept``, asyncio needs one iteration
        # to create the transport, and a second to call ``connection_made``. Closing the server
        # before the transport exists would drop the connection.
        for _ in range(2):
            await asyncio.sleep(0)
        self.close_listeners()

    def close_listeners(self) -> None:
        """Stop accepting, and remove our socket file unless another process has replaced it."""
        self.is_stopping = True
        if self._socket_file is not None:
            (path, status), self._socket_file = self._socket_file, None
            with suppress(OSError):
                if os.path.samestat(path.lstat(), status):
                    path.unlink()
        while self._servers:
            self._servers.pop().close()


class _NewConnection(asyncio.Protocol):
    """Stands in for a ``ProxyClient`` until the connection has a transport."""

    def __init__(self, admit: Callable[[asyncio.Transport], None]) -> None:
        self._admit = admit

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._admit(cast("asyncio.Transport", transport))


def listen_error(host: str, port: int, flag: str, error: Exception) -> ListenError:
    """The error for a TCP address that can't be bound."""
    if getattr(error, "errno", None) == errno.EADDRINUSE:
        why = f"another process does, such as Redis or a node. Choose another {flag}"
    elif isinstance(error, OSError) and (error.errno or 0) > 0:
        why = os.strerror(error.errno or 0)
    else:
        why = "it is no address of this machine"
    return ListenError(f"can't listen on {host} port {port}: {why}")


def _check_is_unused(path: Path) -> None:
    with suppress(FileNotFoundError):
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise ListenError(
                f"can't listen on {path}: a file that is not a socket is in its place"
            )
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            if probe.connect_ex(str(path)) != errno.ECONNREFUSED:
                raise ListenError(f"can't listen on {path}: another process does")


def _raise_file_limit() -> int:
    """Raise the limit of open files as far as allowed, and return it.

    Each client needs two files: its own socket, and one to a node.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, _FILES_MAX)
    while soft != resource.RLIM_INFINITY and wanted > soft:
        with suppress(OSError, ValueError):  # macOS has a lower limit than it reports
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return wanted
        wanted //= 2
    return _FILES_MAX if soft == resource.RLIM_INFINITY else soft


def inherited_sockets() -> list[socket.socket]:
    """The listening sockets that systemd holds for this process. Raises ListenError."""
    count = os.environ.get("LISTEN_FDS", "")
    if os.environ.get("LISTEN_PID") != str(os.getpid()) or not count.isdecimal():
        # systemd has passed no sockets, or has passed them to a parent process and not to us.
        return []
    sockets = []
    for fd in range(_FIRST_FD, _FIRST_FD + int(count)):
        try:
            sockets.append(sock := socket.socket(fileno=fd))
            if sock.type != socket.SOCK_STREAM:
                raise OSError("it is no stream socket")
            sock.listen(socket.SOMAXCONN)  # fails if systemd has passed a connected socket
        except OSError as error:
            raise ListenError(
                f"can't listen on the inherited descriptor {fd}: {error.strerror or error}."
                " The socket unit needs ListenStream= and Accept=no"
            ) from None
    return sockets
