"""``ClientPacers``: the queues that keep a burst of clients from stalling the event loop.

A ``Pacer`` is a token bucket that spreads a burst of calls over several iterations of the loop.
Each kind of work has its own. So a request does not wait behind thousands of disconnects, and a
steady flow of requests does not delay the closing of connections.
"""

from raft.transport.event_loop import EventLoop
from raft.transport.pacer import TOKENS_MAX, Pacer


class ClientPacers:
    """Token buckets that limit how fast a node wakes client threads and closes connections."""

    def __init__(self, loop: EventLoop) -> None:
        self.requests = Pacer(loop)  # Limits how fast client threads are woken to answer a request.
        self.exits = Pacer(loop)  # paces waking the threads that only have to close or exit
        # Limits how fast the event loop closes connections itself, without waking a thread. This
        # limit is high, because closing must keep up with the arrival of new connections.
        self.closes = Pacer(loop, iteration_tokens_min=TOKENS_MAX)

    def close(self) -> None:
        """Stop pacing, because the node is shutting down. Any thread may call this."""
        for pacer in (self.requests, self.exits, self.closes):
            pacer.close()
