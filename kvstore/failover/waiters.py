"""The wait for a handshake's turn, for threads and for tasks. Any thread may end it."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress


class ThreadWaiter:
    """Blocks its thread. A bare lock, since an exception could leave that of an ``Event`` held."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def wake(self) -> None:
        with suppress(RuntimeError):  # it was woken already
            self._lock.release()

    async def wait(self, timeout_s: float) -> None:
        self._lock.acquire(timeout=timeout_s)


class TaskWaiter:
    """Suspends its task. Not with ``asyncio.timeout``, which would cancel an application's task."""

    def __init__(self) -> None:
        self._loop, self._thread = asyncio.get_running_loop(), threading.get_ident()
        self._event = asyncio.Event()

    def wake(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            is_own = threading.get_ident() == self._thread
            (self._loop.call_soon if is_own else self._loop.call_soon_threadsafe)(self._event.set)

    async def wait(self, timeout_s: float) -> None:
        timer = self._loop.call_later(timeout_s, self._event.set)
        try:
            await self._event.wait()
        finally:
            timer.cancel()
            self._event.clear()
