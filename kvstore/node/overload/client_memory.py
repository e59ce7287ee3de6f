"""Client eviction: limits the memory that all clients of a node hold together.

This is Redis' ``maxmemory-clients``, with a limit that follows from ``--max-memory``. Three kinds of
memory count: queued pushes, replies that their clients do not read, and what
``Client.measure_held_bytes`` lists, such as half-received requests and open transactions.

Rule 1: a buffer that several clients share counts once.

Rule 2: the largest single reply, message or client's state does not count, because each has a limit
of its own. So one large request or reply works on a full node too. Clients that are still sending
also get an allowance of their own, because they will soon free what they hold.

Rule 3: over the limit, clients are closed in the order of their bytes times their seconds without
progress. So a subscriber that reads outlasts those that have stalled, even if it is further behind.

The thread ``server-cron`` measures the active clients, and enforces the limit. Pushes can grow too
fast for that, so the thread that queues one too many enforces the limit as well.
``tests/cluster/limits/test_client_memory.py`` compares each estimate with a real process.
"""

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple, Protocol

from kvstore.node.feeds.output_buffers import IDLE_S, STALLED_S, PendingSend, ReplySender
from kvstore.node.statistics.stats import Statistics
from kvstore.store.state.memory_budget import clients_bytes_max, senders_bytes_max

# An idle connection takes this much, with its thread. It leaves less room for the rest, but only
# --max-clients limits the number of connections.
CONNECTION_BYTES: Final = 28 * 1024
TLS_BYTES: Final = 32 * 1024  # TLS adds this much to each connection.
# A client that holds less is not counted, because closing it would free next to nothing.
_HELD_BYTES_MIN: Final = 4096
# Clients that make progress count as idle for this long, so that their sizes decide their order.
_IDLE_S_MIN: Final = 0.01
EVICTED: Final = "all clients together hold more memory than --max-memory leaves for them: raise it, or send less at once"


class MeasuredClient(Protocol):
    """The part of a ``Client`` that is needed here."""

    def measure_held_bytes(self) -> int: ...
    def measure_idle_s(self) -> float: ...
    def evict(self) -> None: ...


class _Candidate(NamedTuple):
    """A client that may be closed."""

    size_bytes: int
    idle_s: float
    close: Callable[[], None]  # It also stops counting the client's memory.

    @property
    def rank(self) -> float:
        return self.size_bytes * min(max(self.idle_s, _IDLE_S_MIN), IDLE_S)


class ClientMemory:
    """Adds up the memory that clients hold, and closes some of them if it is too much."""

    def __init__(
        self, clients: Mapping[int, MeasuredClient], replies: ReplySender, statistics: Statistics
    ) -> None:
        """``clients`` has the connected clients by id, and is kept up to date by its owner."""
        self._clients = clients
        self._replies = replies
        self._statistics = statistics
        replies.pushes.on_full = self._enforce_limit
        # Call this when much input arrives. It ends the long sleep of an idle node's cron.
        self.wake_cron: Callable[[], None] = lambda: None
        # Guards the fields below. It is taken before the lock of an output buffer.
        self._lock = threading.Lock()
        self._bytes_max = sys.maxsize
        self._allowance_bytes = 0  # for the clients that are still sending
        self._held_bytes: dict[int, int] = {}  # by client id
        self._total_held_bytes = 0
        self._stalled_bytes = 0  # the size of the unread replies at the last check
        self._other_bytes = 0

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that all clients hold, including what has other limits."""
        return self._fixed_bytes + self._counted_bytes

    @property
    def _fixed_bytes(self) -> int:
        """The memory that has other limits. It only leaves less room for what counts here."""
        return len(self._clients) * CONNECTION_BYTES + self._other_bytes

    @property
    def _counted_bytes(self) -> int:
        return self._total_held_bytes + self._stalled_bytes + self._replies.pushes.size_bytes

    def measure(self, client_ids: Iterable[int]) -> None:
        """Update the sizes of these clients, and forget those of them that have disconnected."""
        with self._lock:
            for client_id in client_ids:
                self._total_held_bytes -= self._held_bytes.pop(client_id, 0)
                client = self._clients.get(client_id)
                if client and (size_bytes := client.measure_held_bytes()) >= _HELD_BYTES_MIN:
                    self._held_bytes[client_id] = size_bytes
                    self._total_held_bytes += size_bytes

    def cron(self, memory_bytes_max: int, data_bytes: int, other_bytes: int) -> None:
        """Enforce the limit that follows from this ``--max-memory`` and this size of the data.

        ``other_bytes`` is the size of the subscriptions, the tracked keys, the cached scripts and
        the state of TLS.
        """
        self._other_bytes = other_bytes
        self._bytes_max = clients_bytes_max(memory_bytes_max, data_bytes + self._fixed_bytes)
        self._allowance_bytes = senders_bytes_max(memory_bytes_max)
        self._enforce_limit()

    def _enforce_limit(self) -> None:
        """Close clients until the rest are within the limit. Any thread may call this."""
        with self._lock:
            pushes = self._replies.pushes
            stalled = self._list_stalled_replies_locked()
            bytes_max = self._bytes_max
            if self._counted_bytes > bytes_max:
                bytes_max += self._evict_locked(stalled)
            pushes.bytes_max = bytes_max - self._total_held_bytes - self._stalled_bytes

    def _evict_locked(self, stalled: list[_Candidate]) -> int:
        """Close clients by rule 3. Returns the size that rule 2 has left out."""
        holders = self._list_holders_locked()
        candidates = [*stalled, *holders]
        largest = max(candidates, key=lambda each: each.size_bytes, default=None)
        spared_bytes = self._replies.pushes.largest_bytes
        if largest is not None and largest.size_bytes > spared_bytes:
            candidates.remove(largest)
            spared_bytes = largest.size_bytes
        senders = (each for each in holders if each.idle_s < STALLED_S and each is not largest)
        spared_bytes += min(sum(each.size_bytes for each in senders), self._allowance_bytes)
        if self._counted_bytes - spared_bytes <= self._bytes_max:
            return spared_bytes
        candidates += self._list_subscribers()
        for candidate in sorted(candidates, key=lambda each: each.rank, reverse=True):
            candidate.close()
            self._statistics.evicted_clients_count += 1
            if self._counted_bytes - spared_bytes <= self._bytes_max:
                break
        return spared_bytes

    def _list_holders_locked(self) -> list[_Candidate]:
        def close(client_id: int, client: MeasuredClient) -> None:
            client.evict()
            self._total_held_bytes -= self._held_bytes.pop(client_id)

        return [
            _Candidate(size_bytes, client.measure_idle_s(), partial(close, client_id, client))
            for client_id, size_bytes in self._held_bytes.items()
            if (client := self._clients.get(client_id)) is not None
        ]

    def _list_subscribers(self) -> list[_Candidate]:
        now_s = self._replies.clock.now_s()
        return [
            _Candidate(each.backlog[1], now_s - each.progress_s, partial(each.evict, EVICTED))
            for each in self._replies.backlogged.copy()
            if each.has_pushes
        ]

    def _list_stalled_replies_locked(self) -> list[_Candidate]:
        """Return the clients that do not read their replies, and update ``_stalled_bytes``."""
        now_s, pushes = self._replies.clock.now_s(), self._replies.pushes
        stalled = self._replies.list_stalled(now_s - STALLED_S)
        sizes = {
            send: {
                id(buffer): len(buffer) + send.source_bytes
                for buffer in send.buffers
                if buffer not in pushes
            }
            for send in stalled
        }
        sharers = Counter(key for own in sizes.values() for key in own)
        distinct = {key: size for own in sizes.values() for key, size in own.items()}
        self._stalled_bytes = sum(distinct.values())

        def close(send: PendingSend) -> None:
            self._replies.abort(send)
            sharers.subtract(sizes[send].keys())
            self._stalled_bytes -= sum(n for key, n in sizes[send].items() if not sharers[key])

        return [
            _Candidate(sum(own.values()), now_s - send.progress_s, partial(close, send))
            for send, own in sizes.items()
            if own
        ]
