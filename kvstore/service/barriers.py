"""``Barrier``: a wait until this node has applied what a client may have seen elsewhere.

A command says once which barrier it needs: ``Client.pass_barrier``. On the client's thread that
blocks. On the event loop it raises BarrierNeededError, and ``ClientReader`` runs the command again
behind the barrier.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import NamedTuple

from kvstore.protocol.would_block import WouldBlockError
from raft.core.errors import RaftError
from raft.util.clock import Clock

OnPassed = Callable[[RaftError | None], None]  # it gets the reason why the barrier has failed


class Barrier(NamedTuple):
    """One kind of barrier. Commands that arrive before it starts can share it."""

    start: Callable[[OnPassed], None]  # any thread; it does not block
    timeout_s: float = math.inf  # after that, the command runs anyway

    def wait(self, clock: Clock) -> None:
        """Start the barrier, and block until it is passed. Raises a RaftError."""
        done = threading.Event()
        errors: list[RaftError] = []

        def on_passed(error: RaftError | None) -> None:
            errors.extend(filter(None, [error]))
            done.set()

        self.start(on_passed)
        if self.timeout_s == math.inf:
            done.wait()
        else:
            clock.wait_until(clock.now_s() + self.timeout_s, done.wait)
        if errors:
            raise errors.pop()  # no variable may keep it: its traceback has this frame


class BarrierNeededError(WouldBlockError):
    """A command can run on the event loop once its barrier is passed."""

    def __init__(self, barrier: Barrier) -> None:
        self.barrier = barrier
