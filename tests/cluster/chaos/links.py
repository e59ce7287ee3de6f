"""A fault-injecting TCP proxy between real nodes, and between the nodes and their clients.

Each node listens on ``INSIDE`` but advertises ``OUTSIDE``, with the same ports. A ``Network``
listens on ``OUTSIDE`` and forwards the bytes.

A node sends to a peer over a connection that it dials itself, and gives its name in the first
frame. So each connection between nodes is a link in *one* direction: A to B may be dead while B to
A works. With TLS the name is unreadable, and all callers are named ``ENCRYPTED``.

Rule 1: as in TCP, bytes may be late or never arrive, but they are not changed. Bytes sent over a
cut link arrive when it heals. A lost packet delays all later bytes until it is retransmitted.

Rule 2: ``lose`` and ``repeat`` drop and duplicate whole frames between nodes. TCP does neither, but
nodes must tolerate both, because connections break (``raft/transport/links.py``).

Rule 3: the proxy refuses connections to a node whose process has died, so that its peers notice.
"""

import contextlib
import logging
import random
import selectors
import socket
import struct
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice, takewhile
from pathlib import Path
from typing import Final

from raft.transport.frames import PREFIX_BYTES, Hello, decode_handshake, handshake_remaining_bytes
from raft.transport.tls import HELLO_BYTE

log = logging.getLogger(__name__)

INSIDE: Final = "127.0.0.1"
OUTSIDE: Final = "127.0.0.2"
CLIENT: Final = "client"  # The caller name of every connection to a client port.
ENCRYPTED: Final = "tls"  # The caller name of every TLS connection to a peer port.
# Successive retransmission delays of a lost packet. The last retransmission always succeeds.
RETRANSMIT_S: Final = (0.2, 0.4, 0.8, 1.6)
RECEIVE_BYTES: Final = 64 * 1024
# The proxy buffers this much per connection. Then the sender blocks, as with a full TCP window.
HELD_BYTES_MAX: Final = 1024 * 1024
POLL_S: Final = 0.025  # How often the proxy checks whether a dead node is listening again.
DIAL_S: Final = 0.1
RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER with a timeout of 0, so close() sends RST.
_LENGTH: Final = struct.Struct(">I")

Link = tuple[str, str]  # (name of the caller, name of the node that it calls)


@dataclass(slots=True)
class LinkConditions:
    """The faults that a link applies to the bytes sent over it."""

    cut: bool = False
    delay_s: float = 0.0
    jitter_s: float = 0.0  # The delay varies by up to this much in either direction.
    lose: float = 0.0  # the share of frames that never arrive
    repeat: float = 0.0  # the share of frames that arrive twice
    bytes_per_s: float = 0.0  # 0 means unlimited.
    packet_loss: float = 0.0  # the share of packets that TCP has to send again
    packet_bytes_max: int = sys.maxsize  # A longer frame stalls the connection.


HEALTHY: Final = LinkConditions()


class _End:
    """One socket of a proxied connection, and the bytes queued for it."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = sock
        self.waiting: deque[tuple[float, bytes]] = deque()  # (time to send, data)
        self.waiting_bytes = 0
        self.last_due = 0.0
        self.ended = False  # True once the opposite end of the connection has closed.
        self.events = 0

    def put(self, due: float, data: bytes) -> None:
        self.last_due = max(due, self.last_due)
        self.waiting.append((self.last_due, data))
        self.waiting_bytes += len(data)


@dataclass(eq=False)
class _Connection:
    """A proxied connection to a node. ``link`` is None until the caller has sent its name."""

    node_id: str
    port: int
    caller: _End
    callee: _End | None = None  # None until the proxy has connected to the node.
    link: Link | None = None
    unnamed: bytearray = field(default_factory=bytearray)
    frames: bytearray = field(default_factory=bytearray)

    @property
    def ends(self) -> list[_End]:
        return [end for end in (self.caller, self.callee) if end is not None]


class Network:
    """All links of a cluster. One thread forwards the bytes; any thread may change the conditions."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._selector = selectors.DefaultSelector()
        self._wake_out, self._wake_in = socket.socketpair()
        self._wake_out.setblocking(False)
        self._selector.register(self._wake_out, selectors.EVENT_READ, None)
        # Guards the next three fields.
        self._lock = threading.Lock()
        self._conditions: dict[Link, LinkConditions] = {}
        self._tasks: deque[Callable[[], None]] = deque()  # Functions for the network thread to run.
        self._stopping = False
        # Only the network thread changes the fields below. ``_ports`` maps a port to (node id,
        # caller name); the name is "" for a peer port, where each caller sends its own.
        self._ports: dict[int, tuple[str, str]] = {}
        self._listeners: dict[int, socket.socket] = {}
        self._next_poll_s = 0.0
        self._connections: set[_Connection] = set()
        self._refused: frozenset[str] = frozenset()  # Nodes whose peer connections are refused.
        self.broken: list[tuple[float, int]] = []  # (time, node's port) of each broken connection
        self.client_resets: list[tuple[float, int]] = []  # (time, port) of each reset of clients
        self.delivered_bytes: Counter[Link | None] = Counter()
        self._thread = threading.Thread(target=self._run, name="network", daemon=True)
        self._thread.start()

    # ---- Any thread ----

    def serve(self, node_id: str, port: int, peer_port: int) -> None:
        """Proxy these two ports of a node, in place of any ports that the node had before."""
        self._run_on_thread(
            lambda: self._move(node_id, {port: (node_id, CLIENT), peer_port: (node_id, "")})
        )

    def change(self, links: Iterable[Link], conditions: LinkConditions) -> None:
        with self._lock:
            self._conditions.update(dict.fromkeys(links, conditions))
        self._run_on_thread(lambda: None)

    def heal(self) -> None:
        """Remove all faults from all links."""
        with self._lock:
            self._conditions.clear()
        self.refuse()

    def reset(self, wanted: Callable[[Link], bool]) -> None:
        """Break the connections of these links with an RST to both ends."""
        self._run_on_thread(lambda: self._reset(wanted))

    def refuse(self, *node_ids: str) -> None:
        """Reset and refuse the peer connections of these nodes, as a firewall would.

        Clients can still connect. Each call replaces the set of refused nodes.
        """
        self._run_on_thread(lambda: self._refuse(frozenset(node_ids)))

    def callers(self) -> set[str]:
        """Return the names of all callers that have an open connection."""
        names: set[str] = set()
        self._run_on_thread(lambda: names.update(c.link[0] for c in self._connections if c.link))
        return names

    def has_broken(self, port: int, since_s: float, until_s: float) -> bool:
        """Return whether the proxy broke a connection to this port during the interval."""
        return any(port == one and since_s <= at <= until_s for at, one in tuple(self.broken))

    def close(self) -> None:
        with self._lock:
            self._stopping = True
        self._run_on_thread(lambda: None)
        self._thread.join()

    def _run_on_thread(self, what: Callable[[], None]) -> None:
        """Run a function on the network thread, and wait until it has returned."""
        done = threading.Event()

        def do() -> None:
            what()
            done.set()

        with self._lock:
            self._tasks.append(do)
        with contextlib.suppress(OSError):
            self._wake_in.send(b"!")
        while not done.wait(0.1) and self._thread.is_alive():
            pass

    # ---- Thread network ----

    def _run(self) -> None:
        try:
            while not self._stopping:
                self._forward()
        finally:
            for port in list(self._listeners):
                self._close_port(port)
            self._drop_all(lambda connection: True)
            self._selector.close()
            self._wake_out.close()
            self._wake_in.close()

    def _forward(self) -> None:
        now = time.monotonic()
        wait_s = 1.0
        if len(self._listeners) < len(self._ports):
            if now >= self._next_poll_s:  # Polling for every message would slow down all links.
                self._open_ports()
                self._next_poll_s = time.monotonic() + POLL_S
            wait_s = self._next_poll_s - now
        for connection in tuple(self._connections):
            wait_s = min(wait_s, self._send_due(connection, now))
        for key, events in self._selector.select(max(0.0, wait_s)):
            if key.data is None:
                self._run_tasks()
            elif isinstance(key.data, int):
                self._accept(key.data)
            else:
                connection, end = key.data
                if connection in self._connections and events & selectors.EVENT_READ:
                    self._receive(connection, end)

    def _run_tasks(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._wake_out.recv(4096)
        with self._lock:
            orders = list(self._tasks)
            self._tasks.clear()
        for order in orders:
            order()

    def _move(self, node_id: str, ports: dict[int, tuple[str, str]]) -> None:
        old = {port for port, (owner, _) in self._ports.items() if owner == node_id}
        for port in old - ports.keys():
            del self._ports[port]
            self._close_port(port)
        self._ports |= ports

    def _open_ports(self) -> None:
        """Open the proxy's port for each node that has started to listen."""
        for port in (self._ports.keys() - self._listeners.keys()) & _listening_ports():
            if self._is_refused(port):
                continue
            listener = socket.create_server((OUTSIDE, port), backlog=512)
            listener.setblocking(False)
            self._listeners[port] = listener
            self._selector.register(listener, selectors.EVENT_READ, port)

    def _close_port(self, port: int) -> None:
        listener = self._listeners.pop(port, None)
        if listener is not None:
            self._selector.unregister(listener)
            listener.close()

    def _is_refused(self, port: int) -> bool:
        node_id, caller = self._ports[port]
        return caller != CLIENT and node_id in self._refused

    def _reset(self, wanted: Callable[[Link], bool]) -> None:
        self.client_resets += [
            (time.monotonic(), port)
            for port, (node_id, caller) in self._ports.items()
            if caller == CLIENT and wanted((CLIENT, node_id))
        ]
        self._drop_all(lambda c: c.link is not None and wanted(c.link))

    def _refuse(self, node_ids: frozenset[str]) -> None:
        self._refused = node_ids
        for port in filter(self._is_refused, tuple(self._listeners)):
            self._close_port(port)
        self._drop_all(
            lambda c: c.link is not None and c.link[0] != CLIENT and not node_ids.isdisjoint(c.link)
        )

    def _accept(self, port: int) -> None:
        if port not in self._listeners:
            return
        node_id, caller = self._ports[port]
        try:
            sock, _ = self._listeners[port].accept()
        except OSError:
            return
        connection = _Connection(node_id, port, _End(sock))
        self._connections.add(connection)
        if caller:
            connection.link = caller, node_id
            self._dial(connection)
        if connection in self._connections:
            self._watch(connection)

    def _dial(self, connection: _Connection) -> None:
        """Connect to the real node. On loopback this succeeds or fails at once."""
        try:
            sock = socket.create_connection((INSIDE, connection.port), timeout=DIAL_S)
            if sock.getsockname() == sock.getpeername():
                sock.close()
                raise ConnectionRefusedError
        except OSError as error:
            # Close the port first: a caller that sees its connection end may try again at once.
            if isinstance(error, ConnectionRefusedError):
                self._close_port(connection.port)
            self.broken.append((time.monotonic(), connection.port))
            self._drop_connection(connection)
            return
        connection.callee = _End(sock)

    def _watch(self, connection: _Connection) -> None:
        """Poll both sockets for input, except one that has closed or filled its buffer."""
        for end in connection.ends:
            other = connection.callee if end is connection.caller else connection.caller
            full = other is not None and other.waiting_bytes >= HELD_BYTES_MAX
            done = other is not None and other.ended
            wanted = 0 if full or done else selectors.EVENT_READ
            if wanted == end.events:
                continue
            if end.events:
                self._selector.unregister(end.sock)
            if wanted:
                self._selector.register(end.sock, wanted, (connection, end))
            end.events = wanted

    def _receive(self, connection: _Connection, end: _End) -> None:
        try:
            data = end.sock.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self._drop_connection(connection)
            return
        other = connection.callee if end is connection.caller else connection.caller
        if not data:
            if other is None:
                self._drop_connection(connection)
                return
            other.ended = True
        elif connection.link is None:
            self._identify_caller(connection, data)
        elif end is connection.caller and connection.link[0] not in (CLIENT, ENCRYPTED):
            connection.frames += data
            self._pass_frames(connection)
        elif other is not None:
            self._put(connection, other, data)
        if connection in self._connections:
            self._watch(connection)

    def _identify_caller(self, connection: _Connection, data: bytes) -> None:
        """Read the caller's name from its handshake, and then connect to the node."""
        connection.unnamed += data
        first = bytes(connection.unnamed)
        if first.startswith(HELLO_BYTE):
            connection.link = ENCRYPTED, connection.node_id
            self._dial(connection)
            if connection.callee is not None:
                connection.callee.put(0.0, first)
            return
        if len(first) < PREFIX_BYTES:
            return
        try:
            length = PREFIX_BYTES + handshake_remaining_bytes(first[:PREFIX_BYTES])
            if len(first) < length:
                return
            hello = decode_handshake(first[:length])
            assert isinstance(hello, Hello)
        except Exception:
            log.exception("no node's connection to %s", connection.node_id)
            self._drop_connection(connection)
            return
        connection.link = hello.node_id, connection.node_id
        if hello.node_id in self._refused:
            self._drop_connection(connection)
            return
        self._dial(connection)
        if connection.callee is not None:
            connection.callee.put(0.0, first[:length])
            connection.frames += first[length:]
            self._pass_frames(connection)

    def _pass_frames(self, connection: _Connection) -> None:
        """Forward the complete frames, dropping or duplicating some as the link's faults say."""
        assert connection.callee is not None
        conditions = self._conditions_of(connection)
        data = connection.frames
        at = 0
        while len(data) - at >= _LENGTH.size:
            end = at + _LENGTH.size + _LENGTH.unpack_from(data, at)[0]
            if end > len(data):
                break
            if self._rng.random() >= conditions.lose:
                frame = bytes(data[at:end])
                self._put(connection, connection.callee, frame)
                if self._rng.random() < conditions.repeat:
                    self._put(connection, connection.callee, frame)
            at = end
        del data[:at]

    def _put(self, connection: _Connection, end: _End, data: bytes) -> None:
        conditions = self._conditions_of(connection)
        due = time.monotonic()
        if conditions.delay_s:
            due += conditions.delay_s + self._rng.uniform(-conditions.jitter_s, conditions.jitter_s)
        if conditions.packet_loss:
            due += sum(
                takewhile(lambda _: self._rng.random() < conditions.packet_loss, RETRANSMIT_S)
            )
        if conditions.bytes_per_s:
            due = max(due, end.last_due) + len(data) / conditions.bytes_per_s
        end.put(due, data)

    def _conditions_of(self, connection: _Connection) -> LinkConditions:
        with self._lock:
            return self._conditions.get(connection.link or ("", ""), HEALTHY)

    def _send_due(self, connection: _Connection, now: float) -> float:
        """Send the queued bytes whose delay has passed. Return the seconds until the next send."""
        wait_s = 1.0
        conditions = self._conditions_of(connection)
        if conditions.cut:
            return wait_s
        for end in connection.ends:
            while end.waiting and end.waiting[0][0] <= now:
                due, data = end.waiting[0]
                if len(data) > conditions.packet_bytes_max:
                    return wait_s
                try:
                    sent = end.sock.send(data)
                except BlockingIOError:
                    wait_s = min(wait_s, 0.005)
                    break
                except OSError:
                    self._drop_connection(connection)
                    return wait_s
                end.waiting_bytes -= sent
                self.delivered_bytes[connection.link] += sent
                if sent < len(data):
                    end.waiting[0] = due, data[sent:]
                else:
                    end.waiting.popleft()
            if end.waiting:
                wait_s = min(wait_s, max(0.001, end.waiting[0][0] - now))
            elif end.ended:
                self._drop_connection(connection, with_reset=False)
                return wait_s
        self._watch(connection)
        return wait_s

    def _drop_connection(self, connection: _Connection, *, with_reset: bool = True) -> None:
        self._connections.discard(connection)
        for end in connection.ends:
            if end.events:
                self._selector.unregister(end.sock)
                end.events = 0
            with contextlib.suppress(OSError):
                if with_reset:
                    end.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            end.sock.close()

    def _drop_all(self, wanted: Callable[[_Connection], bool]) -> None:
        for connection in [c for c in self._connections if wanted(c)]:
            self.broken.append((time.monotonic(), connection.port))
            self._drop_connection(connection)


def _listening_ports() -> set[int]:
    """Return the ports on ``INSIDE`` that have a listening socket."""
    inside = f"{int.from_bytes(socket.inet_aton(INSIDE), sys.byteorder):08X}"
    with Path("/proc/net/tcp").open(encoding="ascii") as lines:
        rows = (line.split(maxsplit=4) for line in islice(lines, 1, None))
        # Linux lists the listening sockets (state 0A) first. Stop there: thousands may follow.
        local = [w[1].split(":") for w in takewhile(lambda w: w[3] == "0A", rows)]
    return {int(port, 16) for host, port in local if host == inside}
