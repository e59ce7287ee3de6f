"""A connection that finds a node, notices when it fails, and resumes its requests on another.

The logic is written once, as coroutines over a few ``_io_`` methods. ``asyncio.py`` awaits them.
``client.py`` gives them blocking I/O, so they never suspend and need no event loop. A request that
meets no trouble uses none of them: see ``_send_now`` and each subclass's ``read_response``.

Rule 1: only this class sends a write again. redis-py's ``retry`` would make it a new request.
Rule 2: an error closes the connection, and says whether a write may have taken effect.
Rule 3: redis-py's own methods run unchanged during its handshake, and with a plain server.
Rule 4: an exception can come at any line. Nothing is repaired after one: the connection is closed,
here or else by ``retry.py`` or the pool, and the application gets its own exception.
Rule 5: time in which the client did not run is no evidence against a node.
"""

from __future__ import annotations

import inspect
import math
import warnings
from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from importlib import import_module
from typing import Any, ClassVar, Final

from redis import exceptions

from kvstore.redis.clock import now_s
from kvstore.redis.commands import PackedRequests, Request, command_name, pack
from kvstore.redis.discovery import NODES, DiscoveringCluster, discovering_cluster
from kvstore.redis.errors import (
    NoNodeError,
    NoNodeTimeoutError,
    NotExactlyOnceWarning,
    ReplyLostError,
    ReplyTimeoutError,
    UnknownReplyError,
    UnreachableError,
)
from kvstore.redis.failures import (
    CONNECTION_ERRORS,
    LATE_FACTOR,
    TIMEOUTS,
    DeadConnectionError,
    Deadline,
    DeadlineError,
    NodeUnavailableError,
    Outage,
    has_code,
    is_expired_batch,
    is_interrupted_batch,
    is_refusal,
    is_unavailable,
    is_witness,
    may_follow_close,
)
from kvstore.redis.interruptions import find_interruption, raise_interruption
from kvstore.redis.nodes import DEFAULT_PORT, shared_cluster
from kvstore.redis.options import OWN_OPTIONS, FailoverOptions, login_options, probe_options
from kvstore.redis.session import FAILWATCH, HELLO, PENDING, Session
from kvstore.redis.silence import Silence

# Waits for the given seconds at most, or raises one of TIMEOUTS.
Reader = Callable[[float], Awaitable[Any]]

TIMEOUT_MIN_S: Final = 0.001  # 0 would make a socket non-blocking
_CONNECT_POLL_S: Final = 0.01
_TIMER_ERROR_S: Final = 0.002  # by which a timeout may end early
_READ: Final = pack(b"EXISTS", b"")
_ID: Final = pack(b"ONCE", b"ID")
# The timeouts of a step, as multiples of the first, while the client itself keeps running late.
_STEP_FACTORS: Final = (1, 4, 16)
_PROBE_IDLE_FACTOR: Final = 3  # after so many times ``silence_timeout``, it may be dead itself


def _blocking_connection(class_name: str, **options: Any) -> Any:
    return getattr(import_module("kvstore.redis"), class_name)(**options)  # which imports this


class FailoverConnection:
    """A mixin that stands before one of redis-py's connection classes."""

    # From the subclass.
    _no_retry: ClassVar[Any]
    _retry_class: ClassVar[Any]
    _probe_class: ClassVar[Any]
    _blocking_class_name: ClassVar[str] = "Connection"

    # From redis-py's class.
    host: Any
    port: Any
    db: Any
    socket_timeout: Any
    socket_connect_timeout: Any
    pack_command: Callable[..., Any]

    def __init__(self, host: str = "localhost", port: int = DEFAULT_PORT, **options: Any) -> None:
        self._options = FailoverOptions.parse(options)
        self._cluster = shared_cluster(host, port, options.get("nodes", ()))
        if self._options.discovers:
            self._cluster = discovering_cluster(self._cluster, self, options)
        own_options = {name: options[name] for name in OWN_OPTIONS if name in options}
        make_connection = partial(
            _blocking_connection,
            self._blocking_class_name,
            host=host,
            port=port,
            **own_options,
            **login_options(options),
        )
        self._session = Session(self._cluster, int(options.get("db") or 0), make_connection)
        self._node = self._cluster.best_node()
        self._epoch: object = None  # the node's epoch when this connected
        self._is_ready = False  # connected, in session mode, and with its state restored
        self._is_plain = False  # connected to a server without sessions
        self._connector: object = None  # the thread or task that is connecting
        self._closes = 0  # by the caller, who may be another thread
        self._closed_in_write = False  # the last time
        self._unsent: bytes | memoryview = b""
        self._heard_s = 0.0  # when a byte last went either way, or the node answered a probe
        self._silence: Silence | None = None  # from the first timeout until a byte arrives
        self._token = b""  # the node's name for this connection; nodes before 0.8.0 give none
        self._writer_token = b""  # that of the last connection that has sent a write
        self._batch_count = 0  # the session's, when this connected
        self._callbacks: list[Any] = []
        self._outage: Outage | None = None
        self._probe: Any = None  # a second connection to the node, opened when it is silent
        self._probed_s = 0.0  # when that was last used
        options = {name: value for name, value in options.items() if name not in OWN_OPTIONS}
        self._probe_options = probe_options(options)
        super().__init__(host=host, port=port, **options)  # type: ignore[call-arg]
        self._plain_timeouts_s = self.socket_timeout, self.socket_connect_timeout
        silence_s = self._options.silence_s
        self._first_wait_s = min(silence_s, self._options.reply_timeout_s or silence_s)

    @property
    def awaits_reply(self) -> bool:
        """Whether a request was sent whose reply has not been read. False with a plain server."""
        return bool(self._session.in_flight or self._session.queued)

    @property
    def retry(self) -> Any:
        """The caller's retry policy. It repeats reads, but no call that has sent a write."""
        return self._retry if self._connector is None else self._no_retry

    @retry.setter
    def retry(self, retry: Any) -> None:
        self._retry = self._retry_class(retry, self, self._session)

    @property
    def _connect_callbacks(self) -> list[Any]:
        """redis-py's list, hidden from its handshake: the callbacks wait until a node is chosen."""
        return [] if self._is_connector() else self._callbacks

    @_connect_callbacks.setter
    def _connect_callbacks(self, callbacks: list[Any]) -> None:
        if not self._is_connector():
            self._callbacks = callbacks

    def pack_commands(self, commands: Iterable[Any]) -> Any:
        if self._is_plain:
            return super().pack_commands(commands)  # type: ignore[misc]
        packed, pack_command = PackedRequests(), self.pack_command
        packed.names = []
        for arguments in commands:
            packed.append(b"".join(pack_command(*arguments)))
            packed.names.append(command_name(arguments[0]))
        return packed

    def _is_direct(self) -> bool:
        """Whether a call goes straight to redis-py (rule 3)."""
        return self._is_plain or self._is_connector()

    def _is_connector(self) -> bool:
        return self._connector is not None and self._connector == self._io_caller()

    def _is_subscriber(self) -> bool:
        """Whether this is an open connection that gets messages instead of counted replies."""
        if self._is_plain:
            return bool(self._callbacks)
        return self._is_ready and self._session.is_streaming and not self._session.queued

    def _is_in_write(self) -> bool:
        """Whether an error now would leave the outcome of a write unknown."""
        return self._session.may_have_written and self.awaits_reply

    def _on_disconnect(self) -> None:
        self._is_ready = self._is_plain = False
        if self._batch_count != self._session.batch_count:
            self._writer_token, self._batch_count = self._token, self._session.batch_count
        self._unsent, self._token, self._silence = b"", b"", None
        if not self._is_connector():
            self._closes += 1
            self._closed_in_write = self._is_in_write()
            self._outage = None
            self._session.close()

    # ---- Sending ----

    def _send_now(self, requests: list[Request]) -> bool:
        """Take the requests, and send them if that needs no waiting. Else ``_send_rest`` is due."""
        session = self._session
        if not (session.in_flight or session.is_streaming):
            self._outage = None
        session.submit(requests)
        if self._unsent or not self._is_ready or self._epoch is not self._node.epoch:
            return False
        self._unsent = session.next_batch()
        self._heard_s, self._silence = now_s(), None
        return self._write()

    def _write(self) -> bool:
        """Write as much as the socket takes. Returns whether that was all."""
        data = self._unsent
        try:
            count = self._io_write(data)
        except OSError as error:
            raise_interruption(error)
            # After another error the next read fails too, and begins the failover.
            count = 0 if isinstance(error, TimeoutError) and not error.errno else len(data)
        self._unsent = b"" if count == len(data) else memoryview(data)[count:]
        return not self._unsent

    async def _send_rest(self) -> None:
        # A subscriber is moved by its reader, which may be another thread.
        is_outdated = self._epoch is not self._node.epoch and not self._session.is_streaming
        if is_outdated and not (self._session.in_flight or self._session.state.is_tracking):
            self._is_ready = False
        await self._run(None, Deadline.after(self._options.reply_timeout_s))

    async def _flush(self, deadline: Deadline) -> None:
        while self._unsent:
            size_bytes = len(self._unsent)
            if not self._write() and len(self._unsent) == size_bytes:
                await self._on_silence(deadline)
            else:
                self._on_heard()

    # ---- Reading ----

    def _on_heard(self) -> None:
        self._heard_s, self._silence = now_s(), None

    async def _read(
        self,
        read: Reader,
        deadline: Deadline,
        *,
        closes: bool = True,
        failure: BaseException | None = None,
        reply: Any = PENDING,
    ) -> Any:
        """The caller's next reply, or PENDING at the end of a poll.

        The subclass may have tried already, and got a ``failure``, or a ``reply`` that ends a batch.
        """

        close_count = self._closes

        async def read_reply() -> Any:
            nonlocal failure
            first, failure = failure, None
            try:
                received = await self._receive(read, deadline, first)
            except exceptions.ResponseError as error:
                self._on_heard()
                received = self._error_reply(error)
            self._check_not_closed(close_count)  # the request has gone with the connection
            self._outage = None
            return self._session.on_reply(received)

        if failure is not None and (interruption := find_interruption(failure)) is not None:
            await self._io_disconnect()
            raise interruption
        if reply is PENDING:
            if not (self._is_ready or self.awaits_reply or self._session.is_streaming):
                if failure is not None and not may_follow_close(failure):
                    raise failure
                raise self._closed_error() from failure
            reply = await self._run(read_reply, deadline, closes=closes)
        if self._session.queued and not self._session.in_flight and reply is not PENDING:
            self._outage = None
            await self._send_rest()
        if isinstance(reply, exceptions.ResponseError):
            try:
                raise reply
            finally:
                del reply  # the traceback refers to this frame
        return reply

    def _error_reply(self, error: exceptions.ResponseError) -> exceptions.ResponseError:
        """The error for the caller. Raises a connection error for those that end the batch."""
        if is_interrupted_batch(error):
            raise NodeUnavailableError(str(error))
        if is_expired_batch(error):
            self._session.requeue()
            raise exceptions.ConnectionError(str(error))
        if not has_code(error, "REPLYLOST"):
            return error
        if "was executed once" in str(error) and "not at all" not in str(error):
            return ReplyLostError(str(error))
        return UnknownReplyError("REPLYLOST the request took effect once or not at all")

    async def _receive(
        self, read: Reader, deadline: Deadline, failure: BaseException | None = None
    ) -> Any:
        """Call ``read`` until it succeeds, for as long as the node answers probes."""
        while True:
            try:
                if failure is not None:
                    raise failure
                is_suspect = self._silence is not None and self._silence.is_suspect
                wait_s = deadline.limit(self._options.silence_s / (2 if is_suspect else 1))
                result = await read(self._begin_wait(wait_s))
            except TIMEOUTS as error:
                raise_interruption(error)
                failure = None
            else:
                self._on_heard()
                return result
            await self._on_silence(deadline)

    # ---- Finding out why the node is silent ----

    async def _on_silence(self, deadline: Deadline) -> None:
        """Return if it is worth waiting on. Raises if the node or the connection has failed."""
        step, silence_s = deadline.for_step(), self._options.silence_s
        step.check()
        silence = self._silence = self._silence or self._new_silence()
        if self._is_dead(silence):
            raise DeadConnectionError("the connection is dead, although its node works")
        interval_s = silence_s / 2 if silence.is_suspect else silence_s
        if now_s() - self._heard_s >= interval_s - _TIMER_ERROR_S:
            await self._probe_node(silence, step)
            self._heard_s = now_s()
            if self._is_ready and self._session.is_blocked and not silence.is_suspect:
                self._outage = None
        deadline.check()

    def _new_silence(self) -> Silence:
        # The grace period grows with each new connection, in case the link is merely slow.
        grace_s = 0.4 * self._options.silence_s * self._grace_factor()
        awaits_reply = self._session.is_reply_due or not self._is_ready
        return Silence(self._heard_s, awaits_reply=awaits_reply, grace_s=grace_s)

    def _grace_factor(self) -> int:
        return 1 << (self._outage.dead_connections if self._outage else 0)

    def _is_dead(self, silence: Silence) -> bool:
        if silence.has_report:
            return silence.is_dead
        # Without a report, a slow request looks the same. To resume it is safe, but costs time.
        waited_s = now_s() - silence.started_s
        limit_s = self._options.failover_s
        if not (self._is_ready or self._token):  # it has yet to answer HELLO
            limit_s = self._options.silence_s
        may_block = self._is_ready and self._session.is_blocked
        return waited_s >= limit_s * self._grace_factor() and not may_block

    async def _probe_node(self, silence: Silence, deadline: Deadline) -> None:
        """Raise unless the node says, on a second connection, that it can serve."""
        probes = self._node.probes
        if self._epoch is not self._node.epoch and not self._session.is_streaming:
            raise exceptions.ConnectionError("another connection has found the node unavailable")
        # A node without a majority ends blocked requests and subscriptions by itself, so their
        # frequent probes need not cost a round of messages.
        needs_majority = not self._session.is_blocked
        if self._token:
            probes.ask_about(self._token, silence)
        if probes.age_s(needs_majority=needs_majority) < 0.4 * self._options.silence_s:
            return
        request, asked = _READ if needs_majority else HELLO, list[Silence]()
        if self._token:
            request, asked = probes.begin(needs_majority=needs_majority)
        reply, asked_s = None, now_s()
        try:
            reply = await self._step(partial(self._send_probe, request), deadline)
        except (exceptions.RedisError, OSError) as error:
            raise_interruption(error)
            if isinstance(error, TIMEOUTS):
                deadline.check()
                raise exceptions.TimeoutError("the node is silent") from None
            if not (is_refusal(error) or "max number of clients" in str(error)):
                raise NodeUnavailableError(str(error)) from None
        probes.on_reply(asked, asked_s, reply, needs_majority=needs_majority)

    async def _send_probe(self, request: bytes, timeout_s: float) -> Any:
        """The reply, on the probe connection. That is kept only after a success."""
        probe, self._probe = self._probe, None
        if probe is not None:
            if now_s() - self._probed_s > _PROBE_IDLE_FACTOR * self._options.silence_s:
                await self._io_close_probe(probe)
            else:
                try:
                    return await self._exchange(probe, [request], timeout_s)
                except exceptions.ConnectionError as error:  # the node may have closed it
                    raise_interruption(error)
        probe = self._probe_class(host=self.host, port=self.port, **self._probe_options)
        return await self._exchange(probe, [*self._session.state.logins, request], timeout_s)

    async def _exchange(self, probe: Any, requests: list[bytes], timeout_s: float) -> Any:
        try:
            for request in requests:
                reply = await self._io_probe(probe, request, timeout_s)
        except BaseException:
            await self._io_close_probe(probe)
            raise
        self._probe, self._probed_s = probe, now_s()
        return reply

    async def _step(self, attempt: Callable[[float], Awaitable[Any]], deadline: Deadline) -> Any:
        """Call ``attempt`` with a timeout, and again with more time if the client ran late."""
        first_s = self._options.silence_s * (self._outage.timeout_factor if self._outage else 1)
        for factor in _STEP_FACTORS:
            timeout_s = max(deadline.limit(first_s * factor), TIMEOUT_MIN_S)
            started_s = now_s()
            try:
                return await attempt(self._begin_wait(timeout_s))
            except TIMEOUTS as error:
                raise_interruption(error)
                lateness = (now_s() - started_s) / (timeout_s * LATE_FACTOR)
                may_repeat = factor != _STEP_FACTORS[-1] and deadline.limit(1) > 0
                if not (may_repeat and lateness > 1 and lateness > self._io_address_count()):
                    raise
        raise AssertionError("the last attempt returns or raises")

    def _begin_wait(self, timeout_s: float) -> float:
        if self._outage is not None:
            self._outage.begin_wait(timeout_s)
        return timeout_s

    # ---- Failing over ----

    async def _open(self) -> None:
        await self._run(None, Deadline.after(self._options.reply_timeout_s))

    async def _run(
        self, read: Callable[[], Awaitable[Any]] | None, deadline: Deadline, *, closes: bool = True
    ) -> Any:
        """Connect, send what is due, and ``read`` until it has a result, on any number of nodes."""
        try:
            return await self._run_with_failover(read, deadline)
        except DeadlineError:
            if deadline.is_poll:
                return PENDING
            error: BaseException = self._timeout_error()
            was_probed = self._silence is not None and self._silence.has_report
            if self._is_ready and not (self._session.is_blocked or was_probed):
                self._mark_failed(error)  # with a short timeout, no probe would ever find it
        except BaseException as other:  # noqa: BLE001 - raised below
            error = find_interruption(other) or other
        self._stop_connecting()
        if closes or not self._may_read_on(error):
            await self._io_disconnect()
        try:
            raise error
        finally:
            del error  # the traceback refers to this frame

    def _stop_connecting(self) -> None:
        if self._is_connector():
            self._is_ready, self._connector = False, None

    def _may_read_on(self, error: BaseException) -> bool:
        """Whether an interrupted read leaves a clean connection. A cancellation comes in a wait."""
        if isinstance(error, exceptions.RedisError):
            return False
        return self._is_subscriber() or (self._is_ready and isinstance(error, CancelledError))

    async def _run_with_failover(
        self, read: Callable[[], Awaitable[Any]] | None, deadline: Deadline
    ) -> Any:
        closes = self._closes
        while True:
            if not (self._is_ready or self._is_plain):
                await self._reconnect(deadline, closes)
            try:
                session = self._session
                self._unsent = self._unsent or (
                    session.take_queued() if self._is_plain else session.next_batch()
                )
                await self._flush(deadline)
                if read is None:
                    return None
                if (result := await read()) is not PENDING:
                    return result
            except (exceptions.AuthenticationError, exceptions.BusyLoadingError):
                raise  # the reply to a request: in session mode only a script says LOADING
            except Exception as error:
                raise_interruption(error)
                if may_follow_close(error):
                    self._check_not_closed(closes)
                if not isinstance(error, CONNECTION_ERRORS):
                    raise
                self._is_ready = False
                self._add_failure(error)
                if not self._can_move():
                    raise self._lost_error(error) from error

    def _can_move(self) -> bool:
        """Whether a failover would leave the caller with nothing missed that it must know of."""
        session = self._session
        if session.is_streaming:  # redis-py's PubSub subscribes again in a connect callback
            return any(each() for each in self._callbacks)
        return self.awaits_reply and not session.state.is_tracking

    def _check_not_closed(self, closes: int) -> None:
        if closes != self._closes:
            raise self._closed_error()

    def _mark_failed(self, error: BaseException) -> None:
        self._node.failed_s = now_s()
        # A connection that was merely closed says nothing about the node's other connections.
        if isinstance(error, (NodeUnavailableError, *TIMEOUTS)):
            self._node.drop_connections()

    def _add_failure(self, error: BaseException) -> None:
        outage = self._outage = self._outage or Outage(len(self._cluster.nodes))
        # One dead connection says nothing about its node, but two say something about the way there.
        if outage.dead_connections or not isinstance(error, DeadConnectionError):
            self._mark_failed(error)
        outage.add(error)

    async def _reconnect(self, deadline: Deadline, closes: int) -> None:
        """Try the nodes in turn until one takes over."""
        while self._connector is not None:  # a subscriber may have a reader and a writer
            await self._io_sleep(_CONNECT_POLL_S)
            deadline.check()
        if self._is_ready or self._is_plain:
            return
        outage = self._outage = self._outage or Outage(len(self._cluster.nodes))
        try:
            self._connector = self._io_caller()
            while not await self._try_node(outage, deadline.for_step()):
                self._check_not_closed(closes)
                self._check_gives_up(outage)
                deadline.check()
            self._check_not_closed(closes)
            self._connector = None
            if not (self.awaits_reply or self._session.is_streaming):  # else a reply ends it
                self._outage = None
            for reference in list(self._callbacks):
                if (callback := reference()) and inspect.isawaitable(result := callback(self)):
                    await result
        except BaseException:
            await self._io_disconnect()
            self._stop_connecting()
            raise

    async def _try_node(self, outage: Outage, deadline: Deadline) -> bool:
        await self._io_disconnect()
        if outage.pause_s:
            if self._cluster.has_sessions:  # a node may accept connections and fail each request
                self._check_gives_up(outage)
            await self._io_sleep(self._begin_wait(deadline.limit(outage.pause_s)))
        deadline.check()
        node = self._node = self._cluster.best_node()
        self.host, self.port, self._epoch = node.host, node.port, node.epoch
        try:
            await self._handshake(deadline)
            await self._restore(outage, deadline)
        except (*CONNECTION_ERRORS, exceptions.ResponseError) as error:
            raise_interruption(error)
            if is_refusal(error) and self._cluster.is_known(node):
                outage.refusal = error
            self._add_failure(error)
            return False
        return True

    async def _handshake(self, deadline: Deadline) -> None:
        """Let redis-py connect and log in."""
        if self._cluster.has_sessions is False:
            self.socket_timeout, self.socket_connect_timeout = self._plain_timeouts_s
            self._begin_wait(math.inf)
            await self._io_connect()
        else:
            await self._step(self._connect_within, deadline)
        self._io_set_timeout(self._first_wait_s)

    async def _connect_within(self, timeout_s: float) -> None:
        self.socket_timeout = timeout_s
        self.socket_connect_timeout = min(timeout_s, self._options.connect_timeout_s or timeout_s)
        try:
            await self._io_connect()
        except TIMEOUTS:
            await self._io_disconnect()  # for the next attempt
            raise

    def _check_gives_up(self, outage: Outage) -> None:
        session, options, error = self._session, self._options, outage.last_error
        elapsed_s = outage.elapsed_s
        if elapsed_s >= options.failover_s or not session.can_resume:
            raise self._lost_error(f"no node has served for {elapsed_s:.1f} s: {error}") from error
        if not outage.has_tried_all:
            return
        # One refusal is not enough: that node may lag, or only its certificate be wrong.
        if outage.refusal and not outage.has_logged_in:
            if self._is_in_write():
                raise self._lost_error(outage.refusal) from outage.refusal
            raise outage.refusal
        if error and self._cluster.has_sessions is False and not self.awaits_reply:
            raise error
        if not self.awaits_reply and elapsed_s >= (options.connect_timeout_s or options.failover_s):
            raise self._timeout_error()

    def _lost_error(self, reason: object) -> Exception:
        if self._is_in_write():
            return UnreachableError(f"the request took effect once or not at all: {reason}")
        return NoNodeError(f"connection to {self._node} failed, nothing was written: {reason}")

    def _closed_error(self) -> Exception:
        if self._closed_in_write:
            return UnreachableError("Connection closed: the request took effect once or not at all")
        return exceptions.ConnectionError("Connection closed")

    def _timeout_error(self) -> Exception:
        cause = self._outage and self._outage.last_error
        text = f"Timeout waiting for {self._node}" + (f" (last error: {cause})" if cause else "")
        if self._is_in_write():
            return ReplyTimeoutError(f"{text}: the request takes effect once or not at all")
        return NoNodeTimeoutError(f"{text}: nothing was written")

    # ---- Restoring the connection's state on a new node ----

    async def _restore(self, outage: Outage, deadline: Deadline) -> None:
        session = self._session
        for request in session.state.settings.values():
            await self._ask(request, deadline)
        await self._send(HELLO + _ID, deadline)
        try:
            hello = await self._reply_or_refusal(deadline)
        except exceptions.ResponseError as error:
            outage.has_logged_in |= not is_witness(error)
            raise
        token = await self._reply_or_refusal(deadline)
        if isinstance(hello, Exception):
            await self._become_plain(hello, outage, deadline)
            return
        session.on_hello(int(hello))
        if not isinstance(token, Exception):
            self._token = token.encode() if isinstance(token, str) else token
            if self._writer_token:  # so that WAIT knows of the earlier writes
                await self._send(pack(b"ONCE", b"FROM", self._writer_token), deadline)
                await self._reply_or_refusal(deadline)
        if isinstance(self._cluster, DiscoveringCluster):
            await self._discover(self._cluster, outage, deadline)
        outage.has_logged_in = self._cluster.has_sessions = True
        await self._restore_watches(deadline)
        for batch, count in session.transaction_batches():
            await self._send(batch, deadline)
            for _ in range(count):
                await self._reply_or_refusal(deadline)  # EXEC will report a refusal
        if resume := session.resume():
            await self._resume(resume, deadline)
        self._is_ready = True

    async def _discover(
        self, cluster: DiscoveringCluster, outage: Outage, deadline: Deadline
    ) -> None:
        """Learn the nodes. Raises a connection error if this one belongs to another cluster."""
        await self._send(NODES, deadline)
        reply = await self._reply_or_refusal(deadline)
        is_last_resort = outage.has_tried_all and not outage.has_logged_in
        cluster.on_connect(self._node, reply, is_last_resort=is_last_resort)

    async def _restore_watches(self, deadline: Deadline) -> None:
        """Watch the keys again, and end in the connection's database."""
        state = self._session.state
        database = 0 if state.was_reset else int(self.db or 0)
        for watch in state.watches:
            if watch.database != database:
                database = watch.database
                await self._ask(pack(b"SELECT", b"%d" % database), deadline)
            is_unchanged = await self._ask(watch.request, deadline) == watch.reply
            state.watch_failed |= not (is_unchanged and self._options.keeps_watches)
        if state.watch_failed:
            await self._ask(FAILWATCH, deadline)
        if state.database != database:
            await self._ask(pack(b"SELECT", b"%d" % state.database), deadline)

    async def _resume(self, resume: bytes, deadline: Deadline) -> None:
        try:
            await self._ask(resume, deadline)
        except exceptions.ResponseError as error:
            if has_code(error, "EXPIRED"):
                self._session.on_resume_expired()
            raise exceptions.ConnectionError(str(error)) from None  # the node closes

    async def _become_plain(self, reason: Exception, outage: Outage, deadline: Deadline) -> None:
        """Go on like redis-py, unless that would take a guarantee from a request."""
        if self._node not in self._cluster.given:  # another server has taken a learned address
            raise exceptions.ConnectionError(f"{self._node} has no sessions: {reason}")
        try:
            await self._ask(_READ, deadline)
        except exceptions.ResponseError as error:
            if is_witness(error):  # an older one, which knows no ONCE either
                raise
        session, cluster = self._session, self._cluster
        outage.has_logged_in = True
        needs_session = self._is_in_write() or session.state.watches or session.state.transaction
        if needs_session or (cluster.has_sessions and not outage.has_tried_all):
            raise exceptions.ConnectionError(f"{self._node} has no sessions: {reason}")
        if not cluster.has_warned:
            text = (
                f"{self._node} is plain Redis or a cluster that is not fully upgraded, so writes"
                f" are not exactly once, and the client behaves like redis-py ({reason})"
            )
            warnings.warn(text, NotExactlyOnceWarning, stacklevel=1)
            cluster.has_warned = True
        await self._restore_watches(deadline)
        session.requeue()  # reads
        self.socket_connect_timeout = self._plain_timeouts_s[1]
        cluster.has_sessions, self._is_plain = False, True
        self._io_set_timeout(self._plain_timeouts_s[0])

    async def _ask(self, request: bytes, deadline: Deadline) -> Any:
        await self._send(request, deadline)
        return await self._receive(self._io_read, deadline)

    async def _reply_or_refusal(self, deadline: Deadline) -> Any:
        """The next reply or error reply. Raises the error of a node that can't serve."""
        try:
            return await self._receive(self._io_read, deadline)
        except exceptions.ResponseError as error:
            if is_unavailable(error):
                raise
            self._on_heard()
            return error

    async def _send(self, data: bytes, deadline: Deadline) -> None:
        self._unsent = data
        self._on_heard()
        await self._flush(deadline)

    # ---- I/O, from the subclass ----

    def _io_caller(self) -> object:
        """The identity of the current thread or task."""
        raise NotImplementedError

    def _io_set_timeout(self, timeout_s: float | None) -> None:
        """Set redis-py's timeout for the open socket."""
        raise NotImplementedError

    def _io_write(self, data: bytes | memoryview) -> int:
        """Write the start of ``data``, and return its length."""
        raise NotImplementedError

    async def _io_read(self, timeout_s: float) -> Any:
        """Read a reply, unless no byte arrives for this long. An error leaves the connection open.

        A part of a reply ends the ``_silence``.
        """
        raise NotImplementedError

    async def _io_connect(self) -> None:
        raise NotImplementedError

    async def _io_disconnect(self) -> None:
        raise NotImplementedError

    def _io_address_count(self) -> int:
        """How many times the timeout an attempt to connect may take."""
        raise NotImplementedError

    async def _io_probe(self, probe: Any, request: bytes, timeout_s: float) -> Any:
        """Send a request on a probe connection, and return the reply."""
        raise NotImplementedError

    async def _io_close_probe(self, probe: Any) -> None:
        raise NotImplementedError

    async def _io_sleep(self, duration_s: float) -> None:
        raise NotImplementedError
