"""The client's side of the ``ONCE`` protocol, which makes requests safe to retry. No I/O.

Requests are sent in numbered groups called *batches*, by which the cluster recognizes a retry.

Rule 1: one batch is in flight at a time. Requests that the caller sends meanwhile are queued.

Rule 2: a request is kept until its reply is read, so that it can be resent to another node.

Rule 3: when a blocking pop returns an element, the client confirms its receipt with ONCE ACK. The
element is withheld from the caller until the node answers ONCE ACK, or until the client stops
waiting for that answer. If the element then fails to reach the caller, the client returns it to the
cluster: see ``Pop``.

Rule 4: the timeout of a blocking request does not restart when the request is sent again.

Rule 5: a write is *abandoned* if its connection is closed before the reply. A node that hung could
execute it on waking, and so overwrite a later write or contradict a later read. So this process
sends ONCE FENCE before its next read or write of any key. After ONCE FENCE, the abandoned write can
no longer run.
"""

from __future__ import annotations

import os
import secrets
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, Final

from kvstore.failover.clock import now_ns, now_s
from kvstore.failover.commands import (
    BLOCKING,
    BLOCKING_POPS,
    KEYLESS,
    NON_WRITING,
    REPEATABLE,
    STATEFUL,
    Request,
    is_harmed_by_a_move,
    is_unrepeatable_admin_command,
    may_block,
    pack,
    unpack,
    with_rest_of_timeout,
)
from kvstore.failover.connection_state import ConnectionState
from kvstore.failover.errors import (
    LinkError,
    RefusedError,
    UnresumableError,
    is_lost_reply,
    is_unknown_subcommand,
)
from kvstore.failover.nodes import IdleSession, KnownCluster
from kvstore.failover.sent_scripts import SCRIPTING, SentScripts, may_publish
from kvstore.protocol.limits import (
    SESSION_BATCH_ATTEMPTS_MAX,
    SESSION_BATCH_FULL_BYTES,
    SESSION_BATCH_REQUESTS_MAX,
)

ID_LIMIT: Final = 2**62

# A blocking request that has waited less than this is sent with its original timeout.
_TIMEOUT_PRECISION_S: Final = 0.01

HELLO: Final = pack(b"ONCE", b"HELLO")
FAILWATCH: Final = pack(b"ONCE", b"FAILWATCH")
# The header ONCE BATCH <session id> <batch number> <count>. The numbers have fixed widths, so one
# formatting step builds it.
_BATCH: Final = b"*5\r\n$4\r\nONCE\r\n$5\r\nBATCH\r\n$19\r\n%019d\r\n$19\r\n%019d\r\n$4\r\n%04d\r\n"
# The session inserts two commands of its own among the caller's: ONCE ACK confirms a pop, and ONCE
# FENCE cancels unanswered writes. These are their names in the request queue. The caller's command
# names are in upper case, so they can't collide.
ACK: Final = b"once ack"
FENCE: Final = b"once fence"
_MAY_END_BATCH: Final = BLOCKING | {ACK}
_WAITS: Final = (ACK, FENCE, b"WAIT", b"WAITAOF")
_RECORDED: Final = STATEFUL | BLOCKING_POPS | {ACK, FENCE, b"SCRIPT"}

UNCONFIRMED_POP: Final = "handed out a popped element that no node has confirmed: it may come twice"

# Returned by ``on_reply`` if the caller's reply is yet to come.
PENDING: Final = object()


class Pop:
    """An element that a blocking pop has taken, and the means to undo the pop.

    Sending ``nack`` (an ONCE NACK command) puts the element back. That works only until the next
    write under the same session id. So while this object is alive, the connection writes under a
    different id. The pop's session is then idle, and would expire. Sending ``renewal`` keeps it
    alive.
    """

    __slots__ = ("__weakref__", "logins", "nack", "renewal")

    def __init__(self, logins: list[bytes], nack: bytes) -> None:
        self.logins, self.nack = logins, nack
        # The command that keeps the pop's session from expiring. It is set once the node has
        # confirmed that the element is ours.
        self.renewal = b""


class Session:
    """The requests of one connection, from ``submit`` until their replies are read."""

    def __init__(
        self,
        cluster: KnownCluster,
        database: int = 0,
        make_pop: Callable[[list[bytes], bytes], Pop] = Pop,
    ) -> None:
        self._cluster, self._database = cluster, database
        self._make_pop = make_pop
        # The elements that blocking pops have taken in the caller's current pipeline.
        self.pops: list[Pop] = []
        self._last_pop: Callable[[], object] = _no_pop  # a weak reference to the latest ``Pop``
        self._id = self._number = 0  # session id and last batch number; 0 until the first write
        self._pid = os.getpid()
        self._clock_offset_ns = 0  # the cluster's time minus ``now_ns``
        # How many batches of requests were sent that may write. Only those get an ONCE BATCH
        # header.
        self.batch_count = 0
        # How many batches of the caller's requests were sent, including read-only ones.
        self.sent_count = 0
        self.token = b""  # the node's id for this connection; empty with nodes before 0.8.0
        # The ``token`` (connection id) of the last connection that sent a write. After a reconnect
        # we pass it to the new node, so that WAIT still covers that write.
        self.writer_token = b""
        # False while the node still demands a login. Requests are then sent without the ONCE BATCH
        # header, which the node would refuse.
        self.is_logged_in = True
        # ``close`` does not clear the scripts. A pool reconnects without the application noticing,
        # so the application still expects its scripts to be cached.
        self.scripts = SentScripts()
        self._clear()

    def _clear(self) -> None:
        self.state = ConnectionState(self._database)
        self.queued: deque[Request] = deque()
        self.in_flight: deque[Request] = deque()  # the requests that are sent but unanswered
        self._batch_size = self._attempt = 0
        self._has_header = False
        # An unanswered write from a closed connection could still execute late, so new requests
        # first cancel such writes with ONCE FENCE. True if that has been dealt with for the
        # requests now in ``queued``.
        self.is_fenced = False
        # While we wait for the reply to ONCE FENCE: the unanswered writes of closed connections
        # that it cancels. Maps a session id to a batch number.
        self._fencing: dict[int, int] = {}
        # A blocking pop's request, reply and ``Pop``. The reply is held back from the caller until
        # the node has answered ONCE ACK, which confirms that the element was received.
        self._popped: tuple[Request, Any, Pop] | None = None
        # The last blocking request, and when it began to wait.
        self._blocking: tuple[Request, float] | None = None
        self.may_have_written = False  # whether the caller's current pipeline has sent a write
        # True after SUBSCRIBE, MONITOR and the like. Replies are then not matched to requests.
        self.is_streaming = False
        # True if a subscriber has sent a command such as SUBSCRIBE, and has received nothing since.
        self._awaits_message = False
        # The request that resumes the subscriptions after a node's planned stop. It is kept until
        # another node has accepted it.
        self.ticket_request = b""

    def close(self) -> list[Pop]:
        """Drop all requests and state. The result lists any pop that the caller must undo.

        That is a pop whose element never reached the application. An unanswered write is recorded
        in ``KnownCluster.abandoned``, so that the next connection cancels it. If nothing is in
        flight, the session id is kept for reuse by another connection.
        """
        popped, self._popped = self._popped, None
        is_own = self._pid == os.getpid()
        # Record an unanswered write, so that the next connection cancels it. The id or number is 0
        # if an exception interrupted ``next_batch`` or an earlier ``close``. The write was then
        # either never sent, or is recorded already.
        if is_own and self._id and self._number and self.has_write_in_flight:
            self._cluster.abandoned[self._id] = self._number
        elif is_own and self._id and not (popped or self.in_flight):
            self._cluster.idle_sessions.append(self._leave())
        self._id = 0
        self._clear()
        return [popped[2]] if popped and is_own else []

    def _leave(self) -> IdleSession:
        idle, self._id = IdleSession(self._id, self._number, self._last_pop, self._pid), 0
        return idle

    def _choose_session(self) -> None:
        """Choose the session id for the next writes: an unused one from the pool, or a new one.

        An id can't be reused while its last blocking pop may still be undone, because a new write
        under that id would make undoing impossible.
        """
        idle_sessions = self._cluster.idle_sessions
        if self._id:
            idle_sessions.appendleft(self._leave())
        self._last_pop = _no_pop
        with suppress(IndexError):
            while (idle := idle_sessions.pop()).pid != self._pid:
                pass  # after a fork, drop the entries inherited from the parent process
            if idle.last_pop() is None:
                self._number, self._id = idle.batch, idle.id
                return
            idle_sessions.appendleft(idle)
        self._number, self._id = 0, _new_id()

    def on_hello(self, cluster_time_ns: int) -> None:
        self._clock_offset_ns = cluster_time_ns - now_ns()
        if self._pid != os.getpid() and not self.in_flight:
            # This is a forked child. Leave the session to the parent, and start a new one later.
            self._id, self._pid = 0, os.getpid()

    def take_over_connection(self, other: Session) -> None:
        """Take over the socket of another session, which must have no reply due."""
        self.token, self._clock_offset_ns = other.token, other._clock_offset_ns

    @property
    def awaits_reply(self) -> bool:
        """Whether a request was submitted whose reply has not been read."""
        return bool(self.in_flight or self.queued)

    @property
    def is_in_write(self) -> bool:
        """Whether an error now would leave the outcome of a write unknown."""
        return self.may_have_written and self.awaits_reply

    @property
    def is_popping(self) -> bool:
        """Whether the next reply for the caller will come from a blocking pop outside MULTI."""
        due = self.in_flight if self.in_flight and not self._is_fencing else self.queued
        is_pop = bool(due) and (due[0][0] in BLOCKING_POPS or due[0][0] == ACK)
        return is_pop and not self.state.transaction

    @property
    def is_acknowledging(self) -> bool:
        """Whether the ONCE ACK that confirms the receipt of a popped element is in flight."""
        return bool(self.in_flight) and self.in_flight[0][0] == ACK

    @property
    def _is_fencing(self) -> bool:
        """Whether we are waiting for the reply to our own ONCE FENCE, not to a caller's request."""
        return bool(self.in_flight) and self.in_flight[0][0] == FENCE

    @property
    def has_write_in_flight(self) -> bool:
        return self._has_header and any(map(is_lasting_write, self.in_flight))

    @property
    def answered_batch_count(self) -> int:
        """The number of write batches sent (``batch_count``), minus any that has no reply yet."""
        return self.batch_count - (self._has_header and len(self.in_flight) == self._batch_size)

    @property
    def needs_fence(self) -> bool:
        """Whether the queued requests must wait until all abandoned writes are cancelled.

        A write is abandoned if its connection closed before the reply, and it could still execute
        late. The command ONCE FENCE cancels such writes. Only requests that use keys have to wait
        for it.

        Reads after READONLY do not wait either. They may be stale anyway, and they must work
        without a majority, whereas ONCE FENCE needs one.
        """
        exempt = NON_WRITING if self.state.is_readonly else KEYLESS
        return self.is_logged_in and any(name not in exempt for name, _ in self.queued)

    @property
    def is_safe_to_move(self) -> bool:
        """Whether the requests can be resent to another node without repeating or losing anything.

        This must hold even if the current node is still alive, and executes them too.
        """
        requests = chain(self.in_flight, self.state.transaction)
        is_harmed = any(is_harmed_by_a_move(each) or may_publish(each) for each in requests)
        return not (is_harmed or self.scripts.has_forgotten)

    @property
    def is_blocked(self) -> bool:
        """Whether no reply is expected soon: nothing is in flight, or a command like BLPOP is."""
        return not self.in_flight or self.in_flight[0][0] in BLOCKING

    @property
    def awaits_write(self) -> bool:
        """Whether a possible write is awaiting its reply, and is not blocked as in BLPOP.

        Such a reply should come soon. Waiting for it is cheaper than retrying on another node.
        """
        return self._has_header and not self.is_blocked

    @property
    def is_reply_due(self) -> bool:
        """Whether the node has been sent a request that it has not answered."""
        return bool(self.in_flight) or self._awaits_message

    @property
    def can_resume(self) -> bool:
        return self._attempt < SESSION_BATCH_ATTEMPTS_MAX

    # ---- Requests ----

    def submit(self, requests: list[Request]) -> None:
        """Queue the caller's requests."""
        if not (self.in_flight or self.queued):
            self.may_have_written, self.pops, self._blocking = False, [], None
            # A blocking request's timeout starts now, even if it has to wait for a node first.
            if requests and requests[0][0] in BLOCKING:
                self._blocking = requests[0], now_s()
        self.is_fenced &= not requests
        self.queued += requests

    def begin_streaming(self) -> None:
        """Stop matching replies to requests, as after SUBSCRIBE or MONITOR.

        From now on, replies and pushed messages alike are passed to the caller as they arrive.
        """
        self.in_flight.clear()
        self.is_streaming = True

    def next_batch(self) -> bytes:
        """Return the bytes to send next, or b"" if replies are still due or nothing is queued."""
        if self.is_streaming:
            self._awaits_message |= bool(self.queued)
            return self.take_queued()
        if self.in_flight:
            return b""
        if self._cluster.abandoned and not self.is_fenced and self.needs_fence:
            # Another thread may have emptied ``abandoned`` since the test above, so test the copy
            # too.
            self._fencing = self._cluster.abandoned.copy()
            if self._fencing:
                return self._fence()
        if len(self.queued) == 1:  # the common case
            self.in_flight.append(request := self.queued.pop())
            pieces, may_write = [request[1]], request[0] not in REPEATABLE
        else:
            pieces, may_write = _take_batch(self.queued, self.in_flight)
        self._batch_size, self._attempt = len(pieces), 0
        self.sent_count += bool(pieces)
        self._has_header = may_write and self.is_logged_in
        if pieces and self.in_flight[-1][0] in BLOCKING:
            pieces[-1] = self._with_rest_of_timeout(self.in_flight[-1])
        if not self._has_header:
            return b"".join(pieces)
        for request in self.in_flight:
            if request[0] in SCRIPTING:
                self.scripts.record(request)
        if not self._id or (self._last_pop() is not None and self._popped is None):
            self._choose_session()
        self._number = max(self._number + 1, self._clock_offset_ns + now_ns())
        self.may_have_written, self.writer_token = True, self.token
        self.batch_count += 1
        return b"".join([_BATCH % (self._id, self._number, len(pieces)), *pieces])

    def _fence(self) -> bytes:
        """Return an ONCE FENCE command, and record it as in flight.

        That command cancels the writes in ``_fencing``. They were unanswered when their connections
        closed, and could otherwise still execute.
        """
        numbers = (b"%d" % number for pair in self._fencing.items() for number in pair)
        self.in_flight.append(request := (FENCE, pack(b"ONCE", b"FENCE", *numbers)))
        self._has_header, self._attempt = False, 0
        return request[1]

    def _with_rest_of_timeout(self, request: Request) -> bytes:
        """Return the request's bytes. If it blocks, deduct the time it has already waited."""
        if self._blocking is None or self._blocking[0] is not request:
            self._blocking = request, now_s()
        waited_s = now_s() - self._blocking[1]
        if waited_s < _TIMEOUT_PRECISION_S or not may_block(request):
            return request[1]
        return with_rest_of_timeout(request, waited_s)

    def take_queued(self) -> bytes:
        """Remove all queued requests, and return their bytes without any header for retries.

        They are not recorded as in flight, so their replies are not matched to them.
        """
        data = b"".join([data for _, data in self.queued])
        self.queued.clear()
        return data

    # ---- Replies ----

    def on_reply(self, reply: Any) -> Any:
        """Match a reply to its request, and return what the caller should get.

        Returns PENDING if there is nothing for the caller yet. For example, a popped element is
        withheld until its receipt is confirmed.
        """
        if not self.in_flight:
            self._awaits_message = False
            return reply
        request = self.in_flight.popleft()
        name = request[0]
        if name not in _RECORDED and not self.state.transaction:
            return reply
        if name == FENCE:
            return self._on_fence_reply(request, reply)
        if self.state.transaction:
            return self.state.record(request, reply)
        if name == ACK:
            return self._on_ack_reply(request, reply)
        if name == b"SCRIPT" and not isinstance(reply, Exception):
            self.scripts.on_success(request, self.in_flight)
        if name in BLOCKING_POPS:
            return self._on_pop_reply(request, reply)
        return self.state.record(request, reply)

    def end_ordinary_batch(self, count: int) -> bool:
        """The fast path of ``on_reply``: mark all requests in flight as answered, and return True.

        Do nothing and return False if ``count`` is not the number of requests in flight, or if a
        reply has to be inspected, as for SELECT, BLPOP or a transaction.
        """
        in_flight = self.in_flight
        if count != len(in_flight) or self.state.transaction:
            return False
        for name, _ in in_flight:
            if name in _RECORDED:
                return False
        in_flight.clear()
        return True

    def _on_fence_reply(self, fence: Request, reply: Any) -> Any:
        # A node before 0.10.0 does not know ONCE FENCE. Ignore that error, and go on without it.
        if isinstance(reply, Exception) and not is_unknown_subcommand(str(reply)):
            # The node has refused to cancel the unanswered writes of closed connections, for
            # example because its disk is full or an ACL forbids it. If only reads are queued, send
            # them anyway, because they may still work.
            if not self.state.transaction and all(name in NON_WRITING for name, _ in self.queued):
                self.is_fenced = True
                return PENDING
            self.in_flight.appendleft(fence)
            raise RefusedError(f"an abandoned write could not be fenced: {reply}")
        for session_id in self._fencing:
            self._cluster.abandoned.pop(session_id, None)
        self.is_fenced, self._fencing = True, {}
        if isinstance(reply, Exception) and self.state.transaction:
            raise LinkError("the fence has aborted the transaction, which a new connection reopens")
        return PENDING

    def _on_pop_reply(self, request: Request, reply: Any) -> Any:
        if isinstance(reply, Exception) and is_lost_reply(str(reply)):
            # The reply was lost in a failover, so pop again. No element is lost: the cluster puts a
            # popped element back unless the client confirms its receipt, and we have not done so.
            self.queued.appendleft(request)
        elif reply is None or isinstance(reply, Exception):
            return reply
        else:
            numbers = b"%d" % self._id, b"%d" % self._number
            pop = self._make_pop(self.state.logins, pack(b"ONCE", b"NACK", *numbers))
            self.pops.append(pop)
            self._last_pop, self._popped = weakref.ref(pop), (request, reply, pop)
            self.queued.appendleft((ACK, pack(b"ONCE", b"ACK", *numbers)))
        return PENDING

    def _on_ack_reply(self, ack: Request, is_ours: Any) -> Any:
        assert self._popped is not None
        if isinstance(is_ours, Exception):
            # Our confirmation of the pop (``ack``) has failed. Put it back into ``in_flight``, so
            # that the session still shows the caller's pop as waiting for its reply.
            self.in_flight.appendleft(ack)
            raise UnresumableError(f"an element was popped, but not acknowledged: {is_ours}")
        (request, reply, pop), self._popped = self._popped, None
        if is_ours:
            # The pop can be undone only while its session exists, so prepare a command that keeps
            # the session alive. A new write batch would renew the session, but would also make the
            # pop final. ONCE FENCE on the batch that has just finished renews the session, and has
            # no other effect.
            pop.renewal = pack(b"ONCE", b"FENCE", b"%d" % self._id, b"%d" % self._number)
            return reply
        # We confirmed the pop too late, so the cluster has already returned the element to its key.
        # Send the pop again.
        self.queued.appendleft(request)
        return PENDING

    # ---- On a new connection ----

    def transaction_batches(self) -> Iterator[tuple[bytes, int]]:
        """Yield (bytes to send, number of replies to expect), to reopen a MULTI on a new node.

        Commands that may write need a header with a session id. A throwaway id will do: nothing is
        written without EXEC, so the cluster never creates that session.
        """
        requests = deque(self.state.transaction)
        while requests:
            pieces, _ = _take_batch(requests, deque())
            number = self._clock_offset_ns + now_ns()
            yield b"".join([_BATCH % (_new_id(), number, len(pieces)), *pieces]), len(pieces)

    def resume(self) -> bytes:
        """Return the bytes that retry the unanswered requests on a new node.

        The bytes begin with ONCE RESUME, which keeps the cluster from executing a write twice.
        Requests that can't write were sent without a header, and need no such protection. They are
        put back into ``queued`` instead, and this method returns b"".
        """
        if not (self.in_flight and self._has_header):
            self.requeue()
            return b""
        if any(map(is_unrepeatable_admin_command, self.in_flight)):
            raise UnresumableError(
                "the connection was lost during a change of functions or users, which took effect"
                " once or not at all: check with FUNCTION LIST or ACL USERS"
            )
        self._attempt += 1
        count = len(self.in_flight)
        numbers = self._id, self._number, self._attempt, self._batch_size - count, count
        header = pack(b"ONCE", b"RESUME", *(b"%d" % number for number in numbers))
        pieces = [data for _, data in self.in_flight]
        pieces[-1] = self._with_rest_of_timeout(self.in_flight[-1])
        self.writer_token = self.token
        return b"".join([header, *pieces])

    def on_resume_expired(self) -> None:
        """Handle a retry that the cluster has refused because the session has expired.

        Queue the unanswered requests again if they are safe to repeat, or raise UnresumableError.
        """
        if not all(map(_can_restart, self.in_flight)):
            raise UnresumableError(
                "the cluster dropped this connection's session before the reply was read:"
                " the request took effect once or not at all"
            )
        self.requeue()

    def unanswered(self) -> Iterator[bool]:
        """Yield, for each unanswered request, whether it may have taken effect."""
        for request in () if self._is_fencing else self.in_flight:
            yield request[0] == b"CLIENT" or (self._has_header and not _can_restart(request))
        for name, _ in self.queued:
            yield name == ACK

    def requeue(self) -> None:
        """Queue the requests in flight again. Call this only if they cannot have taken effect."""
        if not self._is_fencing:
            self.queued.extendleft(reversed(self.in_flight))
        self.in_flight.clear()


def _take_batch(source: deque[Request], batch: deque[Request]) -> tuple[list[bytes], bool]:
    """Move as many requests as fit into one batch from ``source`` to ``batch``.

    Returns their bytes, and whether any of them may write.
    """
    pieces: list[bytes] = []
    size_bytes, may_write = 0, False
    while (
        source
        and size_bytes < SESSION_BATCH_FULL_BYTES
        and len(pieces) < SESSION_BATCH_REQUESTS_MAX
    ):
        name, data = request = source.popleft()
        batch.append(request)
        pieces.append(data)
        size_bytes += len(data)
        if name not in REPEATABLE:
            may_write = True
        # Send nothing after a blocking command in the same batch. After a failover, the cluster can
        # replay a blocking command's result only if it was the last request of its batch.
        if name in _MAY_END_BATCH and (name == ACK or may_block(request)):
            break
    return pieces, may_write


def is_lasting_write(request: Request) -> bool:
    """Whether a request may change keys permanently.

    A blocking pop does not count. If the client never confirms that it got the element, the cluster
    puts the element back.
    """
    return not (request[0] in NON_WRITING or request[0] in _WAITS or _can_restart(request))


def _can_restart(request: Request) -> bool:
    """Whether executing the request a second time is harmless."""
    name, data = request
    # A blocking XREADGROUP may be repeated. Entries that the first attempt has read are not lost,
    # because they stay in the group's pending list, unless NOACK was given.
    if name == b"XREADGROUP":
        options = {argument.upper() for argument in unpack(data)[4:]}
        return b"BLOCK" in options and b"NOACK" not in options
    return name in REPEATABLE or name in BLOCKING_POPS


def _no_pop() -> None:
    return None


def _new_id() -> int:
    return 1 + secrets.randbelow(ID_LIMIT - 1)
