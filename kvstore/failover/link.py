"""``Link``: a connection to one node, which waits for replies as long as the node is working on them.

When the node is silent, a probe on a second connection asks why: see ``silence.py``.

Rule 1: no request has a timeout of its own. Only a probe, or a step of connecting, can time out.
Rule 2: time in which the client did not run is no evidence against a node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from kvstore.failover.clock import now_s
from kvstore.failover.commands import pack
from kvstore.failover.errors import (
    TOO_MANY_CLIENTS,
    DeadConnectionError,
    LinkError,
    NodeUnavailableError,
    RefusedError,
    ReplyError,
    SilenceError,
)
from kvstore.failover.nodes import Cluster
from kvstore.failover.outage import LATE_FACTOR, Deadline, Outage
from kvstore.failover.session import HELLO, Session
from kvstore.failover.silence import Silence

# Waits for the given seconds at most, or raises an error that stands for a SilenceError.
Reader = Callable[[float], Awaitable[Any]]

FAILOVER_TIMEOUT_S: Final = 30.0
TIMEOUT_MIN_S: Final = 0.001  # 0 would make a socket non-blocking
READ: Final = pack(b"EXISTS", b"")  # any node that can serve answers it
_TIMER_ERROR_S: Final = 0.002  # by which a timeout may end early
# The timeouts of a step, as multiples of the first, while the client itself keeps running late.
_STEP_FACTORS: Final = (1, 4, 16)
# Multiples of the silence timeout. A suspect connection is probed after half of it, and the first two
# must be less than that.
_PROBE_REUSE_FACTOR: Final = 0.4  # another connection's probe counts for this long
_GRACE_FACTOR: Final = 0.4  # for bytes that are in flight
_PROBE_IDLE_FACTOR: Final = 3  # after this, the probe connection may be dead itself


@dataclass(frozen=True, slots=True)
class FailoverOptions:
    """A connection's options, as docs/REDIS_PY.md describes them."""

    silence_s: float
    failover_s: float = FAILOVER_TIMEOUT_S
    keeps_watches: bool = True
    connect_timeout_s: float | None = None
    accepts_rebuilt_cluster: bool = False  # see ``Cluster.is_replaced_by``


class Link:
    """The connection to the current node. ``FailoverConnection`` adds the move to the next."""

    def __init__(
        self, cluster: Cluster, session: Session, options: FailoverOptions, /, **others: Any
    ) -> None:
        """``others`` are for the next base class."""
        self._cluster, self._session, self._options = cluster, session, options
        self._node = cluster.best_node()
        self._epoch: object = None  # the node's epoch when this connected
        self._is_ready = False  # connected, and with its state restored
        self._unsent: bytes | memoryview = b""
        self._heard_s = 0.0  # when a byte last went either way, or the node answered a probe
        self._silence: Silence | None = None  # from the first timeout until a byte arrives
        self._outage: Outage | None = None
        self._probe: Any = None  # a second connection to the node, opened when it is silent
        self._probed_s = 0.0  # when that was last used
        super().__init__(**others)

    def _forget_link(self) -> None:
        """Reset what belongs to the connection that the driver is closing."""
        self._is_ready = False
        self._unsent, self._session.token, self._silence = b"", b"", None

    def _is_listening(self) -> bool:
        """Whether a move would lose messages, so that only this connection's own failure causes one."""
        return self._session.is_streaming

    def _has_partial_frame(self) -> bool:
        """Whether a message has begun to arrive, so that its rest is due like a reply."""
        return False

    # ---- Requests and replies ----

    def _on_heard(self) -> None:
        self._heard_s, self._silence = now_s(), None

    async def _flush(self, deadline: Deadline) -> None:
        while self._unsent:
            size_bytes = len(self._unsent)
            if not self._io_write_unsent() and len(self._unsent) == size_bytes:
                await self._on_silence(deadline)
            else:
                self._on_heard()

    async def _receive(
        self, read: Reader, deadline: Deadline, first_error: BaseException | None = None
    ) -> Any:
        """Call ``read`` until it succeeds, for as long as the node answers probes.

        ``first_error`` is that of a read which the driver has tried already.
        """
        while True:
            try:
                if first_error is not None:
                    raise first_error
                result = await read(self._begin_wait(deadline.limit(self._probe_interval_s)))
            except Exception as error:
                if not isinstance(self._failure_of(error), SilenceError):
                    raise
                first_error = None
            else:
                self._on_heard()
                return result
            await self._on_silence(deadline)

    async def _ask(self, data: bytes, deadline: Deadline, count: int = 1) -> list[Any]:
        """Send the driver's own requests, and return ``count`` replies.

        An error reply is returned as a ReplyError, unless it says that the node can't serve.
        """
        self._unsent = data
        self._on_heard()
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
        """The reply to one of the driver's own requests. Raises an error reply."""
        (reply,) = await self._ask(request, deadline)
        if isinstance(reply, ReplyError):
            raise reply
        return reply

    # ---- Finding out why the node is silent ----

    @property
    def _probe_interval_s(self) -> float:
        is_suspect = self._silence is not None and self._silence.is_suspect
        return self._options.silence_s / (2 if is_suspect else 1)

    async def _on_silence(self, deadline: Deadline) -> None:
        """Return if it is worth waiting on. Raises if the node or the connection has failed."""
        step = deadline.for_step()
        step.check()
        silence = self._begin_silence()
        if self._is_dead(silence):
            raise DeadConnectionError("the connection is dead, although its node works")
        if now_s() - self._heard_s >= self._probe_interval_s - _TIMER_ERROR_S:
            await self._probe_if_due(silence, step)
            self._heard_s = now_s()
            if self._is_ready and self._session.is_blocked and not silence.is_suspect:
                self._outage = None
        deadline.check()

    def _begin_silence(self) -> Silence:
        """The current silence, or else a new one."""
        if self._silence is None:
            grace_s = _GRACE_FACTOR * self._options.silence_s * self._wait_factor()
            is_due = self._session.is_reply_due or self._has_partial_frame()
            awaits_reply = is_due or not self._is_ready
            silence = Silence(self._heard_s, awaits_reply=awaits_reply, grace_s=grace_s)
            self._silence = silence
            return silence
        return self._silence

    def _wait_factor(self) -> int:
        """Doubles with each dead connection, in case the network is merely slow."""
        return 1 << (self._outage.dead_connections if self._outage else 0)

    def _is_dead(self, silence: Silence) -> bool:
        if silence.has_report:
            return silence.is_dead
        # Without a report, a slow request looks the same. To resume it is safe, but costs time.
        waited_s = now_s() - silence.started_s
        limit_s = self._options.failover_s
        if not (self._is_ready or self._session.token):  # it has yet to answer HELLO
            limit_s = self._options.silence_s
        may_block = self._is_ready and self._session.is_blocked
        return waited_s >= limit_s * self._wait_factor() and not may_block

    def _ask_next_probe(self, silence: Silence) -> None:
        """Have the node's next probe, by whichever connection, report on this one."""
        if token := self._session.token:
            self._node.probes.ask_about(token, silence)

    def _is_outdated(self) -> bool:
        """Whether another connection has found the node unavailable, so that this one must move too."""
        return self._epoch is not self._node.epoch and not self._is_listening()

    def _check_epoch(self) -> None:
        if self._is_outdated():
            raise LinkError("another connection has found the node unavailable")

    async def _probe_if_due(self, silence: Silence, deadline: Deadline) -> None:
        """Raise unless the node has just said, on a second connection, that it can serve."""
        self._check_epoch()
        # A node without a majority ends blocked requests and subscriptions by itself, so their
        # frequent probes need not cost a round of messages.
        needs_majority = not self._session.is_blocked
        self._ask_next_probe(silence)
        age_s = self._node.probes.age_s(needs_majority=needs_majority)
        if age_s >= _PROBE_REUSE_FACTOR * self._options.silence_s:
            await self._probe_node(deadline, needs_majority=needs_majority)

    async def _probe_node(self, deadline: Deadline, *, needs_majority: bool) -> None:
        """Raise unless the node can serve, and get its reports on all silent connections."""
        for _ in range(self._node.probes.rounds_needed):
            if not await self._probe_once(deadline, needs_majority=needs_majority):
                return
            needs_majority = False

    async def _probe_once(self, deadline: Deadline, *, needs_majority: bool) -> bool:
        """Returns False if the node has refused the probe, which shows that it is alive, too."""
        probes = self._node.probes
        request, asked = READ if needs_majority else HELLO, dict[bytes, Silence]()
        if self._session.token:
            request, asked = probes.begin(needs_majority=needs_majority)
        asked_s = now_s()
        try:
            reply = await self._with_timeout(partial(self._send_probe, request), deadline)
        except Exception as error:
            if (failure := self._failure_of(error)) is None:
                raise
            if isinstance(failure, SilenceError):
                deadline.check()
                raise SilenceError("the node is silent") from None
            if not (isinstance(failure, RefusedError) or TOO_MANY_CLIENTS in str(failure)):
                raise NodeUnavailableError(str(failure)) from None
            probes.on_refusal(asked)
            return False
        probes.on_reply(asked, asked_s, reply, needs_majority=needs_majority)
        return True

    def _probe_logins(self) -> list[bytes]:
        """What a new probe connection sends first. Nodes before 0.9.0 need a login."""
        return self._session.state.logins

    async def _send_probe(self, request: bytes, timeout_s: float) -> Any:
        """Send a request on the probe connection, which is opened if need be, and return the reply."""
        probe, self._probe = self._probe, None
        if probe is not None:
            if self._is_probe_outdated():
                await self._io_close_probe(probe)
            else:
                try:
                    return await self._use_probe(probe, [request], timeout_s)
                except Exception as error:  # the node may have closed it
                    if type(self._failure_of(error)) is not LinkError:
                        raise
        requests = [*self._probe_logins(), request]
        return await self._use_probe(self._io_new_probe(), requests, timeout_s)

    def _is_probe_outdated(self) -> bool:
        return now_s() - self._probed_s > _PROBE_IDLE_FACTOR * self._options.silence_s

    async def _use_probe(self, probe: Any, requests: list[bytes], timeout_s: float) -> Any:
        """The reply to the last request. The probe connection is kept only after a success."""
        try:
            for request in requests:
                reply = await self._io_probe(probe, request, timeout_s)
        except BaseException:
            await self._io_close_probe(probe)
            raise
        self._probe, self._probed_s = probe, now_s()
        return reply

    async def _with_timeout(self, attempt: Reader, deadline: Deadline) -> Any:
        """Call ``attempt`` with a timeout, and again with more time if the client ran late (rule 2)."""
        first_s = self._options.silence_s * (self._outage.timeout_factor if self._outage else 1)
        for factor in _STEP_FACTORS:
            timeout_s = max(deadline.limit(first_s * factor), TIMEOUT_MIN_S)
            started_s = now_s()
            try:
                return await attempt(self._begin_wait(timeout_s))
            except Exception as error:
                if not isinstance(self._failure_of(error), SilenceError):
                    raise
                lateness = (now_s() - started_s) / (timeout_s * LATE_FACTOR)
                may_repeat = factor != _STEP_FACTORS[-1] and deadline.limit(1) > 0
                if not (may_repeat and lateness > 1 and lateness > self._io_address_count()):
                    raise
        raise AssertionError("the last attempt returns or raises")

    def _begin_wait(self, timeout_s: float) -> float:
        if self._outage is not None:
            self._outage.begin_wait(timeout_s)
        return timeout_s

    # ---- From the driver ----

    def _failure_of(self, error: BaseException) -> LinkError | None:
        """What an error of the ``_io_`` methods means; None if it is not about the connection."""
        raise NotImplementedError

    def _io_write_unsent(self) -> bool:
        """Write as much of ``_unsent`` as the socket takes. Returns whether that was all."""
        raise NotImplementedError

    async def _io_read(self, timeout_s: float) -> Any:
        """Read a reply, unless no byte arrives for this long. An error leaves the connection open.

        A part of a reply ends the ``_silence``.
        """
        raise NotImplementedError

    def _io_address_count(self) -> int:
        """How many times the timeout an attempt to connect may take."""
        return 1

    def _io_new_probe(self) -> Any:
        """A probe connection to ``_node``, which connects at its first request."""
        raise NotImplementedError

    async def _io_probe(self, probe: Any, request: bytes, timeout_s: float) -> Any:
        """Send a request on a probe connection, and return the reply."""
        raise NotImplementedError

    async def _io_close_probe(self, probe: Any) -> None:
        raise NotImplementedError
