"""``Pool``: the connections to nodes that the clients of ``kv-proxy --pool`` lend each other.

Without a pool, each client has its own connection to a node, and all of them must move after a
failure. With the pool, a site of 9,000 clients has about as many connections as requests in flight.
As in PgBouncer's transaction mode, a connection has one borrower at a time. docs/adr/0067 has the reasons.

Clients with an equal ``Profile`` form a ``Group``. A client that has all its replies goes on holding
its connection, but *offers* it to the group. So a lone client pays nothing for the pool. If its
client leaves, a connection is held by a *spare*: an upstream without a client. Spares also dial.

For example, A sends GET, gets the reply, and offers its connection. B takes that for a BLPOP. When A
sends again, nothing is on offer. So A waits, and a spare dials. A gets whichever connection is
offered first, that of the spare or that of B.

Rule 1: each waiting client causes a dial, so nobody waits for a borrower that is blocked.
Rule 2: a connection that nobody has borrowed for IDLE_S is closed, but a group with clients keeps
its last one. Their password may have been removed since, and as in Redis that must not disconnect
them.
Rule 3: for each login, an ``Anchor`` connection represents the clients that hold no connection. If
the node kills the anchor, the proxy closes those clients.
Rule 4: spares dial only with a profile that a node has accepted. Until then one client, the
*pioneer*, tries the profile on a connection of its own. So a wrong password fails once, as it would
without the pool.

``pooled_upstream.py`` has a client's side of this, ``pool_connections.py`` has the spares and anchors,
and ``pool_rules.py`` says what may be shared. This module does no I/O.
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
# How many connections a group opens at once, at first. More TLS handshakes would delay the first
# connection. With only one, a dial that hangs would stall the whole group.
DIALS_MIN: Final = 2
REDIAL_S: Final = 1.0  # the pause after a dial failed for a reason other than its login
# How often an anchor is pinged while its clients are active. This keeps the node's idle
# ``timeout``, which is at least a second, from closing it.
ANCHOR_PING_S: Final = 0.5

Login = tuple[str, tuple[bytes, ...]]  # the host and the logins of a profile


class Borrower(Protocol):
    """What the pool uses of a ``PooledUpstream``, whose module imports this one."""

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
    """A connection that is never lent, and represents all clients with one login at the node.

    ACL DELUSER and CLIENT KILL USER close it like any other connection. The proxy then closes the
    clients with that login.
    """

    @property
    def is_starting(self) -> bool: ...

    def ping(self) -> None: ...

    def drop_connection(self) -> None: ...


class Group:
    """The clients and connections that share one profile. The dicts are used as ordered sets."""

    def __init__(self, profile: Profile, state: ConnectionState) -> None:
        self.profile, self.state = profile, state
        self.members: dict[Borrower, None] = {}  # the clients that are logged in with this profile
        self.holders: dict[Borrower, None] = {}  # the clients and spares that hold a connection
        self.offers = OrderedDict[Borrower, None]()  # the idle holders, the oldest first
        self.waiters = OrderedDict[Borrower, None]()
        self.dialers: dict[Borrower, None] = {}
        # The limit on concurrent dials. A few are enough for a burst, because the waiters use each
        # new connection one after the other. The limit rises only while no borrower returns a
        # connection, as when many workers begin to block.
        self.dials_max = DIALS_MIN
        self.has_got_one_back = False  # whether a connection was returned since the last dial ended
        # The client that tests whether the nodes accept the profile.
        self.pioneer: Borrower | None = None
        # Spares may dial from this time on. It is infinite until a node has accepted the profile.
        self.dial_after_s = math.inf
        # Whether the node said, on the last new connection, that it admits clients without a
        # password.
        self.admits_newcomers = True
        self.is_serving = False  # guards ``Pool.serve`` against recursion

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
        """Whether some borrower is likely to return its connection soon.

        That is one that waits for a prompt reply, or has only recently blocked or begun a
        transaction.
        """
        return any(
            each.hold_reason is KeepReason.REQUEST or each.silent_s(time_s) < IDLE_S
            for each in self.holders
        )


class _Account:
    """The groups with one login, and their anchor."""

    def __init__(self) -> None:
        self.groups: dict[Group, None] = {}
        self.anchor: Anchor | None = None  # created when a client first gives up its connection
        self.is_refused = False  # the nodes refused the anchor, so the groups do without one
        self.pinged_s = -math.inf


class Pool:
    """All groups of the proxy."""

    def __init__(
        self, make_spare: Callable[[Group], Borrower], make_anchor: Callable[[Group], Anchor]
    ) -> None:
        self.make_spare, self._make_anchor = make_spare, make_anchor
        self._groups: dict[Profile, Group] = {}
        self._accounts: dict[Login, _Account] = {}
        # The groups that ``cron`` has to check. The value says whether the group was used since its
        # anchor was last pinged.
        self.active: dict[Group, bool] = {}
        self.kept_counts = Counter[KeepReason]()  # clients that keep their connection for good

    def find_group(self, host: str, state: ConnectionState) -> Group:
        """Return the group for this state, and create it if there is none."""
        profile = Profile.of(host, state)
        if (group := self._groups.get(profile)) is None:
            group = self._groups[profile] = Group(profile, state.copy_settings())
            self._accounts.setdefault(group.login, _Account()).groups[group] = None
        self.activate(group)
        return group

    def activate(self, group: Group) -> None:
        """Have ``cron`` look at a group whose clients or connections have changed."""
        self.active.setdefault(group, False)

    # ---- Lending ----

    def serve(self, group: Group) -> None:
        """Give the connections on offer to the clients that have waited longest, and dial for the rest."""
        if group.is_serving:
            return
        group.is_serving = True
        try:
            while group.waiters and group.offers:
                holder = next(reversed(group.offers))  # take the newest, so the oldest can expire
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
                    dialer.drop_connection()  # it has not begun to connect, and is no longer needed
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
        """A node has accepted the group's profile, so spares and an anchor may dial with it."""
        group.dial_after_s, self._accounts[group.login].is_refused = -math.inf, False

    def on_pioneer_done(self, group: Group) -> None:
        """Resume serving a group after one client has tested its profile.

        If the node refused the profile, every waiter dials for itself, and so gets its own error.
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
        """Pause dialing after a failed dial. The group's open connections stay in use.

        Spares do not retry a refused login, because nodes throttle failed logins.
        """
        group.dial_after_s = math.inf if is_login_refused else now_s() + REDIAL_S
        self.serve(group)

    # ---- Anchors ----

    def ensure_anchor(self, group: Group) -> bool:
        """Start the anchor of this group's login if need be. Returns False while it is starting."""
        account = self._accounts[group.login]
        if account.anchor is None and not account.is_refused:
            account.anchor = self._make_anchor(group)
        return account.anchor is None or not account.anchor.is_starting

    def list_members(self, login: Login) -> list[Borrower]:
        return [each for group in self._accounts[login].groups for each in group.members]

    def on_anchor_settled(self, login: Login) -> None:
        """Serve the login's groups, whose lending was on hold while the anchor was starting."""
        for group in [*self._accounts[login].groups]:
            self.serve(group)

    def on_anchor_ended(self, login: Login, *, is_refused: bool) -> None:
        account = self._accounts[login]
        account.anchor, account.is_refused = None, is_refused
        self.on_anchor_settled(login)

    def restart_anchor(self, login: Login) -> None:
        """Replace an anchor that found no node in time, if its login still has clients."""
        account = self._accounts[login]
        account.anchor = None
        for group in account.groups:
            if group.members:
                self.ensure_anchor(group)

    # ---- For the watchdog and the metrics ----

    def cron(self, time_s: float) -> None:
        """Dial again where that is due, close idle connections, and forget unused groups."""
        for group, was_used in [*self.active.items()]:
            if group.pioneer is not None and group.waiters:
                # The client that tests the profile may be stuck on a dead route, so let one more
                # waiter dial at each tick.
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
        """Count the connections that belong to the pool, lent or idle, including the anchors."""
        anchors = sum(each.anchor is not None for each in self._accounts.values())
        return anchors + sum(len(group.holders) for group in self._groups.values())

    def count_kept(self) -> Counter[KeepReason]:
        """The connections that no other client can borrow now, by reason."""
        holders = (each for group in self._groups.values() for each in group.holders)
        return self.kept_counts + Counter(filter(None, (each.hold_reason for each in holders)))
