"""``Pool``: the connections to nodes that the clients of ``kv-proxy --pool`` lend each other.

Without a pool, each client has its own connection to a node, and all of them must reconnect after a
failure. With the pool, even 9,000 clients need only about as many connections as there are requests
in flight. As in PgBouncer's transaction mode, a connection serves one client at a time (ADR 67).

The code uses these terms:

- A ``Profile`` is a login, a database and connection options.
- A ``Group`` is all clients with the same profile. Only they can share connections.
- A client *offers* its connection when it has all its replies. It keeps the connection until
  another client of the group takes it, so the pool costs a lone client nothing.
- A *spare* is a connection that belongs to no client. It is new, or its client has left.

For example, A sends GET, gets the reply, and offers its connection. B takes that for a BLPOP. When
A sends again, nothing is on offer. So A waits, and the pool opens a spare. A gets whichever
connection is free first, the spare or B's.

Rule 1: a new connection is opened for each waiting client, so nobody waits for another's BLPOP.

Rule 2: a connection that nobody has borrowed for IDLE_S is closed, but a group with clients keeps
its last one. Their password may have been removed since, so a new connection could not log in. As
in Redis, removing a password must not disconnect the clients that have used it.

Rule 3: a node can't see a client that holds no connection, so CLIENT KILL USER would miss it. The
pool therefore keeps one extra connection for each login, the ``Anchor``. If the node kills the
anchor, the proxy closes those clients.

Rule 4: the pool opens spares only for a profile that a node has accepted. Until then one client,
the *pioneer*, tries the profile on a connection of its own. So a wrong password fails once, as it
would without the pool.

``pooled_upstream.py`` has a client's side of this, ``pool_connections.py`` has the spares and
anchors, and ``pool_rules.py`` says what may be shared. This module does no I/O.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

from kvstore.failover.clock import now_s
from kvstore.failover.connection_state import ConnectionState
from kvstore.failover.handshakes import HANDSHAKES_MAX
from kvstore.proxy.pool_rules import KeepReason, Profile

IDLE_S: Final = 10.0
# How many connections the pool opens in parallel, at first, for clients with the same settings.
# With more, their TLS handshakes would compete and delay the first connection. With only one, an
# attempt that hangs would stall all those clients.
DIALS_MIN: Final = 2
# How long the pool waits before it tries to connect again after a failure. If the node refused the
# password, the pool does not try again.
REDIAL_S: Final = 1.0
# The pool keeps one idle connection for each login, the ``Anchor``, to notice CLIENT KILL USER. It
# pings that connection this often while clients use the login. Otherwise the node's idle
# ``timeout``, which is at least a second, could close it.
ANCHOR_PING_S: Final = 0.5

Login = tuple[str, tuple[bytes, ...]]  # the client's host ("" if local) and its AUTH request


class Borrower(Protocol):
    """The interface of ``PooledUpstream`` that the pool uses. It avoids a circular import."""

    @property
    def is_spare(self) -> bool: ...

    @property
    def is_outdated(self) -> bool: ...

    @property
    def has_socket(self) -> bool: ...

    @property
    def hold_reason(self) -> KeepReason | None: ...

    def silent_s(self, time_s: float) -> float: ...

    def take_connection(self, holder: Borrower, group: Group) -> None: ...

    def drop_connection(self) -> None: ...

    def dial(self) -> None: ...

    def end_as_killed(self) -> None: ...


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


class Group:
    """Clients with the same login, database and options, and the connections that they share.

    The dicts are used as ordered sets.
    """

    def __init__(self, profile: Profile, state: ConnectionState) -> None:
        self.profile, self.state = profile, state
        self.members: dict[Borrower, None] = {}  # all clients that share these connections
        # The current holder of each shared connection. It is a client, or a placeholder
        # (``_Spare``) for a connection that no client has.
        self.holders: dict[Borrower, None] = {}
        # The ``holders`` whose connection is idle, so that another client may take it. The one that
        # has been idle longest comes first.
        self.offers = OrderedDict[Borrower, None]()
        self.waiters = OrderedDict[Borrower, None]()
        self.dialers: dict[Borrower, None] = {}
        # The limit on concurrent connection attempts. It starts low: short requests return their
        # connection quickly, so a few connections serve many waiting clients. It rises if no
        # connection is returned, as when many workers each begin a BLPOP and so each need their
        # own.
        self.dials_max = DIALS_MIN
        # Whether a client has made its connection available since the pool last opened one. If so,
        # ``dials_max`` need not grow, because waiting clients can reuse the existing connections.
        self.has_got_one_back = False
        # The client that connects first, to test whether the nodes accept this login, database and
        # options. The other clients with the same settings wait for the result.
        self.pioneer: Borrower | None = None
        # The earliest time at which the pool may open another connection for this group. It is
        # infinite until a node has accepted the group's login, database and options.
        self.dial_after_s = math.inf
        # Whether the node said, on the last new connection, that it admits clients without a
        # password.
        self.admits_newcomers = True
        # True while ``Pool.serve`` is running for this group, to prevent recursion.
        self.is_serving = False

    @property
    def login(self) -> Login:
        return self.profile.host, self.profile.logins

    @property
    def is_accepted(self) -> bool:
        return self.dial_after_s < math.inf

    @property
    def is_unused(self) -> bool:
        return not (self.members or self.holders or self.waiters or self.dialers or self.pioneer)

    def expects_offer(self, time_s: float) -> bool:
        """Whether one of this group's connections is likely to become free soon.

        That is so if a connection has an ordinary request in flight. It is also so if one is in a
        blocking command or a transaction, and was active within the last IDLE_S.
        """
        return any(
            each.hold_reason is KeepReason.REQUEST or each.silent_s(time_s) < IDLE_S
            for each in self.holders
        )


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
        self, make_spare: Callable[[Group], Borrower], make_anchor: Callable[[Group], Anchor]
    ) -> None:
        self.make_spare, self._make_anchor = make_spare, make_anchor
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
            group = self._groups[profile] = Group(profile, state.copy_settings())
            self._accounts.setdefault(group.login, _Account()).groups[group] = None
        self.activate(group)
        return group

    def activate(self, group: Group) -> None:
        """Mark ``group`` for the next ``cron``, because its clients or connections have changed."""
        self.active.setdefault(group, False)

    # ---- Lending ----

    def serve(self, group: Group) -> None:
        """Give idle connections to the longest-waiting clients. Open more if any still wait."""
        if group.is_serving:
            return
        group.is_serving = True
        try:
            while group.waiters and group.offers:
                # Take the most recently used connection. Surplus connections then stay idle, and
                # are closed after a while.
                holder = next(reversed(group.offers))
                if holder.is_outdated:
                    holder.drop_connection()
                elif holder.is_spare or self.ensure_anchor(group):
                    group.waiters.popitem(last=False)[0].take_connection(holder, group)
                else:
                    break
            if group.waiters:
                self._dial_for_waiters(group)
            else:
                group.dials_max = DIALS_MIN
                for dialer in [each for each in group.dialers if not each.has_socket]:
                    # No client needs a connection any more, so cancel the connection attempts that
                    # have no socket yet.
                    dialer.drop_connection()
        finally:
            group.is_serving = False

    def _dial_for_waiters(self, group: Group) -> None:
        if now_s() >= group.dial_after_s:
            while len(group.dialers) < min(len(group.waiters), group.dials_max):
                group.dialers[spare := self.make_spare(group)] = None
                spare.dial()
        elif group.pioneer is None and not (group.dialers or group.expects_offer(now_s())):
            group.pioneer, _ = group.waiters.popitem(last=False)
            group.pioneer.dial()

    def on_accepted(self, group: Group) -> None:
        """Record that a node has accepted this group's login and settings.

        The pool may now open more connections for this group.
        """
        group.dial_after_s, self._accounts[group.login].is_refused = -math.inf, False

    def on_pioneer_done(self, group: Group) -> None:
        """Serve the waiting clients, now that the group's first client has tried to connect.

        That client (``pioneer``) has shown whether the nodes accept the group's login and settings.
        If they don't, each waiting client connects by itself, and so gets its own error.
        """
        group.pioneer = None
        self.activate(group)
        while group.waiters and now_s() < group.dial_after_s:
            group.waiters.popitem(last=False)[0].dial()
        self.serve(group)

    def on_dialed(self, group: Group, dialer: Borrower) -> None:
        del group.dialers[dialer]
        raised_max = min(group.dials_max + 1, HANDSHAKES_MAX)
        group.dials_max = DIALS_MIN if group.has_got_one_back else raised_max
        group.has_got_one_back = False

    def on_dial_failed(self, group: Group, *, is_login_refused: bool) -> None:
        """After a failed connection attempt, wait REDIAL_S before the next one for ``group``.

        Existing connections stay in use. A refused login is not retried at all, because nodes
        throttle failed logins.
        """
        group.dial_after_s = math.inf if is_login_refused else now_s() + REDIAL_S
        self.serve(group)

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
        """Replace the ``Anchor`` connection of ``login``, after it has failed to reach any node.

        No new anchor is opened unless some client still uses the login.
        """
        account = self._accounts[login]
        account.anchor = None
        for group in account.groups:
            if group.members:
                self.ensure_anchor(group)

    # ---- For the watchdog and the metrics ----

    def cron(self, time_s: float) -> None:
        """Retry failed connection attempts, close idle connections, and delete empty ``Group``s."""
        for group, was_used in [*self.active.items()]:
            if group.pioneer is not None and group.waiters:
                # One client (``pioneer``) is connecting, and the others wait to see whether the
                # node accepts their common login. That attempt may hang on a dead network route. So
                # at each tick, let one waiting client open its own connection.
                group.waiters.popitem(last=False)[0].dial()
            self.serve(group)
            self._close_idle(group, time_s)
            account = self._accounts[group.login]
            if was_used and time_s >= account.pinged_s + ANCHOR_PING_S:
                account.pinged_s, self.active[group] = time_s, False
                if account.anchor is not None:
                    account.anchor.ping()
            if group.is_unused:
                self._remove(group)
            elif not (self.active[group] or group.waiters or self._may_shrink(group)):
                del self.active[group]

    @staticmethod
    def _may_shrink(group: Group) -> bool:
        return bool(group.offers) and len(group.holders) > bool(group.members)

    def _close_idle(self, group: Group, time_s: float) -> None:
        while self._may_shrink(group):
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
        return sum(len(group.waiters) for group in self.active)

    def count_pooled(self) -> int:
        """Count the pool's connections, including the extra one that it keeps for each login."""
        anchors = sum(each.anchor is not None for each in self._accounts.values())
        return anchors + sum(len(group.holders) for group in self._groups.values())

    def count_kept(self) -> Counter[KeepReason]:
        """Count the connections that can't be shared right now, for each ``KeepReason``."""
        holders = (each for group in self._groups.values() for each in group.holders)
        return self.kept_counts + Counter(filter(None, (each.hold_reason for each in holders)))
