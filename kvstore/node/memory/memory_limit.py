"""``--max-memory``: memory accounting and eviction.

Only the primary evicts, through log entries (``kvstore/node/memory/eviction.py``). The data may use only
part of --max-memory, because the process needs the rest. Any data beyond that part is the *excess*,
which comes in two kinds:

- *Overflow* is added by writes. It is evicted as fast as the writes arrive.
- *Backlog* arises, for example, when the limit is lowered. It is evicted in the background, in
  short batches, and no write waits for it.

Evictions that are still under way are deducted from both (``kvstore/node/memory/pending_evictions.py``).
"""

import math
from collections.abc import Callable, Sequence
from itertools import chain, islice
from random import Random
from typing import Final

from kvstore.node.memory.eviction import Evictor, has_candidates
from kvstore.node.memory.pending_evictions import PendingEvictions
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.settings.config import MemoryPolicy
from kvstore.store.state import memory_budget
from kvstore.store.state.entry_payload import Write
from kvstore.store.state.memory_budget import data_bytes_max
from raft.node import RaftNode

# A write may evict up to twice its own size, but is always allowed this many bytes. Small writes
# need this minimum, because a key takes far more memory than the command that sets it.
EVICTED_BYTES_MIN: Final = 1024 * 1024
# Eviction frees a thousandth of the limit more than it must, up to this many bytes. The next batches
# of writes then need none, which saves their fixed cost of choosing and logging evictions.
_AHEAD_SHARE: Final = 1000
_AHEAD_BYTES_MAX: Final = 128 * 1024
# The longest that a memory check waits for the store lock. It is short because the wait may hold up
# all clients.
EVICT_WAIT_S: Final = 0.05
# For this long after a repeated command is refused for lack of memory, eviction frees extra room so
# that the next attempt will fit.
RETRY_WAIT_MS: Final = 10_000
# To estimate the total size of the keys with a TTL, at most this many of them are measured. The
# others are assumed to be similar.
_MEASURED_KEYS_MAX: Final = 1000
_MEASURE_INTERVAL_S: Final = 1.0
# Clients can't send this much between two runs of the cron. So while the default limit is further
# away, no request checks it. Commands that create much data are checked when they are applied.
_FAR_BYTES: Final = 256 * 1024 * 1024


class MemoryLimit:
    """A node's memory limit. 0 means no limit."""

    def __init__(
        self, node: RaftNode, machine: StoreMachine, has_caught_up: Callable[[], bool]
    ) -> None:
        """Start without a limit. ``configure`` sets one.

        ``has_caught_up()`` returns False while the node is still catching up with the log after its
        start.
        """
        self._node = node
        self._machine = machine
        self.bytes_max = 0
        self.host_bytes = 0  # the memory that the system gives each node; 0 if that is unknown
        self._data_bytes_max = self._command_margin_bytes = 0  # both follow from ``bytes_max``
        self._is_default = False
        # False lets requests skip measuring the data, because there is no limit or it is far away.
        self.may_be_reached = False
        self._has_caught_up = has_caught_up
        # The value of the node's counter ``forwarded_bytes`` at the last ``due_evictions``. The
        # difference tells how many bytes of writes the secondaries have forwarded since.
        self._forwarded_bytes = 0
        # The lowest value that the data's size has had since --max-memory last changed. After the
        # limit is lowered, the data may be far above it. Writes then only have to keep the data
        # from growing beyond this value, and the cron evicts the rest.
        self._left_bytes = 0
        # For each client, the size of the large element that it has popped, while the node keeps a
        # copy in case it has to requeue the element. Only clients that use ``ONCE BATCH`` appear
        # here.
        self.popped_bytes: dict[object, int] = {}
        # The size of the data without a TTL, which a volatile-* policy can't evict.
        self._lasting_bytes = 0
        self._measured_s = -math.inf
        self._given_policy: MemoryPolicy = "noeviction"
        self.evictor = Evictor("noeviction", Random(), machine.key_access)
        self.pending = PendingEvictions(node)

    def configure(self, bytes_max: int, policy: MemoryPolicy, *, is_default: bool = False) -> None:
        """Set the limit and the eviction policy, and size the caches to fit.

        ``is_default`` means that nobody has chosen the limit. No key is then evicted for it.
        """
        if bytes_max != self.bytes_max:
            self.bytes_max, self._left_bytes = bytes_max, self._machine.store.memory_bytes
            self._machine.store.keys.blocks.memory_guard.wanted_bytes = 0
        self._data_bytes_max = data_bytes_max(bytes_max)
        self._command_margin_bytes = memory_budget.command_margin_bytes(bytes_max)
        self.may_be_reached = bytes_max > 0
        self._is_default = is_default
        if policy != self._given_policy:
            self._given_policy = policy
            self._machine.set_access_tracking(is_lfu=policy.endswith("lfu"))
        if (policy := "noeviction" if is_default else policy) != self.evictor.policy:
            self.evictor = Evictor(policy, Random(), self._machine.key_access)
        self._machine.key_access.bytes_max = memory_budget.key_access_bytes_max(bytes_max)
        self._machine.key_access.has_archive = bool(bytes_max) and policy.endswith(("lru", "lfu"))
        self._machine.set_cache_bytes(memory_budget.cache_bytes(bytes_max))
        self._machine.saves.memory_bytes_max = memory_budget.save_bytes_max(bytes_max)
        self._machine.local.kept_replies_bytes_max = memory_budget.kept_replies_bytes_max(bytes_max)
        self._node.limit_log_cache(memory_budget.log_cache_bytes(bytes_max))
        if bytes_max:
            memory_budget.unmap_large_buffers_when_freed()

    @property
    def _counted_bytes(self) -> int:
        """The size of the data, plus popped elements that are kept until their clients confirm."""
        popped_bytes = sum(self.popped_bytes.copy().values()) if self.popped_bytes else 0
        return self._machine.store.memory_bytes + popped_bytes

    def find_request_room_bytes(self) -> int:
        """Return the size of the largest request, transaction or script's writes that fits now."""
        return memory_budget.request_room_bytes(
            self.bytes_max,
            self.host_bytes,
            self._counted_bytes,
            is_cache=self.evictor.policy != "noeviction",
        )

    @property
    def excess_bytes(self) -> int:
        """How many bytes the data is over the part of --max-memory that is meant for data.

        A starting node reports no excess until it has caught up with the log. The log may have a
        CONFIG SET that raises the limit, which would make any eviction needless.
        """
        excess_bytes = self._counted_bytes - self._data_bytes_max if self.bytes_max else 0
        return excess_bytes if excess_bytes <= 0 or self._has_caught_up() else 0

    @property
    def command_bytes_max(self) -> int:
        """The memory limit to put into this node's log entries, or 0 for none.

        A command such as COPY is refused while it is applied, if it would exceed the limit. All
        nodes must decide alike, so they take the limit from the entry, not from their own settings.
        See ``kvstore/store/data/engine/memory_guard.py``.
        """
        if not self.bytes_max or not self._has_caught_up():
            return 0
        return self._ceiling_bytes() + self._command_margin_bytes

    def _ceiling_bytes(self) -> int:
        """Return the size of the data above which writes must evict keys.

        This is normally --max-memory minus the node's own overhead. After --max-memory is lowered,
        the data may be far larger, and a write should not wait until all of that is evicted. So
        until the data fits, the result is the size to which the data has shrunk so far.
        """
        data_bytes = self._data_bytes_max
        if self._left_bytes > data_bytes:
            self._left_bytes = min(self._left_bytes, self._counted_bytes)
        return max(data_bytes, self._left_bytes)

    @property
    def overflow_bytes(self) -> int:
        """The part of ``excess_bytes`` that writes have added, and must make room for.

        Normally that is all of the excess. But an excess that comes from lowering the limit does
        not count. The cron evicts that part in the background.
        """
        if self.excess_bytes <= 0:
            return 0
        return max(0, self._counted_bytes - self._ceiling_bytes())

    @property
    def reserve_bytes(self) -> int:
        """How far a client may exceed the memory limit to requeue a job that it has just popped.

        See ``kvstore/node/memory/consumer_reserve.py``.
        """
        return memory_budget.consumer_reserve_bytes(self.bytes_max)

    @property
    def _bytes_to_evict(self) -> int:
        """How many bytes eviction should free.

        This is the excess over the limit. If a repeated command was just refused for lack of memory,
        the bytes that it needs are added, so that the next attempt can succeed.
        """
        guard = self._machine.store.keys.blocks.memory_guard
        if (
            guard.wanted_bytes
            and self.bytes_max
            and self._has_caught_up()
            and self._node.cluster_clock.now_ms() < guard.wanted_ms + RETRY_WAIT_MS
        ):
            # A command was refused for lack of ``wanted_bytes``, and its client may retry it.
            # Commands may exceed the limit by ``command_margin_bytes``, so not all those bytes have
            # to be evicted. Count on only half of that margin, because other writes may use some
            # too.
            spare_bytes = self._command_margin_bytes // 2
            return self.excess_bytes + max(0, guard.wanted_bytes - spare_bytes)
        return self.excess_bytes

    @property
    def used_bytes(self) -> int:
        """The size of the data, plus the part of --max-memory set aside for the process itself."""
        counted_bytes, process_bytes = self._counted_bytes, self.bytes_max - self._data_bytes_max
        if self._is_default and counted_bytes < self._data_bytes_max:
            # A small dataset is reported as it is, and a full node is at its limit.
            process_bytes = process_bytes * counted_bytes**2 // self._data_bytes_max**2
        return counted_bytes + process_bytes

    @property
    def is_out_of_memory(self) -> bool:
        """Whether the data would exceed the limit even after evicting or expiring keys.

        This may briefly wait for the store's lock.
        """
        if self.excess_bytes <= 0:
            return False
        if self.may_evict:
            return not self._eviction_will_free_enough()
        return not self._expiry_will_free_enough()

    @property
    def may_evict(self) -> bool:
        """Whether the limit is exceeded and the policy has keys to evict."""
        databases = self._machine.store.databases
        return self._bytes_to_evict > 0 and has_candidates(self.evictor.policy, databases)

    def _eviction_will_free_enough(self) -> bool:
        """Return whether evicting all evictable keys would get the data below the limit.

        Under a volatile-* policy, only keys with a TTL are evictable. If there are very many, their
        total size is estimated from a sample. An estimate that is too low could make a cache refuse
        writes after its limit was lowered. So an estimated size is compared only with what writes
        have added (``overflow_bytes``), not with the whole excess.

        This may take the store lock.
        """
        store = self._machine.store
        if not self.evictor.policy.startswith("volatile"):
            return True
        count = sum(keys.expiring_count for keys in store.databases)
        wanted_bytes = self.excess_bytes if count <= _MEASURED_KEYS_MAX else self.overflow_bytes
        if count * store.keys.overheads.key_bytes >= wanted_bytes:
            # The fixed overhead of the keys with a TTL already adds up to ``wanted_bytes``, so
            # their values need not be measured. That is the common case in a cache.
            return True
        if not self._machine.try_lock(EVICT_WAIT_S):
            # The store lock is busy, so we can't measure the keys. Assume that eviction will free
            # enough, rather than delay the write. The next write checks again.
            return True
        try:
            # Evictions may have been applied while we waited for the lock, so less may be needed.
            wanted_bytes = min(wanted_bytes, self.excess_bytes)
            return self._expiring_bytes() >= wanted_bytes
        finally:
            self._machine.lock.release()

    def _expiring_bytes(self) -> int:
        """Estimate the total size of the keys with an expiry. The caller holds the store lock."""
        databases = self._machine.store.databases
        sizes = chain.from_iterable(keys.expiring_memory_usages() for keys in databases)
        scale = max(1.0, sum(keys.expiring_count for keys in databases) / _MEASURED_KEYS_MAX)
        return int(scale * sum(islice(sizes, _MEASURED_KEYS_MAX)))

    def cron(self) -> None:
        """Measure the data that can't be evicted, for ``unevictable_bytes``.

        To save work, this is skipped while less than half of the memory for data is in use. The
        method also updates ``may_be_reached``.
        """
        is_far = self._is_default and self._counted_bytes + _FAR_BYTES < self._data_bytes_max
        self.may_be_reached = self.bytes_max > 0 and not is_far
        if (now_s := self._node.clock.now_s()) < self._measured_s + _MEASURE_INTERVAL_S:
            return
        is_filling = 0 < self._data_bytes_max // 2 < self._counted_bytes
        if not (is_filling and self.evictor.policy.startswith("volatile")):
            self._lasting_bytes = 0
        elif self._machine.try_lock(0):
            try:
                self._lasting_bytes = self._counted_bytes - self._expiring_bytes()
                self._measured_s = now_s
            finally:
                self._machine.lock.release()

    @property
    def unevictable_bytes(self) -> int:
        """The size of the data that the eviction policy may not evict.

        While less than half of the memory for data is in use, this is not measured and may be 0.
        """
        if has_candidates(self.evictor.policy, self._machine.store.databases):
            return min(self._lasting_bytes, self._counted_bytes)
        return self._data_bytes_max + self.excess_bytes

    def _expiry_will_free_enough(self) -> bool:
        """Whether deleting the expired keys will remove the excess. Takes the store lock.

        With TTLs in use a few expired keys always exist, so their mere presence is not enough.
        """
        if not self._machine.try_lock(EVICT_WAIT_S):
            # The store lock is busy, so we can't measure the expired keys. Assume that they will
            # free enough, rather than delay the write. The next write checks again.
            return True
        try:
            excess_bytes, now_ms = self.excess_bytes, self._node.cluster_clock.now_ms()
            if excess_bytes <= 0:  # keys were deleted while we waited for the lock
                return True
            return self._machine.store.expired_bytes(now_ms, excess_bytes) >= excess_bytes
        finally:
            self._machine.lock.release()

    def with_evictions(self, writes: Sequence[Write], others_bytes: int = 0) -> Sequence[Write]:
        """Return ``writes``, followed by any EVICT commands needed to make room for them.

        ``others_bytes`` is the size of further writes that need room too. The caller must call
        ``pending.mark_proposed`` once it has proposed the result, or has failed to.
        """
        if not (self.may_be_reached and self.overflow_bytes and self._node.is_leader):
            return writes
        added_bytes = others_bytes + sum(len(arg) for _, argv in writes for arg in argv)
        if not self._machine.try_lock(EVICT_WAIT_S):
            return writes  # the lock is busy, so leave the eviction to later writes
        try:
            if evictions := self._choose_evictions(2 * added_bytes):
                self.pending.unproposed.append(self.evictor.chosen_bytes)
            return [*writes, *evictions]
        finally:
            self._machine.lock.release()

    def due_evictions(self, keys_max: int) -> list[Write]:
        """Return the EVICT commands that the primary's cron should propose.

        A secondary forwards writes to the primary without evicting keys for them. The returned
        commands make room for the writes that were forwarded since the last call. They also evict
        further keys, up to ``keys_max`` in all, if the data is still over the limit. The caller
        holds the store lock, and resets ``pending.cron_bytes`` once the commands are applied or lost.
        """
        guard = self._machine.store.keys.blocks.memory_guard
        if guard.wanted_bytes and self.may_evict and not self._can_make_room(guard.wanted_bytes):
            guard.wanted_bytes = 0
        before, self._forwarded_bytes = (
            self._forwarded_bytes,
            self._node.internal.forwarded_bytes,
        )
        evictions = self._choose_evictions(2 * (self._forwarded_bytes - before), keys_max)
        self.pending.cron_bytes = self.evictor.chosen_bytes if evictions else 0
        return evictions

    def _can_make_room(self, size_bytes: int) -> bool:
        """Whether this much would fit after all possible evictions. The caller holds the store lock."""
        is_volatile = self.evictor.policy.startswith("volatile")
        lasting_bytes = self._counted_bytes - self._expiring_bytes() if is_volatile else 0
        return lasting_bytes + size_bytes <= self._data_bytes_max

    def _choose_evictions(self, bytes_max: int, keys_max: int = 0) -> list[Write]:
        """Return EVICT commands that free ``overflow_bytes``, if the policy allows any.

        ``bytes_max`` caps the amount, so that a write does not wait long. Callers pass twice the
        size of their writes, so that eviction keeps up. The cap is raised for commands such as
        COPY, which create more data than their own size.

        Further keys are evicted, up to ``keys_max`` in all, if the data is still over the limit,
        for example because the limit was lowered.

        Nothing is evicted during a migration or CLIENT PAUSE. The caller holds the store lock.
        """
        store = self._machine.store
        guard = store.keys.blocks.memory_guard
        bytes_max, guard.granted_bytes = bytes_max + 2 * guard.granted_bytes, 0
        is_paused = self._node.cluster_clock.now_ms() < store.pause.ends_ms
        if is_paused or store.migration is not None or not self.may_evict:
            return []
        if (pending_bytes := self.pending.size_bytes(store.applied_index)) is None:
            return []
        overflow_bytes = max(0, self.overflow_bytes - pending_bytes)
        if wanted_bytes := min(overflow_bytes, max(bytes_max, EVICTED_BYTES_MIN)):
            wanted_bytes += min(self.bytes_max // _AHEAD_SHARE, _AHEAD_BYTES_MAX)
        backlog_bytes = max(0, self._bytes_to_evict - pending_bytes - wanted_bytes)
        return self.evictor.choose(store.databases, wanted_bytes, backlog_bytes, keys_max)
