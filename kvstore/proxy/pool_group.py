"""``Group``: the pooled clients that share connections, and who gets the next one. No I/O.

Clients wait in one of two queues. A *worker* is a client whose request will block, such as BLPOP.
Every other request is *short*. A connection on which a worker waits is *blocked*, and all others
are *shared*, because they are likely to come back soon.
"""

import math
from collections import OrderedDict
from typing import Final, Protocol

from kvstore.failover.clock import now_s
from kvstore.failover.connection_state import ConnectionState
from kvstore.proxy.pool_rules import KeepReason, Profile

IDLE_S: Final = 10.0

Login = tuple[str, tuple[bytes, ...]]  # the client's host ("" if local) and its AUTH request


class Borrower(Protocol):
    """The interface of ``PooledUpstream`` that the pool uses. It avoids a circular import."""

    @property
    def is_spare(self) -> bool: ...

    @property
    def is_for_worker(self) -> bool: ...

    @property
    def is_outdated(self) -> bool: ...

    @property
    def has_socket(self) -> bool: ...

    @property
    def hold_reason(self) -> KeepReason | None: ...

    @property
    def blocked_since_s(self) -> float | None: ...

    def silent_s(self, time_s: float) -> float: ...

    def take_connection(self, holder: Borrower, group: Group) -> None: ...

    def drop_connection(self) -> None: ...

    def dial(self) -> None: ...

    def end_as_killed(self) -> None: ...

    def end_if_idle(self, since_s: float) -> None: ...

    def list_scripts(self, unless_at: bytes | None) -> dict[bytes, bytes]: ...


class Group:
    """Clients with the same login, database and options, and the connections that they share.

    The dicts are used as ordered sets.
    """

    def __init__(self, profile: Profile, state: ConnectionState) -> None:
        self.profile, self.state = profile, state
        self.members: dict[Borrower, None] = {}  # all clients that share these connections
        # The current holder of each connection. It is a client, or a placeholder (``_Spare``) for a
        # connection that no client has.
        self.holders: dict[Borrower, None] = {}
        self.blocked: dict[Borrower, None] = {}  # the ``holders`` that are workers
        # The ``holders`` whose connection is idle, so that another client may take it. The one that
        # has been idle longest comes first.
        self.offers = OrderedDict[Borrower, None]()
        # The clients that wait for a connection: those with a short request, and the workers.
        self.waiters = OrderedDict[Borrower, None]()
        self.workers = OrderedDict[Borrower, None]()
        # The connections that are being opened for each of these two queues.
        self.dialers: dict[Borrower, None] = {}
        self.worker_dialers: dict[Borrower, None] = {}
        # For how long ``waiters`` has not been empty, in total, since the last dial for it.
        self.waited_s = 0.0
        self._counted_s: float | None = None  # the last update of that, if anybody waited then
        self.has_timer = False  # whether the pool will look at ``waited_s`` again by itself
        # The earliest time at which the pool may open another connection for this group. It is
        # infinite until a node has accepted the group's login, database and options.
        self.dial_after_s = math.inf
        self.dial_error = ""  # why the last dial has failed, or empty if it has succeeded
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
    def has_queue(self) -> bool:
        return bool(self.waiters or self.workers)

    @property
    def has_clients(self) -> bool:
        return bool(self.members or self.blocked or self.has_queue)

    @property
    def is_unused(self) -> bool:
        return not (self.has_clients or self.holders or self.dialers or self.worker_dialers)

    @property
    def shared_count(self) -> int:
        """How many connections are there for short requests."""
        return len(self.holders) - len(self.blocked)

    @property
    def has_surplus(self) -> bool:
        """Whether a connection is idle, and could be closed without leaving a client with none."""
        return bool(self.offers) and self.shared_count > self.has_clients

    @property
    def first_blocked_s(self) -> float:
        """When the first of the waiting workers made its request."""
        return next(map(_blocked_since_s, self.workers), now_s())

    def sort_workers(self) -> None:
        """Put the worker that has been blocked longest first, as ``Handshakes`` does."""
        for worker in sorted(self.workers, key=_blocked_since_s):
            self.workers.move_to_end(worker)

    def can_spare_one(self, client: Borrower) -> bool:
        """Whether ``client`` may take a shared connection for long, as a worker or a subscriber.

        It may take the last one only if it is the group's only client.
        """
        everybody = self.members, self.blocked, self.waiters, self.workers
        return self.shared_count > 1 or all(each.keys() <= {client} for each in everybody)

    def choose_queue(self, holder: Borrower, time_s: float) -> OrderedDict[Borrower, None]:
        """Return the queue whose first client gets ``holder``'s idle connection. It may be empty.

        Short requests go first. So that they can't starve the workers, a worker still gets a
        connection that was opened for workers, and any other while none can be opened.
        """
        if self.workers and self.can_spare_one(next(iter(self.workers))):
            is_its_turn = holder.is_for_worker or time_s < self.dial_after_s
            if is_its_turn or not self.waiters:
                return self.workers
        return self.waiters

    def pop_first_waiting(self) -> Borrower:
        """Take the first client with a short request out of its queue, or else the first worker."""
        return (self.waiters or self.workers).popitem(last=False)[0]

    def count_wait(self, time_s: float) -> None:
        """Bring ``waited_s`` up to date. Call this whenever ``waiters`` has changed."""
        if self._counted_s is not None:
            self.waited_s += time_s - self._counted_s
        self._counted_s = time_s if self.waiters else None

    def restart_wait(self, time_s: float) -> None:
        self.count_wait(time_s)
        self.waited_s = 0.0

    def expects_offer(self, time_s: float) -> bool:
        """Whether one of this group's connections is likely to become free soon.

        That is so if a connection has an ordinary request in flight. It is also so if one is in a
        blocking command or a transaction, and was active within the last IDLE_S.
        """
        return any(
            each.hold_reason is KeepReason.REQUEST or each.silent_s(time_s) < IDLE_S
            for each in reversed(self.holders)  # the latest borrower is most likely to be active
        )


def _blocked_since_s(worker: Borrower) -> float:
    since_s = worker.blocked_since_s
    return now_s() if since_s is None else since_s  # None if other requests precede the BLPOP
