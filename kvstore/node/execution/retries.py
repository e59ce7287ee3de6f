"""The retry policy, and the queue in which requests wait for their next attempt.

Rule 1: an error says "not done" only if the write was never proposed to Raft.

Rule 2: while no primary is known, a request is held briefly instead of refused. So a client sees a
short failover as a pause.

Rule 3: the commands of a pipeline share that wait. Once one of them has timed out, the rest fail
too, even if a primary has appeared. That keeps a client's commands in order.

The event loop retries all requests for the store (``RetryQueue``). A handler that blocks, such as
that of CONFIG SET, follows the same policy on its client's thread (``runner.py``).
"""

import math
from collections.abc import Callable
from typing import Final

from kvstore.errors import KVError, NoPrimaryError, from_raft
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.client_states import OPEN
from raft.core.errors import AskAgainError, NoLeaderError, NotLeaderError, RaftError
from raft.node import RaftNode

PRIMARY_WAIT_S: Final = 1.5
RETRY_S: Final = 0.01  # The pause between two attempts that have found no primary.


class RetryPolicy:
    """Decides whether the commands of one pipeline get another attempt."""

    __slots__ = ("_client", "_node", "held_until_s", "refusal")

    def __init__(self, client: Client) -> None:
        self._client, self._node = client, client.service.node
        # When the pipeline stops waiting for a primary. It is infinite until it has had to wait.
        self.held_until_s = math.inf
        self.refusal: KVError | None = None  # If set, the rest of the pipeline gets this error.

    def reset(self) -> None:
        self.held_until_s, self.refusal = math.inf, None

    def find_refusal(self) -> KVError | None:
        """Return the error with which the next command must fail without an attempt, if any."""
        if self.held_until_s < self._node.clock.now_s() and not self._node.has_leader:
            # The pipeline has waited its full time, and an attempt could wait that long again.
            self.refusal = NoPrimaryError()
        return self.refusal

    def judge(self, error: RaftError, began_s: float) -> KVError | None:
        """Return the client's error for an attempt that began at ``began_s``, or None to retry."""
        if not isinstance(error, NoLeaderError | NotLeaderError):
            return from_raft(error)
        if self._is_retry_useless(error):
            refusal = from_raft(error)
            # On a closing connection, no later command may execute ahead of the refused one.
            self.refusal = None if self._client.state is OPEN else refusal
            return refusal
        if isinstance(error, AskAgainError):
            return None  # Raft has held the request until a primary appeared.
        self.held_until_s = min(self.held_until_s, began_s + PRIMARY_WAIT_S)
        # A stalled node has a primary, but can't keep up with it. The client should use another.
        if self._node.stall_reason or self.held_until_s <= self._node.clock.now_s():
            return self.give_up(error)
        return None

    def give_up(self, error: RaftError) -> KVError:
        """Return the client's error for ``error``, which the rest of the pipeline gets too."""
        self.refusal = from_raft(error)
        return self.refusal

    def _is_retry_useless(self, error: RaftError) -> bool:
        client = self._client
        if self._node.internal.is_stopping:
            return True
        if client.is_served_by_any_node:
            # A client that has disconnected may have resent the command to another node by now.
            return client.socket.has_peer_closed()
        return isinstance(error, NotLeaderError)


class RetryQueue:
    """Holds requests until a primary is known, or their time is up. Only the event loop uses it."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._held: list[tuple[float, Callable[[], None]]] = []
        self._timer = node.loop.call_at(math.inf, self._release_due)

    def hold(self, until_s: float, retry: Callable[[], None]) -> None:
        """Call ``retry`` once a primary is known or this node stops, but at ``until_s`` at most."""
        if not self._held:
            self._timer.reschedule(self._node.clock.now_s() + RETRY_S)
        self._held.append((until_s, retry))

    def _release_due(self) -> None:
        node, now_s = self._node, self._node.clock.now_s()
        held, self._held = self._held, []
        for until_s, retry in held:
            if until_s <= now_s or node.has_leader or node.internal.is_stopping:
                retry()
            else:
                self.hold(until_s, retry)
