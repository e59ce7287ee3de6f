"""The pool's connections that have no client.

A *spare* waits to be borrowed. An *anchor* is never lent. It stays logged in as one user, so that
the proxy notices when a node kills that user's connections. ``pool.py`` explains both.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.commands import Request, pack
from kvstore.failover.errors import GaveUpError, LinkError, ReplyError
from kvstore.failover.nodes import member_id_of
from kvstore.failover.outage import Deadline
from kvstore.failover.silence import Silence
from kvstore.proxy.greeting import is_login_error
from kvstore.proxy.pool import Pool
from kvstore.proxy.pool_group import Borrower, Group
from kvstore.proxy.pooled_upstream import PooledUpstream
from kvstore.proxy.reply_scanner import ReplyScanner
from kvstore.proxy.shared import Shared
from kvstore.proxy.upstream import NO_CALLER, NoCaller, Upstream
from kvstore.proxy.upstream_states import CLOSED

log = logging.getLogger(__name__)

# The request that keeps an idle connection open, as (name, bytes to send). An ACL may forbid PING,
# so the bytes are another harmless command, ONCE ID. The name says PING only so that ``Session``
# treats the request as a read.
_PING: Final[Request] = b"PING", pack(b"ONCE", b"ID")
_NEEDS_LOGIN: Final = "NOAUTH Authentication required."


def make_pool(shared: Shared) -> Pool:
    """Create the connection pool, with factories for the connections that no client owns."""
    return Pool(partial(_Spare, shared), partial(_Anchor, shared), _call_later)


def _call_later(delay_s: float, callback: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(delay_s, callback)


def _address_of(group: Group) -> str:
    """Return the client address to tell the node for a shared connection, or "" if local."""
    return group.profile.host and f"{group.profile.host}:0"


class _Spare(PooledUpstream):
    """Holds a pooled connection while no client is using it."""

    is_spare = True

    def __init__(self, shared: Shared, group: Group) -> None:
        super().__init__(shared, NO_CALLER, _address_of(group))
        self._group = group

    def _find_own_group(self) -> Group:
        return self._group

    def _set_membership(self, group: Group | None) -> None:
        """Do nothing, because this object is no client, and ``Group.members`` has only clients."""

    def dial(self) -> None:
        self.is_for_worker = self in self._group.worker_dialers
        self.session.state = self._group.state.copy_shared_settings()
        Upstream.connect(self)

    @property
    def _is_awaited(self) -> bool:
        return True

    @property
    def blocked_since_s(self) -> float | None:
        return self._group.first_blocked_s if self.is_for_worker else None

    def on_frames(self, frames: list[bytes], scanner: ReplyScanner) -> None:
        """Offer a newly opened connection to the pool, or close it after unexpected output.

        This method is called without frames once the connection is ready. Any other call means that
        the node has sent something that no request asked for.
        """
        if frames or not (self in self._group.dialers or self in self._group.worker_dialers):
            self.drop_connection()
        # The node now demands a password, but the clients that wait for this connection have none.
        elif not self.session.is_logged_in:
            self.give_up(ReplyError(_NEEDS_LOGIN))
        else:
            self._pool.on_dial_ended(self._group, self)
            super().on_frames(frames, scanner)

    def on_link_lost(self, failure: LinkError) -> None:
        self.drop_connection()

    def move_if_idle(self) -> None:
        if self.needs_move:
            self.drop_connection()

    def give_up(self, error: Exception) -> None:
        log.warning("the pool could not open a connection reason=%r", str(error))
        self._disconnect()
        self.drop_connection()
        is_login_refused = isinstance(error, LinkError) and is_login_error(error)
        self._pool.on_dial_failed(self._group, str(error), is_login_refused=is_login_refused)

    def drop_connection(self) -> None:
        self._pool.on_dial_ended(self._group, self)
        if self._state is not CLOSED:
            Upstream.close(self)


class _Pinger(NoCaller):
    """Discards the replies to the pings that keep an idle connection to a node open."""

    def must_wait(self) -> bool:
        return False


class _Anchor(Upstream):
    """An idle connection that lets the proxy notice when a node disconnects a user.

    A node can't see pooled clients that hold no connection. So the pool keeps one anchor for each
    login. If CLIENT KILL or ACL DELUSER closes the anchor, the proxy closes the idle clients with
    that login. After a node failure the anchor reconnects, like any idle connection, and brings
    the scripts of those clients to the next node.
    """

    def __init__(self, shared: Shared, group: Group) -> None:
        super().__init__(shared, _Pinger(), _address_of(group))
        assert shared.pool is not None
        self._pool, self._login = shared.pool, group.login
        self.session.state.logins = group.state.logins
        self.is_starting = True
        # The clients that were using this login when this connection was lost. If the cause turns
        # out to be a kill, such as CLIENT KILL USER, the proxy closes only these clients. Clients
        # that logged in later stay open.
        self._members_at_loss: list[Borrower] | None = None
        self._answered_s = now_s()  # when the node last showed that it counts us as active
        self.connect()

    def ping(self) -> None:
        """Send a keepalive ping. If the connection was lost, this also reconnects at once."""
        if not self.session.awaits_reply:
            self.send([_PING])

    def on_frames(self, frames: list[bytes], scanner: ReplyScanner) -> None:
        self._members_at_loss, self._answered_s = None, now_s()
        super().on_frames(frames, scanner)
        if self._is_ready and not self.session.is_logged_in:
            self.give_up(ReplyError(_NEEDS_LOGIN))
        elif self._is_ready and self.is_starting:
            self.is_starting = False
            self._pool.on_anchor_settled(self._login)

    def on_link_lost(self, failure: LinkError) -> None:
        self._members_at_loss = self._pool.list_members(self._login)
        super().on_link_lost(failure)

    async def _restore_scripts(self, deadline: Deadline) -> None:
        """Load the scripts of this login's clients, as each would do without the pool.

        One client may call a script by its SHA-1, although only an idle one has sent its text.
        """
        # A first connection is no sign of a failure. Where a client's own node lacks its script, it
        # was flushed, and must stay so.
        unless_at = member_id_of(self.session.token) if self.is_starting else None
        texts: dict[bytes, bytes] = {}
        for member in self._pool.list_members(self._login):
            texts |= member.list_scripts(unless_at)
        await self._load_missing_scripts(texts, deadline)

    def _on_closed_on_purpose(self, answer: Silence) -> None:
        if not answer.is_closed_as_idle:
            super()._on_closed_on_purpose(answer)
            return
        # A client may have become active just before the timeout, too late for a ping to say so.
        for member in self._pool.list_members(self._login):
            member.end_if_idle(self._answered_s)
        self.drop_connection()
        self._pool.restart_anchor(self._login)

    def _end(self, reason: str) -> None:
        """Close all clients with this login, because the node has killed this connection.

        A command such as CLIENT KILL USER is meant for those clients too. But the node can't close
        an idle pooled client, which has no connection to the node.
        """
        members = self._members_at_loss
        for member in self._pool.list_members(self._login) if members is None else members:
            member.end_as_killed()
        self.drop_connection()
        self._pool.on_anchor_ended(self._login, is_refused=False)

    def give_up(self, error: Exception) -> None:
        self._disconnect()
        self.drop_connection()
        if isinstance(error, GaveUpError):
            self._pool.restart_anchor(self._login)
        else:
            self._pool.on_anchor_ended(self._login, is_refused=True)

    def drop_connection(self) -> None:
        self.close()
