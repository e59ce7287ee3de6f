"""``FailoverConnection``: finds a working node, and continues the connection there.

It restores the login and other state on the new node, and sends the unanswered requests again.

Rule 1: only this class sends a write again. It first sends the command ONCE RESUME, which marks the
write as a retry, so that the cluster does not execute it twice.

Rule 2: no request of the caller goes to a node before the node's cluster id is checked.

Rule 3: if one node refuses the connection, the others are still tried. The problem may be local to
that node, such as a lagging log or a wrong certificate.

Rule 4: a broken connection does not show that its node has failed, so the same node is tried again.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar, Final, NoReturn

from kvstore.failover.clock import now_s
from kvstore.failover.commands import pack, unpack
from kvstore.failover.connection_state import WatchToken
from kvstore.failover.discovery import NODES, DiscoveringCluster
from kvstore.failover.errors import (
    ConnectTimeoutError,
    DeadConnectionError,
    GaveUpError,
    LinkError,
    MessagesMissedError,
    NotServingError,
    RefusedError,
    ReplyError,
    SilenceError,
    VerdictError,
    is_expired_batch,
    is_interrupted_batch,
    old_node_error,
)
from kvstore.failover.handshakes import TaskWaiter, ThreadWaiter, Turn
from kvstore.failover.link import Link
from kvstore.failover.nodes import cluster_id_of
from kvstore.failover.outage import Deadline, Outage
from kvstore.failover.session import FAILWATCH, HELLO
from kvstore.failover.silence import Silence
from kvstore.failover.subscriptions import POSITIONS
from kvstore.failover.tracking import CACHING_YES
from kvstore.protocol.error_kinds import ErrorKind, error_kind

_ID: Final = pack(b"ONCE", b"ID")
# A harmless request that nodes below level 11 don't know. Until one connection to the cluster has
# succeeded, each sends it, so that such a node is refused at once, and not in its first failover.
_LEVEL_CHECK: Final = pack(b"ONCE", b"SCRIPTS", b"0" * 40)
# A connection that waits in the handshake queue checks this often whether to give up.
_QUEUE_CHECK_S: Final = 1.0
_ANSWER_POLL_S: Final = 0.005
# A connection with CLIENT TRACKING REDIRECT checks this often whether its target has found a node.
_TARGET_POLL_S: Final = 0.02
# The handshake's timeout is multiplied by this in a failover, when many clients connect at once.
_BUSY_FACTOR: Final = 4
# The timeout of the first connection attempt, as a multiple of the node's adaptive timeout. The
# failure detector waits twice that timeout for a silent node. A connection attempt gets three times
# that timeout, to leave time for the TLS handshake.
_HANDSHAKE_FACTOR: Final = 3
# An ONCE SCRIPTS with this many SHA-1s fits the lowest --max-request-bytes, which is 1 KiB.
_SHAS_MAX: Final = 20


class FailoverConnection(Link):
    """A connection to whichever node of a cluster works."""

    _is_blocking: ClassVar[bool] = False  # True for blocking sockets, False for asyncio
    # This connection's entry in the queue that limits concurrent handshakes. None unless it is
    # connecting.
    _turn: Turn | None = None

    def _check_batch_goes_on(self, error_reply: str) -> None:
        """Raise a LinkError if this error reply requires a reconnect.

        After an error with the code RESUME or EXPIRED, the node will not answer the remaining
        requests in flight. They have to be sent again on a new connection.
        """
        if is_interrupted_batch(error_reply):
            raise NotServingError(error_reply)
        if is_expired_batch(error_reply):
            self._session.requeue()
            raise LinkError(error_reply)

    # ---- Searching for a node ----

    def _begin_outage(self) -> Outage:
        """Return the ``Outage`` that tracks this connection's failures, creating it if needed."""
        outage = self._outage = self._outage or Outage(self._cluster)
        return outage

    def _add_failure(self, failure: LinkError) -> None:
        """Count a failure against the current node, and report it to the failure detector."""
        outage, detector = self._begin_outage(), self._node.detector
        is_refusal = self._turn is not None and not isinstance(
            failure, SilenceError | DeadConnectionError | VerdictError
        )
        outage.add(self._node, failure, is_refusal=is_refusal)
        if isinstance(failure, VerdictError) and self._own_address is not self._node:
            # We reached the failed node through a load balancer. Mark the node's own address as
            # failed, so that the failover does not go straight back to that node.
            self._own_address.detector.on_refusal()
        if isinstance(failure, SilenceError):
            detector.on_timeout(self._io_prober(), self._heard_s)
        # An error reply concerns only this connection, so don't report the node as failed to other
        # connections.
        elif is_refusal and not isinstance(failure, ReplyError):
            self._on_refusal(failure)
        # The node has answered that it can't serve requests at the moment. The cause may be just an
        # election, so probe the node before deciding to switch to another.
        elif isinstance(failure, NotServingError):
            outage.question = Silence(
                now_s(), self._options.silence_s, needs_majority=True, is_urgent=True
            )
            detector.ask(self._io_prober(), outage.question)

    def _on_refusal(self, failure: LinkError) -> None:
        self._node.detector.on_refusal()

    async def _find_node(
        self, deadline: Deadline, check_open: Callable[[], None] = lambda: None
    ) -> None:
        """Try the nodes in turn, until this connection is restored on one of them.

        ``check_open`` is called after each attempt, and may raise to end the search. Raises
        GaveUpError, UnresumableError, DeadlineError, or a LinkError that no retry can cure.
        """
        outage = self._begin_outage()
        while not await self._try_node(outage, deadline.for_step()):
            check_open()
            self._check_gives_up(outage)
            deadline.check()
        check_open()
        # The new node may fail too before it answers a pending request. So don't reset the
        # failover's timer and failure counts (``_outage``) until the reply arrives.
        if not (self._session.awaits_reply or self._session.is_streaming):
            self._outage = None

    async def _try_node(self, outage: Outage, deadline: Deadline) -> bool:
        await self._io_disconnect()
        if outage.pause_s:
            # Check the failover timeout here too, after each round of attempts. Otherwise a node
            # that always accepts the connection, but then fails, would be retried forever.
            if self._cluster.has_sessions:
                self._check_gives_up(outage)
            await self._io_sleep(self._begin_wait(deadline.limit(outage.pause_s)))
            for node in self._cluster.nodes:
                # Silent nodes come last in the failover order. Probe them, to notice when they
                # recover.
                if node.detector.is_silent:
                    node.detector.ask(self._io_prober())
        try:
            await self._await_turn(outage, deadline)
            await self._await_answer(outage, deadline)
            self._use_node(self._cluster.best_node(outage.rounds))
            outage.cluster_ids.pop(self._node, None)
            return await self._try(outage, self._connect_and_restore(outage, deadline))
        except BaseException:
            if self._turn is not None:
                self._turn.queue.on_gave_up(self._turn)
            raise
        finally:
            self._end_turn()

    @property
    def _is_awaited(self) -> bool:
        """Whether a request waits for this connection."""
        return self._session.awaits_reply

    @property
    def blocked_since_s(self) -> float | None:
        """When the request that needs this connection was made, if it will block as BLPOP does."""
        return self._session.blocked_since_s

    async def _await_turn(self, outage: Outage, deadline: Deadline) -> None:
        handshakes = self._cluster.handshakes(is_blocking=self._is_blocking)
        turn = self._turn = Turn(handshakes)
        handshakes.join(
            turn,
            has_request=self._is_awaited,
            blocked_since_s=self.blocked_since_s,
            is_blocking=self._is_blocking,
        )
        if turn.began_s is None:
            waiter = ThreadWaiter() if self._is_blocking else TaskWaiter()
            turn.wake = waiter.wake
            while turn.began_s is None:
                await waiter.wait(self._begin_wait(deadline.limit(_QUEUE_CHECK_S)))
                if turn.began_s is None:
                    deadline.check()
                    self._check_gives_up(outage)
                    handshakes.end_overdue()
        deadline.check()

    def _end_turn(self) -> None:
        turn, self._turn = self._turn, None
        if turn is not None:
            turn.queue.leave(turn)

    async def _await_answer(self, outage: Outage, deadline: Deadline) -> None:
        """Wait for the result of the probe that was started when the node said it can't serve.

        The result decides whether the next attempt goes to the same node or to another.
        """
        question, outage.question = outage.question, None
        while question and question.is_pending and now_s() < question.question_due_s:
            await self._io_sleep(self._begin_wait(_ANSWER_POLL_S))
            deadline.check()

    async def _try(self, outage: Outage, steps: Awaitable[None]) -> bool:
        """Await the ``steps`` that set up the connection, and return whether they succeeded.

        A connection failure is recorded in ``outage``. Any other exception propagates.
        """
        try:
            await steps
        except Exception as error:
            if (failure := self._failure_of(error)) is None:
                raise
            if isinstance(failure, RefusedError) and self._cluster.is_known(self._node):
                outage.refusal = failure
            self._add_failure(failure)
            return False
        return True

    def _check_gives_up(self, outage: Outage) -> None:
        session, options, failure = self._session, self._options, outage.last_failure
        elapsed_s = outage.elapsed_s
        if elapsed_s >= options.failover_s or not session.can_resume:
            raise GaveUpError(f"no node has served for {elapsed_s:.1f} s: {failure}") from failure
        if not outage.has_tried_all:
            return
        if outage.refusal and not outage.has_logged_in:
            if session.is_in_write:
                raise GaveUpError(outage.refusal) from outage.refusal
            raise outage.refusal
        if session.awaits_reply or session.subscriptions.is_subscribed:
            return
        if failure and self._cluster.has_sessions is False:
            raise failure
        if elapsed_s >= (options.connect_timeout_s or options.failover_s):
            raise ConnectTimeoutError

    def _connect_timeout_s(self, outage: Outage) -> float:
        """Return the timeout for a library's connect, which the failure detector can't interrupt."""
        timeout_s = self._step_timeout_s() * (_BUSY_FACTOR if self._may_queue(outage) else 1)
        # A hung node blocks us for the whole timeout. Use a short one at first, to move on to
        # another node quickly. Later attempts get the full timeout, in case nodes are just slow.
        if self._may_fail_over_early and outage.last_failure is None:
            return min(timeout_s, _HANDSHAKE_FACTOR * self._node.detector.delays.timeout_s)
        return timeout_s

    def _may_queue(self, outage: Outage) -> bool:
        """Whether the node may be busy with many handshakes, so that ours needs a longer timeout.

        Many clients connect at once during a failover. The longer timeout is used only if the node
        is known to be alive, because it has just answered another connection. Otherwise the node
        may be hung, and only the timeout would end the handshake.
        """
        is_heard = now_s() - self._node.detector.heard_s < self._options.silence_s
        return is_heard and outage.is_move_to(self._node)

    # ---- Restoring the connection's state on a new node ----

    async def _connect_and_restore(self, outage: Outage, deadline: Deadline) -> None:
        await self._handshake(outage, deadline)
        await self._begin_session(outage, deadline, self._session.state.settings)

    async def _begin_session(
        self, outage: Outage, deadline: Deadline, settings: Sequence[bytes] = ()
    ) -> None:
        """Set up a new connection: log in, restore its state, and resend unanswered requests.

        The login is followed by ONCE HELLO, which turns on exactly-once retries. The caller's
        requests are sent only after the reply to the login has been read. Otherwise, if the login
        failed, they would run as another user.
        """
        session = self._session
        if (refusal := await self._say_hello(outage, deadline, settings)) is not None:
            if session.subscriptions.is_subscribed:
                self._refuse_subscriber(refusal, outage)
            await self._go_on_without_session(refusal, outage, deadline)
            return
        # Only a few connections may be connecting at once. Let the next one start now, because our
        # remaining steps may have to wait for an election.
        self._end_turn()
        outage.has_logged_in = self._cluster.has_sessions = True
        await self._restore_scripts(deadline)
        await self._restore_watches(deadline)
        await self._restore_tracking(outage, deadline)
        for batch, count in session.transaction_batches():
            # Resend MULTI and the queued commands. The replies need no check: if a command is
            # rejected, the node aborts the transaction, and the caller learns that from EXEC.
            await self._ask(batch, deadline, count)
        await self._resubscribe(outage, deadline)
        await self._resume_batch(deadline)
        self._is_ready = True

    async def _resume_batch(self, deadline: Deadline) -> None:
        """Send the unanswered requests again, or queue them if they can't have written."""
        if resume := self._session.resume():
            (reply,) = await self._ask(resume, deadline)
            if isinstance(reply, ReplyError):
                if str(reply).startswith("EXPIRED "):
                    self._session.on_resume_expired()
                raise LinkError(str(reply))  # the node closes the connection after this error

    async def _resubscribe(self, outage: Outage, deadline: Deadline) -> None:
        """Continue the subscriptions at the new node, with the first message that was not read."""
        subscriptions = self._session.subscriptions
        is_target = self._session.state.tracking.is_target
        requests = [subscriptions.resubscribe(renews_invalidations=is_target)]
        if is_target:
            requests.append(subscriptions.renew_invalidations())
        for request in filter(None, requests):
            (reply,) = await self._ask(request, deadline)
            if isinstance(reply, ReplyError):
                if str(reply).startswith("UNKNOWN "):  # It was not committed in time.
                    raise LinkError(str(reply))
                self._refuse_subscriber(reply, outage)

    async def _restore_tracking(self, outage: Outage, deadline: Deadline) -> None:
        """Turn CLIENT TRACKING on again. The driver must then invalidate the cache."""
        tracking = self._session.state.tracking
        if not tracking.is_on:
            return
        while tracking.target is not None and not tracking.target.client_id:
            if tracking.target.is_closed:
                raise MessagesMissedError("the target of CLIENT TRACKING REDIRECT is closed")
            self._check_gives_up(outage)
            await self._io_sleep(self._begin_wait(_TARGET_POLL_S))
        requests = tracking.restore()
        for reply in await self._ask(b"".join(requests), deadline, len(requests)):
            if isinstance(reply, ReplyError):
                if str(reply).startswith("NOPERM "):
                    self._refuse_subscriber(reply, outage)
                raise LinkError(str(reply))  # The target may have lost its node meanwhile.
        if tracking.is_opt_in:
            # The old node may have answered a CLIENT CACHING YES that is meant for the next read.
            # If not, that read is tracked needlessly, which does no harm. Nor does an error.
            await self._ask(CACHING_YES, deadline)

    def _refuse_subscriber(self, refusal: ReplyError, outage: Outage) -> NoReturn:
        """Try another node, because this one can't continue the subscriptions, or else give up."""
        outage.on_refusal(self._node)
        if outage.have_all_refused:
            raise MessagesMissedError(f"no node can continue the subscriptions: {refusal}")
        raise LinkError(str(refusal))

    async def _say_hello(
        self, outage: Outage, deadline: Deadline, settings: Sequence[bytes]
    ) -> ReplyError | None:
        """Send the opening commands of a connection, and learn the cluster's id and nodes.

        ``settings`` are commands such as AUTH and SELECT. They are followed by ONCE HELLO, which
        turns on exactly-once retries. All of this takes one round trip. An error reply to one of
        the ``settings`` is raised. An error reply to ONCE HELLO is returned.
        """
        session, cluster = self._session, self._cluster
        requests = [*settings, HELLO, _ID, POSITIONS]
        if not cluster.has_sessions:
            requests.append(_LEVEL_CHECK)
        # Tell the node which earlier connection sent our last write, so that a WAIT on this
        # connection also covers that write.
        if session.writer_token:
            requests.append(pack(b"ONCE", b"FROM", session.writer_token))
        if isinstance(cluster, DiscoveringCluster):
            requests.append(NODES)
        began_s = now_s()
        try:
            replies = await self._ask(b"".join(requests), deadline, len(requests))
        except Exception as error:
            if isinstance(self._failure_of(error), NotServingError):
                outage.has_logged_in, outage.cluster_ids[self._node] = True, None
            raise
        for reply in replies[: len(settings)]:
            if isinstance(reply, ReplyError):
                raise reply
        # A node that does not know ONCE POSITIONS sends no positions, so its error is ignored.
        hello, token, _, *others = replies[len(settings) :]
        if isinstance(hello, ReplyError):
            return hello
        for reply in (token, *others):
            if isinstance(reply, ReplyError):
                is_old = error_kind(reply) is ErrorKind.UNKNOWN_SUBCOMMAND
                raise old_node_error(self._node) if is_old else LinkError(str(reply))
        self._take_token(token.encode() if isinstance(token, str) else token, outage)
        session.on_hello(int(hello))
        self._node.detector.delays.record_round_trip(now_s() - began_s)
        if isinstance(cluster, DiscoveringCluster):
            self._own_address = cluster.on_connect(self._node, replies[-1])
        return None

    def _take_token(self, token: bytes, outage: Outage) -> None:
        """Save ``token``, the id that the node has assigned to this connection.

        The token includes the cluster id. Raises a LinkError if the node belongs to another
        cluster.
        """
        cluster, cluster_id = self._cluster, cluster_id_of(token)
        outage.cluster_ids[self._node] = cluster_id
        may_change = self._options.accepts_rebuilt_cluster and outage.has_tried_all
        if may_change and cluster.is_replaced_by(cluster_id, outage.cluster_ids):
            cluster.id = None
        cluster.check_id(self._node, cluster_id)
        self._session.token = token

    async def _restore_scripts(self, deadline: Deadline) -> None:
        """Load the scripts that this connection has sent earlier and that the node lacks."""
        scripts = self._session.scripts
        if not (texts := scripts.texts()):
            scripts.is_incomplete = scripts.has_forgotten
            return
        replies = await self._load_missing_scripts(texts, deadline)
        # The client may have dropped some scripts to save memory, and can't ask the node about
        # those. If the node had all the scripts that the client still has, it is probably the same
        # node as before. Assume then that the node has the dropped scripts too.
        scripts.is_incomplete |= scripts.has_forgotten and bool(replies)
        scripts.is_incomplete |= any(isinstance(reply, ReplyError) for reply in replies)

    async def _load_missing_scripts(
        self, texts: dict[bytes, bytes], deadline: Deadline
    ) -> list[Any]:
        """Load those of these scripts, by SHA-1, that the node lacks. Return a reply for each."""
        shas = [*texts]
        questions = [
            pack(b"ONCE", b"SCRIPTS", *shas[at : at + _SHAS_MAX])
            for at in range(0, len(shas), _SHAS_MAX)
        ]
        answers = await self._ask(b"".join(questions), deadline, len(questions))
        for answer in answers:
            if isinstance(answer, ReplyError):
                raise LinkError(f"{self._node} does not say which scripts it has: {answer}")
        known = [has for answer in answers for has in answer]
        loads = [
            pack(b"ONCE", b"SCRIPT", text)
            for text, has in zip(texts.values(), known, strict=True)
            if not has
        ]
        return await self._ask(b"".join(loads), deadline, len(loads))

    async def _restore_watches(self, deadline: Deadline) -> None:
        """Repeat the connection's WATCH commands, and then select its current database.

        If a watched key has changed meanwhile, make the next EXEC fail.
        """
        state = self._session.state
        database = state.initial_database
        for (watched_database, request), reply in state.watches.items():
            if watched_database != database:
                database = watched_database
                await self._require(pack(b"SELECT", b"%d" % database), deadline)
            await self._repeat_watch(request, reply, deadline)
        if state.watch_failed:
            await self._require(FAILWATCH, deadline)
        if state.database != database:
            await self._require(pack(b"SELECT", b"%d" % state.database), deadline)

    async def _repeat_watch(
        self, request: bytes, first_reply: str | bytes, deadline: Deadline
    ) -> None:
        """Send a WATCH again, and find out whether its keys have changed since its first reply."""
        first = WatchToken.parse(first_reply)
        current = WatchToken.parse(await self._require(request, deadline))
        if first.versions != current.versions or not self._options.keeps_watches:
            self._session.state.watch_failed = True
        elif current.position is None:
            self._session.state.watch_failed |= first.position is not None
        elif first.position != current.position:
            # Equal versions do not rule out that a key was created and deleted again, so have the
            # node look. A WATCH from before the upgrade to level 12 counts from the log's start.
            since, keys = b"%d" % (first.position or 0), unpack(request)[1:]
            await self._require(pack(b"ONCE", b"FAILWATCH", since, *keys), deadline)

    # ---- From the driver ----

    async def _handshake(self, outage: Outage, deadline: Deadline) -> None:
        """Connect to ``_node``, and send any requests that must precede the caller's login."""
        raise NotImplementedError

    async def _go_on_without_session(
        self, refusal: ReplyError, outage: Outage, deadline: Deadline
    ) -> None:
        """Handle a server that refuses ONCE HELLO, the command that turns on exactly-once retries.

        Either continue without that guarantee, or raise a LinkError.
        """
        raise NotImplementedError

    async def _io_disconnect(self) -> None:
        """Close the socket. An implementation must also call ``_forget_link``."""
        raise NotImplementedError

    async def _io_sleep(self, duration_s: float) -> None:
        raise NotImplementedError
