"""``Pool``: the connections to nodes that the clients of ``kv-proxy`` lend each other.

Without a pool, each client has its own connection to a node, and all of them must reconnect after a
failure. With the pool, even 9,000 clients need only about as many connections as there are requests
in flight. As in PgBouncer's transaction mode, a connection serves one client at a time (ADR 67).

The code uses these terms:

- A ``Profile`` is a login, a database and connection options.
- A ``Group`` is all clients with the same profile. Only they can share connections.
- A client *offers* its connection when it has all its replies. It keeps the connection until
  another client of the group takes it, so the pool costs a lone client nothing.
- A *spare* is a connection that belongs to no client. It is new, or its client has left.
- A *worker* is a client whose request will block, such as BLPOP. Other requests are *short*.
- To *dial* is to open a connection.

For example, A sends GET, gets the reply, and offers its connection. B takes that for a SET. When A
sends again, nothing is on offer, so A waits a moment for B's connection. C sends BLPOP, and would
not give a connection back, so the pool dials one for C.

Rule 1: the pool dials at once where no connection would come back, that is, for a worker, and for a
group that has none. Otherwise it at least doubles a group's connections each time that short requests
have had to wait for four times as long as a dial takes.

A dial costs as much as dozens of requests, so the queue after a failover is gone sooner without
one. The busier the machines are, the longer a dial takes, and the longer the pool holds back. A
queue that stays, or that keeps coming back, as with a distant node, does get its connections.

Rule 2: a group with clients keeps one connection for short requests. No worker takes it from other
clients, and it is not closed like the others when nobody has borrowed it for IDLE_S. A new one might
be refused, because the nodes are full, or because the clients' password has been removed since.

Rule 3: a node can't see a client that holds no connection, so CLIENT KILL USER would miss it. The
pool therefore keeps one extra connection for each login, the ``Anchor``. If the node kills the
anchor, the proxy closes those clients.

Rule 4: the pool dials spares only for a profile that a node has accepted. Until then a client, the
*pioneer*, tries the profile on a connection of its own. So a wrong password fails once, as it would
without the pool.

``pool_group.py`` has the queues, ``pooled_upstream.py`` has a client's side of this,
``pool_connections.py`` has the spares and anchors, and ``pool_rules.py`` says what may be shared.
This module does no I/O.
"""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from kvstore.failover.clock import TIMER_ERROR_S, now_s
from kvstore.failover.connection_state import ConnectionState
from kvstore.failover.handshakes import HANDSHAKES_MAX
from kvstore.proxy.pool_group import IDLE_S, Borrower, Group, Login
from kvstore.proxy.pool_rules import KeepReason, Profile

# The pool's *patience* is how long short requests wait before it dials for them (rule 1). It is
# this multiple of the last dial's duration.
PATIENCE_FACTOR: Final = 4
# The longest patience. It also applies while a dial is under way, since that one may hang.
PATIENCE_S_MAX: Final = 0.5
# A group with a long queue more than doubles: it gets a connection for this many waiting clients.
WAITERS_PER_DIAL: Final = 8
# How long the pool waits before it tries to connect again after a failure. If the node refused the
# password, the pool does not try again.
REDIAL_S: Final = 1.0
# The pool keeps one idle connection for each login, the ``Anchor``, to notice CLIENT KILL USER. It
# pings that connection this often while clients use the login. Otherwise the node's idle
# ``timeout``, which is at least a second, could close it.
ANCHOR_PING_S: Final = 0.5


class Anchor(Protocol):
    """An idle connection that the proxy keeps for each login, to notice when the user is killed.

    With a pool, an idle client has no connection to a node, so ACL DELUSER and CLIENT KILL USER
    can't close it. These commands close the anchor instead, and the proxy then closes the clients
    with that login. An anchor is never lent to a client.
    """

    @property
    def is_starting(self) -> bool: ...

    def ping(self) -> None: ...

    def drop_connection(self) -> None: ...


class _Account:
    """The pool's state for one login (user and password), whatever the database and options."""

    def __init__(self) -> None:
        self.groups: dict[Group, None] = {}
        # The extra connection that lets the proxy notice CLIENT KILL USER (see ``Anchor``). It is
        # opened before the first client of this account gives up its own connection. Otherwise a
        # kill could miss that client.
        self.anchor: Anchor | None = None
        # True if the nodes have refused to let ``anchor`` log in. The pool then lends connections
        # without an anchor, and so can't notice CLIENT KILL USER for clients that hold no
        # connection.
        self.is_refused = False
        self.pinged_s = -math.inf


class Pool:
    """All shared connections of the proxy, grouped by their login, database and options."""

    def __init__(
        self,
        make_spare: Callable[[Group], Borrower],
        make_anchor: Callable[[Group], Anchor],
        call_later: Callable[[float, Callable[[], None]], None],
    ) -> None:
        self.make_spare, self._make_anchor, self._call_later = make_spare, make_anchor, call_later
        self.dial_s = 0.0  # how long the last dial took, from its first packet to the login's reply
        self._groups: dict[Profile, Group] = {}
        self._accounts: dict[Login, _Account] = {}
        # The groups that ``cron`` has to check. The value is True if a group has been used since
        # its ``Anchor`` was last pinged. The node can't see that activity on the anchor, so
        # ``cron`` must ping the anchor again to keep it from timing out.
        self.active: dict[Group, bool] = {}
        # The number of clients that have left the pool and keep a connection of their own, by
        # reason.
        self.kept_counts = Counter[KeepReason]()

    def find_group(self, host: str, state: ConnectionState) -> Group:
        """Return the ``Group`` that a client shares connections with, creating it if needed.

        ``host`` is the application's host, or "" if it is local. ``state`` has its settings.
        """
        profile = Profile.of(host, state)
        if (group := self._groups.get(profile)) is None:
            group = self._groups[profile] = Group(profile, state.copy_shared_settings())
            self._accounts.setdefault(group.login, _Account()).groups[group] = None
        self.activate(group)
        return group

    def activate(self, group: Group) -> None:
        """Mark ``group`` for the next ``cron``, because its clients or connections have changed."""
        self.active.setdefault(group, False)

    # ---- Lending ----

    def serve(self, group: Group) -> None:
        """Give idle connections to the waiting clients, and dial as rule 1 says."""
        if group.is_serving:
            return
        group.is_serving = True
        try:
            time_s = now_s()
            self._lend(group, time_s)
            group.count_wait(time_s)
            if group.has_queue:
                self._dial_for_queues(group, time_s)
            if group.dialers and group.shared_count and not group.waiters:
                self._cancel_queued_dials(group.dialers)
            if group.worker_dialers and not group.workers:
                self._cancel_queued_dials(group.worker_dialers)
        finally:
            group.is_serving = False

    def _lend(self, group: Group, time_s: float) -> None:
        while group.offers and group.has_queue:
            # Take the most recently used connection. Surplus connections then stay idle, and are
            # closed after a while.
            holder = next(reversed(group.offers))
            if holder.is_outdated:
                holder.drop_connection()
                continue
            queue = group.choose_queue(holder, time_s)
            if not (queue and (holder.is_spare or self.ensure_anchor(group))):
                return
            queue.popitem(last=False)[0].take_connection(holder, group)

    def on_unshared(self, group: Group) -> None:
        """Note that a connection of ``group`` was closed, or has gone to a client for long."""
        self.activate(group)
        if group.waiters and not (group.shared_count or group.is_serving):
            self._call_later(0, partial(self.serve, group))

    # ---- Dialing ----

    def _dial_for_queues(self, group: Group, time_s: float) -> None:
        if time_s >= group.dial_after_s:
            for _ in range(self._claim_due_dials(group, len(group.waiters), time_s)):
                self._dial_spare(group, group.dialers)
            while len(group.worker_dialers) < min(len(group.workers), HANDSHAKES_MAX):
                self._dial_spare(group, group.worker_dialers)
        elif self._claim_pioneer_dial(group, time_s):
            pioneer = group.pop_first_waiting()
            group.dialers[pioneer] = None
            pioneer.dial()

    def _claim_pioneer_dial(self, group: Group, time_s: float) -> bool:
        """Return True if a waiting client must now connect by itself, as the pool may not (rule 4)."""
        if group.waiters:
            return not group.expects_offer(time_s) and self._claim_due_dials(group, 1, time_s) > 0
        if group.is_accepted or group.dialers:
            return False
        return len(group.holders) <= 1 or not group.expects_offer(time_s)  # rule 2

    def _claim_due_dials(self, group: Group, count_max: int, time_s: float) -> int:
        """Return how many connections the caller must open for short requests now.

        If there are any, their wait begins again. If it is too early, a timer calls ``serve`` later.
        """
        if count_max and (group.shared_count or group.dialers):
            patience_s = PATIENCE_S_MAX if group.dialers else PATIENCE_FACTOR * self.dial_s
            rest_s = min(patience_s, PATIENCE_S_MAX) - group.waited_s
            if rest_s > TIMER_ERROR_S:
                if not (group.has_timer or group.dialers):
                    group.has_timer = True
                    self._call_later(rest_s, partial(self._on_timer, group))
                return 0
        if group.dialers:
            # A lone dial that takes too long gets a second beside it, in case its route is dead.
            wanted_count = max(group.shared_count, 2)
        elif group.shared_count:
            wanted_count = max(group.shared_count, len(group.waiters) // WAITERS_PER_DIAL)
        else:
            wanted_count = 1
        count = min(wanted_count - len(group.dialers), count_max)
        if count > 0:
            group.restart_wait(time_s)
        return max(count, 0)

    def _on_timer(self, group: Group) -> None:
        group.has_timer = False
        self.serve(group)

    def _dial_spare(self, group: Group, dialers: dict[Borrower, None]) -> None:
        dialers[spare := self.make_spare(group)] = None
        spare.dial()

    @staticmethod
    def _cancel_queued_dials(dialers: dict[Borrower, None]) -> None:
        """Cancel the dials that still wait for their turn, and so have cost nothing yet."""
        for dialer in [each for each in dialers if each.is_spare and not each.has_socket]:
            dialer.drop_connection()

    def on_accepted(self, group: Group) -> None:
        """Record that a node has accepted this group's login and settings.

        The pool may now open more connections for this group.
        """
        group.dial_after_s, self._accounts[group.login].is_refused = -math.inf, False
        group.dial_error = ""

    def on_dial_ended(self, group: Group, dialer: Borrower) -> None:
        """Forget a dial that has succeeded, failed or been cancelled."""
        group.worker_dialers.pop(dialer, None)
        if dialer in group.dialers:
            del group.dialers[dialer]
            group.restart_wait(now_s())
        self.activate(group)

    def on_pioneer_done(self, group: Group, pioneer: Borrower, *, is_refused: bool) -> None:
        """Serve the waiting clients, now that a pioneer has an answer or has left.

        If the nodes have refused the group's login or settings, and no connection will come back,
        each waiting client connects by itself, and so gets its own error.
        """
        self.on_dial_ended(group, pioneer)
        if is_refused and not group.expects_offer(now_s()):
            while group.has_queue and now_s() < group.dial_after_s:
                group.pop_first_waiting().dial()
        self.serve(group)

    def on_dial_failed(self, group: Group, error: str, *, is_login_refused: bool) -> None:
        """After a failed connection attempt, wait REDIAL_S before the next one for ``group``.

        Existing connections stay in use. A refused login is not retried at all, because nodes
        throttle failed logins.
        """
        group.dial_after_s = math.inf if is_login_refused else now_s() + REDIAL_S
        group.dial_error = error
        self._cancel_queued_dials(group.dialers)
        self._cancel_queued_dials(group.worker_dialers)
        self.serve(group)

    def on_node_failed(self) -> None:
        """Order the workers, and replace the connections for short requests before theirs.

        The workers might otherwise fill the next node. Without workers there is no hurry, so an idle
        group then waits for its next request.
        """
        groups = [*self._groups.values()]
        if not (self.kept_counts.total() or any(each.blocked or each.workers for each in groups)):
            return
        for group in groups:
            group.sort_workers()
            for holder in [each for each in group.offers if each.is_outdated]:
                holder.drop_connection()
            has_none = not (group.shared_count or group.dialers)
            if has_none and group.members and now_s() >= group.dial_after_s:
                self._dial_spare(group, group.dialers)

    # ---- Anchors ----

    def ensure_anchor(self, group: Group) -> bool:
        """Open the extra connection (``Anchor``) that detects CLIENT KILL USER for this login.

        Does nothing if that connection exists or was refused. Returns False while it is still
        connecting. Until then, clients must keep their own connections, or CLIENT KILL USER would
        miss them.
        """
        account = self._accounts[group.login]
        if account.anchor is None and not account.is_refused:
            account.anchor = self._make_anchor(group)
        return account.anchor is None or not account.anchor.is_starting

    def list_members(self, login: Login) -> list[Borrower]:
        return [each for group in self._accounts[login].groups for each in group.members]

    def on_anchor_settled(self, login: Login) -> None:
        """Let the clients with this login share connections again.

        Sharing is on hold while the proxy opens the connection that detects CLIENT KILL USER (the
        ``Anchor``). That connection is now open, or has ended.
        """
        for group in [*self._accounts[login].groups]:
            self.serve(group)

    def on_anchor_ended(self, login: Login, *, is_refused: bool) -> None:
        account = self._accounts[login]
        account.anchor, account.is_refused = None, is_refused
        self.on_anchor_settled(login)

    def restart_anchor(self, login: Login) -> None:
        """Replace the ``Anchor`` connection of ``login``, which has timed out or reached no node.

        No new anchor is opened unless some client still uses the login.
        """
        account = self._accounts[login]
        account.anchor = None
        for group in account.groups:
            if group.members:
                self.ensure_anchor(group)
        self.on_anchor_settled(login)

    # ---- For the watchdog and the metrics ----

    def cron(self, time_s: float) -> None:
        """Retry failed connection attempts, close idle connections, and delete empty ``Group``s."""
        for group, was_used in [*self.active.items()]:
            self.serve(group)
            self._close_idle(group, time_s)
            account = self._accounts[group.login]
            if was_used and time_s >= account.pinged_s + ANCHOR_PING_S:
                account.pinged_s, self.active[group] = time_s, False
                if account.anchor is not None:
                    account.anchor.ping()
            if group.is_unused:
                self._remove(group)
            elif not (self.active[group] or group.has_queue or group.has_surplus):
                del self.active[group]

    def _close_idle(self, group: Group, time_s: float) -> None:
        while group.has_surplus:
            holder = next(iter(group.offers))
            if holder.silent_s(time_s) < IDLE_S or not (
                holder.is_spare or self.ensure_anchor(group)
            ):
                return
            holder.drop_connection()

    def _remove(self, group: Group) -> None:
        account = self._accounts[group.login]
        del self._groups[group.profile], self.active[group], account.groups[group]
        if not account.groups:
            del self._accounts[group.login]
            if account.anchor is not None:
                account.anchor.drop_connection()

    def count_idle(self) -> int:
        """The connections that a client could borrow now."""
        return sum(len(group.offers) for group in self._groups.values())

    def count_waiting(self) -> int:
        """The clients that wait for a connection."""
        return sum(len(group.waiters) + len(group.workers) for group in self.active)

    def count_pooled(self) -> int:
        """Count the pool's connections, including the extra one that it keeps for each login."""
        anchors = sum(each.anchor is not None for each in self._accounts.values())
        return anchors + sum(len(group.holders) for group in self._groups.values())

    def count_kept(self) -> Counter[KeepReason]:
        """Count the connections that can't be shared right now, for each ``KeepReason``."""
        holders = (each for group in self._groups.values() for each in group.holders)
        return self.kept_counts + Counter(filter(None, (each.hold_reason for each in holders)))
