"""The clock behind TIME, which never returns the same value twice in a cluster."""

import threading
import time
from typing import Final

from kvstore.store.data.engine.unique_timestamps import UniqueTimestamps, node_timestamp_slot
from raft.node import RaftNode

AHEAD_US_MAX: Final = 10_000


class UniqueClock:
    """Generates timestamps that no other node of the cluster generates."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._times = UniqueTimestamps()

    def next_us(self) -> int:
        """Return a unique Unix time in microseconds. Any thread may call this."""
        member_ids = sorted(each.member_id for each in self._node.membership.members)
        me = self._node.identity.member_id
        position = member_ids.index(me) if me in member_ids else 0
        remainder, modulus = node_timestamp_slot(position, len(member_ids))
        with self._lock:
            now_us = self._node.cluster_clock.unix_us()
            time_us = self._times.next(now_us, remainder, modulus)
            # To keep times unique, each node uses only one microsecond out of every ``modulus``. If
            # TIME calls use those up faster than time passes, the results run ahead of the real
            # time. Sleep to let the real time catch up.
            if time_us > now_us + AHEAD_US_MAX:
                time.sleep(modulus / 1e6)
            return time_us
