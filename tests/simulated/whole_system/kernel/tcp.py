"""TCP as a program sees it on Linux: buffers, the listen queue, resets, retransmissions,
keepalives.

There are no segments. A sender transmits all that the receiver has room for, and is acknowledged at
once unless the return path is cut. ``test_kernel.py`` compares this model with Linux.
"""

import errno
import socket
import struct
from collections import deque
from enum import IntEnum
from select import POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP

from tests.simulated.whole_system.kernel.descriptors import File, fail
from tests.simulated.whole_system.kernel.network import LOOPBACK, Address, network
from tests.simulated.whole_system.kernel.scheduler import Machine, Process, kernel

ANY_HOST = "0.0.0.0"
RETRANSMISSION_S_MIN, RETRANSMISSION_S_MAX = 0.2, 120.0
RETRANSMISSIONS_MAX = 15
SYN_RETRANSMISSIONS_MAX = 6
WINDOW_STEP_BYTES = 64 << 10  # A closed window reopens when the receiver has this much room.
# How late the other end may get the data and the reset when a gateway drops a connection.
GATEWAY_DELAYS_S = 0.002, 0.02, 0.2

_KEEPALIVE = socket.SOL_SOCKET, socket.SO_KEEPALIVE
_LINGER = socket.SOL_SOCKET, socket.SO_LINGER
_KEEP_IDLE = socket.IPPROTO_TCP, socket.TCP_KEEPIDLE
_KEEP_INTERVAL = socket.IPPROTO_TCP, socket.TCP_KEEPINTVL
_KEEP_COUNT = socket.IPPROTO_TCP, socket.TCP_KEEPCNT
_USER_TIMEOUT = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
_DEFAULT_OPTIONS = {_KEEP_IDLE: 7200, _KEEP_INTERVAL: 75, _KEEP_COUNT: 9}
_RESET_ON_CLOSE = (1).to_bytes(4, "little") + bytes(4)

_listeners: dict[tuple[Machine, int], TcpSocket] = {}


class State(IntEnum):
    """The TCP states that programs distinguish, with their numbers from Linux."""

    ESTABLISHED = 1
    SYN_SENT = 2
    FIN_WAIT = 5
    CLOSED = 7
    CLOSE_WAIT = 8
    LISTEN = 10


class TcpSocket(File):
    """A listening socket, or one end of a connection."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine = machine
        self.state = State.CLOSED
        self.options: dict[tuple[int, int], int | bytes] = dict(_DEFAULT_OPTIONS)
        self.address: Address = (ANY_HOST, 0)
        self.peer_address: Address | None = None
        self.error = 0
        self.inbox = bytearray()
        self.outbox = bytearray()  # The output that is not yet acknowledged.
        self.retransmission_count = self.probe_count = 0  # Both count since the peer last answered.
        self._peer: TcpSocket | None = None
        self._caller: Process | None = None
        self._listen_queue: deque[TcpSocket] = deque()
        self._listen_queue_max = 0
        # These bytes of the outbox have arrived, but their ACK was lost.
        self._delivered_bytes = 0
        self._waited_bytes = 0  # The bytes of the outbox that a throttled link has already delayed.
        self._is_read_shut = self._is_write_shut = self._has_got_fin = self._is_fin_acked = False
        self._is_orphan = False  # True once the program has closed the socket.
        self._is_sending = self._is_window_closed = False
        self._heard_s = self._got_data_s = self._sent_s = self._stuck_since_s = 0.0
        # Incrementing one of these numbers cancels the pending timer of that kind.
        self._timer_number = self._keepalive_number = 0

    # ---- Called by the program ----

    def events(self) -> int:
        if self.state is State.LISTEN:
            return POLLIN if self._listen_queue else 0
        if self.state is State.SYN_SENT:
            return 0
        found = POLLIN if self.inbox else 0
        if self._is_read_shut:
            found |= POLLIN | POLLRDHUP
        # Linux wakes a writer only when a third of the buffer is free.
        if self._is_write_shut or 3 * len(self.outbox) <= 2 * network.buffer_bytes:
            found |= POLLOUT
        if self.state is State.CLOSED or (self._is_read_shut and self._is_write_shut):
            found |= POLLHUP
        return found | POLLERR if self.error else found

    def bind(self, address: Address) -> None:
        host, port = address
        own_host = None if self.machine in network.unassigned else self.machine.address
        if host not in (ANY_HOST, LOOPBACK, own_host):
            fail(errno.EADDRNOTAVAIL)
        if (self.machine, port) in _listeners:
            fail(errno.EADDRINUSE)
        self.address = host, port or _pick_port()

    def listen(self, backlog: int) -> None:
        if _listeners.setdefault((self.machine, self.address[1]), self) is not self:
            fail(errno.EADDRINUSE)
        self.state, self._listen_queue_max = State.LISTEN, min(backlog, network.listen_queue_max)

    def accept(self) -> TcpSocket:
        if self.state is not State.LISTEN:
            fail(errno.EINVAL)
        return self._listen_queue.popleft() if self._listen_queue else fail(errno.EAGAIN)

    def connect(self, address: Address) -> None:
        """Send the SYN, and raise BlockingIOError, as a nonblocking socket does."""
        if self.state is not State.CLOSED:
            fail(errno.EALREADY if self.state is State.SYN_SENT else errno.EISCONN)
        host, port = network.balancers[address]() if address in network.balancers else address
        target = self.machine if host in (LOOPBACK, ANY_HOST) else network.machines.get(host)
        self.address = LOOPBACK if host == LOOPBACK else self.machine.address, _pick_port()
        self.state, self.peer_address, self._caller = State.SYN_SENT, address, kernel.task.process
        delay_s = network.pick_delay_s(self.machine, target or self.machine)
        kernel.call_later(2 * delay_s, self._on_syn_arrival, target, (host, port), 0)
        fail(errno.EINPROGRESS)

    def read(self, size: int, *, is_peek: bool = False) -> bytes:
        if not (inbox := self.inbox):
            if self.error and not self._has_got_fin:
                fail(self.take_error())
            if self._is_read_shut:
                return b""
            is_connected = self.state not in (State.CLOSED, State.LISTEN)
            fail(errno.EAGAIN if is_connected else errno.ENOTCONN)
        data = bytes(inbox[:size])
        if not is_peek:
            del inbox[:size]
            if self._peer._is_window_closed and self._window_bytes():
                self._peer._on_open_window()
        return data

    def write(self, data: bytes | memoryview) -> int:
        if self.error:
            fail(self.take_error())
        if self._is_write_shut or self.state in (State.CLOSED, State.LISTEN):
            fail(errno.EPIPE)
        part = data[: network.buffer_bytes - len(self.outbox)]
        if self.state is State.SYN_SENT or (data and not part):
            fail(errno.EAGAIN)
        self.outbox += part
        self._sent_s = kernel.now_s
        self._send_soon()
        return len(part)

    def shutdown(self, how: int) -> None:
        if self.state is State.CLOSED:
            fail(errno.ENOTCONN)
        if self.state is State.LISTEN:
            if how != socket.SHUT_WR:
                self.abort(0)
                self._is_read_shut = self._is_write_shut = False
            return
        if self.state is State.SYN_SENT:
            self.abort(0)
            return
        self._is_read_shut |= how != socket.SHUT_WR
        if how != socket.SHUT_RD and not self._is_write_shut:
            self._is_write_shut, self.state = True, State.FIN_WAIT
            self._send_soon()
        self.notify()

    def close(self) -> None:
        self._is_orphan = True
        if self.inbox or self.options.get(_LINGER) == _RESET_ON_CLOSE:
            self._reset_peer()
            self.abort(0)
        elif self.state is not State.CLOSED:
            self.shutdown(socket.SHUT_RDWR)

    def set_option(self, level: int, name: int, value: int | bytes) -> None:
        self.options[level, name] = value
        if (level, name) in (_KEEPALIVE, _KEEP_IDLE):
            self._start_keepalive()

    def take_error(self) -> int:
        error, self.error = self.error, 0
        return error

    def info(self) -> bytes:
        """Return the fields of TCP_INFO that the product reads."""
        counts = min(self.retransmission_count, 255), self.probe_count % 256
        ages_ms = (
            int(1000 * (kernel.now_s - at_s))
            for at_s in (self._sent_s, self._got_data_s, self._heard_s)
        )
        return struct.pack("=BxBB40xI4xII", self.state, *counts, *ages_ms)

    def unacked_bytes(self) -> int:
        """Return the value of SIOCOUTQ. A FIN counts as one byte."""
        has_fin = self.state is State.FIN_WAIT and not self._is_fin_acked
        return len(self.outbox) + has_fin

    def unsent_bytes(self) -> int:
        """Return the value of SIOCOUTQNSD."""
        return len(self.outbox) - self._delivered_bytes if self._is_window_closed else 0

    def abort(self, error: int) -> None:
        """Close this end of the connection without sending a packet."""
        if self.state is State.LISTEN:
            del _listeners[self.machine, self.address[1]]
            for waiting in self._listen_queue:
                waiting._reset_peer()
                waiting.abort(0)
            self._listen_queue.clear()
        self.state, self.error = State.CLOSED, error
        self._is_read_shut = self._is_write_shut = True
        self.notify()

    # ---- Connecting ----

    def _on_syn_arrival(self, target: Machine | None, address: Address, attempt: int) -> None:
        if self.state is not State.SYN_SENT:
            return
        if target is not None and _is_connected(self.machine, target):
            listener = _listeners.get((target, address[1]))
            if listener is None or listener.address[0] not in (ANY_HOST, address[0]):
                self.abort(errno.ECONNREFUSED)
                return
            if len(listener._listen_queue) <= listener._listen_queue_max:
                self._establish(listener, address)
                return
            network.on_dropped_syn(self._caller, target, 2**attempt)
        if attempt < SYN_RETRANSMISSIONS_MAX:
            kernel.call_later(2**attempt, self._on_syn_arrival, target, address, attempt + 1)
        else:
            self.abort(errno.ETIMEDOUT)

    def _establish(self, listener: TcpSocket, address: Address) -> None:
        peer = TcpSocket(listener.machine)
        peer.address, peer.peer_address = address, self.address
        peer.options.update(listener.options)
        self._peer, peer._peer = peer, self
        for end in self, peer:
            end.state, end._heard_s, end._got_data_s = State.ESTABLISHED, kernel.now_s, kernel.now_s
            end._sent_s = kernel.now_s
            end._start_keepalive()
        listener._listen_queue.append(peer)
        listener.notify()
        self.notify()

    # ---- Sending ----

    def _send_soon(self) -> None:
        if not self._is_sending:
            self._is_sending = True
            self._set_timer(network.pick_delay_s(self.machine, self._peer.machine))

    def _set_timer(self, delay_s: float) -> None:
        self._timer_number += 1
        kernel.call_later(delay_s, self._transmit, self._timer_number)

    def _transmit(self, timer_number: int) -> None:
        """Try to deliver the outbox or a window probe, and retransmit later if data is left."""
        if timer_number != self._timer_number or self.state is State.CLOSED:
            return
        peer, is_progress, drops = self._peer, False, network.drops_connection
        if hold_s := network.take_hold_s(self.machine, peer.machine):
            self._set_timer(hold_s)
            return
        new_bytes, self._waited_bytes = len(self.outbox) - self._waited_bytes, len(self.outbox)
        if transfer_s := network.transfer_s(self.machine, peer.machine, new_bytes):
            self._set_timer(transfer_s)
            return
        if drops and self.outbox and drops(self.machine, peer.machine):
            self._drop_at_gateway()
            return
        is_answered = network.delivers(self.machine, peer.machine)
        if is_answered:
            peer._receive_from(self)
            is_answered = network.delivers(peer.machine, self.machine)
        if is_answered and peer.state is State.CLOSED and not self._is_all_delivered():
            self._on_reset()
            return
        if is_answered:
            is_progress = self._delivered_bytes > 0 or not self.outbox
            self._on_acknowledgment()
        else:
            self.retransmission_count += 1
        if is_progress:
            self._stuck_since_s = 0.0
        if self.unacked_bytes():
            self._is_window_closed |= is_answered
            self._retransmit_later()
        else:
            self._is_sending = self._is_window_closed = False

    def _is_all_delivered(self) -> bool:
        has_data = len(self.outbox) > self._delivered_bytes
        return not has_data and self._peer._has_got_fin == self._is_write_shut

    def _receive_from(self, sender: TcpSocket) -> None:
        if self.state is State.CLOSED:
            return
        at = sender._delivered_bytes
        data = sender.outbox[at : at + self._window_bytes()]
        if data and self._is_read_shut and self._is_write_shut:
            if self.retransmission_count and not sender.retransmission_count:
                network.bounced.append(bytes(data))
            if not (self.retransmission_count or sender._is_read_shut):
                # This socket's FIN arrives before the reset.
                sender._receive_from(self)
            self.abort(errno.ECONNRESET)
            return
        kernel.trace.update(data)
        self.inbox += data
        sender._delivered_bytes += len(data)
        if data:
            self._got_data_s = kernel.now_s
        self._heard_s, self.probe_count = kernel.now_s, 0
        if sender._is_write_shut and sender._delivered_bytes == len(sender.outbox):
            self._has_got_fin = self._is_read_shut = True
            if self.state is State.ESTABLISHED:
                self.state = State.CLOSE_WAIT
            elif self._is_fin_acked:
                self.state = State.CLOSED
        self.notify()

    def _window_bytes(self) -> int:
        free_bytes = network.buffer_bytes - len(self.inbox)
        return free_bytes if free_bytes >= min(WINDOW_STEP_BYTES, network.buffer_bytes // 2) else 0

    def _on_open_window(self) -> None:
        peer = self._peer
        if self.state is not State.CLOSED:
            self._is_window_closed = self._is_sending = False
            self._send_soon()
        elif _is_connected(self.machine, peer.machine):
            kernel.call_later(2 * network.pick_delay_s(self.machine, peer.machine), peer._on_reset)

    def _on_acknowledgment(self) -> None:
        del self.outbox[: self._delivered_bytes]
        self._waited_bytes = len(self.outbox)
        self._delivered_bytes = self.retransmission_count = self.probe_count = 0
        self._heard_s = kernel.now_s
        self._is_fin_acked = self._peer._has_got_fin
        if self._is_fin_acked and self._has_got_fin:
            self.state = State.CLOSED
        if self.watchers or self.epolls:
            self.notify()

    def _retransmit_later(self) -> None:
        """Schedule a retransmission with backoff, or give up as Linux does."""
        self._stuck_since_s = self._stuck_since_s or kernel.now_s
        stuck_s = kernel.now_s - self._stuck_since_s
        delay_s = min(stuck_s + RETRANSMISSION_S_MIN, RETRANSMISSION_S_MAX)
        if timeout_s := self.options.get(_USER_TIMEOUT, 0) / 1000:
            is_over, delay_s = stuck_s >= timeout_s, min(delay_s, timeout_s - stuck_s + 1e-6)
        else:
            is_over = self.retransmission_count > RETRANSMISSIONS_MAX
        if is_over:
            self.abort(errno.ETIMEDOUT)
        else:
            self._set_timer(delay_s)

    # ---- Resets and keepalives ----

    def _reset_peer(self) -> None:
        """Send a reset, which arrives after the data in flight. A lost reset is not sent again."""
        peer = self._peer
        if peer and self.state is not State.CLOSED and network.delivers(self.machine, peer.machine):
            delay_s = network.pick_delay_s(self.machine, peer.machine)
            is_after_data = not self.retransmission_count and not self._is_window_closed
            kernel.call_later(delay_s, self._deliver_reset, is_after_data)

    def _drop_at_gateway(self) -> None:
        """Reset this end now and the peer later. The peer may still get the pending data first."""
        data = self.outbox[self._delivered_bytes :] if kernel.random.random() < 0.5 else b""
        delay_s = kernel.random.choice(GATEWAY_DELAYS_S) * kernel.random.random()
        self.abort(errno.ECONNRESET)
        kernel.call_later(delay_s, self._peer._receive_late, data)
        kernel.call_later(delay_s * (1 + kernel.random.random()), self._peer._on_reset)

    def _receive_late(self, data: bytes) -> None:
        if self.state is State.ESTABLISHED:
            self.inbox += data
            self.notify()

    def _deliver_reset(self, is_after_data: bool) -> None:
        if is_after_data:
            self._is_write_shut = False  # Deliver the remaining data without a FIN.
            self._peer._receive_from(self)
            self._is_write_shut = True
        self._peer._on_reset()

    def _on_reset(self) -> None:
        if self.state is not State.CLOSED:
            self.abort(errno.EPIPE if self.state is State.CLOSE_WAIT else errno.ECONNRESET)

    def _start_keepalive(self) -> None:
        self._keepalive_number += 1
        if self.options.get(_KEEPALIVE) and self._peer is not None:
            idle_s = max(0.0, self._heard_s + self.options[_KEEP_IDLE] - kernel.now_s)
            kernel.call_later(idle_s, self._keep_alive, self._keepalive_number)

    def _keep_alive(self, keepalive_number: int) -> None:
        if keepalive_number != self._keepalive_number or self.state is State.CLOSED:
            return
        if self._is_orphan:
            return
        options, silent_s = self.options, kernel.now_s - self._heard_s
        delay_s = options[_KEEP_IDLE] - (0 if self._is_sending else silent_s)
        if delay_s <= 1e-6:
            if timeout_ms := options.get(_USER_TIMEOUT):
                is_over = self.probe_count > 0 and silent_s >= timeout_ms / 1000
            else:
                is_over = self.probe_count >= options[_KEEP_COUNT]
            if is_over:
                self._reset_peer()
                self.abort(errno.ETIMEDOUT)
                return
            self._probe()
            delay_s = options[_KEEP_INTERVAL if self.probe_count else _KEEP_IDLE]
        kernel.call_later(delay_s, self._keep_alive, keepalive_number)

    def _probe(self) -> None:
        self.probe_count += 1  # As on Linux, a probe that is answered by a reset stays counted.
        if not _is_connected(self.machine, self._peer.machine):
            return
        if self._peer.state is State.CLOSED:
            self._on_reset()
        else:
            self._heard_s, self.probe_count = kernel.now_s, 0


def _is_connected(one: Machine, other: Machine) -> bool:
    return network.delivers(one, other) and network.delivers(other, one)


def _pick_port() -> int:
    return 32768 + next(kernel.numbers) % 28000
