"""Python's ``socket`` module on the simulated kernel: timeouts, blocking calls, options and names."""

import errno
import socket
import struct
import termios
from contextlib import suppress
from select import POLLIN, POLLOUT

from tests.simulated.whole_system.kernel.descriptors import File, fail, fd_of, own_table
from tests.simulated.whole_system.kernel.network import LOOPBACK, Address, network
from tests.simulated.whole_system.kernel.scheduler import (
    BYTE_S,
    SYSTEM_CALL_S,
    Machine,
    kernel,
    monotonic,
    offer_core,
)
from tests.simulated.whole_system.kernel.tcp import ANY_HOST, State, TcpSocket
from tests.simulated.whole_system.kernel.unix_sockets import UnixSocket

SIOCOUTQNSD = 0x894B
CONNECTION_S = 30e-6  # The CPU time to open or accept a connection.

_DONT_WAIT, _PEEK = int(socket.MSG_DONTWAIT), int(socket.MSG_PEEK)
_RECEIVE_TIMEOUT = socket.SOL_SOCKET, socket.SO_RCVTIMEO
_SEND_TIMEOUT = socket.SOL_SOCKET, socket.SO_SNDTIMEO
_makefile = socket.socket.makefile


class _RouteProbe(File):
    """A UDP socket. Simulated programs use one only to look up a route, and never send on it."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine, self.address, self.peer_address = machine, (ANY_HOST, 0), None

    def bind(self, address: Address) -> None:
        if address[0] not in (ANY_HOST, LOOPBACK, self.machine.address):
            fail(errno.EADDRNOTAVAIL)
        self.address = address

    def connect(self, address: Address) -> None:
        self.address = LOOPBACK if address[0] == LOOPBACK else self.machine.address, 0
        self.peer_address = address


class Socket:
    """Stands in for ``socket.socket``, for IPv4 and Unix sockets."""

    def __init__(self, family=-1, type=-1, proto=-1, fileno=None) -> None:  # noqa: A002
        self._fd, self._table = -1, own_table()
        self._timeout_s: float | None = None
        self._io_refs, self._is_closed = 0, False
        self.type, self.proto = socket.SOCK_STREAM if type == -1 else type, max(proto, 0)
        if fileno is None:
            if family == socket.AF_INET6:
                fail(errno.EAFNOSUPPORT)
            kind = UnixSocket if family == socket.AF_UNIX else TcpSocket
            kind = _RouteProbe if type == socket.SOCK_DGRAM else kind
            fileno = self._table.add(kind(kernel.task.process.machine))
        is_unix = isinstance(self._table.get(fileno), UnixSocket)
        self._fd, self.family = fileno, socket.AF_UNIX if is_unix else socket.AF_INET
        self._number = next(kernel.numbers)

    def __hash__(self) -> int:
        return self._number

    def __repr__(self) -> str:
        return f"<socket fd={self._fd}>"

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __del__(self) -> None:
        if self._fd in self._table.files:
            self._table.close(self._fd)

    @property
    def _file(self) -> TcpSocket:
        return self._table.get(self._fd)

    def fileno(self) -> int:
        return self._fd

    # ---- Options ----

    def gettimeout(self) -> float | None:
        return self._timeout_s

    def settimeout(self, timeout_s: float | None) -> None:
        if timeout_s is not None and timeout_s < 0:
            raise ValueError("Timeout value out of range")
        self._file.is_blocking, self._timeout_s = timeout_s is None, timeout_s

    def setblocking(self, is_blocking: bool) -> None:
        self.settimeout(None if is_blocking else 0.0)

    def setsockopt(self, level: int, name: int, value: int | bytes) -> None:
        kernel.work_s += SYSTEM_CALL_S
        self._file.set_option(level, name, value)

    def getsockopt(self, level: int, name: int, size: int = 0) -> int | bytes:
        file = self._file
        if (level, name) == (socket.SOL_SOCKET, socket.SO_ERROR):
            return file.take_error()
        if level == socket.IPPROTO_TCP and self.family == socket.AF_UNIX:
            fail(errno.EOPNOTSUPP)
        if (level, name) == (socket.IPPROTO_TCP, socket.TCP_INFO):
            return file.info().ljust(size, b"\0")[:size]
        return file.options.get((level, name), 0)

    def getsockname(self) -> Address | str:
        return self._file.address

    def getpeername(self) -> Address | str:
        file = self._file
        is_over = getattr(file, "state", None) in (State.CLOSED, State.SYN_SENT)
        return fail(errno.ENOTCONN) if is_over or file.peer_address is None else file.peer_address

    # ---- Opening and closing ----

    def bind(self, address: Address | str) -> None:
        self._file.bind(self._resolve(address))

    def listen(self, backlog: int = 128) -> None:
        self._file.listen(backlog)

    def accept(self) -> tuple[Socket, Address | str]:
        offer_core(CONNECTION_S)
        file = self._file
        accepted = self._call(file, POLLIN, 0, file.accept)
        return Socket(fileno=self._table.add(accepted)), accepted.peer_address

    def connect(self, address: Address | str) -> None:
        offer_core(CONNECTION_S)
        file = self._file
        try:
            file.connect(self._resolve(address))
        except BlockingIOError as error:
            if self._timeout_s == 0 or error.errno != errno.EINPROGRESS:
                raise
            if not file.wait_for(POLLOUT, self._timeout_s):
                raise TimeoutError("timed out") from None
            if file.error:
                fail(file.take_error())

    def connect_ex(self, address: Address | str) -> int:
        try:
            self.connect(address)
        except OSError as error:
            return error.errno or errno.EAGAIN
        return 0

    def _resolve(self, address: Address | str) -> Address | str:
        return address if self.family == socket.AF_UNIX else (resolve(address[0]), address[1])

    def shutdown(self, how: int) -> None:
        offer_core()
        self._file.shutdown(how)

    def dup(self) -> Socket:
        copy = Socket(fileno=self._table.add(self._file))
        copy.settimeout(self._timeout_s)
        return copy

    def detach(self) -> int:
        fd, self._fd = self._fd, -1
        return fd

    def close(self) -> None:
        self._is_closed = True
        if self._fd >= 0 and self._io_refs <= 0:
            kernel.work_s += SYSTEM_CALL_S
            with suppress(OSError):  # The descriptor is already closed if its process has exited.
                self._table.close(Socket.detach(self))

    makefile = _makefile

    def _decref_socketios(self) -> None:
        self._io_refs -= 1
        if self._is_closed:
            self.close()

    # ---- Sending and receiving ----

    def _call(self, file: File, events: int, flags: int, call, *args):
        """Make a call that may block, under Python's timeout or the socket option's."""
        # Python polls first, so it waits even with MSG_DONTWAIT.
        if self._timeout_s:
            if file.events() & events or self._poll(file, events):
                with suppress(BlockingIOError):
                    return file.call_when_ready(events, self._timeout_s, call, *args)
            raise TimeoutError("timed out")
        if flags & _DONT_WAIT or not file.is_blocking:
            return call(*args)
        option = file.options.get(_RECEIVE_TIMEOUT if events == POLLIN else _SEND_TIMEOUT)
        seconds, microseconds = struct.unpack("ll", option) if option else (0, 0)
        return file.call_when_ready(events, seconds + microseconds / 1e6 or None, call, *args)

    def _poll(self, file: File, events: int) -> bool:
        with self._table.keeping_open(file):
            is_ready = file.wait_for(events, self._timeout_s)
        return is_ready if self._fd >= 0 else fail(errno.EBADF)

    def recv(self, size: int, flags: int = 0) -> bytes:
        if not size:
            return b""
        offer_core()
        file, flags = self._file, int(flags)
        if flags & _PEEK:
            return self._call(file, POLLIN, flags, lambda: file.read(size, is_peek=True))
        data = self._call(file, POLLIN, flags, file.read, size)
        kernel.work_s += len(data) * BYTE_S
        return data

    def recv_into(self, buffer: bytearray | memoryview, size: int = 0, flags: int = 0) -> int:
        data = Socket.recv(self, size or len(buffer), flags)
        buffer[: len(data)] = data
        return len(data)

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        offer_core()
        file, flags = self._file, int(flags)
        sent = self._call(file, POLLOUT, flags, file.write, data)
        # A blocking send returns only when the kernel has taken all the data.
        if file.is_blocking and not flags & _DONT_WAIT:
            with suppress(OSError):
                while sent < len(data):
                    sent += self._call(file, POLLOUT, 0, file.write, memoryview(data)[sent:])
        kernel.work_s += sent * BYTE_S
        return sent

    def sendall(self, data: bytes | memoryview, flags: int = 0) -> None:
        deadline_s = monotonic() + self._timeout_s if self._timeout_s else None
        rest = memoryview(data).cast("B")
        while rest := rest[Socket.send(self, rest, flags) :]:
            if deadline_s is not None and monotonic() >= deadline_s:
                raise TimeoutError("timed out")

    def sendmsg(self, buffers, ancillary=(), flags: int = 0) -> int:
        return Socket.send(self, b"".join(buffers), flags)


def open_socket_pair(*kind: int) -> tuple[Socket, Socket]:
    one, other = Socket(socket.AF_UNIX), Socket(socket.AF_UNIX)
    one._file.pair_with(other._file)
    return one, other


def ask_socket(sock: object, request: int, argument: bytes) -> bytes:
    """Stands in for ``fcntl.ioctl``. It only reports a socket's unacknowledged or unsent bytes."""
    file = own_table().get(fd_of(sock))
    assert request in (termios.TIOCOUTQ, SIOCOUTQNSD), f"ioctl {request:#x} is not simulated"
    count = file.unacked_bytes() if request == termios.TIOCOUTQ else file.unsent_bytes()
    return struct.pack("i", count)


# ---- Names -------------------------------------------------------------------------------------


def resolve(host: str | bytes | None) -> str:
    """Return the IPv4 address for a host name. Raises ``socket.gaierror``."""
    host = host.decode() if isinstance(host, bytes) else host
    if not host or host == "localhost":
        return LOOPBACK if host else ANY_HOST
    if host.replace(".", "").isdigit():
        return host
    for address, machine in network.machines.items():
        if machine.name == host:
            return address
    raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def get_address_info(host, port, family=0, type=0, proto=0, flags=0) -> list[tuple]:  # noqa: A002
    kind = socket.SocketKind(type or socket.SOCK_STREAM)
    protocol = socket.IPPROTO_UDP if kind == socket.SOCK_DGRAM else socket.IPPROTO_TCP
    return [(socket.AF_INET, kind, protocol, "", (resolve(host), int(port or 0)))]
