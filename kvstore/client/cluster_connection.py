"""``ClusterConnection``: drives ``kvstore.failover`` for one call of ``KVStoreClient`` at a time.

That package decides when a request is sent again, and where. This class supplies blocking I/O and
the login, and turns the package's failures into the errors of ``kvstore.errors``.
"""

import logging
import os
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final

from kvstore.client.failover_io import LoginProber, ReplyStream, explain_refusal
from kvstore.client.known_nodes import ClusterView, NodeDirectory
from kvstore.client.login import Login
from kvstore.errors import (
    AccessError,
    AnswerForgottenError,
    BadRequestError,
    ChangesGoneError,
    KVError,
    MovedAwayError,
    NoPrimaryError,
    NotPrimaryError,
    OutcomeUnknownError,
)
from kvstore.failover.blocking import complete
from kvstore.failover.commands import Request, is_harmed_by_a_move, may_block, pack, unpack
from kvstore.failover.connection import FailoverConnection
from kvstore.failover.errors import (
    UPGRADE_STEP,
    DeadlineError,
    GaveUpError,
    LinkError,
    MessagesMissedError,
    RefusedError,
    ReplyError,
    UnresumableError,
    is_lost_reply,
    was_executed,
)
from kvstore.failover.link import TIMEOUT_MIN_S, FailoverOptions
from kvstore.failover.nodes import KnownNode, cluster_id_of
from kvstore.failover.outage import Deadline, Outage
from kvstore.failover.session import PENDING, UNCONFIRMED_POP, Pop, Session
from kvstore.protocol.replies import Reply
from kvstore.protocol.slot_map import SLOTS
from kvstore.store.commands.registry import has_write_subcommand, lookup, wait_ms
from kvstore.version import LOGGED_MESSAGES_LEVEL

log = logging.getLogger(__name__)

BLOCK_FOREVER_S: Final = 24 * 3600.0  # stands in for "forever", because timeouts must be finite
_CLUSTER: Final = pack(b"CLUSTER")
_MULTI: Final[Request] = b"MULTI", pack(b"MULTI")
_EXEC: Final[Request] = b"EXEC", pack(b"EXEC")


class ClusterConnection(FailoverConnection):
    """A connection to whichever node works. After an exception, it must be closed."""

    _is_blocking: ClassVar[bool] = True

    def __init__(
        self, directory: NodeDirectory, login: Login, options: FailoverOptions, prober: LoginProber
    ) -> None:
        super().__init__(directory, Session(directory, login.database), options)
        self._directory, self._login, self._prober = directory, login, prober
        self._timeout_s = options.failover_s
        self.process_id = os.getpid()
        self.answered_by: KnownNode | None = None  # the node that gave the last call's last reply
        self._level = 0  # the cluster level, as this connection's node last reported it
        self._stream: ReplyStream | None = None
        self._failures: dict[KnownNode, str] = {}  # each node's last failure since the last reply

    def execute(self, requests: list[Request]) -> list[Reply]:
        """Return a reply or an error for each request. Raises KVError if the login is refused."""
        return self._execute(requests, self._begin_call(requests))

    def execute_transaction(self, requests: list[Request]) -> list[Reply]:
        """Execute the requests between MULTI and EXEC, and return their replies. Raises KVError."""
        deadline = self._begin_call(requests)
        # If the commands were sent without waiting and MULTI was refused, they would run one by one.
        *queued, result = self._execute([_MULTI], deadline)
        if not isinstance(result, KVError):
            *queued, result = self._execute([*requests, _EXEC], deadline)
        if isinstance(result, KVError):
            is_aborted = str(result).startswith("EXECABORT")
            raise next((e for e in queued if is_aborted and isinstance(e, KVError)), result)
        assert isinstance(result, list)
        return result

    def subscribe(self, request: Request) -> Iterator[Reply]:
        """Send a request such as SUBSCRIBE, and yield what the nodes push. Raises KVError."""
        self._session.begin_streaming()
        self._session.submit([request])
        while True:
            try:
                push = complete(self._next_push())
            except MessagesMissedError as error:
                raise ChangesGoneError(f"Messages may have been missed: {error}") from error
            except (DeadlineError, GaveUpError, LinkError) as error:
                raise _find_refusal(error) or NoPrimaryError(self._describe(error, 0, 1)) from error
            if isinstance(push, KVError):
                raise push
            yield push

    def close(self) -> list[Pop]:
        """Close the socket, and return the pops of an unfinished call, which must be undone."""
        pops, self._session.pops = self._session.pops, []
        if self._is_ready and (farewell := self._session.farewell):
            self._open_stream.write(farewell)
        self._session.close()
        self._close_socket()
        return pops

    # ---- One call ----

    def _begin_call(self, requests: Sequence[Request]) -> Deadline:
        """Return the call's deadline, and give up the socket if another node should be used."""
        timeout_s = self._timeout_s + sum(map(_block_time_s, filter(may_block, requests)))
        if timeout_s != self._options.failover_s:
            self._options = replace(self._options, failover_s=timeout_s)
        self.answered_by = self._outage = None
        self._failures.clear()
        # A request that is sent on a closed connection could have an unknown outcome, so check first.
        self._is_ready = (
            self._is_ready
            and self._node is self._directory.node_in_use
            and not self._is_outdated()
            and cluster_id_of(self._session.token) == self._directory.id
            and self._open_stream.is_usable()
        )
        return Deadline.after(timeout_s)

    def _execute(self, requests: list[Request], deadline: Deadline) -> list[Reply]:
        session, replies = self._session, list[Reply]()
        session.submit(requests)
        try:
            complete(self._collect_replies(replies, deadline))
        except (DeadlineError, GaveUpError, UnresumableError, LinkError, KVError) as error:
            self._fail_unanswered(replies, len(requests), error)
            self.close()
        session.pops = []
        return replies

    async def _collect_replies(self, replies: list[Reply], deadline: Deadline) -> None:
        """Send the submitted requests and read their replies, failing over as often as needed."""
        session = self._session
        if self._is_ready and self._directory.is_stale and not session.state.transaction:
            await self._refresh_nodes(deadline)
        while session.awaits_reply:
            if not self._is_ready:
                await self._find_node(deadline)
            try:
                if not session.in_flight:
                    deadline.check()  # a write that is sent too late would have an unknown outcome
                    self._unsent = session.next_batch()
                    await self._flush(deadline)
                reply = await self._receive(self._take_reply, deadline)
            except LinkError as failure:
                self._on_link_error(failure)
                if any(_must_not_repeat(each, self._level) for each in session.in_flight):
                    raise UnresumableError(f"{self._node}: {failure}") from failure
                continue
            try:
                reply = session.on_reply(self._translate(reply))
            except RefusedError as failure:
                raise failure from _as_error(reply)
            except LinkError as failure:
                self._on_link_error(failure)
                continue
            self._outage, self.answered_by = None, self._node
            self._failures.clear()
            if reply is not PENDING:
                replies.append(reply)

    async def _next_push(self) -> Reply:
        session, no_deadline = self._session, Deadline.after(None)
        while True:
            if not self._is_ready:
                await self._find_node(Deadline.after(self._timeout_s))
            try:
                if session.queued:
                    self._unsent = session.next_batch()
                    await self._flush(no_deadline)
                frame = await self._receive(self._take_reply, no_deadline)
                push: Reply = session.on_reply(self._translate(frame))
            except LinkError as failure:
                self._on_link_error(failure)
                if not session.subscriptions.can_continue:
                    raise MessagesMissedError(f"{self._node}: {failure}") from failure
                continue
            self._outage = None
            if push is not PENDING:
                return push

    async def _refresh_nodes(self, deadline: Deadline) -> None:
        """Ask the node for the cluster's members, and leave it if the primary is another."""
        self._is_ready = False
        try:
            view = await self._ask_for_view(deadline)
        except LinkError as failure:
            self._on_link_error(failure)
        else:
            self._is_ready = not self._is_redirected(view)

    async def _take_reply(self, timeout_s: float) -> Reply:
        return self._open_stream.take(timeout_s, self._on_heard)

    def _translate(self, reply: Reply) -> Reply:
        """Return the reply for the caller. Raises a LinkError if it says to continue elsewhere."""
        if not isinstance(reply, KVError):
            return reply
        if isinstance(reply, NotPrimaryError):
            # In session mode, a node says MOVED only after a migration. A change of primary is RESUME.
            return MovedAwayError([(SLOTS - 1, reply.address_for_slot(0))])
        self._check_batch_goes_on(text := str(reply))
        if not is_lost_reply(text):
            return reply
        return (AnswerForgottenError if was_executed(text) else OutcomeUnknownError)(text)

    def _on_link_error(self, failure: LinkError) -> None:
        self._is_ready = False
        self._add_failure(failure)

    def _add_failure(self, failure: LinkError) -> None:
        self._failures[self._node] = str(failure).removesuffix(" (continue with ONCE RESUME)")
        self._directory.on_failure(self._node)
        super()._add_failure(failure)

    def _fail_unanswered(self, replies: list[Reply], count: int, error: Exception) -> None:
        """Append an error for each unanswered request. Raises KVError if a node refuses the client."""
        session = self._session
        if session.is_acknowledging:
            # The cluster may have applied the acknowledgment, so an error could lose the element.
            log.warning(UNCONFIRMED_POP)
            replies.append(session.on_reply(1))
        refusal = _find_refusal(error)
        if refusal is not None and not self._is_ready:
            if not session.may_have_written:
                raise refusal from None
            text = f"An earlier attempt may have been done. Then no other was possible: {refusal}"
            raise OutcomeUnknownError(text) from refusal
        why = self._describe(error, len(replies), count)
        unknown = OutcomeUnknownError(f"The request took effect once or not at all. {why}")
        not_done = refusal or NoPrimaryError(why)
        replies += (unknown if is_unsure else not_done for is_unsure in session.unanswered())
        replies += [not_done] * (count - len(replies))

    def _describe(self, error: Exception, answered: int, count: int) -> str:
        if isinstance(error, UnresumableError):
            return f"The answer was lost: {error}"
        failures = "; ".join(f"{node}: {reason}" for node, reason in self._failures.items())
        if isinstance(error, LinkError):
            return f"No node accepts the connection ({failures})."
        within = f"within {self._timeout_s:g} s ({failures or f'{self._node}: no answer'})"
        if answered:
            return f"Only {answered:,} of {count:,} requests were answered {within}."
        return f"No primary answered {within}."

    # ---- Connecting ----

    async def _handshake(self, outage: Outage, deadline: Deadline) -> None:
        view = await self._log_in(outage, deadline)
        # After a failure, the nodes may still name the failed node as their primary.
        if outage.last_failure is None and self._is_redirected(view):
            self._close_socket()
            self._use_node(self._directory.node_in_use)
            view = await self._log_in(outage, deadline)
        session = self._session
        if session.needs_resume and cluster_id_of(session.writer_token) != view.cluster_id:
            session.on_resume_expired()  # the cluster that had the session has been replaced

    def _is_redirected(self, view: ClusterView) -> bool:
        directory = self._directory
        return directory.prefer(view.primary) and directory.node_in_use is not self._node

    async def _log_in(self, outage: Outage, deadline: Deadline) -> ClusterView:
        """Connect to ``_node``, log in, and check that the node is of our cluster."""
        auth, database = self._login.words, self._login.database
        timeout_s = max(deadline.limit(self._connect_timeout_s(outage)), TIMEOUT_MIN_S)
        self._on_sent()
        self._stream = ReplyStream(self._node, self._begin_wait(timeout_s), self._login)
        if auth:
            await self._require(pack(*auth), deadline)
        if database:
            await self._require(pack(b"SELECT", b"%d" % database), deadline)
        return await self._ask_for_view(deadline)

    async def _ask_for_view(self, deadline: Deadline) -> ClusterView:
        (reply,) = await self._ask(_CLUSTER, deadline)
        if not isinstance(reply, ReplyError):
            view = self._directory.learn(reply)
            self._level = view.level
            return view
        # Our nodes accept CLUSTER without a subcommand, while Redis answers it with an error.
        if not isinstance(reply.__cause__, AccessError):
            raise LinkError(f"no node of KV Store, maybe Redis: it answers {str(reply)!r:.80}")
        raise reply

    async def _go_on_without_session(
        self, refusal: ReplyError, outage: Outage, deadline: Deadline
    ) -> None:
        raise RefusedError(f"it can't make writes take effect once ({refusal}): {UPGRADE_STEP}")

    # ---- I/O ----

    @property
    def _open_stream(self) -> ReplyStream:
        assert self._stream is not None
        return self._stream

    def _failure_of(self, error: BaseException) -> LinkError | None:
        return error if isinstance(error, LinkError) else None

    def _io_write_unsent(self) -> bool:
        data = self._unsent
        try:
            count = self._open_stream.connection.send_part(data, self._next_wait_s())
        except OSError:
            # The next read fails too. But it first gets the error with which a node has refused
            # an oversized request.
            count = len(data)
        self._unsent = memoryview(data)[count:] if count < len(data) else b""
        return not self._unsent

    async def _io_read(self, timeout_s: float) -> Any:
        return await self._open_stream.read(timeout_s)

    def _io_prober(self) -> LoginProber:
        return self._prober

    async def _io_disconnect(self) -> None:
        self._close_socket()

    def _close_socket(self) -> None:
        self._forget_link()
        if self._stream is not None:
            self._stream.close()
        self._stream = None

    async def _io_sleep(self, duration_s: float) -> None:
        threading.Event().wait(duration_s)  # a mock of ``time.sleep`` would make the search spin


def _as_error(reply: Reply) -> KVError | None:
    return reply if isinstance(reply, KVError) else None


def _find_refusal(error: BaseException) -> KVError | None:
    """Return the error with which the nodes refuse this client, if that is why a call has failed."""
    if isinstance(error, GaveUpError) and error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, RefusedError) and error.__cause__ is not None:
        error = error.__cause__
    return explain_refusal(error) if isinstance(error, KVError) else None


def _block_time_s(request: Request) -> float:
    """Return how many seconds a request such as BLPOP may block."""
    try:
        duration_ms = wait_ms(unpack(request[1]))
    except BadRequestError:
        return 0.0
    return 0.0 if duration_ms is None else (duration_ms / 1000 or BLOCK_FOREVER_S)


def _must_not_repeat(request: Request, level: int) -> bool:
    """Whether this request changes something, and the cluster would not recognize a retry of it."""
    if request[0] in (b"PUBLISH", b"SPUBLISH"):
        return level < LOGGED_MESSAGES_LEVEL
    if not is_harmed_by_a_move(request):
        return False
    argv = unpack(request[1])
    try:
        spec = lookup(argv)
    except BadRequestError:
        return False
    changes = spec.flags & {"write", "admin"} or has_write_subcommand(spec, argv)
    return spec.name == "CLIENT" or bool(changes)
