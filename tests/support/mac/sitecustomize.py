"""Makes Python on Linux behave as on macOS, as far as that can be imitated.

    PYTHONPATH=tests/support/mac python cluster_manager.py --action start

Python runs this file at startup, also in child processes. It deletes the names that Python lacks on
macOS ("Availability" in Python's documentation), and makes system calls behave as they do there
(see macOS' headers, and bsd/ in xnu). docs/TESTING_GUIDE.md lists what it can't imitate.
"""

import ctypes
import errno
import fcntl
import os
import pathlib
import resource
import select
import selectors
import signal
import socket
import struct
import termios
import time
from typing import Any

# Save the Linux constants that this file needs, before they are deleted below.
POLLRDHUP, TCP_INFO, TCP_KEEPIDLE = select.POLLRDHUP, socket.TCP_INFO, socket.TCP_KEEPIDLE
TCP_USER_TIMEOUT = getattr(socket, "TCP_USER_TIMEOUT", 18)

MISSING = {
    os: """eventfd eventfd_read eventfd_write EFD_CLOEXEC EFD_NONBLOCK EFD_SEMAPHORE fdatasync
        memfd_create MFD_ALLOW_SEALING MFD_CLOEXEC pidfd_open pipe2 posix_fadvise posix_fallocate copy_file_range splice
        RWF_APPEND RWF_DSYNC RWF_HIPRI RWF_NOWAIT RWF_SYNC O_DIRECT O_NOATIME O_PATH O_TMPFILE
        getxattr listxattr removexattr setxattr getrandom getresgid getresuid setresgid setresuid
        sched_getaffinity sched_setaffinity sched_getparam sched_setparam sched_getscheduler
        sched_setscheduler setns unshare timerfd_create timerfd_settime""",
    select: """epoll EPOLLERR EPOLLET EPOLLEXCLUSIVE EPOLLHUP EPOLLIN EPOLLMSG EPOLLONESHOT EPOLLOUT
        EPOLLPRI EPOLLRDBAND EPOLLRDHUP EPOLLRDNORM EPOLLWRBAND EPOLLWRNORM EPOLL_CLOEXEC POLLRDHUP""",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal SIGPWR SIGPOLL SIGRTMAX SIGRTMIN SIGSTKFLT",
    socket: """SOCK_CLOEXEC SOCK_NONBLOCK MSG_CMSG_CLOEXEC MSG_CONFIRM MSG_ERRQUEUE MSG_MORE MSG_NOSIGNAL
        SO_BINDTODEVICE SO_DOMAIN SO_INCOMING_CPU SO_MARK SO_PASSCRED SO_PEERCRED SO_PRIORITY SO_PROTOCOL
        TCP_CONGESTION TCP_CORK TCP_DEFER_ACCEPT TCP_INFO TCP_KEEPIDLE TCP_LINGER2 TCP_QUICKACK TCP_SYNCNT
        TCP_USER_TIMEOUT TCP_WINDOW_CLAMP""",
    resource: "prlimit RLIMIT_MSGQUEUE RLIMIT_NICE RLIMIT_RTPRIO RLIMIT_RTTIME RLIMIT_SIGPENDING",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
for module, names in MISSING.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
if hasattr(os, "process_cpu_count"):  # on Linux it calls sched_getaffinity, now deleted
    os.process_cpu_count = os.cpu_count
selectors.DefaultSelector = selectors.PollSelector  # type: ignore[assignment, misc]

# ---- Sockets -----------------------------------------------------------------------------------

TCP_KEEPALIVE, TCP_RXT_CONNDROPTIME, TCP_CONNECTION_INFO = 0x10, 0x80, 0x106  # from netinet/tcp.h
STATES = {1: 4, 4: 6, 5: 9, 6: 10, 7: 0, 8: 5, 9: 8, 10: 1, 11: 7}  # TCP states, Linux to macOS

_ioctl = fcntl.ioctl
Native: Any = socket.socket.__base__


def send(self: Any, data: Any, flags: int = 0) -> int:
    """Ignore MSG_DONTWAIT, as macOS does when sending."""
    count: int = Native.send(self, data, flags & ~socket.MSG_DONTWAIT)
    return count


def getsockopt(self: Any, level: int, option: int, *size: int) -> Any:
    if level == socket.IPPROTO_TCP and option == TCP_KEEPALIVE:
        option = TCP_KEEPIDLE
    if (level, option) != (socket.IPPROTO_TCP, TCP_CONNECTION_INFO):
        return Native.getsockopt(self, level, option, *size)
    info = Native.getsockopt(self, level, TCP_INFO, 256)
    unsent = _ioctl(self, termios.TIOCOUTQ, bytes(4))
    return struct.pack("B31x4s52x4s20x", STATES[info[0]], unsent, info[152:156])[: size[0]]


def setsockopt(self: Any, level: int, option: int, value: Any, *size: int) -> None:
    if level == socket.IPPROTO_TCP and option == TCP_KEEPALIVE:
        option = TCP_KEEPIDLE
    elif level == socket.IPPROTO_TCP and option == TCP_RXT_CONNDROPTIME:
        option, value = TCP_USER_TIMEOUT, 1000 * value
    Native.setsockopt(self, level, option, value, *size)


def shutdown(self: Any, how: int) -> None:
    """Fail on a listening socket, as on macOS, where ``shutdown`` does not wake ``accept``."""
    if Native.getsockopt(self, socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
        raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
    Native.shutdown(self, how)


def ioctl(fd: Any, request: int, *rest: Any) -> Any:
    if request == termios.TIOCOUTQ:  # macOS supports it only on terminals
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
    return _ioctl(fd, request, *rest)


for method in (send, getsockopt, setsockopt, shutdown):
    setattr(socket.socket, method.__name__, method)
fcntl.ioctl = ioctl


class Poll:
    """macOS' poll: POLLHUP comes on a half-close, and only if some event is requested."""

    native = staticmethod(select.poll)

    def __init__(self) -> None:
        self._poll = self.native()
        self._asked: dict[int, int] = {}

    def register(
        self, file: Any, events: int = select.POLLIN | select.POLLPRI | select.POLLOUT
    ) -> None:
        self._asked[file if isinstance(file, int) else file.fileno()] = events
        hears = events & (select.POLLIN | select.POLLPRI | select.POLLHUP)
        self._poll.register(file, events | (POLLRDHUP if hears else 0))

    modify = register

    def unregister(self, file: Any) -> None:
        del self._asked[file if isinstance(file, int) else file.fileno()]
        self._poll.unregister(file)

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        return [
            (fd, events & ~POLLRDHUP | (select.POLLHUP if events & POLLRDHUP else 0))
            for fd, events in self._poll.poll(timeout_ms)
            if self._asked.get(fd)
        ]


select.poll = Poll  # type: ignore[assignment, misc]

# ---- C's library -------------------------------------------------------------------------------

_sysconf = os.sysconf
NOT_IN_C = ("malloc_trim", "epoll_wait", "eventfd")


def _library(kind: type[ctypes.CDLL]) -> type[ctypes.CDLL]:
    class Library(kind):  # type: ignore[misc, valid-type]
        def __getattr__(self, name: str) -> Any:
            if self._name is None and name in NOT_IN_C:
                raise AttributeError(name)
            assert self._name is not None or name != "statfs", "it would write 2,168 bytes"
            return sysctlbyname if name == "sysctlbyname" else super().__getattr__(name)

    return Library


def sysctlbyname(name: bytes, value: Any, *_: Any) -> int:
    assert name == b"hw.memsize"
    value._obj.value = _sysconf("SC_PHYS_PAGES") * _sysconf("SC_PAGESIZE")
    return 0


def sysconf(name: str) -> int:
    if name in ("SC_PHYS_PAGES", "SC_PAGE_SIZE"):
        raise ValueError("unrecognized configuration name")
    return _sysconf(name)


os.sysconf = sysconf  # type: ignore[assignment]
for kind in (ctypes.CDLL, ctypes.PyDLL):
    setattr(ctypes, kind.__name__, _library(kind))

# ---- Files and limits --------------------------------------------------------------------------

_open, _exists, _sendfile = pathlib.Path.open, pathlib.Path.exists, os.sendfile
_setrlimit, _getrusage = resource.setrlimit, resource.getrusage


def _is_of_linux(path: pathlib.Path) -> bool:
    return path.parts[1:2] in (("proc",), ("sys",)) or path.parts[1:3] == ("dev", "shm")


def open_path(self: pathlib.Path, *args: Any, **named: Any) -> Any:
    if _is_of_linux(self):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
    return _open(self, *args, **named)


def exists(self: pathlib.Path, **named: Any) -> bool:
    return not _is_of_linux(self) and _exists(self, **named)


def sendfile(out_fd: int, in_fd: int, offset: int, count: int) -> int:
    """Accept only a socket as the destination, as macOS does."""
    socket.socket(fileno=os.dup(out_fd)).close()  # raises OSError for a file
    return _sendfile(out_fd, in_fd, offset, count)


def setrlimit(which: int, limits: tuple[int, int], /) -> None:
    if which == resource.RLIMIT_AS:
        raise ValueError("current limit exceeds maximum limit")
    _setrlimit(which, limits)


def getrusage(who: int, /) -> resource.struct_rusage:
    """Report ``ru_maxrss`` in bytes, as macOS does."""
    usage = _getrusage(who)
    return resource.struct_rusage((*usage[:2], usage.ru_maxrss << 10, *usage[3:]))


pathlib.Path.open, pathlib.Path.exists = open_path, exists  # type: ignore[method-assign]
os.sendfile = sendfile  # type: ignore[assignment]
resource.setrlimit, resource.getrusage = setrlimit, getrusage
