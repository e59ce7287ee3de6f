"""What a failure means, and when a failover gives up. No I/O."""

from __future__ import annotations

import math
import ssl
from dataclasses import dataclass
from typing import Final

from redis import exceptions

from kvstore.redis.clock import now_s

TIMEOUTS: Final = (exceptions.TimeoutError, TimeoutError)
CONNECTION_ERRORS: Final = (exceptions.ConnectionError, exceptions.TimeoutError, OSError)
PAUSE_S: Final = 0.05  # after each round through all nodes
PAUSE_MAX_S: Final = 0.2
LATE_FACTOR: Final = 1.25  # a wait that ends so much later shows that the client did not run
_BETWEEN_WAITS_S: Final = 0.1  # the client's own work
_TLS_CLOSED: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)


class NodeUnavailableError(exceptions.ConnectionError):
    """The node is silent, or says that it can't serve now. It never reaches the caller."""


class DeadConnectionError(exceptions.ConnectionError):
    """The node works, but this connection carries no data. It never reaches the caller."""


class DeadlineError(Exception):
    """The caller's timeout has run out. It never reaches the caller."""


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
        self.last_error: BaseException | None = None
        self.refusal: BaseException | None = None  # the last one: see ``is_refusal``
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

    def add(self, error: BaseException) -> None:
        self.last_error = error
        self.dead_connections += isinstance(error, DeadConnectionError)
        self._failures += 1
        self._timeouts += isinstance(error, TIMEOUTS)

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


def has_code(error: BaseException, code: str) -> bool:
    """Whether an error reply has this code. redis-py leaves codes it doesn't know in the text."""
    return type(error) is exceptions.ResponseError and str(error).startswith(code + " ")


def is_witness(error: BaseException) -> bool:
    """Whether an error reply is that of a witness, which has neither data nor users."""
    is_redirect = isinstance(error, exceptions.MovedError) or has_code(error, "MOVED")
    return is_redirect or "this node is a witness" in str(error)


def is_expired_batch(error: BaseException) -> bool:
    """Whether the rest of the batch was refused. The code alone could be that of a script's error."""
    return has_code(error, "EXPIRED") and "the batch is older than a session" in str(error)


def is_interrupted_batch(error: BaseException) -> bool:
    """Whether the batch must be resumed elsewhere. The code alone could be that of a script's error."""
    return has_code(error, "RESUME") and "continue with ONCE RESUME" in str(error)


def is_unavailable(error: BaseException) -> bool:
    """Whether an error reply says that another node may serve the request."""
    return (
        isinstance(error, exceptions.BusyLoadingError | exceptions.ClusterDownError)
        or has_code(error, "CLUSTERDOWN")
        or is_interrupted_batch(error)
        or is_witness(error)
    )


def is_refusal(error: BaseException) -> bool:
    """Whether connecting failed for a reason that waiting won't cure: login, TLS or options."""
    if isinstance(error, exceptions.AuthenticationError | exceptions.ResponseError):
        return not is_unavailable(error)
    cause = error.__cause__ or error.__context__  # redis-py wraps the errors of the socket
    return isinstance(cause, ssl.SSLError | FileNotFoundError) and not isinstance(
        cause, _TLS_CLOSED
    )


def may_follow_close(error: BaseException) -> bool:
    """Whether redis-py raises such an error when another thread closes a connection in a read."""
    return isinstance(error, CONNECTION_ERRORS) or type(error) in (AttributeError, ValueError)
