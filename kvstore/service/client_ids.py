"""The ids of clients. No two clients of the cluster have the same one, and later ones are larger.

An id is a moment in cluster time, of which there are TICKS_PER_MS in a millisecond, and the node's place
(``kvstore/state/node_numbers.py``). So no node has to ask another one. JavaScript holds ids exactly
until the year 2109.

A node has no place yet when it has just joined, or while a member runs a version older than 0.6.0. Then
it counts from a random number. Two such nodes that count a million clients each meet once in a billion
times. All these ids are smaller than those with a place, and larger than those of older versions, which
count from 1.
"""

from __future__ import annotations

import itertools
import secrets
import threading
from collections.abc import Callable
from typing import Final

from kvstore.state.node_numbers import PLACES
from raft.apply.cluster_clock import ClusterClock

TICKS_PER_MS: Final = 8
# Where nodes without a place begin to count. Ids with a place have been larger since 2004.
FIRST_WITHOUT_PLACE: Final = range(2**50, 2**51)


class ClientIds:
    """The ids that this node gives to its clients."""

    def __init__(self, clock: ClusterClock, place: Callable[[], int | None]) -> None:
        """``place`` returns this node's place; None: it has none yet."""
        self._clock = clock
        self._place = place
        self._without_place = itertools.count(secrets.choice(FIRST_WITHOUT_PLACE))
        self._lock = threading.Lock()  # guards _last_tick
        self._last_tick = 0

    def next(self) -> int:
        """An id for another client. From any thread, without the store lock."""
        # Before it is sure, cluster time may be earlier than when this node gave its last ids.
        place = self._place() if self._clock.is_sure else None
        if place is None:
            return next(self._without_place)
        with self._lock:
            self._last_tick = max(self._last_tick + 1, self._clock.now_ms() * TICKS_PER_MS)
            return self._last_tick * PLACES + place

    def is_own(self, client_id: int) -> bool:
        """Whether this node has given out this id, by its place. Then no other node has that client."""
        return client_id >= FIRST_WITHOUT_PLACE.stop and client_id % PLACES == self._place()
