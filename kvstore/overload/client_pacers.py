"""``ClientPacers``: the queues that keep a burst of clients from stalling the event loop.

Each kind of work has its own ``Pacer``. So a request does not wait behind thousands of disconnects,
and steady requests do not keep closed connections open.
"""

from __future__ import annotations

from raft.transport.event_loop import EventLoop
from raft.transport.pacer import TOKENS_MAX, Pacer


class ClientPacers:
    """The pacers for a node's client connections."""

    def __init__(self, loop: EventLoop) -> None:
        self.requests = Pacer(loop)  # wakes threads that have a request to answer
        self.exits = Pacer(loop)  # wakes threads that only close their connection, or exit
        # Closes connections directly on the event loop, without waking a thread. It gets a high
        # rate because it must keep up with new connections.
        self.closes = Pacer(loop, iteration_tokens_min=TOKENS_MAX)

    def close(self) -> None:
        """Stop pacing, because the node is shutting down. Any thread may call this."""
        for pacer in (self.requests, self.exits, self.closes):
            pacer.close()
