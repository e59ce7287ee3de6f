"""Helpers that wait for a condition, with a deadline that only a failing test reaches."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from raft.core.errors import RaftError

# How long a test waits before it fails. A test that passes never waits that long.
WAIT_TIMEOUT_S: Final = 120.0


def eventually[T](
    condition: Callable[[], T | None],
    what: str,
    within_s: float = WAIT_TIMEOUT_S,
    explain: Callable[[], str] = str,
) -> T:
    """Poll ``condition`` and return its first truthy value. On timeout, fail with ``what``."""
    began = time.monotonic()
    while True:
        value = condition()
        if value:
            return value
        waited_s = time.monotonic() - began
        if waited_s > within_s:
            raise AssertionError(f"not within {within_s:g} s: {what}\n{explain()}")
        # Back off, because many conditions query nodes, and fast polling would use most of a CPU
        # core.
        time.sleep(min(max(0.01, waited_s / 20), 0.05))


def in_thread[T](call: Callable[[], T]) -> Future[T]:
    """Run ``call`` in a new thread, and return a future for its result."""
    with_result: Future[T] = Future()

    def run() -> None:
        try:
            with_result.set_result(call())
        except RaftError as error:
            with_result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return with_result
