"""The pops that this node has proposed for blocked clients, and the reads that wait for them.

Redis serves blocked clients before the next command. So a read at this node must not see an element
that such a pop is about to take.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial

from kvstore.commands.registry import keys_of, lookup
from kvstore.errors import KVError
from kvstore.feeds.blocking.blocked_client import BlockedClient
from kvstore.protocol.replies import Argv


class PopBatch:
    """Pops for blocked clients that are proposed together."""

    def __init__(self, pops: Sequence[tuple[BlockedClient, Argv]], *, is_early: bool) -> None:
        self._pops = pops
        self.clients = [client for client, _ in pops]
        # whether they were proposed before the push that feeds them was applied
        self.is_early = is_early
        # Callbacks that start the reads waiting for these pops.
        self.deferred_reads: list[Callable[[], None]] = []

    @cached_property
    def _keys(self) -> set[tuple[int, bytes]]:
        return {
            (client.database, key)
            for client, argv in self._pops
            for key in keys_of(lookup(argv), argv)
        }

    def conflicts_with(self, reads: Iterable[tuple[int, Argv]]) -> bool:
        """Whether any of these (database, argv) reads could see the effect of the pops."""
        for database, argv in reads:
            try:
                spec = lookup(argv)
                keys = keys_of(spec, argv)
            except KVError:  # not a single known command, such as a transaction
                return True
            if "script" in spec.flags:
                return True  # a script may use keys that it does not declare
            if not keys or any((database, key) in self._keys for key in keys):
                return True  # a keyless command such as DBSIZE sees all keys
        return False


class InFlightPops:
    """The batches of pops that are not applied yet."""

    def __init__(self) -> None:
        # In log order. Read without the lock, so reads cost nothing while no pop is in flight.
        self.batches: list[PopBatch] = []
        # the batches whose outcome is known, until ``release_reads``
        self._ended: list[PopBatch] = []
        self._lock = threading.Lock()  # guards ``batches`` and their deferred reads

    # ---- Any thread ----

    def call_after(self, reads: Sequence[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        """Call ``begin`` once the pops that these (database, argv) reads could see are applied."""
        # Wait for two rounds of pops, because one client's pop may leave an element for the next
        # client. Waiting for more rounds could starve the read.
        self._defer(reads, partial(self._defer, reads, begin))

    def _defer(self, reads: Sequence[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        with self._lock:
            for batch in reversed(self.batches):
                if batch.conflicts_with(reads):
                    batch.deferred_reads.append(begin)
                    return
        begin()

    # ---- Thread raft-loop ----

    def add(self, batch: PopBatch) -> None:
        with self._lock:
            self.batches.append(batch)

    def end(self, batch: PopBatch) -> None:
        """Record that a batch's outcome is known. Its reads wait for ``release_reads``."""
        self._ended.append(batch)

    def release_reads(self) -> None:
        """Start the reads that were waiting for the ended batches.

        Call this after proposing any follow-up pops, so that the reads can wait for those too.
        """
        while self._ended:
            batch = self._ended.pop()
            with self._lock:
                self.batches.remove(batch)
            for begin in batch.deferred_reads:
                begin()
