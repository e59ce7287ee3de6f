"""``RedisPyConnection``: drives ``kvstore.failover`` for one of redis-py's connections.

The logic is written once, as coroutines over a few ``_io_`` methods. ``asyncio.py`` awaits them.
``client.py`` gives them blocking I/O, so they never suspend and need no event loop. On the fast
path a request runs no coroutine at all: see ``_send_now`` and each subclass's ``read_response``.

Rule 1: only this class may resend a write, never redis-py's ``retry``. redis-py would send the
write as a new request, and the cluster would execute it twice.
Rule 2: an error closes the connection, and says whether a write may have taken effect.
Rule 3: redis-py's own methods run unchanged during its handshake, and with a *plain* server. That
is a server without this project's commands for safe retries (ONCE), such as Redis.
Rule 4: a signal handler can raise an exception at any line. The connection's state is then
uncertain, so the connection is closed. Depending on where the exception strikes, this class,
``retry.py`` or the pool closes it. The exception reaches the application unchanged.
"""

import inspect
import logging
import math
import warnings
from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any, ClassVar, Final

import redis
from redis import exceptions

from kvstore.failover import errors as failover_errors
from kvstore.failover.blocking import address_count
from kvstore.failover.clock import now_s, ran_late
from kvstore.failover.commands import KEY_READS, REPEATABLE, STREAMING, Request, unpack
from kvstore.failover.connection import FailoverConnection
from kvstore.failover.errors import (
    UPGRADE_STEP,
    ConnectTimeoutError,
    DeadlineError,
    GaveUpError,
    LinkError,
    ReplyError,
    UnresumableError,
    is_lost_reply,
    was_executed,
)
from kvstore.failover.link import TIMEOUT_MIN_S, Reader
from kvstore.failover.nodes import shared_cluster
from kvstore.failover.outage import Deadline, Outage
from kvstore.failover.sent_scripts import SCRIPTING
from kvstore.failover.session import PENDING, UNCONFIRMED_POP, Session
from kvstore.failover.silence import Silence
from kvstore.redis.discovery import refreshed_cluster
from kvstore.redis.errors import (
    MessagesMissedError,
    NoNodeError,
    NoNodeTimeoutError,
    NotExactlyOnceWarning,
    OutcomeUnknownError,
    ReplyLostError,
    ReplyTimeoutError,
    UnknownReplyError,
    UnreachableError,
)
from kvstore.redis.failures import failure_of, is_login_error, may_follow_close
from kvstore.redis.interruptions import find_interruption, raise_interruption
from kvstore.redis.options import (
    OWN_OPTIONS,
    discovers,
    failover_options,
    login_options,
)
from kvstore.redis.pops import CallerPop, is_in_blocking_call, keep_popped, requeue
from kvstore.redis.prober import RedisPyProber
from kvstore.redis.pushes import PushTap
from kvstore.redis.requests import PackedRequests, command_name
from kvstore.settings.endpoints import DEFAULT_PORT

log = logging.getLogger(__name__)

_CONNECT_POLL_S: Final = 0.01
# If the application gives up on a reply after waiting at least this long, the client probes the
# node. A shorter wait is normal for a healthy node.
_ABANDONED_S_MIN: Final = 0.02
_CHECKED: Final = STREAMING | {b"CLIENT"}
_MAY_BE_CACHED: Final = KEY_READS | SCRIPTING | {b"EXEC"}


def _blocking_connection(class_name: str, **options: Any) -> Any:
    # Import at call time, because the package imports this module.
    return getattr(import_module("kvstore.redis"), class_name)(**options)


def raise_if_error(reply: Any) -> Any:
    """Return a reply, or raise it if it is an error, as redis-py's ``read_response`` does."""
    if not isinstance(reply, exceptions.ResponseError):
        return reply
    try:
        raise reply
    finally:
        del reply  # breaks a reference cycle through the traceback


class RedisPyConnection(FailoverConnection):
    """A mixin that adds failover to a redis-py connection class, which follows it in the MRO."""

    # Classes and objects that depend on whether the subclass is blocking or uses asyncio.
    _no_retry: ClassVar[Any]
    _retry_class: ClassVar[Any]
    _probe_class: ClassVar[Any] = redis.Connection
    _blocking_class_name: ClassVar[str] = "Connection"

    # Provided by redis-py's class.
    host: Any
    port: Any
    db: Any
    socket_timeout: Any
    socket_connect_timeout: Any
    pack_command: Callable[..., Any]
    _parser: Any

    def __init__(self, host: str = "localhost", port: int = DEFAULT_PORT, **options: Any) -> None:
        failover = failover_options(options)
        cluster = shared_cluster(host, port, options.get("nodes", ()))
        if discovers(options):
            cluster = refreshed_cluster(cluster, self, options)
        login = login_options(options)
        own_options = {name: options[name] for name in OWN_OPTIONS if name in options}
        make_connection = partial(
            _blocking_connection,
            self._blocking_class_name,
            host=host,
            port=port,
            **own_options,
            **login,
        )
        session = Session(cluster, int(options.get("db") or 0), partial(CallerPop, make_connection))
        self._reply_timeout_s: float | None = options.get("socket_timeout")
        self._decodes = bool(options.get("decode_responses"))
        self._is_plain = False  # True if the server lacks the ONCE commands, as Redis does
        self._connector: object = None  # the thread or task that is connecting
        # How often the application has closed this connection. A change during a read shows that
        # another thread or task has closed it.
        self._closes = 0
        self._closed_in_write = False  # whether a write command was unanswered at the last close
        self._checked_closes = -1  # the value of ``_closes`` at the pool's last ``can_read`` check
        self._callbacks: list[Any] = []
        self._held: list[Any] = []  # a subscriber's next frame, if ``can_read`` has read it
        self._push_tap = PushTap()
        options = {name: value for name, value in options.items() if name not in OWN_OPTIONS}
        make_probe = partial(self._probe_class, **login, protocol=2)
        self._prober = RedisPyProber(make_probe, failover)
        super().__init__(cluster, session, failover, host=host, port=port, **options)
        self._plain_timeouts_s = self.socket_timeout, self.socket_connect_timeout
        self._first_wait_s = min(failover.first_wait_s, self._reply_timeout_s or math.inf)

    @property
    def awaits_reply(self) -> bool:
        """Whether a request's reply is still unread. Always False if the server is plain Redis."""
        return bool(self._session.in_flight or self._session.queued)

    @property
    def retry(self) -> Any:
        """The caller's retry policy, wrapped so that it never retries a call that sent a write."""
        return self._retry if self._connector is None else self._no_retry

    @retry.setter
    def retry(self, retry: Any) -> None:
        self._retry = self._retry_class(retry, self, self._session)

    @property
    def _connect_callbacks(self) -> list[Any]:
        """redis-py's connect callbacks, such as the one with which PubSub subscribes again.

        The list appears empty during connection attempts, so that the callbacks run only once, on
        the node that is finally chosen.
        """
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
        """Whether to bypass failover, and call redis-py's own methods.

        That is so while redis-py performs its handshake, and if the server is plain Redis.
        """
        return self._is_plain or self._is_connector()

    def _is_connector(self) -> bool:
        return self._connector is not None and self._connector == self._io_caller()

    def _skips_check(self) -> bool:
        """Whether to skip the pool's ``can_read`` check, because the connection is new.

        A stopping node may close a new connection at once. redis-py's pool handles that badly: it
        reconnects only once, and then raises. So leave it to the first request to notice the close,
        because a request can fail over to another node.
        """
        is_first, self._checked_closes = self._checked_closes != self._closes, self._closes
        is_idle = not (self.awaits_reply or self._session.is_streaming)
        return is_first and is_idle and self._is_ready and not self._session.state.tracking.is_on

    def is_subscriber(self) -> bool:
        """Whether this connection receives pushed messages, or will again after its failover."""
        if self._is_plain:
            return bool(self._callbacks)
        if not self._is_ready:
            return self._is_movable_subscriber
        return self._session.is_streaming and not self._session.queued

    def _on_disconnect(self) -> None:
        if self._is_ready and not self._unsent and (farewell := self._session.farewell):
            with suppress(OSError, RuntimeError):  # RuntimeError: the event loop is closed
                self._io_write(farewell)
        self._is_plain = False
        self._forget_link()
        if not self._is_connector():
            self._held.clear()
            self._closes += 1
            self._closed_in_write = self._session.is_in_write
            self._outage = None
            for node in self._cluster.nodes:
                node.detector.release(self._prober)
            if pops := self._session.close():
                requeue(pops)

    # ---- Sending ----

    def _must_defer(self, requests: list[Request]) -> bool:
        """Queue a request such as UNSUBSCRIBE if it is made in the middle of the handshake.

        Returns whether the request was queued. The garbage collector can run a finalizer during the
        handshake, and the finalizers of Celery's result objects unsubscribe. If such a request were
        sent at once, its reply would be mistaken for a reply of the handshake.
        """
        if not (requests and requests[0][0] in STREAMING and self._is_connector()):
            return False
        self._session.submit(requests)
        return True

    def _send_now(self, requests: list[Request]) -> bool:
        """Queue the requests, and send them if that is possible without waiting.

        If this returns False, the caller must run ``_send_rest``. If a request is unsupported, this
        raises DataError and queues none of them.
        """
        session = self._session
        if not (session.in_flight or session.is_streaming):
            self._outage = None
        for request in requests:
            if request[0] in _CHECKED:
                self._check_countable(request, requests)
        session.submit(requests)
        if self._unsent or not self._is_ready or self._epoch is not self._node.epoch:
            return False
        self._unsent = session.next_batch()
        self._heard_s, self._silence = now_s(), None
        return self._io_write_unsent()

    def _check_countable(self, request: Request, requests: list[Request]) -> None:
        """Raise DataError if ``request`` would break the rule of one reply for each request.

        The client relies on that rule to know which writes were answered. So CLIENT REPLY OFF and
        SKIP are always refused.

        SUBSCRIBE and the like are refused only in a pipeline with writes. Once one of them is
        accepted, the connection stops matching replies to requests.
        """
        (name, data), session = request, self._session
        if name == b"CLIENT":
            arguments = [each.upper() for each in unpack(data)[1:]]
            if arguments in ([b"REPLY", b"OFF"], [b"REPLY", b"SKIP"]):
                raise exceptions.DataError(
                    "kvstore.redis needs every reply: use a pipeline, not CLIENT REPLY"
                )
        elif {each for each, _ in (*session.in_flight, *session.queued, *requests)} <= REPEATABLE:
            session.begin_streaming()
            self._push_tap.install(self._parser)
        else:
            raise exceptions.DataError(
                f"{name.decode()} can't be pipelined with writes: send it by itself"
            )

    def _io_write_unsent(self) -> bool:
        data = self._unsent
        try:
            count = self._io_write(data)
        except OSError as error:
            raise_interruption(error)
            # After a timeout nothing was sent, so keep the data for another try. After any other
            # error the socket is broken, so drop the data. The next read will then fail too, and
            # start the failover.
            count = 0 if isinstance(error, TimeoutError) and not error.errno else len(data)
        self._unsent = b"" if count == len(data) else memoryview(data)[count:]
        return not self._unsent

    async def _send_rest(self) -> None:
        # If the node has failed, reconnect before sending. Skip that if replies are still due, or
        # if a reconnect would lose the state of CLIENT TRACKING. The next read handles the
        # failure in those cases. The same goes for a subscriber, which another thread may be reading.
        session = self._session
        is_busy = session.in_flight or session.is_streaming or not self._can_keep_cache()
        if self._is_outdated() and not is_busy:
            self._is_ready = False
        await self._run(None, Deadline.after(self._reply_timeout_s))

    # ---- Reading ----

    async def _read_pop(self, read: Reader, deadline: Deadline, *, closes: bool) -> Any:
        """Read the reply to a blocking pop, acknowledge it to the node, and only then decode it.

        If the element is not valid text, it is consumed, and UnicodeDecodeError is raised. Decoding
        first would leave it unacknowledged. The node would put it back, and every later pop would
        fail on the same element.
        """
        reply = await self._read(partial(read, disable_decoding=True), deadline, closes=closes)  # type: ignore[call-arg]
        try:
            return self._decoded(reply)
        except UnicodeDecodeError as error:
            raise_interruption(error)
            keep_popped(self._session.pops[-1])
            raise

    def _decoded(self, reply: Any) -> Any:
        if isinstance(reply, list):
            return [self._decoded(each) for each in reply]
        return self.encoder.decode(reply)  # type: ignore[attr-defined]

    async def _read(
        self,
        read: Reader,
        deadline: Deadline,
        *,
        closes: bool = True,
        failure: BaseException | None = None,
        reply: Any = PENDING,
    ) -> Any:
        """Return the caller's next reply, or PENDING if the caller only polls and the time is up.

        ``read_response`` may already have tried one read. If that read raised, ``failure`` is the
        exception. If it succeeded, ``reply`` is its result, which is returned after the queued
        requests have been sent.
        """

        close_count, session = self._closes, self._session

        async def read_reply() -> Any:
            nonlocal failure
            while True:
                first, failure = failure, None
                read_next: Any = read
                if session.is_looking_up:
                    read_next = partial(read_next, disable_decoding=True)
                try:
                    received = await self._receive(read_next, deadline, first)
                except exceptions.ResponseError as error:
                    self._on_heard()
                    received = self._error_reply(error)
                # Raise if another thread closed the connection during the read. Closing discards
                # the record of the request that this reply belongs to.
                self._check_not_closed(close_count)
                self._outage = None
                if not session.is_streaming:
                    return session.on_reply(received)
                if session.on_reply(self._push_tap.take(received)) is not PENDING:
                    return received

        if failure is not None and (interruption := find_interruption(failure)) is not None:
            self._on_abandoned()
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
        return raise_if_error(reply)

    def _error_reply(self, error: exceptions.ResponseError) -> exceptions.ResponseError:
        """Translate an error reply for the caller. Raise a LinkError if we must reconnect."""
        text = str(error)
        self._check_batch_goes_on(text)
        if not is_lost_reply(text):
            return error
        if was_executed(text):
            return ReplyLostError(text)
        return UnknownReplyError("REPLYLOST the request took effect once or not at all")

    # ---- Failing over ----

    async def _open(self) -> None:
        # If a subscriber's failover is cancelled, its next read goes on with it.
        closes = not self._is_movable_subscriber
        await self._run(None, Deadline.after(self._reply_timeout_s), closes=closes)

    async def _run(
        self, read: Callable[[], Awaitable[Any]] | None, deadline: Deadline, *, closes: bool = True
    ) -> Any:
        """Connect, send the queued requests, and call ``read`` until it has a result.

        This fails over as often as needed, and translates a final error for the caller.
        """
        try:
            return await self._run_with_failover(read, deadline)
        except DeadlineError:
            if deadline.is_poll:
                return PENDING
            error: BaseException = self._timeout_error()
        except BaseException as other:  # noqa: BLE001 - raised below
            if read is not None and closes and self._must_hand_out(other):
                return self._hand_out_element()
            error = find_interruption(other) or self._for_caller(other)
            if not isinstance(error, exceptions.RedisError | GeneratorExit):
                self._on_abandoned()
        self._stop_connecting()
        if closes or not self._may_read_on(error):
            await self._io_disconnect()
        try:
            raise error
        finally:
            del error  # breaks a reference cycle through the traceback

    def _must_hand_out(self, error: BaseException) -> bool:
        """Whether to return a popped element to the caller instead of raising ``error``.

        The client confirms each blocking pop with ONCE ACK, and here the failover has given up
        without an answer. The cluster may still have applied the ACK. It would then not put the
        element back, so raising would lose the element.

        This applies only if the pop is the caller's last request. Any request behind the pop needs
        a node, and so must get the error.
        """
        session = self._session
        gives_up = isinstance(error, GaveUpError | UnresumableError)
        is_last = session.is_acknowledging and not session.queued
        return gives_up and is_last and self._can_move() and find_interruption(error) is None

    def _hand_out_element(self) -> Any:
        """Return a popped element to the caller, although we could not confirm the pop to a node.

        No node was reachable, so the next request reconnects. The connection keeps its login and
        other state.
        """
        log.warning(UNCONFIRMED_POP)
        self._is_ready, self._outage = False, None
        return self._session.on_reply(1)

    def _on_abandoned(self) -> None:
        """Probe the node, because the application has stopped waiting for its reply.

        A cancellation or a signal may come from the application's own timeout, so the node may be
        hanging.
        """
        detector, silence_s = self._node.detector, self._options.silence_s
        is_due = not (self._is_ready and self._session.is_blocked)
        if is_due and detector.heard_s <= self._heard_s < now_s() - _ABANDONED_S_MIN:
            detector.ask(self._prober, Silence(self._heard_s, silence_s, needs_majority=True))

    def _stop_connecting(self) -> None:
        if self._is_connector():
            self._is_ready, self._connector = False, None

    def _may_read_on(self, error: BaseException) -> bool:
        """Whether the connection is still usable after ``error`` has interrupted a read.

        A subscriber's connection is usable, because it does not match replies to requests. Any
        established connection is usable after an asyncio cancellation, which happens only at an
        ``await``, where the state is consistent.
        """
        if isinstance(error, exceptions.RedisError):
            return False
        return self.is_subscriber() or (self._is_ready and isinstance(error, CancelledError))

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
            except exceptions.AuthenticationError, exceptions.BusyLoadingError:
                # redis-py counts authentication errors and LOADING as connection errors. Here they
                # are ordinary replies to the caller's request, so do not fail over. After ONCE
                # HELLO, a node never answers LOADING itself, so that error can only come from a Lua
                # script.
                raise
            except Exception as error:
                raise_interruption(error)
                if may_follow_close(error):
                    self._check_not_closed(closes)
                failure = failure_of(error)
                if failure is None or isinstance(error, exceptions.ResponseError):
                    raise
                self._is_ready = False
                self._add_failure(failure)
                if self._would_miss_messages():
                    raise self._missed_error(error) from error
                if not self._can_move():
                    raise self._lost_error(error) from error

    @property
    def _is_awaited(self) -> bool:
        # redis-py connects just before it sends a request, so only a subscriber connects idly.
        return self.awaits_reply or not self._session.is_streaming

    @property
    def blocked_since_s(self) -> float | None:
        if not self.awaits_reply and is_in_blocking_call():
            return now_s()
        return super().blocked_since_s

    def _can_move(self) -> bool:
        """Whether the connection can fail over unnoticed, without losing state that matters."""
        return (self.awaits_reply or self._session.is_streaming) and self._can_continue()

    def _can_keep_cache(self) -> bool:
        # A resumed read needs an invalidation after its reply, when the caller has control again.
        session = self._session
        is_resumed = session.state.tracking.is_on and session.needs_resume
        if is_resumed and any(name in _MAY_BE_CACHED for name, _ in session.in_flight):
            return False
        return super()._can_keep_cache()

    async def _invalidate_cache(self) -> None:
        """Tell the application's handler of invalidations, if it has one, to drop its whole cache."""
        handle = getattr(self._parser, "invalidation_push_handler_func", None)
        if handle is not None and self._session.state.tracking.is_on:
            push = self._decoded([b"invalidate", None])
            if inspect.isawaitable(result := handle(push)):
                await result

    def _check_not_closed(self, closes: int) -> None:
        if closes != self._closes:
            raise self._closed_error()

    async def _reconnect(self, deadline: Deadline, closes: int) -> None:
        """Try the nodes in turn until one accepts the connection and can serve it."""
        # Wait if another thread is reconnecting. A subscriber is often used by two threads.
        while self._connector is not None:
            await self._io_sleep(_CONNECT_POLL_S)
            deadline.check()
        if self._is_ready or self._is_plain:
            return
        try:
            self._connector = self._io_caller()
            await self._find_node(deadline, partial(self._check_not_closed, closes))
            self._connector = None
            await self._invalidate_cache()
            # A subscriber has continued where it was, so PubSub must not subscribe again.
            for reference in () if self._session.is_streaming else list(self._callbacks):
                if (callback := reference()) and inspect.isawaitable(result := callback(self)):
                    await result
        except BaseException:
            await self._io_disconnect()
            self._stop_connecting()
            raise

    async def _handshake(self, outage: Outage, deadline: Deadline) -> None:
        """Let redis-py connect and log in."""
        self.host, self.port = self._node.host, self._node.port
        if self._cluster.has_sessions is False:
            self.socket_timeout, self.socket_connect_timeout = self._plain_timeouts_s
            self._begin_wait(math.inf)
            await self._io_connect()
        else:
            timeout_s = self._connect_timeout_s(outage)
            await self._connect_within(max(deadline.limit(timeout_s), TIMEOUT_MIN_S))
        self._io_set_timeout(self._first_wait_s)

    async def _connect_within(self, timeout_s: float) -> None:
        self.socket_timeout = timeout_s
        self.socket_connect_timeout = min(timeout_s, self._options.connect_timeout_s or timeout_s)
        self._on_sent()
        self._begin_wait(timeout_s)
        try:
            await self._io_connect()
        except exceptions.TimeoutError, TimeoutError:
            count = address_count(self._node) if self._is_blocking else 1
            if ran_late(self._heard_s, count * timeout_s):
                # This process was paused during the wait. Restart the timer, so that the delay does
                # not count against the node.
                self._on_sent()
            raise

    async def _go_on_without_session(
        self, refusal: ReplyError, outage: Outage, deadline: Deadline
    ) -> None:
        """Fall back to redis-py's behavior, because the server does not support safe retries.

        ``refusal`` is the server's error reply to ONCE HELLO. Raises LinkError instead of falling
        back in two cases:

        - A write, WATCH or MULTI is pending, and can't safely be continued on this server.
        - A node that has not been tried yet may still support safe retries.
        """
        session, cluster = self._session, self._cluster
        if is_login_error(refusal):
            raise refusal
        # This server has refused ONCE HELLO, although the cluster reported its address as one of
        # its nodes. A real node would accept, so an unrelated server must have taken over the
        # address.
        if self._node not in cluster.given:
            raise LinkError(f"{self._node} has no sessions: {refusal}")
        outage.has_logged_in = True
        needs_session = session.is_in_write or session.state.watches or session.state.transaction
        if needs_session or (cluster.has_sessions and not outage.has_tried_all):
            raise LinkError(f"{self._node} has no sessions: {refusal}")
        if not cluster.has_warned:
            text = (
                f"{self._node} is plain Redis, so writes are not exactly once, and the client"
                f" behaves like redis-py ({refusal}). If it is a KV Store node, it is too old:"
                f" {UPGRADE_STEP}"
            )
            warnings.warn(text, NotExactlyOnceWarning, stacklevel=1)
            cluster.has_warned = True
        await self._restore_watches(deadline)
        session.requeue()  # only reads can be in flight here
        self.socket_connect_timeout = self._plain_timeouts_s[1]
        cluster.has_sessions, self._is_plain = False, True
        self._io_set_timeout(self._plain_timeouts_s[0])

    # ---- The caller's errors ----

    def _for_caller(self, error: BaseException) -> BaseException:
        """Translate an error of ``kvstore.failover`` into one that the application should see."""
        translated: BaseException
        if isinstance(error, ConnectTimeoutError):
            return self._timeout_error()
        if isinstance(error, LinkError):
            return error.__cause__ or exceptions.ConnectionError(str(error))
        if isinstance(error, failover_errors.MessagesMissedError):
            translated = self._missed_error(error)
        elif isinstance(error, GaveUpError):
            translated = self._lost_error(error)
        elif isinstance(error, UnresumableError):
            translated = OutcomeUnknownError(str(error))
        else:
            return error
        translated.__cause__ = error.__cause__ and self._for_caller(error.__cause__)
        return translated

    def _lost_error(self, reason: object) -> Exception:
        if self._session.is_in_write:
            return UnreachableError(f"the request took effect once or not at all: {reason}")
        return NoNodeError(f"connection to {self._node} failed, nothing was written: {reason}")

    def _missed_error(self, reason: object) -> Exception:
        return MessagesMissedError(f"messages may have been missed, as a node has failed: {reason}")

    def _closed_error(self) -> Exception:
        if self._closed_in_write:
            return UnreachableError("Connection closed: the request took effect once or not at all")
        return exceptions.ConnectionError("Connection closed")

    def _timeout_error(self) -> Exception:
        cause = self._outage and self._outage.last_failure
        text = f"Timeout waiting for {self._node}" + (f" (last error: {cause})" if cause else "")
        if self._session.is_in_write:
            return ReplyTimeoutError(f"{text}: the request takes effect once or not at all")
        return NoNodeTimeoutError(f"{text}: nothing was written")

    # ---- I/O, from the subclass ----

    def _failure_of(self, error: BaseException) -> LinkError | None:
        return failure_of(error)

    def _io_prober(self) -> RedisPyProber:
        return self._prober

    def _io_caller(self) -> object:
        """The identity of the current thread or task."""
        raise NotImplementedError

    def _io_set_timeout(self, timeout_s: float | None) -> None:
        """Set redis-py's timeout for the open socket."""
        raise NotImplementedError

    def _io_write(self, data: bytes | memoryview) -> int:
        """Write as much of ``data`` as the socket takes, and return the number of bytes written."""
        raise NotImplementedError

    async def _io_connect(self) -> None:
        raise NotImplementedError
