"""File descriptors of the simulated kernel: each process's table, pipes, eventfd, poll and epoll.

Files on a disk keep their real descriptors. All others are numbered from FIRST_FD on. As on Linux,
the lowest free number is reused, so a use after close can hit another file.
"""

import errno
import io
import os
import select
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from heapq import heappop, heappush
from select import PIPE_BUF, POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT, POLLPRI
from typing import NoReturn

from tests.simulated.whole_system.kernel.scheduler import (
    BYTE_S,
    SYSTEM_CALL_S,
    Watchers,
    kernel,
    offer_core,
    wait_until,
    wake_all,
)

FIRST_FD = 4096
PIPE_BYTES = 64 << 10

_DEFAULT_EVENTS = POLLIN | POLLPRI | POLLOUT
_ALWAYS_REPORTED = POLLERR | POLLHUP


def fail(code: int) -> NoReturn:
    raise OSError(code, os.strerror(code))


class File:
    """An open file. ``read`` and ``write`` never wait: they raise BlockingIOError."""

    def __init__(self) -> None:
        self.fd_count = 0  # Counts the descriptors and the blocked system calls that refer to it.
        self.is_blocking = True
        self.watchers: Watchers = {}
        self.epolls: dict[tuple[Epoll, int], None] = {}

    def events(self) -> int:
        """Return the events that ``poll`` would report now."""
        raise NotImplementedError

    def read(self, size: int) -> bytes:
        fail(errno.EBADF)

    def write(self, data: bytes | memoryview) -> int:
        fail(errno.EBADF)

    def close(self) -> None:
        """Release the file. This is called when its last descriptor is closed."""

    def notify(self) -> None:
        """Wake the threads and the epoll objects that wait for this file's events."""
        wake_all(self.watchers)
        for epoll, fd in self.epolls:
            epoll.mark_changed(fd)

    def call_when_ready(self, events: int, timeout_s: float | None, call: Callable, *args: object):
        """Repeat a call for as long as it would block. Raises BlockingIOError after the timeout."""
        with suppress(BlockingIOError):
            return call(*args)
        with own_table().keeping_open(self):
            while self.wait_for(events, timeout_s):
                with suppress(BlockingIOError):
                    return call(*args)
        fail(errno.EAGAIN)

    def wait_for(self, events: int, timeout_s: float | None) -> bool:
        """Wait for one of the events, an error or a hangup. Return False after the timeout."""
        wanted = events | _ALWAYS_REPORTED
        return bool(wait_until(lambda: self.events() & wanted, [self.watchers], timeout_s))


class FileTable:
    """The descriptors of one process."""

    def __init__(self) -> None:
        self.files: dict[int, File] = {}
        self._free: list[int] = []
        self._kept_open: list[File] = []

    def add(self, file: File) -> int:
        fd = heappop(self._free) if self._free else FIRST_FD + len(self.files)
        self.files[fd] = file
        file.fd_count += 1
        return fd

    def get(self, fd: int) -> File:
        return self.files.get(fd) or fail(errno.EBADF)

    def close(self, fd: int) -> None:
        file = self.get(fd)
        del self.files[fd]
        heappush(self._free, fd)
        _release(file)

    def close_all(self) -> None:
        for fd in [*self.files]:
            self.close(fd)
        while self._kept_open:
            _release(self._kept_open.pop())

    @contextmanager
    def keeping_open(self, *files: File) -> Iterator[None]:
        """Keep files open during a system call, even if another thread closes them."""
        self._kept_open += files
        for file in files:
            file.fd_count += 1
        try:
            yield
        finally:
            for file in files:
                self._kept_open.remove(file)
                _release(file)


def _release(file: File) -> None:
    file.fd_count -= 1
    if not file.fd_count:
        for epoll, fd in [*file.epolls]:
            epoll.forget(fd)
        file.close()


def own_table() -> FileTable:
    return kernel.task.process.fds


def fd_of(file: object) -> int:
    fd = file if isinstance(file, int) else file.fileno()
    if fd < 0:
        raise ValueError(f"file descriptor cannot be a negative integer ({fd})")
    return fd


def read_fd(fd: int, size: int) -> bytes:
    offer_core()
    file = own_table().get(fd)
    return file.call_when_ready(POLLIN, None if file.is_blocking else 0, file.read, size)


def write_fd(fd: int, data: bytes | memoryview) -> int:
    offer_core(SYSTEM_CALL_S + len(data) * BYTE_S)
    file = own_table().get(fd)
    if not file.is_blocking:
        return file.write(data)
    written = file.call_when_ready(POLLOUT, None, file.write, data)
    with suppress(BrokenPipeError):
        while written < len(data):
            written += file.call_when_ready(POLLOUT, None, file.write, memoryview(data)[written:])
    return written


class RawFile(io.RawIOBase):
    """The unbuffered file object that ``open`` returns for a simulated descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd, self._table = fd, own_table()

    def fileno(self) -> int:
        return self._fd

    def readable(self) -> bool:
        return True

    def writable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int | None:
        try:
            data = read_fd(self._fd, len(buffer))
        except BlockingIOError:
            return None
        buffer[: len(data)] = data
        return len(data)

    def write(self, data: bytes) -> int:
        rest = memoryview(data)
        while rest:
            rest = rest[write_fd(self._fd, rest) :]
        return len(data)

    def close(self) -> None:
        if not self.closed and self._fd in self._table.files:
            self._table.close(self._fd)
        super().close()


# ---- Pipes and eventfd -------------------------------------------------------------------------


class PipeReader(File):
    def __init__(self) -> None:
        super().__init__()
        self.buffer = bytearray()
        self.writer = PipeWriter(self)

    def events(self) -> int:
        return (POLLIN if self.buffer else 0) | (0 if self.writer.fd_count else POLLHUP)

    def read(self, size: int) -> bytes:
        if not self.buffer and self.writer.fd_count:
            fail(errno.EAGAIN)
        data = bytes(self.buffer[:size])
        del self.buffer[:size]
        self.writer.notify()
        return data

    def close(self) -> None:
        self.writer.notify()


class PipeWriter(File):
    def __init__(self, reader: PipeReader) -> None:
        super().__init__()
        self._reader = reader

    def events(self) -> int:
        has_room = len(self._reader.buffer) <= PIPE_BYTES - PIPE_BUF
        return (POLLOUT if has_room else 0) | (0 if self._reader.fd_count else POLLERR)

    def write(self, data: bytes | memoryview) -> int:
        if not self._reader.fd_count:
            fail(errno.EPIPE)
        part = data[: PIPE_BYTES - len(self._reader.buffer)]
        if len(part) < min(len(data), PIPE_BUF):  # A write of up to PIPE_BUF bytes is atomic.
            fail(errno.EAGAIN)
        self._reader.buffer += part
        self._reader.notify()
        return len(part)

    def close(self) -> None:
        self._reader.notify()


def open_pipe() -> tuple[int, int]:
    reader = PipeReader()
    return own_table().add(reader), own_table().add(reader.writer)


class EventCounter(File):
    def __init__(self, value: int) -> None:
        super().__init__()
        self._value = value

    def events(self) -> int:
        return POLLOUT | (POLLIN if self._value else 0)

    def read(self, size: int) -> bytes:
        value, self._value = self._value or fail(errno.EAGAIN), 0
        return value.to_bytes(8, "little")

    def write(self, data: bytes | memoryview) -> int:
        self._value += int.from_bytes(data, "little")
        self.notify()
        return 8


def open_eventfd(value: int, flags: int = 0) -> int:
    counter = EventCounter(value)
    counter.is_blocking = not flags & os.EFD_NONBLOCK
    return own_table().add(counter)


# ---- Waiting for several -----------------------------------------------------------------------


class Poll:
    """Stands in for ``select.poll``."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, file: object, events: int = _DEFAULT_EVENTS) -> None:
        self._masks[fd_of(file)] = events | _ALWAYS_REPORTED

    modify = register

    def unregister(self, file: object) -> None:
        del self._masks[fd_of(file)]

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        offer_core()
        files, masks = own_table().files, [*self._masks.items()]

        def find_ready() -> list[tuple[int, int]]:
            found = ((fd, files[fd].events() & m if fd in files else POLLNVAL) for fd, m in masks)
            return [each for each in found if each[1]]

        if (ready := find_ready()) or timeout_ms == 0:
            return ready
        watched = [files[fd] for fd, _ in masks]
        with own_table().keeping_open(*watched):
            watchers = [file.watchers for file in watched]
            return wait_until(find_ready, watchers, _timeout_s(timeout_ms, 1000))


class Epoll(File):
    """Stands in for ``select.epoll``, level-triggered."""

    def __init__(self) -> None:
        super().__init__()
        self._registered: dict[int, tuple[File, int]] = {}
        self._candidates: dict[int, None] = {}  # The descriptors that may be ready.
        self._table = own_table()
        self._fd = self._table.add(self)

    def fileno(self) -> int:
        return self._fd

    def register(self, file: object, events: int = _DEFAULT_EVENTS) -> None:
        target = self._table.get(fd := fd_of(file))
        if (self, fd) in target.epolls:
            fail(errno.EEXIST)
        # The number was reused, while another descriptor keeps its earlier file open.
        if fd in self._registered:
            self.forget(fd)
        self._registered[fd] = target, events | _ALWAYS_REPORTED
        target.epolls[self, fd] = None
        kernel.work_s += SYSTEM_CALL_S
        self.mark_changed(fd)

    def modify(self, file: object, events: int) -> None:
        self.unregister(file)
        self.register(file, events)

    def unregister(self, file: object) -> None:
        fd = fd_of(file)
        if (self, fd) not in self._table.get(fd).epolls:
            fail(errno.ENOENT)
        self.forget(fd)

    def forget(self, fd: int) -> None:
        del self._registered.pop(fd)[0].epolls[self, fd]
        self._candidates.pop(fd, None)

    def mark_changed(self, fd: int) -> None:
        file, mask = self._registered[fd]
        if file.events() & mask:
            self._candidates[fd] = None
            wake_all(self.watchers)

    def poll(self, timeout: float | None = None, maxevents: int = -1) -> list[tuple[int, int]]:
        offer_core()
        ready = wait_until(self._find_ready, [self.watchers], _timeout_s(timeout, 1))
        if 0 < maxevents < len(ready):
            del ready[maxevents:]
            # Rotate, so that the other descriptors come first next time.
            for fd, _ in ready:
                self._candidates[fd] = self._candidates.pop(fd)
        return ready

    def _find_ready(self) -> list[tuple[int, int]]:
        ready = []
        for fd in [*self._candidates]:
            file, mask = self._registered[fd]
            if events := file.events() & mask:
                ready.append((fd, events))
            else:
                del self._candidates[fd]
        return ready

    def close(self) -> None:
        # If the caller is ``epoll.close()``, the descriptor is still open.
        if self.fd_count:
            self._table.close(self._fd)
        for fd in [*self._registered]:
            self.forget(fd)


def _timeout_s(timeout: float | None, units_per_s: int) -> float | None:
    """Convert a poll's timeout to seconds, rounded up to a millisecond as Python does."""
    if timeout is None or timeout < 0:
        return None
    return -(-timeout * 1000 // units_per_s) / 1000


def select_fds(readers: list, writers: list, others: list, timeout: float | None = None) -> tuple:
    """Stands in for ``select.select``."""
    poll = select.poll()
    for file in [*readers, *writers]:
        poll.register(file, POLLIN * (file in readers) | POLLOUT * (file in writers))
    found = dict(poll.poll(None if timeout is None else timeout * 1000))
    if POLLNVAL in found.values():
        fail(errno.EBADF)
    return (
        [each for each in readers if found.get(fd_of(each), 0) & (POLLIN | _ALWAYS_REPORTED)],
        [each for each in writers if found.get(fd_of(each), 0) & (POLLOUT | POLLERR)],
        [],
    )
