"""An open-loop load: requests are due at a fixed rate, however slow the replies are.

A request's wait counts from the moment when it was due. So a stall shows in full, together with the
backlog that it leaves in an application's connection pool. The load runs in a process of its own.
"""

import multiprocessing
import selectors
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Final

from benchmarks.harness.application_mix import Command, encode
from benchmarks.harness.systems import HOST, NODES
from benchmarks.harness.workload import LoadError

CONNECTIONS: Final = 50  # to the primary
PROBE_CONNECTIONS: Final = 4  # to each secondary
PROBES_PER_S: Final = 20
POLL_S: Final = 0.001
DRAIN_S_MAX: Final = 300.0  # for the backlog at the end

_FORK: Final = multiprocessing.get_context("fork")


class Routes:
    """Where the load goes, as a load balancer would know it. Shared with the load's process."""

    def __init__(self) -> None:
        self.ports = _FORK.RawArray("i", NODES)  # the primary's first; 0: no node

    def set(self, ports: Sequence[int]) -> None:
        self.ports[:] = [*ports, *[0] * NODES][:NODES]


@dataclass
class Observed:
    """What the load has seen. Each item begins with the time when its request was due."""

    waits_s: list[tuple[float, float]] = field(default_factory=list)
    probe_waits_s: list[tuple[float, float]] = field(default_factory=list)  # at the secondaries
    errors: list[tuple[float, str]] = field(default_factory=list)


@dataclass
class _Link:
    """A connection, with at most one request in flight."""

    sock: socket.socket
    port: int
    due_s: float | None = None  # of that request
    reply: bytes = b""


class _Pool:
    """A connection pool. Requests that find no connection free wait in ``due``."""

    def __init__(
        self,
        size: int,
        selector: selectors.BaseSelector,
        waits_s: list[tuple[float, float]],
        errors: list[tuple[float, str]],
    ) -> None:
        self.due: deque[float] = deque()
        self.in_flight = 0
        self._size, self._selector = size, selector
        self._waits_s, self._errors = waits_s, errors
        self._idle: list[_Link] = []

    def fill(self, port: int) -> None:
        """Open all connections, as an application's pool has under load."""
        self._idle = [self._connect(port) for _ in range(self._size)]

    def send_due(self, port: int, next_request: Callable[[], Command]) -> None:
        while self.due and self.in_flight < self._size:
            try:
                link = self._idle.pop() if self._idle else self._connect(port)
            except OSError as error:
                self._errors.append((self.due.popleft(), str(error)))
                return
            if link.port != port:
                self._close(link)
                continue
            link.due_s, link.reply = self.due.popleft(), b""
            self.in_flight += 1
            with suppress(OSError):  # ``receive`` reports it
                link.sock.send(encode(next_request()))

    def receive(self, link: _Link) -> None:
        try:
            data = link.sock.recv(65536)
        except OSError:
            data = b""
        link.reply = link.reply + data if data else b"-connection closed\r\n"
        if link.due_s is not None and _is_complete(link.reply):
            self._waits_s.append((link.due_s, time.monotonic() - link.due_s))
            if link.reply.startswith(b"-"):
                self._errors.append((link.due_s, link.reply[1:80].decode().strip()))
            link.due_s = None
            self.in_flight -= 1
            self._idle.append(link)
        if not data:
            self._idle.remove(link)
            self._close(link)

    def _connect(self, port: int) -> _Link:
        link = _Link(socket.create_connection((HOST, port)), port)
        link.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._selector.register(link.sock, selectors.EVENT_READ, (self, link))
        return link

    def _close(self, link: _Link) -> None:
        self._selector.unregister(link.sock)
        link.sock.close()


def _is_complete(reply: bytes) -> bool:
    """Whether all of a reply has arrived. Arrays hold only strings, and none has a line break."""
    head, separator, _ = reply.partition(b"\r\n")
    if not separator:
        return False
    if head.startswith(b"*"):
        return reply.count(separator) > 2 * int(head[1:])
    return not head.startswith(b"$") or head == b"$-1" or reply.count(separator) == 2


def _generate(
    routes: Routes, rate: int, next_request: Callable[[], Command], pipe: Connection
) -> None:
    """Send requests until the pipe says stop. Then await their replies, and send the observations."""
    seen, selector = Observed(), selectors.DefaultSelector()
    selector.register(pipe, selectors.EVENT_READ)
    main = _Pool(CONNECTIONS, selector, seen.waits_s, seen.errors)
    probes = [
        _Pool(PROBE_CONNECTIONS, selector, seen.probe_waits_s, seen.errors)
        for _ in range(NODES - 1)
    ]
    main.fill(routes.ports[0])
    began_s, count, is_running = time.monotonic(), 0, True
    while is_running or any(pool.due or pool.in_flight for pool in (main, *probes)):
        while is_running and (due_s := began_s + count / rate) <= time.monotonic():
            for pool in (main,) if count % max(1, rate // PROBES_PER_S) else (main, *probes):
                pool.due.append(due_s)
            count += 1
        primary_port, *secondary_ports = routes.ports
        main.send_due(primary_port, next_request)
        for pool, port in zip(probes, secondary_ports, strict=True):
            if port:
                pool.send_due(port, lambda: ("GET", "probe"))
            else:
                pool.due.clear()
        for key, _ in selector.select(POLL_S):
            if key.data is None:
                selector.unregister(pipe)
                is_running = False
            else:
                key.data[0].receive(key.data[1])
    pipe.send(seen)


@contextmanager
def open_loop(routes: Routes, rate: int, next_request: Callable[[], Command]) -> Iterator[Observed]:
    """Run the load during the ``with`` block. The observations are filled in at its end."""
    seen, (ours, theirs) = Observed(), _FORK.Pipe()
    process = _FORK.Process(target=_generate, args=(routes, rate, next_request, theirs))
    process.start()
    theirs.close()
    try:
        yield seen
        ours.send("stop")
        if not ours.poll(DRAIN_S_MAX):
            raise LoadError(f"requests had no reply within {DRAIN_S_MAX:.0f} s")
        vars(seen).update(vars(ours.recv()))
    finally:
        process.kill()
        process.join()
        ours.close()
