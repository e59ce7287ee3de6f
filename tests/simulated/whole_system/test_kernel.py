"""Runs the same socket, file and process scenarios on Linux and on the simulated kernel.

Each scenario, called an observation, uses the standard library and yields what it sees. On both
kernels it must yield the values in its ``@sees`` decorator. On Linux, observations that drop
packets or fill a disk run in a child process with its own namespaces.
"""

import asyncio
import ctypes
import errno
import fcntl
import json
import os
import select
import signal
import socket
import socketserver
import sqlite3
import struct
import subprocess
import sys
import tempfile
import termios
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from select import POLLERR, POLLHUP, POLLIN, POLLOUT
from socket import IPPROTO_TCP, MSG_DONTWAIT, MSG_PEEK, SHUT_RD, SHUT_RDWR, SHUT_WR, SOL_SOCKET

import pytest

from kvstore.system.keepalive import PROMPT_S, has_timed_out
from tests.simulated.whole_system.simulated import ROOT, simulator  # noqa: F401

if sys.platform != "linux":
    pytest.skip("the simulator needs Linux", allow_module_level=True)
pytest.importorskip("greenlet")

from tests.simulated.whole_system.kernel import disks
from tests.simulated.whole_system.kernel.descriptors import own_table
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.scheduler import Machine
from tests.simulated.whole_system.kernel.sockets import SIOCOUTQNSD, Socket
from tests.simulated.whole_system.kernel.tcp import TcpSocket

pytestmark = pytest.mark.proof

IS_SIMULATED = socket.socket is Socket
CHILD = [sys.executable, "-m", "tests.simulated.whole_system.test_kernel"]
HOST = "127.0.0.1"
DEADLINE_S = 30.0
SHORT_S = 0.02  # For timeouts that are meant to expire.
POLLRDHUP = select.POLLRDHUP
FLAGS = {"IN": POLLIN, "OUT": POLLOUT, "RDHUP": POLLRDHUP, "HUP": POLLHUP, "ERR": POLLERR}
# The simulated kernel has a single state, FIN_WAIT, for all states after this end has sent its FIN.
STATES = {1: "ESTABLISHED", 2: "SYN_SENT", 7: "CLOSED", 8: "CLOSE_WAIT", 10: "LISTEN"}
STATES |= dict.fromkeys((4, 5, 9, 11), "FIN_WAIT")
SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
SIOCSIFFLAGS, IFF_UP = 0x8914, 1

# ---- Running an observation on both kernels ----------------------------------------------------

Observation = Callable[[ExitStack], Iterator[object]]
OBSERVATIONS: dict[str, tuple[Observation, list]] = {}
NAMESPACED: list[str] = []


def sees(*expected: object, needs_namespaces: bool = False) -> Callable:
    """Register a generator that must yield ``expected`` on both kernels."""

    def declare(observation: Observation) -> Observation:
        OBSERVATIONS[observation.__name__] = observation, [*expected]
        if needs_namespaces:
            NAMESPACED.append(observation.__name__)
        return observation

    return declare


def observe(name: str) -> list:
    with ExitStack() as stack:
        return json.loads(json.dumps([*OBSERVATIONS[name][0](stack)], default=bytes.decode))


def observe_in_namespaces() -> dict[str, object] | str:
    """Run the observations that need namespaces, or return why that is impossible."""
    try:
        disks.enter_namespaces()
    except disks.NamespaceError as error:
        return str(error)
    with socket.socket() as sock:
        fcntl.ioctl(sock, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    running = {name: in_thread(observe, name)[1] for name in NAMESPACED}
    return {
        name: repr(f.exception()) if f.exception() else f.result() for name, f in running.items()
    }


def main() -> int:
    """Run as a real or a simulated child process, in the mode that the first argument names."""
    match sys.argv[1]:
        case "namespaces":
            sys.stdout.write(json.dumps(observe_in_namespaces()))
        case "echo":
            sys.stdout.buffer.write(sys.stdin.buffer.read().upper())
            sys.stderr.write("done")
            return 3
        case "sigwait":
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGHUP])
            os.kill(os.getpid(), signal.SIGHUP)
            os.write(sys.stdout.fileno(), b"%d pending" % len(signal.sigpending()))
            return signal.sigwait([signal.SIGTERM])
        case "hold":
            os.write(int(sys.argv[2]), b"ready")
            os.read(int(sys.argv[2]), 1)
    return 0


# ---- What differs between the two: other hosts, lost packets, and the state of a thread ----------


def remote_pair(stack: ExitStack) -> tuple[socket.socket, socket.socket]:
    """Return both ends of a connection whose packets ``dropping_packets_to`` can drop."""
    if not IS_SIMULATED:
        return tcp_pair(stack)
    machine = network.add_machine("remote", "127.0.1.1")
    listener = stack.enter_context(Socket(fileno=own_table().add(TcpSocket(machine))))
    listener.bind((machine.address, 0))
    listener.listen()
    return connect(stack, listener), stack.enter_context(listener.accept()[0])


@contextmanager
def dropping_packets_to(*socks: socket.socket) -> Iterator[None]:
    if IS_SIMULATED:
        targets = [own_table().get(sock.fileno()).machine for sock in socks]
        with network.cut(*((m, target) for m in network.machines.values() for target in targets)):
            yield
        return
    # This BPF program is "return 0", which drops every packet.
    program = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    for sock in socks:
        sock.setsockopt(
            SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program))
        )
    yield
    for sock in socks:
        if sock.fileno() >= 0:
            sock.setsockopt(SOL_SOCKET, SO_DETACH_FILTER, 0)


def blocked_on(fd: int, call: Callable, *args: object) -> Future:
    """Make a call in a new thread, and return once that thread blocks in a system call on ``fd``."""
    thread, outcome = in_thread(attempt, call, *args)
    if IS_SIMULATED:
        time.sleep(1)
    else:
        path = Path(f"/proc/self/task/{thread.native_id}/syscall")
        if not Path("/proc/self/syscall").exists():
            pytest.skip("this Linux does not show the system call of a thread")
        until(lambda: path.read_text().split()[1:2] == [hex(fd)])
    assert not outcome.done()
    return outcome


# ---- Tools of the observations -----------------------------------------------------------------


def in_thread(call: Callable, *args: object) -> tuple[threading.Thread, Future]:
    outcome = Future()

    def run() -> None:
        try:
            outcome.set_result(call(*args))
        except Exception as error:  # noqa: BLE001
            outcome.set_exception(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread, outcome


def attempt(call: Callable, *args: object) -> object:
    """Return a call's value, or the name of its error."""
    try:
        return call(*args)
    except (OSError, RuntimeError, subprocess.TimeoutExpired) as error:
        return errno.errorcode.get(getattr(error, "errno", None), type(error).__name__)


def until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline_s, "the condition has not come true"
        time.sleep(0.005)


def poll(file: object, events: int, timeout_s: float = 0) -> int:
    watch = select.poll()
    watch.register(file, events)
    return sum(found for _, found in watch.poll(timeout_s * 1000))


def flags(file: object, after: int | None = None) -> str:
    """Return the events that poll and epoll report, after waiting for the events ``after``."""
    if after is not None:
        poll(file, after, DEADLINE_S)
    wanted = POLLIN | POLLOUT | POLLRDHUP
    found = poll(file, wanted)
    with closing(select.epoll()) as epoll:
        epoll.register(file, wanted)
        assert sum(events for _, events in epoll.poll(0)) == found
    return " ".join(name for name, flag in FLAGS.items() if found & flag)


def state(sock: socket.socket, after: int | None = None) -> str:
    """Return the socket's TCP state and its poll events as text."""
    if after is not None:
        poll(sock, after, DEADLINE_S)
    # TCP_INFO takes the socket's lock, so Linux has finished with the packet that ended the wait.
    return f"{STATES[sock.getsockopt(IPPROTO_TCP, socket.TCP_INFO, 1)[0]]}: {flags(sock)}".strip()


def take_error(sock: socket.socket) -> str | None:
    return errno.errorcode.get(sock.getsockopt(SOL_SOCKET, socket.SO_ERROR))


def unanswered_count(sock: socket.socket) -> int:
    """Return the number of retransmissions and probes since the peer last answered."""
    return sum(sock.getsockopt(IPPROTO_TCP, socket.TCP_INFO, 4)[2:])


def unacked_bytes(sock: socket.socket) -> int:
    return struct.unpack("i", fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)))[0]


def unsent_bytes(sock: socket.socket) -> int:
    return struct.unpack("i", fcntl.ioctl(sock, SIOCOUTQNSD, bytes(4)))[0]


def listen(stack: ExitStack, backlog: int = 8) -> socket.socket:
    return stack.enter_context(socket.create_server((HOST, 0), backlog=backlog))


def connect(stack: ExitStack, listener: socket.socket) -> socket.socket:
    sock = stack.enter_context(socket.socket(listener.family))
    sock.connect(listener.getsockname())
    return sock


def tcp_pair(stack: ExitStack) -> tuple[socket.socket, socket.socket]:
    listener = listen(stack)
    return connect(stack, listener), stack.enter_context(listener.accept()[0])


def unix_pair(stack: ExitStack) -> list[socket.socket]:
    return [*map(stack.enter_context, socket.socketpair())]


def unix_listener(stack: ExitStack, backlog: int = 8) -> socket.socket:
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    listener = stack.enter_context(socket.socket(socket.AF_UNIX))
    listener.bind(f"{directory}/socket")
    listener.listen(backlog)
    return listener


def reset(sock: socket.socket) -> None:
    sock.setsockopt(SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


def keep_alive(sock: socket.socket, probes_max: int) -> None:
    sock.setsockopt(IPPROTO_TCP, socket.TCP_KEEPCNT, probes_max)
    sock.setsockopt(IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    sock.setsockopt(SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def fill(sock: socket.socket) -> int:
    """Send until all buffers are full, and return the number of bytes sent."""
    sent = 0
    while True:
        with suppress(BlockingIOError):
            while True:
                sent += sock.send(bytes(1 << 16), MSG_DONTWAIT)
        if sock.family != socket.AF_UNIX:
            until(lambda: unsent_bytes(sock) == unacked_bytes(sock))
        if not poll(sock, POLLOUT):
            return sent


def drain(sock: socket.socket, bytes_max: int = 1 << 30) -> tuple[int, object]:
    """Read up to ``bytes_max`` bytes. Return their count, and any EOF or error."""
    sock.settimeout(DEADLINE_S)
    count = 0
    while count < bytes_max:
        data = attempt(sock.recv, min(bytes_max - count, 1 << 20))
        if not data or isinstance(data, str):
            return count, data
        count += len(data)
    return count, None


# ---- Connecting --------------------------------------------------------------------------------


@sees("CLOSED: OUT HUP", "ENOTCONN", "EPIPE", "ENOTCONN", "ENOTCONN", "EINVAL")
def new_socket_is_not_connected(stack):
    sock = stack.enter_context(socket.socket())
    yield state(sock)
    yield from (attempt(sock.recv, 1), attempt(sock.send, b"x"), attempt(sock.getpeername))
    yield from (attempt(sock.shutdown, SHUT_RDWR), attempt(sock.accept))


@sees("ECONNREFUSED", "EINPROGRESS", "CLOSED: IN OUT RDHUP HUP ERR", "ECONNREFUSED", None)
def port_without_listener_refuses(stack):
    bound, sock = stack.enter_context(socket.socket()), stack.enter_context(socket.socket())
    bound.bind((HOST, 0))
    yield attempt(socket.create_connection, bound.getsockname(), DEADLINE_S)
    sock.setblocking(False)
    yield attempt(sock.connect, bound.getsockname())
    yield from (state(sock, POLLOUT), take_error(sock), take_error(sock))


@sees("EADDRINUSE", None, "EADDRINUSE")
def only_one_socket_listens_on_a_port(stack):
    first, second, third = (stack.enter_context(socket.socket()) for _ in range(3))
    for sock in first, second, third:
        sock.setsockopt(SOL_SOCKET, socket.SO_REUSEADDR, 1)
    yield attempt(third.bind, listen(stack).getsockname())
    first.bind((HOST, 0))
    second.bind(first.getsockname())
    yield from (attempt(first.listen), attempt(second.listen))


@sees("LISTEN:", "EAGAIN", "LISTEN: IN", "ESTABLISHED: OUT", True, None, "EISCONN")
def kernel_connects_before_accept(stack):
    listener = listen(stack)
    listener.setblocking(False)
    yield from (state(listener), attempt(listener.accept))
    client = connect(stack, listener)
    yield from (state(listener, POLLIN), state(client))
    server, address = listener.accept()
    stack.enter_context(server)
    yield address == client.getsockname() and client.getpeername() == server.getsockname()
    yield from (server.gettimeout(), attempt(client.connect, listener.getsockname()))


@sees("TimeoutError", "SYN_SENT:", "EAGAIN", "EAGAIN", "ESTABLISHED: OUT")
def full_listen_queue_drops_the_syn_until_there_is_room(stack):
    listener = listen(stack, backlog=0)  # A backlog of 0 still holds one connection.
    connect(stack, listener)
    poll(listener, POLLIN, DEADLINE_S)
    yield attempt(socket.create_connection, listener.getsockname(), SHORT_S)
    late = stack.enter_context(socket.socket())
    late.setblocking(False)
    late.connect_ex(listener.getsockname())
    poll(late, POLLOUT, SHORT_S)
    yield from (state(late), attempt(late.send, b"x"), attempt(late.recv, 1))
    stack.enter_context(listener.accept()[0])
    yield state(late, POLLOUT)


@sees("CLOSE_WAIT: IN OUT RDHUP", "request", "")
def client_that_closed_in_the_listen_queue_is_accepted_with_its_data(stack):
    listener = listen(stack)
    with connect(stack, listener) as client:
        client.send(b"request")
    server = stack.enter_context(listener.accept()[0])
    yield from (state(server, POLLRDHUP), server.recv(99), server.recv(99))


@sees("CLOSED: IN OUT RDHUP HUP ERR", "ENOTCONN", "request", "ECONNRESET")
def client_that_reset_in_the_listen_queue_is_accepted_with_its_data(stack):
    listener = listen(stack)
    client = connect(stack, listener)
    client.send(b"request")
    reset(client)
    server = stack.enter_context(listener.accept()[0])
    yield from (state(server, POLLHUP), attempt(server.getpeername))
    yield from (server.recv(99), attempt(server.recv, 99))


@sees("CLOSED: IN OUT RDHUP HUP ERR", "ECONNRESET")
def closing_a_listener_resets_its_queue(stack):
    listener = listen(stack)
    client = connect(stack, listener)
    poll(listener, POLLIN, DEADLINE_S)
    listener.close()
    yield from (state(client, POLLHUP), attempt(client.recv, 1))


@sees("LISTEN:", "EINVAL", "CLOSED: OUT HUP")
def shutdown_for_reading_wakes_accept(stack):
    listener = listen(stack)
    accepted = blocked_on(listener.fileno(), listener.accept)
    listener.shutdown(SHUT_WR)
    yield state(listener)
    listener.shutdown(SHUT_RDWR)
    yield from (accepted.result(DEADLINE_S), state(listener))


# ---- Buffers and timeouts ----------------------------------------------------------------------


@sees("ESTABLISHED:", True, "TimeoutError", "ESTABLISHED: OUT", 0, 0)
def full_buffers_stop_a_writer_until_the_peer_reads(stack):
    ours, theirs = tcp_pair(stack)
    sent = fill(ours)
    yield from (state(ours), unsent_bytes(ours) > 0 and 0 < unacked_bytes(ours) < sent)
    ours.settimeout(SHORT_S)
    yield attempt(ours.sendall, bytes(16 << 20))
    drain(theirs, sent)
    theirs.setblocking(False)
    until(lambda: attempt(theirs.recv, 1 << 20) == "EAGAIN" and not unacked_bytes(ours))
    yield from (state(ours), unacked_bytes(ours), unsent_bytes(ours))


@sees([16 << 20, None], 16 << 20)
def blocking_send_returns_when_the_kernel_has_taken_all(stack):
    ours, theirs = tcp_pair(stack)
    sent = blocked_on(ours.fileno(), ours.send, bytes(16 << 20))
    yield from (drain(theirs, 16 << 20), sent.result(DEADLINE_S))


@sees("EAGAIN", "", "ESTABLISHED: IN OUT", "ab", "abc", "EAGAIN")
def peek_leaves_the_data_and_dontwait_does_not_wait(stack):
    ours, theirs = tcp_pair(stack)
    yield attempt(ours.recv, 1, MSG_DONTWAIT)
    ours.setblocking(False)
    yield attempt(ours.recv, 0)
    theirs.send(b"abc")
    yield from (state(ours, POLLIN), ours.recv(2, MSG_PEEK), ours.recv(9))
    yield attempt(ours.recv, 1, MSG_PEEK)


@sees("TimeoutError", "TimeoutError", "TimeoutError", True)
def timeout_of_python_waits_even_with_dontwait(stack):
    listener, (ours, _) = listen(stack), tcp_pair(stack)
    began_s = time.monotonic()
    listener.settimeout(SHORT_S)
    ours.settimeout(SHORT_S)
    yield from (attempt(listener.accept), attempt(ours.recv, 1))
    yield from (attempt(ours.recv, 1, MSG_DONTWAIT), time.monotonic() - began_s > 2.9 * SHORT_S)


@sees("EAGAIN", True, "EAGAIN")
def timeout_of_the_kernel_ends_a_call_with_eagain_or_a_short_count(stack):
    ours, _ = unix_pair(stack)
    for option in socket.SO_RCVTIMEO, socket.SO_SNDTIMEO:
        ours.setsockopt(SOL_SOCKET, option, struct.pack("ll", 0, int(SHORT_S * 1e6)))
    yield attempt(ours.recv, 1)
    yield from (0 < ours.send(bytes(16 << 20)) < 16 << 20, attempt(ours.send, b"x"))


# ---- Closing -----------------------------------------------------------------------------------


@sees(
    *("CLOSE_WAIT: IN OUT RDHUP", "FIN_WAIT: OUT", "EPIPE", "request", "", "reply"),
    *("CLOSED: IN OUT RDHUP HUP", "", None, "ENOTCONN"),
)
def half_close_leaves_the_other_direction_open(stack):
    ours, theirs = tcp_pair(stack)
    ours.send(b"request")
    ours.shutdown(SHUT_WR)
    yield from (state(theirs, POLLRDHUP), state(ours), attempt(ours.send, b"x"))
    yield from (theirs.recv(99), theirs.recv(99))
    theirs.send(b"reply")
    yield ours.recv(99)
    theirs.close()
    yield from (state(ours, POLLHUP), ours.recv(99), take_error(ours))
    yield attempt(ours.shutdown, SHUT_RDWR)


@sees("", "ESTABLISHED: IN OUT RDHUP", "ESTABLISHED: OUT", "late")
def shutdown_for_reading_wakes_recv_and_tells_the_peer_nothing(stack):
    ours, theirs = tcp_pair(stack)
    received = blocked_on(ours.fileno(), ours.recv, 1)
    ours.shutdown(SHUT_RD)
    yield from (received.result(DEADLINE_S), state(ours), state(theirs))
    theirs.send(b"late")
    until(lambda: ours.recv(1, MSG_PEEK))
    yield ours.recv(99)


@sees("FIN_WAIT: IN OUT RDHUP HUP", "CLOSED: IN OUT RDHUP HUP ERR", "EPIPE", "ECONNRESET")
def data_after_a_full_shutdown_resets_both_sides(stack):
    ours, theirs = tcp_pair(stack)
    ours.shutdown(SHUT_RDWR)
    poll(theirs, POLLRDHUP, DEADLINE_S)
    yield state(ours)
    theirs.send(b"x")
    yield from (state(theirs, POLLHUP), take_error(theirs))
    until(lambda: poll(ours, 0) & POLLERR)
    yield take_error(ours)


@sees(True, "EPIPE")
def shutdown_wakes_a_blocked_writer(stack):
    ours, _ = tcp_pair(stack)
    sent = blocked_on(ours.fileno(), ours.send, bytes(16 << 20))
    ours.shutdown(SHUT_RDWR)
    yield from (0 < sent.result(DEADLINE_S) < 16 << 20, attempt(ours.send, b"x"))


@sees("ESTABLISHED: OUT", "x", "CLOSE_WAIT: IN OUT RDHUP")
def close_does_not_wake_recv_which_keeps_the_connection_open(stack):
    ours, theirs = tcp_pair(stack)
    received = blocked_on(ours.fileno(), ours.recv, 1)
    ours.close()
    poll(theirs, POLLRDHUP, SHORT_S)
    yield state(theirs)
    theirs.send(b"x")
    yield from (received.result(DEADLINE_S), state(theirs, POLLRDHUP))


@sees("CLOSE_WAIT: IN OUT RDHUP", 1, "CLOSED: IN OUT RDHUP HUP ERR", 1, "", "EPIPE", None)
def first_write_after_a_fin_succeeds_and_is_never_acknowledged(stack):
    ours, theirs = tcp_pair(stack)
    theirs.close()
    yield from (state(ours, POLLRDHUP), ours.send(b"x"), state(ours, POLLHUP), unacked_bytes(ours))
    yield from (ours.recv(1), attempt(ours.send, b"x"), take_error(ours))


@sees("CLOSED: IN OUT RDHUP HUP ERR", "ECONNRESET", "CLOSED: IN OUT RDHUP HUP", "EPIPE", "")
def close_with_unread_data_resets(stack):
    ours, theirs = tcp_pair(stack)
    ours.send(b"unread")
    poll(theirs, POLLIN, DEADLINE_S)
    theirs.close()
    yield from (state(ours, POLLHUP), attempt(ours.send, b"x"), state(ours))
    yield from (attempt(ours.send, b"x"), ours.recv(1))


@sees("CLOSED: IN OUT RDHUP HUP ERR", "last", "ECONNRESET", "", "ENOTCONN")
def data_before_a_reset_is_read_before_the_error(stack):
    ours, theirs = tcp_pair(stack)
    theirs.send(b"last")
    reset(theirs)
    yield from (state(ours, POLLHUP), ours.recv(99), attempt(ours.recv, 99), ours.recv(99))
    yield attempt(ours.shutdown, SHUT_RDWR)


@sees(True)
def close_delivers_the_buffered_output(stack):
    ours, theirs = tcp_pair(stack)
    sent = fill(ours)
    ours.close()
    yield drain(theirs) == (sent, b"")


@sees(True, "ECONNRESET")
def close_without_linger_discards_the_buffered_output(stack):
    ours, theirs = tcp_pair(stack)
    sent = fill(ours)
    reset(ours)
    count, end = drain(theirs)
    yield from (0 < count < sent, end)


@sees("CLOSED: IN OUT RDHUP HUP ERR", True, "ECONNRESET")
def output_counters_outlast_a_reset(stack):
    ours, theirs = tcp_pair(stack)
    fill(ours)
    theirs.close()
    yield from (state(ours, POLLHUP), 0 < unsent_bytes(ours) <= unacked_bytes(ours))
    yield take_error(ours)


@sees("CLOSED: IN OUT RDHUP HUP ERR", "ETIMEDOUT", "ESTABLISHED: IN OUT", "ECONNRESET")
def user_timeout_ends_a_connection_whose_window_stays_closed(stack):
    """The peer learns of the timeout only when it reads: its window update gets a reset."""
    ours, theirs = tcp_pair(stack)
    fill(ours)
    ours.setsockopt(IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 300)
    yield from (state(ours, POLLHUP), attempt(ours.send, b"x"), state(theirs), drain(theirs)[1])


@sees(False, False, True, False)
def tcp_info_tells_a_client_that_has_waited_before_its_close(stack):
    (prompt, first), (patient, second) = remote_pair(stack), remote_pair(stack)
    # MSG_MORE makes Linux send the request together with the FIN.
    prompt.send(b"request", socket.MSG_MORE if not IS_SIMULATED else 0)
    prompt.shutdown(SHUT_WR)
    patient.send(b"request")
    poll(second, POLLIN, DEADLINE_S)
    poll(patient, POLLIN, 2 * PROMPT_S)  # This client waits for a reply until its timeout.
    yield has_timed_out(second)
    patient.shutdown(SHUT_WR)
    for sock in first, second:
        poll(sock, POLLRDHUP, DEADLINE_S)
        yield has_timed_out(sock)
    second.send(b"reply")
    yield has_timed_out(second)


# ---- Lost packets ------------------------------------------------------------------------------


@sees("ESTABLISHED: OUT", 4, 0, "lost", 0, needs_namespaces=True)
def lost_data_is_retransmitted(stack):
    ours, theirs = remote_pair(stack)
    with dropping_packets_to(theirs):
        ours.send(b"lost")
        until(lambda: unanswered_count(ours) >= 2)
        yield from (state(ours), unacked_bytes(ours), unsent_bytes(ours))
    yield theirs.recv(99)
    until(lambda: not unacked_bytes(ours))
    yield unanswered_count(ours)


@sees("once", 4, "EAGAIN", needs_namespaces=True)
def data_whose_acknowledgment_is_lost_arrives_once(stack):
    ours, theirs = remote_pair(stack)
    with dropping_packets_to(ours):
        ours.send(b"once")
        until(lambda: unanswered_count(ours))
        yield from (theirs.recv(99), unacked_bytes(ours))
    until(lambda: not unacked_bytes(ours))
    yield attempt(theirs.recv, 99, MSG_DONTWAIT)


@sees(1, "", needs_namespaces=True)
def lost_fin_counts_as_a_byte_and_is_retransmitted(stack):
    ours, theirs = remote_pair(stack)
    with dropping_packets_to(theirs):
        ours.shutdown(SHUT_WR)
        until(lambda: unanswered_count(ours))
        yield unacked_bytes(ours)
    yield theirs.recv(1)


@sees("ETIMEDOUT", True, True, 4, "ESTABLISHED: OUT", "ECONNRESET", needs_namespaces=True)
def user_timeout_ends_retransmissions_without_telling_the_peer(stack):
    ours, theirs = remote_pair(stack)
    ours.setsockopt(IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000)
    with dropping_packets_to(theirs):
        began_s = time.monotonic()
        ours.send(b"lost")
        yield from (attempt(ours.recv, 1), time.monotonic() - began_s > 0.9)
        yield from (unanswered_count(ours) > 0, unacked_bytes(ours))
    yield state(theirs)
    theirs.send(b"x")
    yield attempt(theirs.recv, 1)


@sees("ECONNRESET", True, 4, needs_namespaces=True)
def reset_is_no_answer_to_a_retransmission(stack):
    ours, theirs = remote_pair(stack)
    with dropping_packets_to(ours, theirs):
        ours.send(b"lost")
        until(lambda: unanswered_count(ours))
        reset(theirs)
    yield from (attempt(ours.recv, 1), unanswered_count(ours) > 0, unacked_bytes(ours))


@sees(True, needs_namespaces=True)
def output_behind_a_closed_window_stays_unsent_while_probes_are_lost(stack):
    ours, theirs = remote_pair(stack)
    fill(ours)
    with dropping_packets_to(theirs):
        until(lambda: unanswered_count(ours) >= 2)
        yield unsent_bytes(ours) > 0


@sees("ETIMEDOUT", 2, "CLOSED: IN OUT RDHUP HUP", needs_namespaces=True)
def unanswered_keepalives_end_a_connection(stack):
    ours, theirs = remote_pair(stack)
    with dropping_packets_to(theirs):
        keep_alive(ours, probes_max=2)
        yield from (attempt(ours.recv, 1), unanswered_count(ours), state(ours))


@sees("ETIMEDOUT", True, needs_namespaces=True)
def user_timeout_overrides_the_count_of_keepalives(stack):
    ours, theirs = remote_pair(stack)
    ours.setsockopt(IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1500)
    with dropping_packets_to(theirs):
        keep_alive(ours, probes_max=20)
        yield from (attempt(ours.recv, 1), 0 < unanswered_count(ours) < 3)


@sees("ESTABLISHED: OUT", needs_namespaces=True)
def answered_keepalive_clears_the_count(stack):
    ours, theirs = remote_pair(stack)
    with dropping_packets_to(theirs):
        keep_alive(ours, probes_max=60)
        until(lambda: unanswered_count(ours))
    until(lambda: not unanswered_count(ours))
    yield state(ours)


@sees("ECONNRESET", True, needs_namespaces=True)
def keepalive_finds_a_peer_that_has_forgotten_the_connection(stack):
    """The keepalive probe that gets the reset is still counted as unanswered."""
    ours, theirs = remote_pair(stack)
    with dropping_packets_to(ours):
        reset(theirs)
        keep_alive(ours, probes_max=60)
        until(lambda: unanswered_count(ours))
        # Wait a little, because Linux counts a probe before the answer to it is dropped.
        poll(ours, POLLIN, 5 * SHORT_S)
        lost_count = unanswered_count(ours)
    yield from (attempt(ours.recv, 1), unanswered_count(ours) > lost_count)


# ---- Unix sockets ------------------------------------------------------------------------------


@sees("EADDRINUSE", "ECONNRESET", "ECONNREFUSED", "ENOENT")
def file_of_a_unix_socket_outlasts_its_listener(stack):
    listener, sock = unix_listener(stack), stack.enter_context(socket.socket(socket.AF_UNIX))
    path, waiting = listener.getsockname(), connect(stack, listener)
    yield attempt(sock.bind, path)
    listener.close()
    yield from (attempt(waiting.recv, 1), attempt(sock.connect, path))
    os.unlink(path)
    yield attempt(sock.connect, path)


@sees("OUT HUP", "IN", "EAGAIN", None)
def full_unix_listen_queue_fails_or_blocks_connect(stack):
    listener, late = unix_listener(stack, 0), stack.enter_context(socket.socket(socket.AF_UNIX))
    connect(stack, listener)
    yield from (flags(late), flags(listener))
    late.settimeout(DEADLINE_S)
    yield attempt(late.connect, listener.getsockname())
    late.settimeout(None)
    connected = blocked_on(late.fileno(), late.connect, listener.getsockname())
    stack.enter_context(listener.accept()[0])
    yield connected.result(DEADLINE_S)


@sees("EINVAL", "IN RDHUP HUP")
def shutdown_wakes_accept_of_a_unix_socket(stack):
    listener = unix_listener(stack)
    accepted = blocked_on(listener.fileno(), listener.accept)
    listener.shutdown(SHUT_RDWR)
    yield from (accepted.result(DEADLINE_S), flags(listener))


@sees("OUT", "IN OUT RDHUP", "last", "", "IN OUT RDHUP HUP", "EPIPE", "ENOTSUP")
def unix_socket_shows_a_half_close_and_a_close_at_once(stack):
    ours, theirs = unix_pair(stack)
    theirs.send(b"last")
    theirs.shutdown(SHUT_WR)
    yield from (flags(theirs), flags(ours), ours.recv(99), ours.recv(99))
    theirs.close()
    yield from (flags(ours), attempt(ours.send, b"x"))
    yield attempt(ours.setsockopt, IPPROTO_TCP, socket.TCP_NODELAY, 1)


@sees(True, "IN OUT RDHUP HUP ERR", 0, "EPIPE", "ECONNRESET", "")
def unix_socket_closed_with_unread_data_resets(stack):
    ours, theirs = unix_pair(stack)
    ours.send(b"unread")
    yield unacked_bytes(ours) > 0
    theirs.close()
    yield from (flags(ours), unacked_bytes(ours), attempt(ours.send, b"x"))
    yield from (attempt(ours.recv, 1), ours.recv(1))


@sees("", 1, 0, "ECONNRESET")
def blocked_unix_writer_is_woken_by_a_read_or_a_reset(stack):
    ours, theirs = unix_pair(stack)
    filled = fill(ours)
    yield flags(ours)
    sent = blocked_on(ours.fileno(), ours.send, b"x")
    drain(theirs, filled + 1)
    yield from (sent.result(DEADLINE_S), unacked_bytes(ours))
    fill(ours)
    sent = blocked_on(ours.fileno(), ours.send, b"x")
    theirs.close()
    yield sent.result(DEADLINE_S)


# ---- Descriptors -------------------------------------------------------------------------------


@sees("", "OUT", "IN HUP", "last", "HUP", "")
def pipe_without_writer_hangs_up(stack):
    reader, writer = os.pipe()
    stack.callback(os.close, reader)
    yield from (flags(reader), flags(writer))
    os.write(writer, b"last")
    os.close(writer)
    yield from (flags(reader), os.read(reader, 99), flags(reader), os.read(reader, 99))


@sees(True, "", "EAGAIN", "ERR", "EPIPE")
def full_pipe_takes_a_short_write_whole_or_not_at_all(stack):
    reader, writer = os.pipe()
    stack.callback(os.close, writer)
    os.set_blocking(writer, False)
    yield os.write(writer, bytes(4 << 20)) < 4 << 20
    os.read(reader, 1)
    yield from (flags(writer), attempt(os.write, writer, b"xy"))
    os.close(reader)
    yield from (flags(writer), attempt(os.write, writer, b"x"))


@sees(4 << 20, 4 << 20)
def blocking_write_returns_when_the_pipe_has_taken_all(stack):
    reader, writer = os.pipe()
    stack.callback(os.close, reader)
    written = blocked_on(writer, os.write, writer, bytes(4 << 20))
    written.add_done_callback(lambda _: os.close(writer))
    yield sum(map(len, iter(lambda: os.read(reader, 1 << 16), b"")))
    yield written.result(DEADLINE_S)


@sees("OUT", "EAGAIN", "IN OUT", 5, "OUT")
def eventfd_adds_up_until_it_is_read(stack):
    fd = os.eventfd(0, os.EFD_NONBLOCK)
    stack.callback(os.close, fd)
    yield from (flags(fd), attempt(os.read, fd, 8))
    for value in 2, 3:
        os.write(fd, struct.pack("Q", value))
    yield from (flags(fd), *struct.unpack("Q", os.read(fd, 8)), flags(fd))


@sees(select.POLLNVAL, "EBADF", "EBADF", True)
def lowest_free_descriptor_is_reused(stack):
    low, high = unix_pair(stack)
    fd = low.fileno()
    low.close()
    high.close()
    yield from (poll(fd, POLLIN), attempt(os.read, fd, 1), attempt(low.recv, 1))
    yield stack.enter_context(socket.socket()).fileno() <= fd


@sees("EEXIST", "ENOENT", 2, 2, 1, "OUT", 0)
def epoll_is_level_triggered_and_forgets_a_socket_with_its_last_descriptor(stack):
    epoll, (ours, theirs) = stack.enter_context(closing(select.epoll())), unix_pair(stack)
    epoll.register(ours, POLLOUT)
    yield from (attempt(epoll.register, ours), attempt(epoll.modify, theirs, POLLOUT))
    epoll.register(theirs, POLLOUT)
    yield len(epoll.poll(0))
    yield len({epoll.poll(0, 1)[0][0] for _ in range(2)})
    epoll.modify(theirs, POLLIN)
    with ours.dup():
        ours.close()
        yield from (len(epoll.poll(0)), flags(theirs))
        epoll.unregister(theirs)
    yield len(epoll.poll(0))


@sees([0, 1, 0], [1, 1, 0])
def select_counts_an_end_of_file_as_readable(stack):
    ours, theirs = unix_pair(stack)
    yield [*map(len, select.select([ours], [ours], [], 0))]
    theirs.close()
    yield [*map(len, select.select([ours], [ours], [], 0))]


# ---- Servers of the standard library -----------------------------------------------------------


class UpperCase(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(self.rfile.readline().upper())


@sees("HELLO\n")
def socketserver_serves_asyncio_client(stack):
    server = stack.enter_context(socketserver.ThreadingTCPServer((HOST, 0), UpperCase))
    in_thread(server.serve_forever, SHORT_S)
    stack.callback(server.shutdown)

    async def ask() -> bytes:
        reader, writer = await asyncio.open_connection(*server.server_address)
        with closing(writer):
            writer.write(b"hello\n")
            return await reader.read()

    yield asyncio.run(ask())


@sees([8 << 20, ""])
def asyncio_server_writes_more_than_the_buffers_hold(stack):
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(bytes(8 << 20))
            await writer.drain()

    async def serve() -> tuple:
        async with await asyncio.start_server(answer, HOST, 0) as server:
            client = connect(stack, server.sockets[0])
            return await asyncio.wrap_future(in_thread(drain, client)[1])

    yield asyncio.run(serve())


# ---- Threads and processes ---------------------------------------------------------------------


@sees(False, False, None, False, "RuntimeError")
def any_thread_may_release_a_lock(stack):
    lock = threading.Lock()
    lock.acquire()
    yield from (lock.acquire(blocking=False), lock.acquire(timeout=SHORT_S))
    yield from (in_thread(lock.release)[1].result(), lock.locked(), attempt(lock.release))


@sees(True, False, "RuntimeError")
def reentrant_lock_belongs_to_its_owner(stack):
    lock = threading.RLock()
    yield lock.acquire() and lock.acquire()
    lock.release()
    yield in_thread(lock.acquire, False)[1].result()
    yield in_thread(attempt, lock.release)[1].result()


@sees("RuntimeError", "RuntimeError", False, True, "RuntimeError")
def condition_releases_its_lock_fully_and_remembers_no_notification(stack):
    condition = threading.Condition()

    def notify() -> None:
        with condition:
            condition.notify()

    yield from (attempt(condition.wait, 0), attempt(condition.notify))
    with condition, condition:
        condition.notify()
        yield condition.wait(SHORT_S)
        in_thread(notify)
        yield condition.wait(DEADLINE_S)
    yield attempt(condition.release)


@sees(True, "RuntimeError", "RuntimeError", False)
def join_waits_for_the_end_of_a_thread_or_its_timeout(stack):
    may_end = threading.Event()
    thread, _ = in_thread(may_end.wait)
    thread.join(SHORT_S)
    yield from (thread.is_alive(), attempt(thread.start), attempt(threading.Thread().join))
    may_end.set()
    thread.join()
    yield thread.is_alive()


@sees("unset", None, "ours")
def each_thread_has_its_own_locals(stack):
    local = threading.local()
    local.value = "ours"
    yield in_thread(getattr, local, "value", "unset")[1].result()
    yield from (in_thread(setattr, local, "value", "theirs")[1].result(), local.value)


def start_child(stack: ExitStack, *args: str, **options: object) -> subprocess.Popen:
    child = stack.enter_context(subprocess.Popen([*CHILD, *args], cwd=ROOT, **options))
    stack.callback(child.kill)
    return child


@sees(None, "TimeoutExpired", ["HELLO", "done"], 3)
def child_has_pipes_and_an_exit_status(stack):
    child = start_child(
        stack, "echo", **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    )
    yield from (child.poll(), attempt(child.wait, SHORT_S))
    yield from (child.communicate(b"hello"), child.returncode)


@sees("ready", -signal.SIGTERM, "", "ESRCH")
def signal_ends_a_child_and_closes_its_sockets(stack):
    ours, theirs = unix_pair(stack)
    child = start_child(stack, "hold", str(theirs.fileno()), pass_fds=[theirs.fileno()])
    theirs.close()
    yield ours.recv(99)
    yield from (child.terminate() or child.wait(), ours.recv(99), attempt(os.kill, child.pid, 0))


@sees("1 pending", signal.SIGTERM)
def blocked_signal_waits_for_sigwait(stack):
    child = start_child(stack, "sigwait", stdout=subprocess.PIPE)
    yield os.read(child.stdout.fileno(), 99)
    child.terminate()
    yield child.wait()


# ---- A disk that fills -------------------------------------------------------------------------


@sees(True, "ENOSPC", "ENOSPC", 1, needs_namespaces=True)
def space_of_a_deleted_file_comes_back_when_it_is_closed(stack):
    path = disks.Disk(Machine("files", HOST), 1 << 20).path
    large, small = (stack.enter_context(open(path / name, "wb", 0)) for name in "ab")  # noqa: SIM115
    yield 0 < os.pwrite(large.fileno(), bytes(2 << 20), 0) <= 1 << 20
    yield attempt(os.write, small.fileno(), b"x")
    (path / "a").unlink()
    yield attempt(os.write, small.fileno(), b"x")
    large.close()
    yield attempt(os.write, small.fileno(), b"x")


@sees("SQLITE_FULL", 1, needs_namespaces=True)
def sqlite_rolls_back_on_a_full_disk(stack):
    path = disks.Disk(Machine("database", HOST), 1 << 20).path
    database = stack.enter_context(closing(sqlite3.connect(path / "db", isolation_level=None)))
    database.execute("CREATE TABLE blobs AS SELECT zeroblob(1)")
    try:
        database.execute("INSERT INTO blobs VALUES (zeroblob(2000000))")
    except sqlite3.OperationalError as error:
        yield error.sqlite_errorname
    yield from database.execute("SELECT count(*) FROM blobs").fetchone()


# ---- The test ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def seen_in_namespaces() -> dict[str, list]:
    seen = json.loads(subprocess.check_output([*CHILD, "namespaces"], cwd=ROOT, timeout=100))
    return pytest.skip(seen) if isinstance(seen, str) else seen


@pytest.mark.parametrize("name", OBSERVATIONS)
def test_simulated_kernel_behaves_like_linux(name, simulator, request):  # noqa: F811
    in_namespaces = name in NAMESPACED
    linux = request.getfixturevalue("seen_in_namespaces")[name] if in_namespaces else observe(name)

    assert linux == OBSERVATIONS[name][1], "Linux differs from the expectation"
    assert simulator.run(observe, name) == linux, "the model differs from Linux"


if __name__ == "__main__":
    sys.exit(main())
