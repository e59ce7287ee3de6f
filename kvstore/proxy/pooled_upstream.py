"""``PooledUpstream``: an ``Upstream`` that borrows its connection to a node from the ``Pool``.

Only the socket changes hands. The session, with the client's state, scripts and queued requests,
stays with the client. If the node of a borrowed connection fails, the client retries its requests
on the next connection that it can borrow. After any other failure, or a second one, it opens its
own and searches for a node, exactly as without the pool.

Rule 1: a connection is lent only while no reply is due on it, and it has no WATCH or MULTI. If a
client disconnects before that point, its connection is closed. So a reply never reaches another
client.

Rule 2: a request such as AUTH, HELLO or SELECT needs no new connection. For SELECT 3, for example,
the client borrows a connection that is already in database 3. The request is still sent, so that
the node can check it, which matters for a password. If the request fails, the client must not get
those settings. So the request is sent alone, and the client returns the connection if it fails.

Rule 3: the node may have begun to require a password since a pooled connection was opened. So the
proxy asks the node before it lets a new client without a login use that connection.

Rule 4: a borrowed connection may lead to a node that lacks the client's Lua scripts, so the proxy
loads them first. Before a WAIT, it tells the node that the client has written on other connections.
"""

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Final, cast

from kvstore.failover.clock import now_s
from kvstore.failover.commands import BLOCKING, Request, pack, waits_for_data
from kvstore.failover.errors import GaveUpError, LinkError, ReplyError
from kvstore.failover.nodes import member_id_of
from kvstore.failover.outage import Deadline, Outage
from kvstore.failover.session import ACK, Pop
from kvstore.protocol.limits import SESSION_BATCH_REQUESTS_MAX
from kvstore.proxy.greeting import greeting_request, parse_greeting
from kvstore.proxy.pool_group import Borrower, Group
from kvstore.proxy.pool_rules import (
    STATELESS,
    WAITS,
    KeepReason,
    changes_profile,
    find_keep_reason,
    predict_state,
)
from kvstore.proxy.reply_scanner import ReplyScanner
from kvstore.proxy.shared import Shared
from kvstore.proxy.upstream import CLOSED_BY_NODE, NO_DEADLINE, Caller, Upstream
from kvstore.proxy.upstream_states import CLOSED, DISCONNECTED, READY

_NAME: Final = itemgetter(0)  # gets the command name of a request
_SHORT_AND_STATELESS: Final = STATELESS - BLOCKING
# A client's first batches count as its handshake, whose pipelines are split for rule 2. Later
# pipelines are sent whole, because each split costs a round trip.
HANDSHAKE_BATCHES_MAX: Final = 12


class PooledUpstream(Upstream):
    """A client's link to the cluster, which borrows a connection only while it needs one."""

    is_spare = is_for_worker = False

    def __init__(self, shared: Shared, caller: Caller, remote_address: str = "") -> None:
        super().__init__(shared, caller, remote_address)
        assert shared.pool is not None
        self._pool, self._host = shared.pool, remote_address.rpartition(":")[0]
        self.relay.hides_client_id = True
        # Why the client has left the pool and keeps its own connection, for example after
        # SUBSCRIBE. Once this is set, this object behaves like a plain ``Upstream``.
        self._keep_reason: KeepReason | None = None
        # A ``Group`` is the pooled clients with the same login, database and options. The next four
        # fields can differ while AUTH or SELECT changes this client's settings. Each is None, or:
        #
        # - ``_member_of``: the group with the client's current settings.
        # - ``_holder_in``: the group whose connection the client holds.
        # - ``_waiter_in``: the group from which the client is waiting to get a connection.
        # - ``_pioneer_of``: the group whose login the client is the first to try.
        self._member_of: Group | None = None
        self._holder_in: Group | None = None
        self._waiter_in: Group | None = None
        self._pioneer_of: Group | None = None
        self._has_given_up = False
        self._wait: Outage | None = None  # set while the client waits for a pooled connection
        # What the client has sent since its connection was last free for others to borrow:
        #
        # - ``_may_have_new_profile``: a request that may change its settings, such as SELECT. To be
        #   quick, this is set for any request that is not both stateless and short.
        # - ``_may_block``: a request that waits for another client, such as BLPOP.
        # - ``_may_be_in_transaction``: a MULTI.
        # - ``_may_wait_for_replicas``: a WAIT.
        self._may_have_new_profile, self._may_be_in_transaction = True, False
        self._may_wait_for_replicas = self._may_block = False
        # The times at which the current connection to the node was dialed, and was ready.
        self._dialed_s = self._opened_s = math.inf
        # False if this client has opened the connection, or has brought it from another group.
        self._is_borrowed = False
        # An unanswered request such as AUTH or SELECT, for which the client has borrowed a
        # connection that already has the requested settings. If the request fails, the client must
        # not get those settings, so it has to return the connection to the pool.
        self._predicted: Request | None = None
        # True if the connection's state at the node is uncertain, so that it must not be lent
        # again.
        self._is_spoiled = False
        # Whether the borrowed connection is ready for this client. A newly borrowed one is not:
        # ``_check_connection`` must first make sure that the node admits the client and has its Lua
        # scripts.
        self._is_checked = True
        self._knows_writes = True
        # False if the connection was borrowed, and so may have another client's CLIENT SETINFO.
        self._knows_library = True
        # The member id of a node that was known to have all of this client's scripts, and the time
        # at which that was known.
        self._scripts_seen = b"", -math.inf

    # ---- Requests ----

    def send(self, requests: list[Request]) -> None:
        if self._holder_in is not None:
            self._holder_in.offers.pop(self, None)
        if self._keep_reason is None and not _SHORT_AND_STATELESS.issuperset(map(_NAME, requests)):
            self._classify(requests)
        Upstream.send(self, requests)

    def _classify(self, requests: list[Request]) -> None:
        """Update the client's pooling state for requests that it is about to send.

        For example, MULTI is noted as an open transaction, and SUBSCRIBE takes the client out of
        the pool for good.
        """
        self._may_have_new_profile = True
        for request in requests:
            self._may_be_in_transaction |= request[0] == b"MULTI"
            self._may_wait_for_replicas |= request[0] in WAITS
            self._may_block |= waits_for_data(request)
            is_queued = self._may_be_in_transaction
            if reason := find_keep_reason(request, may_be_in_transaction=is_queued):
                self._keep(reason)
                return

    def _keep(self, reason: KeepReason) -> None:
        """Take this client out of the pool for good.

        ``_prepare_batch`` decides whether its present connection leaves the pool too, because the
        connection can't be returned while a reply is due.
        """
        self._keep_reason, self.relay.hides_client_id = reason, False
        self._pool.kept_counts[reason] += 1
        # ``send`` calls ``_classify`` only for clients in the pool, so nothing will notice a WAIT
        # from now on. Assume that one will come. A WAIT needs preparation: the node must first be
        # told of the client's writes on other connections.
        self._may_wait_for_replicas = True
        if self._waiter_in is not None:
            self.dial()
        self._set_membership(None)

    @property
    def _is_worker(self) -> bool:
        """Whether the first unanswered request waits for another client, as BLPOP does."""
        return self._may_block and self.blocked_since_s is not None

    def _return_last_connection(self) -> None:
        """Before taking the connection for long, return it if the others would have none left."""
        group = self._holder_in
        if group is None or self in group.blocked or not self._can_return_connection():
            return
        if not self._file_connection().can_spare_one(self):
            self._give_to_spare()

    def _can_return_connection(self) -> bool:
        is_settled = self._is_ready and self._predicted is None
        return is_settled and self._holder_in is not None and self._is_connection_clean()

    def _send_batch(self) -> None:
        self._batch_requests_max = SESSION_BATCH_REQUESTS_MAX
        if self._is_ready and (self._may_have_new_profile or not self._is_checked):
            self._prepare_batch()
        Upstream._send_batch(self)
        # If the client has to wait for another one, that one may need this connection.
        if self.session.queued and self._can_return_connection() and self._caller.must_wait():
            self._file_connection()
            self._give_to_spare()

    def _prepare_batch(self) -> None:
        """Begin any preparation that the queued requests need, such as loading scripts.

        If the requests need other settings, this returns the connection to the pool. It may also
        start setup commands on the connection. So the caller must check again whether it can send.
        """
        queued = self.session.queued
        if self._predicted is not None and not (queued and queued[0] is self._predicted):
            self._settle_prediction()
        if queued and queued[0][0] == ACK and self._keep_reason is None:
            self._keep(KeepReason.WORKER)
        if self._keep_reason is not None:
            if self._holder_in is not None and self._predicted is None:
                self._return_last_connection()
                self._stop_holding()
        elif self._outage is None and self._can_return_connection():
            group = self._find_predicted_group()
            if group is not None and group.is_accepted and group is not self._file_connection():
                self._give_to_spare()
            elif self._is_worker:
                self._return_last_connection()
        if self._is_ready and not self.relay.long_frame_head:
            if self._may_block and self._holder_in is not None:
                self._hold(self._holder_in)
            self._batch_requests_max = self._count_next_requests()
            self._check_connection()

    @property
    def _is_in_handshake(self) -> bool:
        return self.session.sent_count < HANDSHAKE_BATCHES_MAX and self._keep_reason is None

    def _count_next_requests(self) -> int:
        """Return how many requests may go together.

        A request that may need another connection must be the first of its batch. That is one that
        will block, and an AUTH or SELECT of the handshake.
        """
        if self._predicted is not None:
            return 1
        may_split = self._may_have_new_profile and len(self.session.queued) > 1
        if may_split and self._keep_reason is None and not self._is_worker:
            may_switch = self._is_in_handshake and not self.session.state.transaction
            for at, request in enumerate(islice(self.session.queued, SESSION_BATCH_REQUESTS_MAX)):
                may_switch &= request[0] not in (b"MULTI", b"WATCH")  # these need this connection
                if at and (waits_for_data(request) or (may_switch and changes_profile(request))):
                    return at
        return SESSION_BATCH_REQUESTS_MAX

    def _find_predicted_group(self) -> Group | None:
        """Return the ``Group`` that the client will join if its next request succeeds.

        Returns None unless that request is one like AUTH or SELECT, and can be sent alone.
        """
        session = self.session
        if session.in_flight or not session.queued:
            return None
        may_go_alone = len(session.queued) == 1 or self._is_in_handshake
        if may_go_alone and (state := predict_state(session.state, session.queued[0])):
            return self._pool.find_group(self._host, state)
        return None

    def _settle_prediction(self) -> None:
        """After AUTH or SELECT, give the connection back to the pool if the request failed.

        The request was sent on a borrowed connection that already has the requested login or
        database. A client whose AUTH has failed, for example, must not stay on a logged-in
        connection.
        """
        self._predicted = None
        if self._holder_in is not self._find_own_group():
            self._give_to_spare()

    def _on_logged_in(self) -> None:
        if self._predicted is None:
            super()._on_logged_in()
            return
        # The borrowed connection did its handshake with the node when it was opened, so there is
        # nothing more to set up.
        self.session.is_logged_in = True
        if self._holder_in is not None and not self._holder_in.is_accepted:
            self._pool.on_accepted(self._holder_in)

    # ---- What a borrowed connection has to learn first (rules 3 and 4) ----

    def _check_connection(self) -> None:
        """Set up a borrowed connection for this client if needed, as by loading its scripts."""
        session = self.session
        needs_admission = not (self._is_checked or session.is_logged_in or self._is_logging_in)
        needs_scripts = not (self._is_checked or self._predicted or self._has_scripts())
        needs_writes = self._may_wait_for_replicas and not (self._knows_writes or self._predicted)
        has_left_pool = self._keep_reason is not None and self._holder_in is None
        needs_library = has_left_pool and not (self._knows_library or session.state.transaction)
        self._is_checked = self._predicted is None
        # WAIT must also cover the client's writes on other connections. The proxy normally reports
        # those writes to the node with the command ONCE FROM. But inside MULTI, the node would only
        # queue that command. In that case reconnect, because the handshake reports the writes too.
        if needs_writes and session.state.transaction:
            self._disconnect()
        elif needs_admission or needs_scripts or needs_writes or needs_library or session.in_flight:
            needs = needs_admission, needs_scripts, needs_writes, needs_library
            self._prepare_open_socket(partial(self._introduce_client, *needs))

    @property
    def _is_logging_in(self) -> bool:
        return self._holder_in is not None and bool(self._holder_in.profile.logins)

    def _has_scripts(self) -> bool:
        """Whether the connected node is known to have this client's Lua scripts.

        It is enough that the node had them at any time since this connection was opened. A restart
        would have lost the scripts, but would also have broken the connection.

        Eviction needs no check here: a node closes the connection if an evicted script is called.
        """
        member_id = member_id_of(self.session.token)
        if self.session.scripts.is_empty:
            self._scripts_seen = member_id, now_s()
        return member_id == self._scripts_seen[0] and self._opened_s <= self._scripts_seen[1]

    async def _introduce_client(
        self, needs_admission: bool, needs_scripts: bool, needs_writes: bool, needs_library: bool
    ) -> None:
        """Prepare a borrowed connection for this client.

        - ``needs_admission``: check that the node has not begun to require a password since the
          connection was opened.
        - ``needs_scripts``: load the client's scripts.
        - ``needs_writes``: tell the node of the client's earlier writes, so that WAIT covers them.
        - ``needs_library``: repeat the CLIENT SETINFO of a client that keeps this connection.

        Then retry the requests that were in flight at a failed node, if there are any. If this
        raises a LinkError, the client opens a connection of its own.
        """
        session, deadline = self.session, NO_DEADLINE
        if needs_admission:
            greeting = parse_greeting(await self._require(greeting_request(), deadline), self._node)
            if not greeting.admits_newcomers:
                assert self._holder_in is not None
                self._holder_in.admits_newcomers = False
                self._give_to_spare()
                raise LinkError("a new connection may need a password")
            session.is_logged_in = True
        if needs_scripts:
            self._scripts_seen = member_id_of(self.session.token), now_s()
            await self._restore_scripts(deadline)
        if needs_writes:
            await self._require(pack(b"ONCE", b"FROM", session.writer_token), deadline)
            self._knows_writes = True
        if needs_library:
            for request in session.state.library_settings:
                await self._require(request, deadline)
            self._knows_library = True
        if session.in_flight:
            await self._resume_batch(deadline)

    def list_scripts(self, unless_at: bytes | None) -> dict[bytes, bytes]:
        """Return the client's scripts by SHA-1, or none if it has left them at that member id."""
        return {} if unless_at == self._scripts_seen[0] else self.session.scripts.texts()

    # ---- Replies ----

    def on_frames(self, frames: list[bytes], scanner: ReplyScanner) -> None:
        session = self.session
        if self._holder_in is None and self._keep_reason is None and session.is_logged_in:
            self._file_connection()
        if frames and not session.in_flight:
            # The node has sent something that no request asked for, so never lend this connection
            # again.
            self._is_spoiled = True
        Upstream.on_frames(self, frames, scanner)
        if self._holder_in is not None and self._is_ready and not session.awaits_reply:
            self._is_spoiled |= scanner.has_rest
            self._offer()
        if self._pioneer_of is not None:
            self._check_pioneer(has_answer=bool(frames) or not session.awaits_reply)

    def _check_goes_on(self, error_reply: str) -> None:
        super()._check_goes_on(error_reply)
        in_flight = self.session.in_flight
        is_exec = bool(in_flight) and in_flight[0][0] == b"EXEC"
        if "Protocol error" in error_reply or (is_exec and not error_reply.startswith("EXECABORT")):
            self._is_spoiled = True

    def _is_connection_clean(self) -> bool:
        """Whether nothing is in progress on the connection.

        In progress would be a reply that is due, a MULTI, a WATCH, or a pop that is not yet
        acknowledged.
        """
        return not (self.session.in_flight or self._needs_same_connection())

    def _needs_same_connection(self) -> bool:
        session, state = self.session, self.session.state
        has_element = bool(session.queued) and session.queued[0][0] == ACK
        has_state = state.transaction or state.watches or has_element
        return bool(has_state or self.relay.long_frame_head)

    def _offer(self) -> None:
        """Let other clients borrow the connection, unless it has a WATCH or an open transaction.

        Call this only when no reply is due on the connection.
        """
        if self._predicted is not None:
            self._settle_prediction()
        if self._keep_reason is not None or not self._is_connection_clean():
            return
        if self._may_block:
            self._may_block = False
            if self._holder_in is not None:
                self._holder_in.blocked.pop(self, None)
        if self._may_have_new_profile and self.session.is_logged_in:
            self._set_membership(self._find_own_group())
            self._may_have_new_profile = self._may_be_in_transaction = False
            self._may_wait_for_replicas = False
            if self._holder_in is not None:
                self._file_connection()
            elif self._member_of is not None:
                self._pool.ensure_anchor(self._member_of)
        if (group := self._holder_in) is None:
            return
        if self._is_spoiled:
            self.drop_connection()
            return
        group.offers[self], self._pool.active[group] = None, True
        if group.has_queue:
            self._pool.serve(group)

    # ---- Its groups ----

    def _find_own_group(self) -> Group:
        if self._member_of is None or self._may_have_new_profile:
            return self._pool.find_group(self._host, self.session.state)
        return self._member_of

    def _set_membership(self, group: Group | None) -> None:
        if self._member_of is not group:
            if self._member_of is not None:
                del self._member_of.members[self]
                self._pool.activate(self._member_of)
            if group is not None:
                group.members[self] = None
            self._member_of = group

    def _file_connection(self) -> Group:
        """Register the connection in the pool under the client's current settings.

        Returns the ``Group`` of clients that have those settings, and so can share the connection.
        """
        group = self._find_own_group()
        if self._holder_in is not group:
            self._stop_holding()
            self._hold(group)
            self._is_borrowed = False
            self._pool.on_accepted(group)
        return group

    def _hold(self, group: Group) -> None:
        """Record that this client holds a connection of ``group``, and whether it will block."""
        self._holder_in, group.holders[self] = group, None
        if self._is_worker:
            group.blocked[self] = None
            self._pool.on_unshared(group)
        elif self in group.blocked:
            del group.blocked[self]

    def _stop_holding(self) -> None:
        if (group := self._holder_in) is not None:
            self._holder_in = None
            del group.holders[self]
            group.offers.pop(self, None)
            group.blocked.pop(self, None)
            self._pool.on_unshared(group)

    def _stop_waiting(self) -> None:
        if self._waiter_in is not None:
            self._waiter_in.waiters.pop(self, None)
            self._waiter_in.workers.pop(self, None)
        self._waiter_in = self._wait = None

    def _check_pioneer(self, *, has_answer: bool) -> None:
        """Tell the pool whether the node has accepted this client's login and settings.

        This client is the first to try them, and others with the same settings wait for the result.
        Does nothing if there is no result yet.
        """
        group, session = self._pioneer_of, self.session
        assert group is not None
        is_logged_in = session.is_logged_in or bool(session.state.logins)
        is_open = self._state is not CLOSED and self._has_connected
        may_share = is_open and is_logged_in
        if may_share and group is self._pool.find_group(self._host, session.state):
            self._pool.on_accepted(group)
        elif not has_answer:
            return
        self._pioneer_of = None
        self._pool.on_pioneer_done(group, self, is_refused=is_open or self._has_given_up)

    # ---- Getting a connection ----

    def connect(self) -> None:
        """Wait for a connection from the pool, or open a new one if borrowing won't do."""
        session = self.session
        if self._state is not DISCONNECTED or self._waiter_in is not None:
            return
        if not self._may_borrow():
            super().connect()
            return
        if not (session.needs_resume or session.would_skip_entries):
            session.requeue()
            # ``WriteBarrier`` may hold the requests back, so that they don't overtake the write of
            # a client that has disconnected. Don't borrow a connection meanwhile, because nothing
            # could be sent on it.
            if session.queued and self._caller.must_wait():
                return
        group = self._find_predicted_group() if self._may_have_new_profile else None
        group = group or self._find_own_group()
        is_admitted = session.is_logged_in or group.profile.logins or group.admits_newcomers
        if group is self._pioneer_of or not is_admitted:  # a pioneer would wait for itself
            super().connect()
            return
        self._on_sent()
        queue = group.workers if self._is_worker else group.waiters
        self._waiter_in, self._wait, queue[self] = group, self._outage, None
        # A client whose node has failed has waited longer than those that had no connection. So has
        # one that gave up its connection to let an earlier request go first.
        if (self._outage is not None or self.sender.was_held) and queue is group.waiters:
            queue.move_to_end(self, last=False)
        self._pool.activate(group)
        self._pool.serve(group)

    def _may_borrow(self) -> bool:
        """Whether any of the group's connections will do for this client.

        A WATCH or MULTI must be restored on a new one. And only a search of its own remembers where
        the client has failed, while the pool might lend it one bad connection after another.
        """
        if self._keep_reason is not None or self._needs_same_connection():
            return False
        return self._outage is None or (self._outage.blames_only_a_node and self.session.can_resume)

    def dial(self) -> None:
        """Stop waiting for a pooled connection, and open a new one as if there were no pool."""
        if self._waiter_in is not None and self in self._waiter_in.dialers:
            self._pioneer_of, self._has_given_up = self._waiter_in, False
        self._outage = self._wait
        self._stop_waiting()
        super().connect()

    async def _handshake(self, outage: Outage, deadline: Deadline) -> None:
        self._dialed_s = now_s()
        await super()._handshake(outage, deadline)
        self._is_checked, self._knows_writes, self._is_spoiled = True, True, False
        self._knows_library = True

    async def _say_hello(
        self, outage: Outage, deadline: Deadline, settings: Sequence[bytes]
    ) -> ReplyError | None:
        refusal = await super()._say_hello(outage, deadline, settings)
        # After the application's own login, this runs again on the open connection.
        if refusal is None and self._dialed_s < math.inf:
            self._pool.dial_s, self._dialed_s = now_s() - self._dialed_s, math.inf
        return refusal

    async def _begin_session(
        self, outage: Outage, deadline: Deadline, settings: Sequence[bytes] = ()
    ) -> None:
        await super()._begin_session(outage, deadline, settings)
        self._opened_s = now_s()
        self._scripts_seen = member_id_of(self.session.token), self._opened_s
        if self._keep_reason is None and self._greeting is not None:
            self._find_own_group().admits_newcomers = self._greeting.admits_newcomers

    def take_connection(self, holder: Borrower, group: Group) -> None:
        """Take the idle connection that ``holder`` has, and send this client's requests on it."""
        assert isinstance(holder, PooledUpstream)
        self._stop_waiting()
        self._move_connection_from(holder, group)
        holder.drop_connection()
        session = self.session
        if group is not self._find_own_group():
            self._predicted = session.queued[0]
        self._is_checked, self._knows_writes = False, not session.writer_token
        self._knows_library = not session.state.library_settings
        if session.in_flight:
            self._check_connection()
        elif session.queued or not session.is_logged_in:
            self._send_batch()
        # No request is queued: the connection was needed only to learn the node's limit on request
        # size.
        else:
            asyncio.get_running_loop().call_soon(self._report_ready)

    def _report_ready(self) -> None:
        if self._is_ready and self._socket is not None:
            self._socket.hand_to(self)

    def _move_connection_from(self, holder: PooledUpstream, group: Group) -> None:
        self._take_socket(holder)
        self._opened_s, self._is_spoiled, self._is_borrowed = holder._opened_s, False, True
        self._hold(group)

    # ---- Letting go of a connection ----

    def _give_to_spare(self) -> None:
        """Return the connection to the pool, which holds it until a client borrows it."""
        group, spare = self._holder_in, None
        if group is not None and not self._is_spoiled:
            spare = cast("PooledUpstream", self._pool.make_spare(group))
            spare._move_connection_from(self, group)
        self._close_socket()
        if self._state is READY:
            self._transition("disconnect")
        if spare is not None:
            spare._offer()

    def drop_connection(self) -> None:
        """Close this client's idle connection to the node, if it still has one."""
        self._disconnect()

    def _close_socket(self) -> None:
        if self._holder_in is not None:
            self._stop_holding()
            if self._member_of is not None:
                self._pool.ensure_anchor(self._member_of)
        self._predicted = None
        super()._close_socket()

    def on_link_lost(self, failure: LinkError) -> None:
        if self._holder_in is not None:
            self._holder_in.offers.pop(self, None)
        super().on_link_lost(failure)

    def close(self) -> list[Pop]:
        self._stop_waiting()
        self._set_membership(None)
        if self._is_ready and self._holder_in is not None and self._is_connection_clean():
            if self._predicted is None and self.session.is_logged_in:
                self._file_connection()
            # If each visitor brought a connection to the group and left it there, they would pile
            # up. So the group gets one that it has not lent only if it has no idle one.
            if self._is_borrowed or self._holder_in.offers.keys() <= {self}:
                self._give_to_spare()
        if self._keep_reason is not None and self._state is not CLOSED:
            self._pool.kept_counts[self._keep_reason] -= 1
        pops = super().close()
        if self._pioneer_of is not None:
            self._check_pioneer(has_answer=True)
        return pops

    def give_up(self, error: Exception) -> None:
        self._stop_waiting()
        self._has_given_up = True
        super().give_up(error)

    def end_as_killed(self) -> None:
        """Close this client, because a command such as CLIENT KILL USER has targeted its user.

        The node can't close an idle pooled client itself, since that client has no connection to
        it.
        """
        # Do not close a client with a request in flight or an open transaction. It has a connection,
        # which the node closes directly if the kill applies to it. Or it is in the middle of a
        # failover, where a kill would miss it without the pool too.
        is_in_transaction = self._is_ready and not self._is_connection_clean()
        if self._member_of is not None and not (self.session.in_flight or is_in_transaction):
            self._end(CLOSED_BY_NODE)

    def end_if_idle(self, since_s: float) -> None:
        """Close this client for the setting ``timeout``, unless it was active after ``since_s``."""
        if self._heard_s <= since_s and not self.session.awaits_reply:
            self.end_as_killed()

    # ---- For the pool and the watchdog ----

    @property
    def is_outdated(self) -> bool:
        return self._is_outdated()

    @property
    def has_socket(self) -> bool:
        return self._socket is not None

    @property
    def hold_reason(self) -> KeepReason | None:
        """Why this client needs its connection to the node right now; None if it can be shared."""
        session = self.session
        if session.in_flight and session.is_blocked:
            return KeepReason.BLOCKED
        if session.state.transaction or session.state.watches:
            return KeepReason.TRANSACTION
        return KeepReason.REQUEST if session.awaits_reply else None

    @property
    def needs_move(self) -> bool:
        if self._state is DISCONNECTED and self._member_of is not None:
            # An idle client normally need not reconnect, because it borrows a connection for its
            # next request. It must reconnect only if it has a WATCH or MULTI to restore.
            return not self._is_connection_clean()
        return super().needs_move

    def move_if_idle(self) -> None:
        if self._member_of is None or not self._is_connection_clean():
            super().move_if_idle()
        elif self.needs_move and not self.session.awaits_reply:
            self.drop_connection()

    @property
    def _connect_error(self) -> str:
        return super()._connect_error if self._waiter_in is None else self._waiter_in.dial_error

    def check(self, time_s: float) -> None:
        if self._waiter_in is None:
            super().check(time_s)
            return
        wait = self._wait = self._wait or Outage(self._cluster)
        wait.begin_wait(self._options.silence_s)
        if wait.elapsed_s >= self._options.failover_s:
            reason = self._waiter_in.dial_error or self._shared.last_failure
            reason = reason or "no connection was made"
            self.give_up(GaveUpError(f"no node has served for {wait.elapsed_s:.1f} s: {reason}"))
