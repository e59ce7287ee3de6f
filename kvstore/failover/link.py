"""``Link``: a connection to one node, which waits for a reply unless the node has failed.

When the node is silent, the link asks the failure detector why: see ``detector.py`` and
``silence.py``.

Rule 1: no request has a timeout of its own. Only a step of the handshake can time out.

Rule 2: a link never decides by itself that its node has failed. It fails over when the detector has
declared the node failed. If its requests are safe to resend, it fails over as soon as the detector
suspects a failure.

Rule 3: a client blocked in BLPOP or the like leaves a node that cannot serve only once another node
is known to serve. If the whole cluster is down, a failover would end in an error, so waiting is
better.

Rule 4: a subscriber can't tell a node that hangs from a quiet channel. So while it waits, it has
the detector probe a silent node as often as a request would. One probe serves all subscribers.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from kvstore.failover.clock import TIMER_ERROR_S, now_s
from kvstore.failover.delays import SILENCE_S_MIN
from kvstore.failover.detector import Prober
from kvstore.failover.errors import (
    DeadConnectionError,
    LinkError,
    ReplyError,
    SilenceError,
    VerdictError,
)
from kvstore.failover.nodes import KnownCluster, KnownNode
from kvstore.failover.outage import Deadline, Outage
from kvstore.failover.session import Session
from kvstore.failover.silence import Silence
from kvstore.protocol.timeouts import FAILOVER_TIMEOUT_S

# Reads a reply, waiting at most the given seconds. On a timeout it raises an error that
# ``_failure_of`` maps to SilenceError.
Reader = Callable[[float], Awaitable[Any]]

TIMEOUT_MIN_S: Final = 0.001  # 0 would make a socket non-blocking
# While the failure detector probes the node, a connection checks for the result this many times per
# ``silence_s``.
_POLLS_PER_TIMEOUT: Final = 10


@dataclass(frozen=True, slots=True)
class FailoverOptions:
    """A connection's options, as docs/REDIS_PY.md describes them."""

    silence_s: float
    failover_s: float = FAILOVER_TIMEOUT_S
    keeps_watches: bool = True
    connect_timeout_s: float | None = None
    # Whether to accept a new cluster id at the configured addresses, as after a restore from
    # backup. ``KnownCluster.is_replaced_by`` has the conditions.
    accepts_rebuilt_cluster: bool = False
    # True to shorten the timeouts for a node that usually answers quickly. ``silence_s`` is then
    # only their upper limit.
    is_adaptive: bool = False

    @property
    def first_wait_s(self) -> float:
        """How long a connection waits for a reply before the failure detector checks the node."""
        return min(SILENCE_S_MIN, self.silence_s) if self.is_adaptive else self.silence_s


class Link:
    """A connection to one node. The subclass ``FailoverConnection`` adds the failover."""

    def __init__(
        self, cluster: KnownCluster, session: Session, options: FailoverOptions, /, **others: Any
    ) -> None:
        """Create an unconnected link. ``others`` are passed on to the next base class."""
        self._cluster, self._session, self._options = cluster, session, options
        self._node = cluster.node_in_use
        # The address that the node advertises. It differs from ``_node`` behind a load balancer.
        self._own_address = self._node
        # The node's ``epoch`` and ``verdict_epoch``, as they were when we connected. The failure
        # detector replaces those objects to tell the node's connections to fail over. We notice
        # that by comparing them with these copies.
        self._epoch: object = None
        self._verdict_epoch: object = None
        self._is_ready = False  # connected, with login, database and so on restored
        self._unsent: bytes | memoryview = b""
        self._heard_s = 0.0  # when a byte was last sent or received
        # What the failure detector has found out since this connection went silent. It is set when
        # a read or write times out, and reset to None when a byte arrives.
        self._silence: Silence | None = None
        self._outage: Outage | None = None
        super().__init__(**others)

    def _use_node(self, node: KnownNode) -> None:
        """Switch to ``node``, and disregard its past failures."""
        self._node = self._own_address = node
        self._epoch, self._verdict_epoch = node.epoch, node.verdict_epoch

    def _forget_link(self) -> None:
        """Reset the per-socket state, because the socket is being closed."""
        self._is_ready = False
        self._unsent, self._session.token, self._silence = b"", b"", None

    def _is_listening(self) -> bool:
        """Whether the connection receives pushed messages."""
        return self._session.is_streaming

    def _can_continue(self) -> bool:
        """Whether another node can continue the pushed messages, if there are any, without a gap.

        If not, the connection is slower to fail over. It ignores failures that other connections
        have found, and waits until a probe of its own fails.
        """
        return self._session.subscriptions.can_continue and self._can_keep_cache()

    def _can_keep_cache(self) -> bool:
        """Whether a client-side cache, if there is one, can continue on another node."""
        return self._session.state.tracking.can_continue

    def _would_miss_messages(self) -> bool:
        return self._is_listening() and not self._can_continue()

    @property
    def _is_movable_subscriber(self) -> bool:
        return self._session.subscriptions.is_subscribed and self._can_continue()

    def _is_safe_to_move(self) -> bool:
        """Whether this connection can fail over without executing a request twice or losing state.

        Such a connection fails over as soon as the node is suspected, before the failure is
        certain.
        """
        loses_watches = bool(self._session.state.watches) and not self._options.keeps_watches
        return self._session.is_safe_to_move and self._can_keep_cache() and not loses_watches

    def _has_partial_frame(self) -> bool:
        """Whether only part of a pushed message has arrived, so that more bytes are due at once."""
        return False

    # ---- Requests and replies ----

    def _on_heard(self) -> None:
        self._node.detector.heard_s = self._heard_s = now_s()
        self._silence = None

    def _on_sent(self) -> None:
        """Restart the silence timer after a send.

        This does not count as hearing from the node, because the kernel accepts bytes even for a
        process that hangs.
        """
        self._heard_s, self._silence = now_s(), None

    async def _flush(self, deadline: Deadline) -> None:
        while self._unsent:
            size_bytes = len(self._unsent)
            if not self._io_write_unsent() and len(self._unsent) == size_bytes:
                self._on_silence(deadline)
            else:
                self._on_sent()

    async def _receive(
        self, read: Reader, deadline: Deadline, first_error: BaseException | None = None
    ) -> Any:
        """Call ``read``, and retry after each timeout unless the node or the connection has failed.

        If the caller has already tried a read that failed, it passes that error as ``first_error``.
        The error is then handled as if the first ``read`` here had raised it.
        """
        while True:
            try:
                if first_error is not None:
                    raise first_error
                result = await read(self._begin_wait(deadline.limit(self._next_wait_s())))
            except Exception as error:
                if not isinstance(self._failure_of(error), SilenceError):
                    raise
                first_error = None
            else:
                self._on_heard()
                return result
            self._on_silence(deadline)

    async def _ask(self, data: bytes, deadline: Deadline, count: int = 1) -> list[Any]:
        """Send internal requests, such as those of the handshake, and return ``count`` replies.

        An error reply is returned as a ReplyError. But if it says that the node can't serve, it is
        raised.
        """
        self._unsent = data
        self._on_sent()
        await self._flush(deadline)
        replies = []
        for _ in range(count):
            try:
                replies.append(await self._receive(self._io_read, deadline))
            except Exception as error:
                if not isinstance(failure := self._failure_of(error), ReplyError):
                    raise
                self._on_heard()
                replies.append(failure)
        return replies

    async def _require(self, request: bytes, deadline: Deadline) -> Any:
        """Send one internal request and return its reply. An error reply is raised."""
        (reply,) = await self._ask(request, deadline)
        if isinstance(reply, ReplyError):
            raise reply
        return reply

    # ---- Finding out why the node is silent ----

    def _next_wait_s(self) -> float:
        """Return the next read's timeout. When it expires, we check whether the node has failed."""
        silence = self._silence
        if silence is None:
            return (
                self._options.first_wait_s if self._may_fail_over_early else self._options.silence_s
            )
        if silence.is_pending or self._may_fail_over_early:
            return self._options.silence_s / _POLLS_PER_TIMEOUT
        return max(silence.question_due_s - now_s(), TIMEOUT_MIN_S)

    @property
    def _may_fail_over_early(self) -> bool:
        """Whether this connection may leave a silent node before the full silence timeout.

        That requires adaptive timeouts, another node to go to, and either a subscription, a
        client-side cache, or a request that should be answered at once, unlike BLPOP.
        """
        is_prompt = (
            not (self._is_ready and self._session.is_blocked)
            or self._is_movable_subscriber
            or (self._session.state.tracking.concerns_cache and self._can_continue())
        )
        return self._options.is_adaptive and is_prompt and len(self._cluster.nodes) > 1

    def _ask_early(self, waiting_since_s: float) -> None:
        """Have the detector probe the node early, before the full silence timeout has passed."""
        if self._node in self._cluster.balancers and self._own_address in self._cluster.nodes:
            self._use_node(self._own_address)
        if self._may_fail_over_early:
            detector = self._node.detector
            if self._is_ready and self._session.is_blocked:
                # No reply is overdue, however long a subscriber has waited for a message.
                waiting_since_s = max(waiting_since_s, now_s() - detector.delays.probe_after_s)
            detector.ask_early(self._io_prober(), waiting_since_s)

    def _on_silence(self, deadline: Deadline) -> None:
        """Handle a timeout of a read or write. A normal return means: keep waiting.

        Raises if the node or the connection has failed, or if the deadline has passed.
        """
        silence = self._begin_silence()
        if not deadline.is_poll and deadline.limit(1) == 0:
            if silence.needs_majority and not silence.has_report:
                self._node.detector.on_timeout(self._io_prober(), silence.started_s)
        else:
            self._check_silence(silence)
        deadline.check()

    def _begin_silence(self) -> Silence:
        """Return the ``Silence`` that tracks this wait for a reply, and create it if needed."""
        silence, session = self._silence, self._session
        if silence is None:
            is_due = session.is_reply_due or self._has_partial_frame()
            silence = self._silence = Silence(
                self._heard_s,
                self._options.silence_s,
                session.token,
                awaits_reply=is_due or not self._is_ready,
                needs_majority=not (self._is_ready and session.is_blocked),
                # A connection that looks dead may just be on a slow network. So each time we give
                # up a connection as dead during this outage, wait twice as long before giving up
                # the next.
                backoff=1 << (self._outage.dead_connections if self._outage else 0),
            )
        return silence

    def _check_silence(self, silence: Silence) -> None:
        """Raise a LinkError if the probes show that the node or this connection has failed.

        Otherwise request the next probe, if one is due.
        """
        if silence.node_failure is not None or self._is_outdated():
            raise VerdictError(str(silence.node_failure or self._node.detector.verdict or "forked"))
        if silence.is_misrouted:
            self._cluster.on_misrouted(self._node)
        self._ask_early(silence.started_s)
        waited_s = now_s() - silence.started_s + TIMER_ERROR_S
        if not (self._is_ready or silence.token) and waited_s >= self._step_timeout_s():
            raise SilenceError(f"{self._node}: no answer")
        # Normally the node answers a probe with a report on this connection, which shows whether
        # our request is just slow or the connection is dead. If no report has come by the failover
        # timeout, assume that the connection is dead. A wrong guess is harmless, because the
        # cluster does not execute a resent write twice.
        is_overdue = waited_s >= self._options.failover_s * silence.backoff
        if silence.is_dead if silence.has_report else is_overdue and silence.needs_majority:
            raise DeadConnectionError("the connection is dead, although its node works")
        if silence.is_answered and not (silence.needs_majority or silence.is_suspect):
            # The node is healthy, and the request is merely blocked, as in BLPOP. So consider any
            # failover finished, although no reply has arrived.
            self._outage = None
        alternatives = self._alternatives(silence)
        if any(node.detector.served_s > self._node.detector.unavailable_s for node in alternatives):
            raise VerdictError(
                f"{self._node} can't serve: see kv-cluster status --endpoints {self._node}"
            )
        if now_s() >= silence.question_due_s - TIMER_ERROR_S:
            self._node.detector.ask(self._io_prober(), silence)
            for node in alternatives:
                node.detector.ask(self._io_prober())

    def _alternatives(self, silence: Silence) -> list[KnownNode]:
        """Return the nodes that a client blocked in BLPOP or the like could fail over to.

        The list is empty while the current node can serve, and if the client can't be moved safely.
        """
        is_stuck = silence.is_answered and self._node.detector.unavailable_s < math.inf
        if is_stuck and not self._would_miss_messages() and self._is_safe_to_move():
            return [node for node in self._cluster.nodes if node is not self._node]
        return []

    def _is_outdated(self) -> bool:
        """Whether the failure detector wants this node's connections, and so ours, to fail over.

        A connection that would miss messages is exempt, and waits until a probe of its own fails.
        """
        node = self._node
        if self._epoch is node.epoch or self._would_miss_messages():
            return False
        return self._verdict_epoch is not node.verdict_epoch or self._is_safe_to_move()

    def _step_timeout_s(self) -> float:
        """Return the timeout for a step of the handshake.

        It grows each time a handshake with this node times out, because the node may just be busy
        or far away.
        """
        return self._options.silence_s * (
            1 + (self._outage.timeouts[self._node] if self._outage else 0)
        )

    def _begin_wait(self, timeout_s: float) -> float:
        if self._outage is not None:
            self._outage.begin_wait(timeout_s)
        return timeout_s

    # ---- From the driver ----

    def _failure_of(self, error: BaseException) -> LinkError | None:
        """Translate an error of the ``_io_`` methods. None if it is not a connection failure."""
        raise NotImplementedError

    def _io_write_unsent(self) -> bool:
        """Write as much of ``_unsent`` as the socket takes. Returns whether that was all."""
        raise NotImplementedError

    async def _io_read(self, timeout_s: float) -> Any:
        """Read a reply, and time out if no byte arrives for ``timeout_s``.

        An implementation must not close the connection on an error. It must set ``_silence`` to
        None whenever bytes arrive, even if the reply is still incomplete.
        """
        raise NotImplementedError

    def _io_prober(self) -> Prober:
        """Return the ``Prober``, which does the network I/O for the failure detector."""
        raise NotImplementedError
