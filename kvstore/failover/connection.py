"""``FailoverConnection``: finds a node, restores the connection's state there, and resumes its batch.

Rule 1: only this class sends a write again, and only with ONCE RESUME.
Rule 2: no request goes to a node before its cluster's id is checked.
Rule 3: one node's refusal is not final: it may lag, or only its certificate be wrong.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.commands import pack
from kvstore.failover.discovery import NODES, DiscoveringCluster
from kvstore.failover.errors import (
    ConnectTimeoutError,
    DeadConnectionError,
    GaveUpError,
    LinkError,
    NodeUnavailableError,
    NotServingError,
    RefusedError,
    ReplyError,
    is_expired_batch,
    is_interrupted_batch,
)
from kvstore.failover.link import Link
from kvstore.failover.nodes import cluster_id_of
from kvstore.failover.outage import Deadline, Outage
from kvstore.failover.session import FAILWATCH, HELLO

_ID: Final = pack(b"ONCE", b"ID")


class FailoverConnection(Link):
    """A connection to whichever node of a cluster works."""

    def _check_batch_goes_on(self, error_reply: str) -> None:
        """Raise a LinkError if the node ends the batch, and the connection, with this error reply."""
        if is_interrupted_batch(error_reply):
            raise NotServingError(error_reply)
        if is_expired_batch(error_reply):
            self._session.requeue()
            raise LinkError(error_reply)

    # ---- Searching for a node ----

    def _begin_outage(self) -> Outage:
        """The current outage, or else a new one."""
        outage = self._outage = self._outage or Outage(len(self._cluster.nodes))
        return outage

    def _add_failure(self, failure: LinkError) -> None:
        outage = self._begin_outage()
        # One dead connection says nothing about its node, but two say something about the way there.
        if outage.dead_connections or not isinstance(failure, DeadConnectionError):
            self._mark_failed(failure)
        outage.add(failure)

    def _mark_failed(self, failure: LinkError) -> None:
        self._node.failed_s = now_s()
        if isinstance(failure, NodeUnavailableError):
            self._node.drop_connections()

    async def _find_node(
        self, deadline: Deadline, check_open: Callable[[], None] = lambda: None
    ) -> None:
        """Try the nodes in turn until one takes over. ``check_open`` may raise after each.

        Raises GaveUpError, UnresumableError, DeadlineError, or the LinkError that is final.
        """
        outage = self._begin_outage()
        while not await self._try_node(outage, deadline.for_step()):
            check_open()
            self._check_gives_up(outage)
            deadline.check()
        check_open()
        if not (self._session.awaits_reply or self._session.is_streaming):  # else a reply ends it
            self._outage = None

    async def _try_node(self, outage: Outage, deadline: Deadline) -> bool:
        await self._io_disconnect()
        if outage.pause_s:
            if self._cluster.has_sessions:  # a node may accept connections and fail each request
                self._check_gives_up(outage)
            await self._io_sleep(self._begin_wait(deadline.limit(outage.pause_s)))
        deadline.check()
        node = self._node = self._cluster.best_node()
        self._epoch = node.epoch
        outage.cluster_ids.pop(node, None)
        return await self._try(outage, self._connect_and_restore(outage, deadline))

    async def _try(self, outage: Outage, steps: Awaitable[None]) -> bool:
        """Await the steps that make the connection ready. Returns False after a failure."""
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
        if session.awaits_reply:
            return
        if failure and self._cluster.has_sessions is False:
            raise failure
        if elapsed_s >= (options.connect_timeout_s or options.failover_s):
            raise ConnectTimeoutError

    # ---- Restoring the connection's state on a new node ----

    async def _connect_and_restore(self, outage: Outage, deadline: Deadline) -> None:
        await self._handshake(outage, deadline)
        for request in self._session.state.settings:
            await self._require(request, deadline)
        await self._begin_session(outage, deadline)

    async def _begin_session(self, outage: Outage, deadline: Deadline) -> None:
        """Enter session mode, restore what needs it, and resume the batch in flight."""
        session = self._session
        if (refusal := await self._say_hello(outage, deadline)) is not None:
            await self._go_on_without_session(refusal, outage, deadline)
            return
        outage.has_logged_in = self._cluster.has_sessions = True
        await self._restore_watches(deadline)
        for batch, count in session.transaction_batches():
            await self._ask(batch, deadline, count)  # EXEC will report a refusal
        if resume := session.resume():
            (reply,) = await self._ask(resume, deadline)
            if isinstance(reply, ReplyError):
                if str(reply).startswith("EXPIRED "):
                    session.on_resume_expired()
                raise LinkError(str(reply))  # the node closes
        self._is_ready = True

    async def _say_hello(self, outage: Outage, deadline: Deadline) -> ReplyError | None:
        """Send ONCE HELLO, check the cluster's id, and learn its nodes. Returns HELLO's error reply."""
        session, cluster = self._session, self._cluster
        requests = [HELLO, _ID]
        if session.writer_token:  # so that WAIT knows of the earlier writes
            requests.append(pack(b"ONCE", b"FROM", session.writer_token))
        if isinstance(cluster, DiscoveringCluster):
            requests.append(NODES)
        try:
            replies = await self._ask(b"".join(requests), deadline, len(requests))
        except Exception as error:
            if isinstance(self._failure_of(error), NotServingError):
                outage.has_logged_in, outage.cluster_ids[self._node] = True, None
            raise
        hello, token = replies[:2]
        if isinstance(hello, ReplyError):
            return hello
        if not isinstance(token, ReplyError):  # a node before 0.8.0 has none
            self._take_token(token.encode() if isinstance(token, str) else token, outage)
        session.on_hello(int(hello))
        if isinstance(cluster, DiscoveringCluster):
            cluster.on_connect(self._node, replies[-1])
        return None

    def _take_token(self, token: bytes, outage: Outage) -> None:
        """Keep the connection's token. Raises a LinkError if it is that of another cluster."""
        cluster, cluster_id = self._cluster, cluster_id_of(token)
        outage.cluster_ids[self._node] = cluster_id
        may_change = self._options.accepts_rebuilt_cluster and outage.has_tried_all
        if may_change and cluster.is_replaced_by(cluster_id, outage.cluster_ids):
            cluster.id = None
        cluster.check_id(self._node, cluster_id)
        self._session.token = token

    async def _restore_watches(self, deadline: Deadline) -> None:
        """Watch the keys again, and end in the connection's database."""
        state = self._session.state
        database = state.initial_database
        for (watched_database, request), reply in state.watches.items():
            if watched_database != database:
                database = watched_database
                await self._require(pack(b"SELECT", b"%d" % database), deadline)
            is_unchanged = await self._require(request, deadline) == reply
            state.watch_failed |= not (is_unchanged and self._options.keeps_watches)
        if state.watch_failed:
            await self._require(FAILWATCH, deadline)
        if state.database != database:
            await self._require(pack(b"SELECT", b"%d" % state.database), deadline)

    # ---- From the driver ----

    async def _handshake(self, outage: Outage, deadline: Deadline) -> None:
        """Connect to ``_node``, and send what precedes the caller's own login and settings."""
        raise NotImplementedError

    async def _go_on_without_session(
        self, refusal: ReplyError, outage: Outage, deadline: Deadline
    ) -> None:
        """Make a connection usable whose ONCE HELLO was refused, or raise a LinkError."""
        raise NotImplementedError

    async def _io_disconnect(self) -> None:
        """Close the connection and its probe, and call ``_forget_link``."""
        raise NotImplementedError

    async def _io_sleep(self, duration_s: float) -> None:
        raise NotImplementedError
