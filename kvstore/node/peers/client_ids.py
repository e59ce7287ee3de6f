"""Client ids that are unique across the cluster and increase over time.

Each member has a small, unique *node number* (``kvstore/store/state/node_numbers.py``). An id combines
that number with the cluster's clock, in TICKS_PER_MS ticks per millisecond. So nodes need no
coordination. Until the year 2109, ids stay below 2**53, so JavaScript clients read them without
rounding.

A node has no number right after it joins. It then uses *fallback ids*, from a counter that starts
at a random value. If two such nodes have a million clients each, the chance that their ids overlap
is about one in a billion. Normal ids are larger than all fallback ids, so the two kinds don't collide.
"""

import itertools
import secrets
import threading
from collections.abc import Callable
from typing import Final

from kvstore.store.state.node_numbers import NODE_NUMBERS_MAX
from raft.apply.cluster_clock import ClusterClock

TICKS_PER_MS: Final = 8
# Normal client ids combine the time with a number that the primary assigns to each node. Until a
# node has its number, it counts ids up from a random value in this range. Normal ids are above the
# range for any date after 2004.
FALLBACK_START_RANGE: Final = range(2**50, 2**51)


class ClientIdGenerator:
    """Generates the ids of this node's clients."""

    def __init__(self, clock: ClusterClock, node_number: Callable[[], int | None]) -> None:
        """``node_number`` returns the unique number that the primary has assigned to this node.

        It returns None until there is one.
        """
        self._clock = clock
        self._node_number = node_number
        self._fallback_ids = itertools.count(secrets.choice(FALLBACK_START_RANGE))
        self._lock = threading.Lock()  # guards _last_tick
        self._last_tick = 0

    def next(self) -> int:
        """Return a new client id. Any thread; the store lock is not needed."""
        # An id normally contains the time. But until this node has synchronized its clock with the
        # leader's, the clock may be behind, and would repeat ids from before a restart. So take ids
        # from a counter with a random start until then.
        node_number = self._node_number() if self._clock.is_synchronized else None
        if node_number is None:
            return next(self._fallback_ids)
        with self._lock:
            self._last_tick = max(self._last_tick + 1, self._clock.now_ms() * TICKS_PER_MS)
            return self._last_tick * NODE_NUMBERS_MAX + node_number

    def is_own(self, client_id: int) -> bool:
        """Return whether ``client_id`` contains this node's number.

        If so, this node issued the id, and no other node needs to be asked about the client.
        """
        return (
            client_id >= FALLBACK_START_RANGE.stop
            and client_id % NODE_NUMBERS_MAX == self._node_number()
        )
