"""Calls of the C library that Python lacks.

Python releases the GIL around each call of socket.send and socket.recv, and then has to queue for
it again behind all other threads. For a call that can't block, that costs far more than the call
itself. So the non-blocking functions here call the C library directly, and keep the GIL.
"""

import ctypes
import errno
import os
import select
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

DONT_WAIT: Final = int(socket.MSG_DONTWAIT)  # an int, because every use of an IntFlag is slow


IS_LINUX: Final = hasattr(select, "epoll")  # otherwise it is most likely macOS
_STEP_BYTES: Final = 2048  # on macOS, a writable socket has room for this much


def send_without_blocking(sock: socket.socket, data: bytes) -> int:
    """Send what the kernel takes at once; returns how many bytes. Raises OSError."""
    if not IS_LINUX:
        return send_nonblocking_macos(sock, data)
    if _libc_send is None:
        return socket.socket.send(sock, data, DONT_WAIT)
    sent: int = _libc_send(sock.fileno(), data, ctypes.c_size_t(len(data)), DONT_WAIT)
    if sent < 0:
        raise _last_os_error()
    return sent


def _last_os_error() -> OSError:
    """Return the OSError, or its matching subclass, for this thread's ``errno``."""
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))


def send_nonblocking_macos(sock: socket.socket, data: bytes | memoryview) -> int:
    """Like ``send_without_blocking``, for macOS, which ignores MSG_DONTWAIT when sending.

    A client that does not read would block the send, and with it the event loop. So send in small
    steps, and poll before each step whether the socket has room for it.
    """
    writable = select.poll()
    writable.register(sock, select.POLLOUT)
    sent = 0
    while sent < len(data) and writable.poll(0):
        sent += socket.socket.send(sock, data[sent : sent + _STEP_BYTES])
    if data and not sent:
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
    return sent


def write_without_blocking(fd: int, data: bytes) -> None:
    """Write a few bytes to a non-blocking eventfd or pipe. Raises OSError."""
    if _libc_write is None:
        os.write(fd, data)
    elif _libc_write(fd, data, ctypes.c_size_t(len(data))) < 0:
        raise _last_os_error()


class ReceiveBuffer:
    """A reusable buffer for non-blocking reads. One thread at a time uses it."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        buffer = bytearray(bytes_max)
        self._view = memoryview(buffer)
        self._c_buffer = ctypes.byref((ctypes.c_char * bytes_max).from_buffer(buffer))
        self._c_size = ctypes.c_size_t(bytes_max)

    def receive_now(self, sock: socket.socket) -> bytes:
        """The bytes that have arrived; b"" at the end.

        Raises OSError, and BlockingIOError if there are none yet.
        """
        if _libc_recv is None:
            return socket.socket.recv(sock, self._bytes_max, DONT_WAIT)
        count = _libc_recv(sock.fileno(), self._c_buffer, self._c_size, DONT_WAIT)
        if count < 0:
            raise _last_os_error()
        return self._view[:count].tobytes()


def file_system_type(path: str) -> int:
    """Return the file system type that Linux's ``statfs`` reports for ``path``; 0 if unknown.

    Call this only on Linux. On other systems, ``statfs`` would overflow the buffer.
    """
    status = ctypes.create_string_buffer(512)  # a struct statfs; the type is its first field
    try:
        if ctypes.CDLL(None).statfs(os.fsencode(path), status) < 0:
            return 0
    except OSError, AttributeError:
        return 0
    # The field may have 8 bytes, but every file system type fits into the first 4.
    return int.from_bytes(status.raw[:4], sys.byteorder)


_PR_FUTEX_HASH: Final = 78
_PR_FUTEX_HASH_SET_SLOTS: Final = 1
_FUTEX_SLOTS: Final = 4096  # each slot takes 64 bytes


def enlarge_futex_hash() -> None:
    """Keep locks fast while thousands of threads sleep. Call it before any thread starts.

    Since Linux 6.17 each process has its own hash table of sleeping threads, with as few as 16
    slots, and every wake-up searches one slot's list. Older kernels refuse the call.
    """
    if IS_LINUX:
        args = map(ctypes.c_ulong, (_PR_FUTEX_HASH_SET_SLOTS, _FUTEX_SLOTS, 0, 0))
        with suppress(OSError, AttributeError):
            ctypes.CDLL(None).prctl(_PR_FUTEX_HASH, *args)


_SYNC_FILE_RANGE_WRITE_AND_WAIT: Final = 7


def write_back(fd: int, step_bytes: int) -> None:
    """Write a file's dirty pages to the disk in steps, so that other files' syncs get in between.

    This does not make the file durable, but leaves little work for the next sync. It does nothing
    on systems without Linux's ``sync_file_range``. Raises OSError, which must not be ignored,
    because the kernel reports a failed write only once.
    """
    try:
        call = ctypes.CDLL(None, use_errno=True).sync_file_range
    except OSError, AttributeError:
        return
    call.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    for offset in range(0, os.fstat(fd).st_size, step_bytes):
        if call(fd, offset, step_bytes, _SYNC_FILE_RANGE_WRITE_AND_WAIT) < 0:
            code = ctypes.get_errno()
            if code in (errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EINVAL, errno.EOPNOTSUPP):
                return
            raise OSError(code, os.strerror(code))


class _IoVec(ctypes.Structure):
    """struct iovec."""

    _fields_ = (("base", ctypes.c_char_p), ("length", ctypes.c_size_t))  # type: ignore[mutable-override]


_RWF_DSYNC: Final = 2


def load_durable_pwrite() -> Callable[[int, bytes, int], int] | None:
    """Return a pwrite function that also syncs, for Python builds without ``os.RWF_DSYNC``.

    Return None if the C library has no such call either. The function releases the GIL while it
    waits.
    """
    try:
        library = ctypes.CDLL(None, use_errno=True)
        # glibc's pwritev64v2 takes a 64-bit offset on any processor. musl lacks that name, but its
        # pwritev2 always takes a 64-bit offset.
        call = getattr(library, "pwritev64v2", None) or library.pwritev2
    except OSError, AttributeError:
        return None
    call.argtypes = (
        ctypes.c_int,
        ctypes.POINTER(_IoVec),
        ctypes.c_int,
        ctypes.c_int64,
        ctypes.c_int,
    )
    call.restype = ctypes.c_ssize_t

    def write(fd: int, data: bytes, offset: int) -> int:
        while True:
            written: int = call(fd, _IoVec(data, len(data)), 1, offset, _RWF_DSYNC)
            if written >= 0:
                return written
            if (code := ctypes.get_errno()) != errno.EINTR:
                raise OSError(code, os.strerror(code))

    return write


def _load(name: str) -> Callable[..., int] | None:
    """Return a function of the C library that keeps the GIL, and returns a ``ssize_t``.

    It has no ``argtypes``, which would double the cost of a call. So pass sizes as ``c_size_t``.
    """
    try:
        call = getattr(ctypes.PyDLL(None, use_errno=True), name)
    except OSError, AttributeError:
        return None  # callers fall back on Python's own, slower calls
    call.restype = ctypes.c_ssize_t
    return cast(Callable[..., int], call)


_libc_send = _load("send")
_libc_recv = _load("recv")
_libc_write = _load("write")
