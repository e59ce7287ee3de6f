"""``Barrier``: makes a command wait until this node has caught up with the cluster.

Without that wait, the command could miss a write that its client has already seen on another node.

A command waits by calling ``Client.pass_barrier``. On the client's own thread, that call blocks.
The event loop must not block, so there it raises BarrierNeededError. ``ClientReader`` runs the
command again when the wait is over.
"""

import math
import threading
from collections.abc import Callable
from typing import NamedTuple

from kvstore.protocol.would_block import WouldBlockError
from raft.core.errors import RaftError
from raft.util.clock import Clock

# Called when a wait for this node to catch up with the log has ended. The argument is the error, or
# None on success.
OnPassed = Callable[[RaftError | None], None]


class Barrier(NamedTuple):
    """A wait until this node has caught up with the writes made through other nodes.

    One call of ``start`` can serve many waiting commands, but only those that arrived before the
    call.
    """

    start: Callable[[OnPassed], None]  # Any thread may call it, and it does not block.
    # After this long, the waiting command runs even though the node has not caught up.
    timeout_s: float = math.inf

    def wait(self, clock: Clock) -> None:
        """Block until this node has applied the latest writes, but for at most ``timeout_s``.

        May raise a RaftError.
        """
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
    """A command can't run until this node has caught up, and must not block the event loop.

    The caller waits with ``barrier``, and then runs the command again.
    """

    def __init__(self, barrier: Barrier) -> None:
        self.barrier = barrier
