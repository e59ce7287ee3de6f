"""``Detector``: the failure detector, which decides for a whole process whether a node has failed.

When a connection hears nothing from its node, it asks the detector to *probe* the node, that is, to
send it a health check. One probe serves all connections that have asked. The detector runs only
while a requested probe is unfinished.

The code uses three terms:

- A *question* is one connection's request for a probe. Its class is ``Silence``.
- The *standing connection* is the detector's own connection, which it keeps open for probes.
- A *verdict* is the detector's announcement that the node has failed.

Rule 1: a busy node is not a dead one. Any byte from it, on any connection, shows that it is alive.

Rule 2: connections only report what they see. The detector decides when they fail over.

Rule 3: a requested probe is completed even if the connection that requested it has given up.

Rule 4: time during which this process was paused does not count against a node.

Rule 5: failure is detected in two stages. While a request waits, a node is *suspected* once it is
silent for much longer than its recent probes took (``delays.py``). Connections that can safely
resend their requests fail over at that point. The others wait for the verdict, which comes only
after the full timeout.

Threads share a detector without a lock, because a fork or an exception from a signal handler could
leave a lock held.
"""

import math
import os
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from kvstore.failover.clock import TIMER_ERROR_S, now_s, ran_late
from kvstore.failover.commands import pack
from kvstore.failover.delays import PATIENCE_S_MAX, Delays
from kvstore.failover.errors import (
    LinkError,
    NotServingError,
    RefusedError,
    ReplyError,
    SilenceError,
)
from kvstore.failover.silence import Silence
from kvstore.protocol.error_kinds import ErrorKind, error_kind

# One probe (ONCE PROBE) asks the node about at most this many connections. A probe is sent without
# a login, so it must fit into the node's limit of 16 KiB for such requests.
TOKENS_MAX: Final = 128
# The rate limit for probes: at most this many every ``silence_s`` seconds, except for those marked
# ``is_urgent``.
PROBES_PER_TIMEOUT: Final = 5
# A probe connection that was idle for this long is replaced, because a NAT may have dropped it.
IDLE_S_MAX: Final = 10.0
# A node that has failed to answer is avoided for this long, unless it is heard from sooner.
SILENT_S_MAX: Final = 10.0
# A probe is abandoned after ``_TIMEOUTS_MAX * timeout``. The same factor limits how far the timeout
# can grow for a node that keeps answering late.
_TIMEOUTS_MAX: Final = 4


class ProbedNode(Protocol):
    """The part of ``KnownNode`` that the detector uses. It avoids a circular import."""

    failed_s: float

    def drop_connections(self, *, is_certain: bool = True) -> None: ...


class ProbeConnection(Protocol):
    """The connection on which the detector sends its probes.

    ``read`` raises a LinkError on failure. After a SilenceError it can be called again.
    """

    def write(self, data: bytes) -> None: ...
    async def read(self, timeout_s: float) -> Any: ...
    def close(self) -> None: ...


class Prober(Protocol):
    """The I/O that the detector needs: connecting, sleeping, and running in the background.

    ``kvstore.redis`` and the proxy implement this with threads or asyncio tasks.
    """

    @property
    def silence_s(self) -> float: ...

    @property
    def is_adaptive(self) -> bool:
        """Whether timeouts adapt to a node's measured delays.

        If not, connections fail over after a fixed silence of ``2 * silence_s``.
        """

    def start(self, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Call ``run`` in a new thread or task, so that it outlives a caller that gives up."""

    async def open(self, node: Any, timeout_s: float) -> ProbeConnection:
        """Connect, without a login. Raises a LinkError."""

    async def sleep(self, duration_s: float) -> None: ...

    def on_verdict(self, node: Any, failure: LinkError) -> None:
        """Called when the detector finds that the node has failed, is suspect, or is stopping."""


class _NoAnswerError(Exception):
    """The detector's connection to the node is dead, although other connections still work."""


class Detector:
    """What this process knows of one node's health. Times are those of ``now_s``."""

    def __init__(self, node: ProbedNode) -> None:
        self._node = node
        self.heard_s = -math.inf  # when any connection last received a byte from the node
        # The error that the detector gave as its reason for the latest failover from this node.
        self.verdict: LinkError | None = None
        self.has_restarted = False  # the node was stopped gracefully, and is serving again
        self.has_stopped = False  # the node has announced a stop, and has not served since
        self.served_s = -math.inf  # when the node last reported SERVING
        self.unavailable_s = math.inf  # since when the node has only reported UNAVAILABLE
        self.delays = Delays()
        # ``ask_early`` requests a probe before the full silence timeout has passed. This is the
        # latest such request.
        self._early_question: Silence | None = None
        self._silent_s = -math.inf  # when the node last failed to answer in time
        # How many probes have timed out since the node last answered one in time. The higher this
        # count, the longer the next probe's timeout.
        self._silent_verdicts = 0
        self._questions: dict[Silence, Prober] = {}
        # The ``Prober`` that most recently requested a probe. Only that one can close the
        # detector's connection, by calling ``release``.
        self._owner: Prober | None = None
        self._probed_s = self._start_after_s = -math.inf
        # The running probe loop, and the open connection for probes. Both are stored by process id,
        # so that a forked child does not use its parent's. ``os.register_at_fork`` would not work
        # under uWSGI.
        self._runs: dict[int, object] = {}
        self._standing: dict[int, ProbeConnection] = {}

    @property
    def is_silent(self) -> bool:
        """Whether the node has lately failed to answer in time, and has not been heard since."""
        return self.heard_s < self._silent_s and self._was_silent_lately

    @property
    def _was_silent_lately(self) -> bool:
        return now_s() < self._silent_s + SILENT_S_MAX

    @property
    def _timeout_factor(self) -> int:
        """The multiplier of a probe's timeout. It grows by one with each unanswered probe."""
        return 1 + self._silent_verdicts if self._was_silent_lately else 1

    # ---- From connections ----

    def ask(self, prober: Prober, silence: Silence | None = None) -> None:
        """Request a probe of the node.

        A connection that is waiting for the node passes a ``Silence`` object. The probe then also
        asks whether the node is working on that connection's request, and stores the answer in the
        object.
        """
        silence = silence or Silence(now_s(), prober.silence_s)
        silence.on_asked()
        self._questions[silence] = self._owner = prober
        self._start(prober)

    def ask_early(self, prober: Prober, waiting_since_s: float) -> None:
        """Probe the node before the full silence timeout, because a request is waiting.

        A probe is sent if the node has sent nothing for a while. It is also sent if this request
        has waited unusually long. That catches a node that is cut off from the majority: it may
        still send bytes on other connections, but cannot serve.
        """
        if self._early_question in self._questions or self.is_silent:
            return
        quiet_since_s, time_s = max(self.heard_s, waiting_since_s), now_s() + TIMER_ERROR_S
        is_quiet = time_s - quiet_since_s >= self.delays.probe_after_s
        is_overdue = time_s - waiting_since_s >= max(PATIENCE_S_MAX, self.delays.suspect_after_s)
        if is_quiet or is_overdue:
            self._early_question = Silence(
                quiet_since_s, prober.silence_s, needs_majority=is_overdue, is_urgent=is_quiet
            )
            self.ask(prober, self._early_question)

    def on_timeout(self, prober: Prober, started_s: float) -> None:
        """Record that a reply which should have come at once has timed out, and probe the node.

        If the node has sent nothing since ``started_s``, new connections avoid it until it answers
        again.
        """
        if self.heard_s <= started_s < now_s() - TIMER_ERROR_S:
            self._silent_s = now_s()
        self.ask(prober, Silence(started_s, prober.silence_s, needs_majority=True, is_urgent=True))

    def on_refusal(self) -> None:
        """Make new connections avoid the node, as when it refuses one. Existing ones may stay."""
        self._node.failed_s, self.has_restarted = now_s(), False

    def release(self, prober: Prober) -> None:
        """Close the detector's connection, if ``prober`` was the last to request a probe."""
        if self._owner is prober:
            self._owner = None
            if os.getpid() not in self._runs:
                self._close()

    def after_fork(self) -> None:
        """In a forked child, forget the parent's pending probes and its probe connection."""
        self._questions, self._runs, self._standing = {}, {}, {}
        self._start_after_s = -math.inf

    # ---- In a thread or task of its own ----

    def _start(self, prober: Prober) -> None:
        if os.getpid() not in self._runs and now_s() >= self._start_after_s:
            # ``_run`` starts in the background, and adds itself to ``_runs`` only a moment later.
            # Block further starts for a while, so that it is not started twice.
            self._start_after_s = now_s() + prober.silence_s
            prober.start(self._run)

    async def _run(self) -> None:
        pid, run = os.getpid(), object()
        if self._runs.setdefault(pid, run) is not run:
            return
        try:
            # With gevent this loop is a greenlet, which survives a fork. The pid check ends it in
            # the child.
            while pid == os.getpid() and (questions := self._questions.copy()):
                prober = min(questions.values(), key=lambda each: each.silence_s)
                pause_s = self._probed_s + prober.silence_s / PROBES_PER_TIMEOUT - now_s()
                if pause_s > TIMER_ERROR_S and not any(each.is_urgent for each in questions):
                    await prober.sleep(pause_s)
                else:
                    await self._answer(prober, [*questions])
        finally:
            if self._owner is None:
                self._close()
            self._start_after_s = -math.inf
            self._runs.pop(pid, None)
        # Another thread may have called ``ask`` just as this method was finishing. If so, start
        # again.
        for prober in [*self._questions.copy().values()][:1]:
            self._start(prober)

    async def _answer(self, prober: Prober, questions: list[Silence]) -> None:
        """Probe the node, act on any failure, and pass the result to the waiting connections."""
        failure: LinkError | None = None
        if now_s() - self._probed_s > IDLE_S_MAX:
            self._close()
        try:
            await self._probe(prober, questions)
        except _NoAnswerError:
            self._close()
        except LinkError as error:
            self._close()
            if isinstance(error, RefusedError) or error_kind(error) is ErrorKind.TOO_MANY_CLIENTS:
                self.heard_s = now_s()
            else:
                failure = error.with_traceback(None)
                questions = [*self._questions.copy()]
                self._on_unreachable(prober, failure, questions)
        finally:
            self._probed_s = now_s()
            for silence in questions:
                self._questions.pop(silence, None)
                silence.on_answered(failure)

    async def _probe(self, prober: Prober, questions: list[Silence]) -> None:
        """Ask the node whether it can serve, and whether it is working on each waiting request.

        The answers are stored in ``questions``, which has one item per waiting connection. Raises a
        LinkError.
        """
        named = [silence for silence in questions if silence.token]
        state = b""
        for start in range(0, len(named) or 1, TOKENS_MAX):
            asked, asked_s = named[start : start + TOKENS_MAX], now_s()
            request = pack(b"ONCE", b"PROBE", b"STATE", *(each.token for each in asked))
            reply = await self._request(prober, request)
            if isinstance(reply, list):
                state = reply[-1]
                for silence, report in zip(asked, reply, strict=False):
                    silence.add(report, asked_s)
        needs_majority = any(silence.needs_majority for silence in questions)
        self._on_state(prober, state, needs_majority=needs_majority)

    # ---- Verdicts ----

    def _on_state(self, prober: Prober, state: bytes, *, needs_majority: bool) -> None:
        """Act on the state that the node reports: SERVING, ELECTING, UNAVAILABLE or STOPPING.

        Connections stay at a node that is ELECTING, because no other node could serve either until
        there is a primary.
        """
        self.unavailable_s = (
            min(self.unavailable_s, now_s()) if state == b"UNAVAILABLE" else math.inf
        )
        if state == b"SERVING":
            self.served_s = now_s()
        if state == b"STOPPING":  # the node will close its connections itself, one by one
            self.has_stopped = True
            self._fail(prober, NotServingError(f"{self._node} is stopping"), drops=False)
        elif state == b"UNAVAILABLE":
            # Mark the node as failed, but make its connections leave only if some request needs a
            # prompt reply (``needs_majority``). Other connections may stay on this node for now.
            # The node closes its subscribers itself, and a client blocked in BLPOP leaves once
            # another node is known to serve.
            failure = NotServingError(
                f"{self._node} can't serve: see kv-cluster status --endpoints {self._node}"
            )
            self._fail(prober, failure, drops=needs_majority)
        elif self.has_stopped:
            self.has_stopped, self.has_restarted = False, True

    def _on_unreachable(self, prober: Prober, failure: LinkError, questions: list[Silence]) -> None:
        """Declare the node failed, because a probe could not reach it.

        Existing connections fail over if the probe has timed out, or if any of them is waiting for
        the node. Otherwise they stay. The probe's error may come from DNS or from this host, so
        those connections may still work.
        """
        if is_silent := isinstance(failure, SilenceError):
            self._silent_s, self._silent_verdicts = now_s(), self._timeout_factor
        has_waiters = any(
            each.token or each.awaits_reply or each.needs_majority for each in questions
        )
        self._fail(prober, failure, drops=is_silent or has_waiters)

    def _suspect_if_due(self, prober: Prober) -> None:
        """Treat the node as probably failed if it has been silent too long while a request waits.

        Connections whose requests are safe to resend fail over at once. The others wait until the
        failure is certain.
        """
        question = self._early_question
        if question is None or question not in self._questions:
            return
        quiet_s = now_s() - max(self.heard_s, question.started_s)
        if quiet_s + TIMER_ERROR_S >= self.delays.suspect_after_s:
            self._silent_s = now_s()
            self.verdict = SilenceError(f"the node is silent for {quiet_s:.1f} s")
            self.on_refusal()
            self._node.drop_connections(is_certain=False)
            prober.on_verdict(self._node, self.verdict)

    def _fail(self, prober: Prober, failure: LinkError, *, drops: bool) -> None:
        self.on_refusal()
        if drops:
            self.verdict = failure
            self._node.drop_connections()
        prober.on_verdict(self._node, failure)

    # ---- The standing connection ----

    async def _request(self, prober: Prober, request: bytes) -> Any:
        """Send a probe and return its reply, or a ReplyError if the node refuses it."""
        if os.getpid() in self._standing:
            try:
                return await self._exchange(prober, request)
            except LinkError as error:
                if type(error) is not LinkError:
                    raise
                # The node may have closed this idle connection long ago, so retry on a new one.
                self._close()
        return await self._exchange(prober, request)

    async def _exchange(self, prober: Prober, request: bytes) -> Any:
        connection = await self._connection(prober)
        connection.write(request)
        try:
            return await self._wait(prober, connection.read)
        except ReplyError as error:
            self.heard_s = now_s()
            return error

    async def _connection(self, prober: Prober) -> ProbeConnection:
        pid = os.getpid()
        if (connection := self._standing.get(pid)) is None:
            connection = await self._wait(prober, partial(prober.open, self._node), can_go_on=False)
            self._standing[pid] = connection
        return connection

    def _close(self) -> None:
        if (connection := self._standing.pop(os.getpid(), None)) is not None:
            connection.close()

    def _timeout_s(self, prober: Prober) -> float:
        """Return the probe's timeout. It grows after each timeout, as the node may be far away."""
        return prober.silence_s * min(self._timeout_factor, _TIMEOUTS_MAX)

    async def _wait[T](
        self, prober: Prober, step: Callable[[float], Awaitable[T]], *, can_go_on: bool = True
    ) -> T:
        """Await one step of a probe: connecting, or reading the reply.

        Raises SilenceError once the node has been silent on all connections for twice the timeout.
        Pass ``can_go_on=False`` for a connect, which can't be continued after a timeout.
        """
        started_s, timeout_s = now_s(), self._timeout_s(prober)
        wait_s = timeout_s if can_go_on else max(timeout_s, self._rest_s(timeout_s))
        while True:
            began_s = now_s()
            try:
                result = await self._wait_and_suspect(prober, step, wait_s, can_go_on=can_go_on)
            except SilenceError:
                rest_s = self._rest_s(timeout_s)
                if wait_s < _TIMEOUTS_MAX * timeout_s and ran_late(began_s, wait_s):
                    wait_s = 2 * max(wait_s, timeout_s)
                elif rest_s <= TIMER_ERROR_S:
                    raise SilenceError("the node is silent") from None
                elif now_s() - started_s >= _TIMEOUTS_MAX * timeout_s:
                    raise _NoAnswerError from None
                else:
                    wait_s = min(rest_s, timeout_s) if can_go_on else max(rest_s, timeout_s)
            else:
                # Let the timeouts adapt to this step's duration, except in two cases:
                #
                # - The node was declared failed. The step has then waited for the end of a hang,
                #   which is no normal delay.
                # - The step was a connect, and the node is not silent on its other connections.
                if not self._silent_verdicts and (can_go_on or self.is_silent):
                    self.delays.record_probe(now_s() - started_s)
                # Only a reply shows that the node is alive. A successful connect does not, because
                # the kernel accepts connections even for a frozen process.
                if can_go_on:
                    self.heard_s = now_s()
                    if self.heard_s - started_s <= prober.silence_s:
                        self._silent_verdicts = 0
                return result

    async def _wait_and_suspect[T](
        self,
        prober: Prober,
        step: Callable[[float], Awaitable[T]],
        wait_s: float,
        *,
        can_go_on: bool,
    ) -> T:
        """Await a probe's connect or read for up to ``wait_s``.

        With adaptive timeouts, this calls ``_suspect_if_due`` during the wait, so that connections
        can fail over early.
        """
        until_s, short_s = now_s() + wait_s, self.delays.probe_after_s
        # The loop below calls ``step`` with short timeouts, and checks on the node after each. A
        # read can continue after a timeout, but a connect must start over. So a connect gets only
        # one short attempt, which lasts until the node would be suspected.
        if not can_go_on and short_s < math.inf:
            short_s = self.delays.suspect_after_s - short_s
        is_due = prober.is_adaptive and (can_go_on or self._early_question in self._questions)
        while is_due and not self.is_silent and (began_s := now_s()) + short_s < until_s:
            with suppress(SilenceError):
                return await step(short_s)
            if ran_late(began_s, short_s):
                break
            self._suspect_if_due(prober)
            is_due = can_go_on
        return await step(max(until_s - now_s(), TIMER_ERROR_S))

    def _rest_s(self, timeout_s: float) -> float:
        """Return the time left until the node is declared failed for not answering.

        The node gets ``2 * timeout_s``. That time counts from the node's last byte, or from when
        the first connection began to wait, whichever is later.
        """
        waits_s = [silence.started_s for silence in self._questions.copy()]
        return max(self.heard_s, min(waits_s, default=now_s())) + 2 * timeout_s - now_s()
