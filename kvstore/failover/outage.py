"""The caller's deadline, and the failures of a connection since it last worked."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.errors import (
    DeadConnectionError,
    DeadlineError,
    LinkError,
    RefusedError,
    SilenceError,
)
from kvstore.failover.nodes import Node

PAUSE_S: Final = 0.05  # after each round through all nodes
PAUSE_MAX_S: Final = 0.2
LATE_FACTOR: Final = 1.25  # a wait that ends so much later shows that the client did not run
_BETWEEN_WAITS_S: Final = 0.1  # the client's own work


@dataclass(frozen=True, slots=True)
class Deadline:
    """The end of a caller's timeout, on the clock of ``now_s``."""

    at_s: float
    # A poll leaves the connection open when its time is up. It lets a probe or a connection attempt
    # finish, or short polls would never get through a failover.
    is_poll: bool = False

    @classmethod
    def after(
        cls, timeout_s: float | None, *, is_poll: bool = False, started_s: float | None = None
    ) -> Deadline:
        if timeout_s is None:
            return cls(math.inf, is_poll)
        return cls((started_s or now_s()) + timeout_s, is_poll)

    def limit(self, duration_s: float) -> float:
        """``duration_s``, or the time left if that is less."""
        return max(0.0, min(duration_s, self.at_s - now_s()))

    def for_step(self) -> Deadline:
        """The deadline of a probe or a connection attempt."""
        return Deadline(math.inf) if self.is_poll else self

    def check(self) -> None:
        if now_s() >= self.at_s:
            raise DeadlineError


class Outage:
    """The failures of one connection since it last worked."""

    def __init__(self, node_count: int) -> None:
        self.last_failure: LinkError | None = None
        self.refusal: RefusedError | None = None  # the last one
        # By the last attempt at each node that has answered. None: it did not serve.
        self.cluster_ids: dict[Node, str | None] = {}
        self.has_logged_in = False  # at some node with data
        self.dead_connections = 0
        self._node_count = node_count
        self._failures = self._timeouts = 0
        self._elapsed_s = self._wait_s = 0.0
        self._wait_began_s = now_s()

    @property
    def elapsed_s(self) -> float:
        """The duration so far, without the time in which the client did not run."""
        wait_max_s = self._wait_s * LATE_FACTOR + _BETWEEN_WAITS_S
        return self._elapsed_s + min(now_s() - self._wait_began_s, wait_max_s)

    def begin_wait(self, timeout_s: float) -> None:
        """Count the time from now on as that of a wait with this timeout."""
        self._elapsed_s, self._wait_s, self._wait_began_s = self.elapsed_s, timeout_s, now_s()

    def add(self, failure: LinkError) -> None:
        self.last_failure = failure
        self.dead_connections += isinstance(failure, DeadConnectionError)
        self._failures += 1
        self._timeouts += isinstance(failure, SilenceError)

    @property
    def has_tried_all(self) -> bool:
        return self._failures >= self._node_count

    @property
    def pause_s(self) -> float:
        """How long to wait before the next attempt."""
        rounds, rest = divmod(self._failures, self._node_count)
        return 0.0 if rest else min(rounds * PAUSE_S, PAUSE_MAX_S)

    @property
    def timeout_factor(self) -> int:
        """Grows while all nodes time out: they may be slow or far away rather than down."""
        return 1 + self._timeouts // self._node_count
