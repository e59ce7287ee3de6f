"""``Barrier``: a wait until this node has applied the writes that a client may have seen elsewhere.

A command that needs a barrier calls ``Client.pass_barrier``. On the client's thread, that call
blocks. On the event loop it raises BarrierNeededError, and ``ClientReader`` runs the command again
once the barrier has been passed.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import NamedTuple

from kvstore.protocol.would_block import WouldBlockError
from raft.core.errors import RaftError
from raft.util.clock import Clock

# The callback at the end of a barrier. It gets None, or the error if the barrier has failed.
OnPassed = Callable[[RaftError | None], None]


class Barrier(NamedTuple):
    """A way to wait until this node has applied the writes that a client may have seen elsewhere.

    All commands that ask for the same barrier before it starts can share one wait.
    """

    start: Callable[[OnPassed], None]  # Any thread may call it, and it does not block.
    # After this long, the waiting command runs even though the node has not caught up.
    timeout_s: float = math.inf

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
            # Remove the error from the list. Its traceback refers to this frame, which would form a
            # reference cycle.
            raise errors.pop()


class BarrierNeededError(WouldBlockError):
    """Raised on the event loop by a command that must wait for ``barrier`` and then run again."""

    def __init__(self, barrier: Barrier) -> None:
        self.barrier = barrier
