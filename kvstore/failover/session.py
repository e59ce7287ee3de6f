"""The client's side of the ``ONCE`` protocol, which makes requests safe to retry. No I/O.

``ONCE`` is this store's own command, with subcommands such as ONCE ACK. Requests are sent in
numbered groups called *batches*. The cluster recognizes a retry by its batch number.

Rule 1: one batch is in flight at a time. Requests that the caller sends meanwhile are queued.
Only subscription commands may join a batch that is in flight: see ``extend_batch``.

Rule 2: a request is kept until its reply is read, so that it can be resent to another node.

Rule 3: when a blocking pop returns an element, the client confirms its receipt with ONCE ACK. The
element is withheld from the caller until the node answers ONCE ACK, or until the client stops
waiting for that answer. If the element then fails to reach the caller, the client returns it to the
cluster: see ``Pop``.

Rule 4: the timeout of a blocking request does not restart when the request is sent again.

Rule 5: a write is *abandoned* if its connection is closed before the reply. A node that hung could
still execute it on waking, and overwrite a later write or contradict a later read. The command ONCE
FENCE cancels abandoned writes. This process sends it before its next read or write of any key.

Rule 6: a blocking XREAD is sent with the id of the stream's last entry in place of ``$``. If it were
sent again after a failover, ``$`` would mean a later entry, and those in between would be skipped.
"""

import math
import os
import secrets
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice, repeat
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
    count_new_entry_ids,
    ends_batch,
    find_new_entry_ids,
    is_harmed_by_a_move,
    is_unrepeatable_admin_command,
    may_block,
    pack,
    unpack,
    waits_for_data,
    with_rest_of_timeout,
)
from kvstore.failover.connection_state import ConnectionState
from kvstore.failover.errors import (
    LinkError,
    RefusedError,
    UnresumableError,
    is_lost_reply,
    is_too_large,
)
from kvstore.failover.nodes import IdleSession, KnownCluster
from kvstore.failover.sent_scripts import SCRIPTING, SentScripts
from kvstore.failover.subscriptions import Subscriptions
from kvstore.protocol.limits import (
    SESSION_BATCH_ATTEMPTS_MAX,
    SESSION_BATCH_FULL_BYTES,
    SESSION_BATCH_REQUESTS_MAX,
)

ID_LIMIT: Final = 2**62

# When a blocking request is resent, the time that it has already waited is deducted from its
# timeout. A wait shorter than this is ignored.
_TIMEOUT_PRECISION_S: Final = 0.01
# A longer request does not join a batch in flight, so that the batch's size stays bounded.
_JOINING_BYTES_MAX: Final = SESSION_BATCH_FULL_BYTES // SESSION_BATCH_REQUESTS_MAX

HELLO: Final = pack(b"ONCE", b"HELLO")
_QUIT: Final = pack(b"QUIT")
FAILWATCH: Final = pack(b"ONCE", b"FAILWATCH")
# The header ONCE BATCH <session id> <batch number> <count>. The numbers have fixed widths, so one
# formatting step builds it.
_BATCH: Final = b"*5\r\n$4\r\nONCE\r\n$5\r\nBATCH\r\n$19\r\n%019d\r\n$19\r\n%019d\r\n$4\r\n%04d\r\n"
# The session inserts commands of its own among the caller's: ONCE ACK confirms a pop, ONCE FENCE
# cancels unanswered writes, and XREVRANGE looks up the id for a ``$``. These are their names in the
# request queue. The caller's command names are in upper case, so they can't collide.
ACK: Final = b"once ack"
FENCE: Final = b"once fence"
LOOKUP: Final = b"xrevrange"
REFUSED: Final = (
    b"refused"  # the name of a request that ``Session.screen`` has put in a write's place
)
_MAY_END_BATCH: Final = BLOCKING | {ACK}
_WAITS: Final = (ACK, FENCE, b"WAIT", b"WAITAOF")
_RECORDED: Final = STATEFUL | BLOCKING_POPS | {ACK, FENCE, LOOKUP, REFUSED, b"SCRIPT"}

UNCONFIRMED_POP: Final = "handed out a popped element that no node has confirmed: it may come twice"

# ``on_reply`` returns this if it has nothing to pass on to the application yet.
PENDING: Final = object()


class Pop:
    """An element that a blocking pop has taken, and the means to undo the pop.

    Sending the request ``nack`` puts the element back. That works only in the session that made the
    pop, and only until that session writes again or expires. So while this object exists, the
    connection uses another session for its writes. Sending the request ``renewal`` keeps the pop's
    session from expiring.
    """

    __slots__ = ("__weakref__", "logins", "nack", "renewal")

    def __init__(self, logins: list[bytes], nack: bytes) -> None:
        self.logins, self.nack = logins, nack
        # The request that keeps this pop's session from expiring, so that ``nack`` still works. It
        # is empty until the node has answered ONCE ACK, with which we confirm the element.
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
        # A weak reference to the ``Pop`` object of the session's latest blocking pop.
        self._last_pop: Callable[[], object] = _no_pop
        self._id = self._number = 0  # session id and last batch number; 0 until the first write
        self._pid = os.getpid()
        self._clock_offset_ns = 0  # add this to ``now_ns()`` to get the nodes' clock
        # How many batches were sent that contain a possible write.
        self.batch_count = 0
        # How many batches of requests were sent, including read-only ones. ONCE FENCE does not
        # count.
        self.sent_count = 0
        self.token = b""  # the node's id for this connection; empty until the node has sent it
        # The id of the last connection on which we sent a write. WAIT covers only its own
        # connection's writes, so a new connection passes this id to the node to inherit them.
        self.writer_token = b""
        # False while the node still demands a login. Requests are then sent without the ONCE BATCH
        # header that makes them safe to retry, because the node would refuse that header.
        self.is_logged_in = True
        # The Lua scripts that the application has sent. They outlive ``close``, because a pool
        # reconnects silently, and the application expects its scripts to stay cached.
        self.scripts = SentScripts()
        # If set, this sees each batch that may write before it is first sent. It may replace
        # requests, and returns whether it has.
        self.screen: Callable[[ConnectionState, deque[Request]], bool] | None = None
        self.subscriptions = Subscriptions()
        self._clear()

    def _clear(self) -> None:
        self.state = ConnectionState(self._database)
        self.queued: deque[Request] = deque()
        self.in_flight: deque[Request] = deque()  # the requests that are sent but unanswered
        self._batch_size = self._attempt = 0
        self._has_header = False
        # True if the requests in ``queued`` need not wait for another ONCE FENCE. That command
        # cancels the unanswered writes of closed connections, which could otherwise execute late.
        self.is_fenced = False
        # The writes that the ONCE FENCE in flight is cancelling, as a map from session id to batch
        # number.
        self._fencing: dict[int, int] = {}
        self._is_last_fence = False  # whether that ONCE FENCE covers all abandoned writes
        # A blocking pop's request, reply and ``Pop``. The reply is held back from the caller until
        # the node has answered ONCE ACK, which confirms that the element was received.
        self._popped: tuple[Request, Any, Pop] | None = None
        # The last blocking request, and when it began to wait.
        self._blocking: tuple[Request, float] | None = None
        self.may_have_written = False  # whether the caller's current pipeline has sent a write
        # True after SUBSCRIBE, MONITOR and the like. Replies are then not matched to requests.
        self.is_streaming = False
        self.subscriptions.clear()
        # While ids are looked up for the XREAD at the head of ``queued``: its arguments, and the
        # index of each ``$`` whose lookup is unanswered, last first.
        self._lookups: tuple[list[bytes], list[int]] | None = None
        self._looked_up: Request | None = None  # the last XREAD whose lookups were answered

    def close(self) -> list[Pop]:
        """Drop all requests and state. Return any pop whose element the application never got.

        The caller must undo that pop. An unanswered write is added to ``KnownCluster.abandoned``,
        to be cancelled later. If nothing is in flight, the session id is kept for reuse.
        """
        popped, self._popped = self._popped, None
        is_own = self._pid == os.getpid()
        if is_own and self.unfenced_id is not None:
            self._cluster.abandoned[self._id] = self._number
        elif is_own and self._id and not (popped or self.in_flight):
            self._cluster.idle_sessions.append(self._leave())
        self._id = 0
        self._clear()
        return [popped[2]] if popped and is_own else []

    @property
    def farewell(self) -> bytes:
        """What to send before closing a working connection for good, without awaiting a reply.

        A node keeps the subscriptions of a closed connection for a while, because the subscriber
        may continue elsewhere. PUBLISH would count it until then.
        """
        is_due = self.subscriptions.is_subscribed and not self.in_flight
        return _QUIT if is_due and self._pid == os.getpid() else b""

    def _leave(self) -> IdleSession:
        idle, self._id = IdleSession(self._id, self._number, self._last_pop, self._pid), 0
        return idle

    def _choose_session(self) -> None:
        """Choose the session id for the next writes: an unused one from the pool, or a new one.

        An id is not reused while an element that was popped under it may still have to be put back
        (see ``Pop``).
        """
        idle_sessions = self._cluster.idle_sessions
        if self._id:
            idle_sessions.appendleft(self._leave())
        self._last_pop = _no_pop
        with suppress(IndexError):
            while (idle := idle_sessions.pop()).pid != self._pid:
                pass  # discard the sessions that were inherited through a fork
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
        """Whether we await a reply in a pipeline that may have written something."""
        return self.may_have_written and self.awaits_reply

    @property
    def is_popping(self) -> bool:
        """Whether the next reply for the caller will come from a blocking pop outside MULTI."""
        due = self.in_flight if self.in_flight and not self._is_preparing else self.queued
        is_pop = bool(due) and (due[0][0] in BLOCKING_POPS or due[0][0] == ACK)
        return is_pop and not self.state.transaction

    @property
    def is_acknowledging(self) -> bool:
        """Whether we are confirming a popped element to the node (ONCE ACK is in flight)."""
        return bool(self.in_flight) and self.in_flight[0][0] == ACK

    @property
    def _is_preparing(self) -> bool:
        """Whether the requests in flight are our own, which must precede the queued ones."""
        return bool(self.in_flight) and self.in_flight[0][0] in (FENCE, LOOKUP)

    @property
    def is_looking_up(self) -> bool:
        """Whether the next reply has a stream's last entry, which a driver must not decode."""
        return bool(self.in_flight) and self.in_flight[0][0] == LOOKUP

    @property
    def has_write_in_flight(self) -> bool:
        return self._has_header and any(map(is_lasting_write, self.in_flight))

    @property
    def unfenced_id(self) -> int | None:
        """The session's id, if a close would leave a write that must be cancelled. Else None."""
        # ``_id`` or ``_number`` may be 0 if an exception interrupted ``next_batch`` or an earlier
        # ``close``. The write was then either never sent, or is recorded already.
        return self._id if self._id and self._number and self.has_write_in_flight else None

    @property
    def answered_batch_count(self) -> int:
        """How many batches with writes have got at least one reply."""
        return self.batch_count - (self._has_header and len(self.in_flight) == self._batch_size)

    @property
    def needs_fence(self) -> bool:
        """Whether the queued requests must wait until closed connections' writes are cancelled.

        Such a write could still execute late, which affects only requests that use keys. Reads
        after READONLY are exempt: they may be stale anyway, and must work without the majority that
        cancelling needs.
        """
        exempt = NON_WRITING if self.state.is_readonly else KEYLESS
        return self.is_logged_in and any(name not in exempt for name, _ in self.queued)

    @property
    def is_safe_to_move(self) -> bool:
        """Whether the requests can be resent to another node without repeating or losing anything.

        This must hold even if the current node is still alive, and executes them too.
        """
        requests = chain(self.in_flight, self.state.transaction)
        return not (any(map(is_harmed_by_a_move, requests)) or self.scripts.has_forgotten)

    @property
    def is_blocked(self) -> bool:
        """Whether no reply is due soon: there is no request, or the next is one like BLPOP."""
        due = self.in_flight or self.subscriptions.unanswered
        return not due or due[0][0] in BLOCKING

    @property
    def blocked_since_s(self) -> float | None:
        """When the first unanswered request began to wait, if it is one like BLPOP. Else None."""
        due = self.in_flight if self.in_flight and not self._is_preparing else self.queued
        if not (due and waits_for_data(due[0])) or self.state.transaction:
            return None
        return now_s() if self._blocking is None else self._blocking[1]

    @property
    def needs_resume(self) -> bool:
        """Whether the requests in flight may have written, so that a retry must say it is one."""
        return bool(self.in_flight) and self._has_header

    @property
    def would_skip_entries(self) -> bool:
        """Whether a blocking XREAD waits at ``$``, which would mean a later entry in a retry."""
        is_waiting = bool(self.in_flight) and not self.state.transaction
        return is_waiting and count_new_entry_ids(self.in_flight[0]) > 0

    @property
    def is_reply_due(self) -> bool:
        """Whether the node has been sent a request that it has not answered."""
        return bool(self.in_flight or self.subscriptions.unanswered)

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
        self.subscriptions.unanswered += self.in_flight
        self.in_flight.clear()
        self.is_streaming = True

    def next_batch(self, count_max: int = SESSION_BATCH_REQUESTS_MAX) -> bytes:
        """Return the next bytes to send, for at most ``count_max`` requests.

        Returns b"" if the last batch is unanswered, or if no request is queued.
        """
        if self.is_streaming:
            requests = [self.queued.popleft() for _ in range(len(self.queued))]
            self.subscriptions.unanswered += requests
            return b"".join([data for _, data in requests])
        if self.in_flight:
            return b""
        # Another thread may empty ``self._cluster.abandoned`` at any time, so check the copy too.
        must_fence = self._cluster.abandoned and not self.is_fenced and self.needs_fence
        if must_fence and (abandoned := self._cluster.abandoned.copy()):
            return self._fence(abandoned)
        if self.queued and self.queued[0][0] == b"XREAD" and (lookups := self._look_up_ids()):
            return lookups
        if len(self.queued) == 1:  # the common case
            self.in_flight.append(request := self.queued.pop())
            pieces, may_write = [request[1]], request[0] not in REPEATABLE
        else:
            pieces, may_write = _take_batch(self.queued, self.in_flight, count_max)
        self._batch_size, self._attempt = len(pieces), 0
        self.sent_count += bool(pieces)
        self._has_header = may_write and self.is_logged_in
        if self._has_header and self.screen and self.screen(self.state, self.in_flight):
            pieces = [data for _, data in self.in_flight]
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

    def extend_batch(self, count_max: int = SESSION_BATCH_REQUESTS_MAX) -> bytes:
        """Add up to ``count_max`` queued requests to the batch in flight, and return their bytes.

        Call this only if all unanswered requests are subscription commands or PINGs. They are safe
        to repeat, so their batch has no header that would fix its length.
        """
        assert not self._has_header
        pieces: list[bytes] = []
        for _ in range(min(count_max, SESSION_BATCH_REQUESTS_MAX - len(self.in_flight))):
            if not self.queued or len(self.queued[0][1]) > _JOINING_BYTES_MAX:
                break
            self.in_flight.append(request := self.queued.popleft())
            pieces.append(request[1])
        return b"".join(pieces)

    def _fence(self, abandoned: dict[int, int]) -> bytes:
        """Return an ONCE FENCE command, and record it as in flight.

        That command cancels as many of the ``abandoned`` writes as fit into one request. They were
        unanswered when their connections closed, and could otherwise still execute.
        """
        self._fencing = dict(islice(abandoned.items(), self._cluster.fence_writes_max))
        self._is_last_fence = len(self._fencing) == len(abandoned)
        numbers = (b"%d" % number for pair in self._fencing.items() for number in pair)
        self.in_flight.append(request := (FENCE, pack(b"ONCE", b"FENCE", *numbers)))
        self._has_header, self._attempt = False, 0
        return request[1]

    def _look_up_ids(self) -> bytes:
        """Return the lookups that the first queued request needs, and record them as in flight."""
        request = self.queued[0]
        is_due = self.is_logged_in and request is not self._looked_up and not self.state.transaction
        if not (is_due and count_new_entry_ids(request)):
            return b""
        arguments = unpack(request[1])
        found = find_new_entry_ids(arguments)
        self._lookups = arguments, [at for _, at in reversed(found)]
        pieces = [pack(b"XREVRANGE", arguments[at], b"+", b"-", b"COUNT", b"1") for at, _ in found]
        self.in_flight += ((LOOKUP, data) for data in pieces)
        self._has_header, self._attempt = False, 0
        return b"".join(pieces)

    def _with_rest_of_timeout(self, request: Request) -> bytes:
        """Return the request's bytes. If it blocks, deduct the time it has already waited."""
        if self._blocking is None or self._blocking[0] is not request:
            self._blocking = request, now_s()
        waited_s = now_s() - self._blocking[1]
        if waited_s < _TIMEOUT_PRECISION_S or not may_block(request):
            return request[1]
        return with_rest_of_timeout(request, waited_s)

    def take_queued(self) -> bytes:
        """Remove all queued requests, and return their bytes.

        The session does not track these requests, so they can't be retried.
        """
        data = b"".join([data for _, data in self.queued])
        self.queued.clear()
        return data

    # ---- Replies ----

    def on_reply(self, reply: Any) -> Any:
        """Match a reply to its request, and return what the caller should get.

        Returns PENDING if there is nothing for the caller yet. For example, the caller gets a
        popped element only after we have confirmed it to the node.
        """
        if not self.in_flight:
            return reply if not self.is_streaming or self.subscriptions.on_frame(reply) else PENDING
        request = self.in_flight.popleft()
        name = request[0]
        if name not in _RECORDED and not self.state.transaction:
            return reply
        if name == FENCE:
            return self._on_fence_reply(request, reply)
        if name == LOOKUP:
            return self._on_lookup_reply(reply)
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
        """Handle ``count`` replies at once, as a faster alternative to ``on_reply``.

        Return False, and do nothing, unless they answer all requests in flight. Also return False
        if a reply needs ``on_reply``, as for SELECT, BLPOP or a transaction.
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
        if isinstance(reply, Exception) and is_too_large(str(reply)) and len(self._fencing) > 1:
            # The node runs with a low --max-request-bytes, and closes the connection now.
            self._cluster.fence_writes_max = len(self._fencing) // 2
            raise LinkError(f"the fence is repeated in smaller parts on a new connection: {reply}")
        if isinstance(reply, Exception):
            # The node has refused ONCE FENCE, for example because its disk is full or an ACL
            # forbids it. If only reads are queued, send them anyway, because they may still work.
            if not self.state.transaction and all(name in NON_WRITING for name, _ in self.queued):
                self.is_fenced = True
                return PENDING
            self.in_flight.appendleft(fence)
            raise RefusedError(f"an abandoned write could not be fenced: {reply}")
        for session_id, done_count in zip(self._fencing, _parse_done_counts(reply), strict=False):
            self._cluster.abandoned.pop(session_id, None)
            self._cluster.on_fenced(session_id, done_count)
        self.is_fenced, self._fencing = self._is_last_fence, {}
        return PENDING

    def _on_lookup_reply(self, entries: Any) -> Any:
        assert self._lookups is not None
        arguments, indexes = self._lookups
        at = indexes.pop()
        # If the lookup has failed, for example with NOPERM, the ``$`` stays.
        if isinstance(entries, list):
            arguments[at] = entries[0][0] if entries else b"0-0"
        if not indexes:
            request, self._lookups = (b"XREAD", pack(*arguments)), None
            if self._blocking is not None and self._blocking[0] is self.queued[0]:
                self._blocking = request, self._blocking[1]
            self.queued[0] = self._looked_up = request
        return PENDING

    def _on_pop_reply(self, request: Request, reply: Any) -> Any:
        if isinstance(reply, Exception) and is_lost_reply(str(reply)):
            # The reply was lost in a failover, so pop again. If the first pop took an element, the
            # cluster puts it back, because we never acknowledged it.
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
            # ONCE ACK has failed. Keep it in ``in_flight``, so that the caller's pop still counts
            # as unanswered.
            self.in_flight.appendleft(ack)
            raise UnresumableError(f"an element was popped, but not acknowledged: {is_ours}")
        (request, reply, pop), self._popped = self._popped, None
        if is_ours:
            # The element can be put back only while the session exists, so prepare a request that
            # keeps the session from expiring. A write won't do, because a pop can be undone only
            # until its session writes again. So use ONCE FENCE, which cancels a batch. The batch
            # that it names has already finished, so its only effect is to renew the session.
            pop.renewal = pack(b"ONCE", b"FENCE", b"%d" % self._id, b"%d" % self._number)
            return reply
        # Our acknowledgment came too late, and the cluster has already put the element back. So pop
        # again.
        self.queued.appendleft(request)
        return PENDING

    # ---- On a new connection ----

    def transaction_batches(self) -> Iterator[tuple[bytes, int]]:
        """Yield (bytes to send, number of replies to expect), to reopen a MULTI on a new node.

        The queued commands are sent in groups, each after an ONCE BATCH header. That header must
        name a session, but a throwaway id will do. The cluster never creates that session, because
        nothing is written without EXEC.
        """
        requests = deque(self.state.transaction)
        while requests:
            pieces, _ = _take_batch(requests, deque())
            number = self._clock_offset_ns + now_ns()
            yield b"".join([_BATCH % (_new_id(), number, len(pieces)), *pieces]), len(pieces)

    def resume(self) -> bytes:
        """Return the bytes that retry the unanswered requests on a new node.

        The bytes begin with ONCE RESUME, which keeps the cluster from executing a write twice. A
        batch that was sent without an ONCE BATCH header can't have written. This method just puts
        its requests back into ``queued``, and returns b"".
        """
        if self.would_skip_entries:
            raise UnresumableError(
                "the connection was lost while XREAD waited at $, so entries may have been added"
                " unseen: read from an id"
            )
        if not self.needs_resume:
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
        for request in () if self._is_preparing else self.in_flight:
            yield request[0] == b"CLIENT" or (self._has_header and not _can_restart(request))
        for name, _ in self.queued:
            yield name == ACK

    def requeue(self) -> None:
        """Queue the requests in flight again. Call this only if they cannot have taken effect."""
        if self.is_streaming:
            self.queued.extendleft(reversed(self.subscriptions.unanswered))
            self.subscriptions.unanswered.clear()
        elif not self._is_preparing:
            self.queued.extendleft(reversed(self.in_flight))
        self.in_flight.clear()


def _take_batch(
    source: deque[Request], batch: deque[Request], count_max: int = SESSION_BATCH_REQUESTS_MAX
) -> tuple[list[bytes], bool]:
    """Move as many requests as fit into one batch from ``source`` to ``batch``.

    Returns their bytes, and whether any of them may write.
    """
    pieces: list[bytes] = []
    size_bytes, may_write = 0, False
    while source and size_bytes < SESSION_BATCH_FULL_BYTES and len(pieces) < count_max:
        name, data = request = source.popleft()
        batch.append(request)
        pieces.append(data)
        size_bytes += len(data)
        if name not in REPEATABLE:
            may_write = True
        # End the batch after a blocking command. After a failover, the cluster can resend a
        # blocking command's reply only if no request followed it in the batch.
        if name in _MAY_END_BATCH and (name == ACK or ends_batch(request)):
            if len(pieces) > 1 and count_new_entry_ids(request):  # its lookups must come first
                source.appendleft(batch.pop())
                pieces.pop()
            break
    return pieces, may_write


def _parse_done_counts(fence_reply: Any) -> Iterator[float]:
    """Yield, for each fenced batch, how many of its first requests may have been executed.

    The count is infinite where the node has not told it, so the iterator never ends.
    """
    counts = fence_reply.split()[1:]
    return chain((int(each) if each.isdigit() else math.inf for each in counts), repeat(math.inf))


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
