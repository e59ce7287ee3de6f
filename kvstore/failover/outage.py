"""The caller's deadline, and the failures of a connection since it last worked."""

import math
from collections import Counter
from dataclasses import dataclass
from typing import Final

from kvstore.failover.clock import longest_wait_s, now_s
from kvstore.failover.errors import (
    DeadConnectionError,
    DeadlineError,
    LinkError,
    RefusedError,
    SilenceError,
    VerdictError,
)
from kvstore.failover.nodes import KnownCluster, KnownNode
from kvstore.failover.silence import Silence

PAUSE_S: Final = 0.05  # the pause grows by this much each time that all nodes have been tried
PAUSE_MAX_S: Final = 0.2
_BREAKS_PER_ROUND: Final = 2
_TIMEOUTS_PER_ROUND: Final = 4


@dataclass(frozen=True, slots=True)
class Deadline:
    """The end of a caller's timeout, on the clock of ``now_s``."""

    at_s: float
    # True if the caller is only polling, as in ``get_message(timeout=0.1)``. The connection then
    # stays open when the time is up. A connection attempt that has begun may also run past such a
    # deadline, or a caller with short polls would never complete a failover.
    is_poll: bool = False

    @classmethod
    def after(
        cls, timeout_s: float | None, *, is_poll: bool = False, started_s: float | None = None
    ) -> Deadline:
        if timeout_s is None:
            return cls(math.inf, is_poll)
        return cls((started_s or now_s()) + timeout_s, is_poll)

    def limit(self, duration_s: float) -> float:
        """Return ``duration_s``, or the time left until the deadline if that is less."""
        return max(0.0, min(duration_s, self.at_s - now_s()))

    def for_step(self) -> Deadline:
        """Return the deadline for one connection attempt.

        There is no limit if the caller is only polling (``is_poll``), because its timeout may be
        too short to connect.
        """
        return Deadline(math.inf) if self.is_poll else self

    def check(self) -> None:
        if now_s() >= self.at_s:
            raise DeadlineError


class Outage:
    """The failures of one connection since it last worked."""

    def __init__(self, cluster: KnownCluster) -> None:
        self.last_failure: LinkError | None = None
        # The last error that waiting won't cure, such as a wrong password or certificate.
        self.refusal: RefusedError | None = None
        # The cluster id that each node reported at the last attempt, or None if it answered but
        # could not serve.
        self.cluster_ids: dict[KnownNode, str | None] = {}
        self.has_logged_in = False  # whether any node, except a witness, has accepted the login
        self.dead_connections = 0
        self.timeouts: Counter[KnownNode] = Counter()  # how many handshakes timed out at each node
        # Our pending request for a probe of the node that we have just lost. Its result decides
        # whether we reconnect to that node or to another.
        self.question: Silence | None = None
        self._cluster = cluster
        self._failures: Counter[KnownNode] = Counter()
        # How often each node refused the connection, or was declared failed by the detector.
        self._refusals: Counter[KnownNode] = Counter()
        self._skipped_rounds: Counter[KnownNode] = Counter()
        self._elapsed_s = self._wait_s = 0.0
        self._wait_began_s = now_s()

    @property
    def elapsed_s(self) -> float:
        """How long the outage has lasted, not counting time in which this process was paused."""
        return self._elapsed_s + min(now_s() - self._wait_began_s, longest_wait_s(self._wait_s))

    def begin_wait(self, timeout_s: float) -> None:
        """Note that a wait of at most ``timeout_s`` begins.

        If the wait takes much longer, this process must have been suspended. The extra time then
        does not count as part of the outage.
        """
        self._elapsed_s, self._wait_s, self._wait_began_s = self.elapsed_s, timeout_s, now_s()

    def add(self, node: KnownNode, failure: LinkError, *, is_refusal: bool = False) -> None:
        self.last_failure = failure
        self.dead_connections += isinstance(failure, DeadConnectionError)
        self.timeouts[node] += isinstance(failure, SilenceError)
        self._failures[node] += 1
        if is_refusal or isinstance(failure, VerdictError):
            self._refusals[node] += 1
        # A silent node is skipped, and must not save up its turns. Otherwise, once it answers, it
        # would get all attempts until its count had caught up, even if only ``node`` can serve.
        rounds_min = self.rounds(node) - 1
        for other in self._cluster.nodes:
            self._skipped_rounds[other] += max(0, rounds_min - self.rounds(other))

    def on_refusal(self, node: KnownNode) -> None:
        """Note that the node has accepted the login, but can't serve this connection."""
        self._refusals[node] += 1

    def rounds(self, node: KnownNode) -> int:
        """Return a weighted count of the failures at this node. The lowest count is tried next.

        A refusal adds 1. Two broken connections add 1, because a single break says nothing about
        the node. Four handshake timeouts add 1, because the node may just be busy with other
        handshakes. A round in which the node was skipped adds 1 too.
        """
        refusals, timeouts = self._refusals[node], self.timeouts[node]
        breaks = self._failures[node] - refusals - timeouts
        failed = refusals + breaks // _BREAKS_PER_ROUND + timeouts // _TIMEOUTS_PER_ROUND
        return failed + self._skipped_rounds[node]

    def is_move_to(self, node: KnownNode) -> bool:
        """Whether connecting to ``node`` is a failover from another node.

        That requires that another node has failed, and ``node`` has not. Handshake timeouts at
        ``node`` don't count as failures.
        """
        return self._failures.total() > self._failures[node] == self.timeouts[node]

    @property
    def blames_only_a_node(self) -> bool:
        """Whether nothing has gone wrong so far, except that one node was declared failed."""
        count = self._failures.total()
        return count == 0 or (count == 1 and isinstance(self.last_failure, VerdictError))

    @property
    def has_tried_all(self) -> bool:
        nodes = self._cluster.nodes
        return all(node in self._failures or node.detector.is_silent for node in nodes)

    @property
    def have_all_refused(self) -> bool:
        """Whether every node has refused the connection, or has failed."""
        return all(self._refusals[node] or node.detector.is_silent for node in self._cluster.nodes)

    @property
    def pause_s(self) -> float:
        """How long to wait before the next attempt."""
        rounds, rest = divmod(self._failures.total(), len(self._cluster.nodes))
        return 0.0 if rest else min(rounds * PAUSE_S, PAUSE_MAX_S)
