"""``Link``: a connection to one node, which waits for replies as long as the node is working on them.

When the node is silent, the link asks the failure detector why: see ``detector.py`` and ``silence.py``.

Rule 1: no request has a timeout of its own. Only a step of the handshake can time out.
Rule 2: a link never decides by itself that its node has failed. It leaves after the detector's
verdict, and also after a mere suspicion if moving is safe.
Rule 3: a blocked request, such as BLPOP, leaves a node that cannot serve only when another node is
known to serve. Searching blindly would end in an error after the failover timeout.
"""

from __future__ import annotations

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
_POLLS_PER_TIMEOUT: Final = 10  # the polling rate while it waits for the detector


@dataclass(frozen=True, slots=True)
class FailoverOptions:
    """A connection's options, as docs/REDIS_PY.md describes them."""

    silence_s: float
    failover_s: float = FAILOVER_TIMEOUT_S
    keeps_watches: bool = True
    connect_timeout_s: float | None = None
    accepts_rebuilt_cluster: bool = False  # see ``KnownCluster.is_replaced_by``
    is_adaptive: bool = False  # adapt the timeouts to measured delays, up to ``silence_s``

    @property
    def first_wait_s(self) -> float:
        """How long a connection waits for a reply before it first asks the detector."""
        return min(SILENCE_S_MIN, self.silence_s) if self.is_adaptive else self.silence_s


class Link:
    """The connection to the current node. ``FailoverConnection`` adds the move to the next."""

    def __init__(
        self, cluster: KnownCluster, session: Session, options: FailoverOptions, /, **others: Any
    ) -> None:
        """Create an unconnected link. ``others`` are passed on to the next base class."""
        self._cluster, self._session, self._options = cluster, session, options
        self._node = cluster.node_in_use
        self._own_address = self._node  # differs from ``_node`` behind a load balancer
        # The node's epochs at the time of connecting. The detector replaces them to make
        # connections leave.
        self._epoch: object = None
        self._verdict_epoch: object = None
        self._is_ready = False  # connected, and with its state restored
        self._unsent: bytes | memoryview = b""
        self._heard_s = 0.0  # when a byte was last sent or received
        self._silence: Silence | None = None  # set from the first timeout until a byte arrives
        self._outage: Outage | None = None
        super().__init__(**others)

    def _use_node(self, node: KnownNode) -> None:
        """Make this the current node, whose detector's verdicts apply from now on."""
        self._node = self._own_address = node
        self._epoch, self._verdict_epoch = node.epoch, node.verdict_epoch

    def _forget_link(self) -> None:
        """Reset the per-socket state, because the driver is closing the socket."""
        self._is_ready = False
        self._unsent, self._session.token, self._silence = b"", b"", None

    def _is_listening(self) -> bool:
        """Whether the connection receives pushed messages, which a move would lose.

        Such a connection ignores general verdicts, and moves only if its own probe finds a failure.
        """
        return self._session.is_streaming

    def _is_safe_to_move(self) -> bool:
        """Whether moving loses nothing, so that a mere suspicion is enough to leave the node."""
        state = self._session.state
        loses_watches = bool(state.watches) and not self._options.keeps_watches
        return self._session.is_safe_to_move and not (state.is_tracking or loses_watches)

    def _has_partial_frame(self) -> bool:
        """Whether part of a message has arrived. The rest is then due as promptly as a reply."""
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
        """Call ``read`` until it succeeds, for as long as the node and the connection live.

        ``first_error`` is the error of a read that the driver has already tried.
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
        """Send the driver's own requests, and return ``count`` replies.

        An error reply is returned as a ReplyError, unless it says that the node can't serve.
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
        """Send one of the driver's own requests and return its reply. An error reply is raised."""
        (reply,) = await self._ask(request, deadline)
        if isinstance(reply, ReplyError):
            raise reply
        return reply

    # ---- Finding out why the node is silent ----

    def _next_wait_s(self) -> float:
        """How long to wait for bytes before ``_on_silence`` is due."""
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
        """Whether timeouts are adaptive, a prompt reply is due, and there is another node to use."""
        is_prompt = not (self._is_ready and self._session.is_blocked)
        return self._options.is_adaptive and is_prompt and len(self._cluster.nodes) > 1

    def _ask_early(self, waiting_since_s: float) -> None:
        """Have the detector probe the node early, before the full silence timeout has passed."""
        if self._node in self._cluster.balancers and self._own_address in self._cluster.nodes:
            self._use_node(self._own_address)
        if self._may_fail_over_early:
            self._node.detector.ask_early(self._io_prober(), waiting_since_s)

    def _on_silence(self, deadline: Deadline) -> None:
        """Handle a timeout of a read or write. Return if it is worth waiting longer.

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
        """Return the record of the current silence, and create it if there is none."""
        silence, session = self._silence, self._session
        if silence is None:
            is_due = session.is_reply_due or self._has_partial_frame()
            silence = self._silence = Silence(
                self._heard_s,
                self._options.silence_s,
                session.token,
                awaits_reply=is_due or not self._is_ready,
                needs_majority=not (self._is_ready and session.is_blocked),
                # The grace period doubles with each connection that was declared dead, in case the
                # network is merely slow.
                backoff=1 << (self._outage.dead_connections if self._outage else 0),
            )
        return silence

    def _check_silence(self, silence: Silence) -> None:
        """Raise the failure that the detector has found, if any. Otherwise ask again when due."""
        if silence.node_failure is not None or self._is_outdated():
            raise VerdictError(str(silence.node_failure or self._node.detector.verdict or "forked"))
        if silence.is_misrouted:
            self._cluster.on_misrouted(self._node)
        self._ask_early(silence.started_s)
        waited_s = now_s() - silence.started_s + TIMER_ERROR_S
        if not (self._is_ready or silence.token) and waited_s >= self._step_timeout_s():
            raise SilenceError(f"{self._node}: no answer")
        # Without a report from the node, a slow request cannot be told from a dead connection.
        # After the failover timeout, assume a dead connection, because resuming is safe either way.
        is_overdue = waited_s >= self._options.failover_s * silence.backoff
        if silence.is_dead if silence.has_report else is_overdue and silence.needs_majority:
            raise DeadConnectionError("the connection is dead, although its node works")
        if silence.is_answered and not (silence.needs_majority or silence.is_suspect):
            self._outage = None  # the node has the blocked request, so the outage is over
        alternatives = self._alternatives(silence)
        if any(node.detector.served_s > self._node.detector.unavailable_s for node in alternatives):
            raise VerdictError(f"{self._node} can't serve: see kv-cluster status")
        if now_s() >= silence.question_due_s - TIMER_ERROR_S:
            self._node.detector.ask(self._io_prober(), silence)
            for node in alternatives:
                node.detector.ask(self._io_prober())

    def _alternatives(self, silence: Silence) -> list[KnownNode]:
        """Return the other nodes if this one cannot serve and the request may move. Else []."""
        is_stuck = silence.is_answered and self._node.detector.unavailable_s < math.inf
        if is_stuck and not self._is_listening() and self._is_safe_to_move():
            return [node for node in self._cluster.nodes if node is not self._node]
        return []

    def _is_outdated(self) -> bool:
        """Whether the detector has told this connection to leave its node.

        A connection that receives pushed messages ignores this, and relies on its own probes.
        """
        node = self._node
        if self._epoch is node.epoch or self._is_listening():
            return False
        return self._verdict_epoch is not node.verdict_epoch or self._is_safe_to_move()

    def _step_timeout_s(self) -> float:
        """Return the timeout for a step of the handshake.

        It grows with each handshake that timed out at this node, which may be busy or far away.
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

        An error must leave the connection open. Receiving part of a reply must reset ``_silence``.
        """
        raise NotImplementedError

    def _io_prober(self) -> Prober:
        """Return the I/O object that the detector uses to probe on this connection's behalf."""
        raise NotImplementedError
