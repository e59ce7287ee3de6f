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
        # Whether the pops were proposed right behind a push, without waiting for it to be applied.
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
        # The batches, in log order. Every read command checks this list without the lock, so it
        # pays almost nothing while the list is empty.
        self.batches: list[PopBatch] = []
        # The batches that were applied or have failed, and whose waiting reads have yet to be
        # started.
        self._ended: list[PopBatch] = []
        self._lock = threading.Lock()  # guards ``batches`` and their deferred reads

    # ---- Any thread ----

    def call_after(self, reads: Sequence[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        """Call ``begin`` after the proposed pops that affect these (database, argv) reads."""
        # Wait twice: for the pops that are in flight now, and then for those in flight by that
        # time. One client's pop may unblock another client, whose pop must precede the read too.
        # Waiting more often could starve the read.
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
        """Record that a batch of pops was applied or has failed.

        The reads that wait for it are not started until ``release_reads`` is called.
        """
        self._ended.append(batch)

    def release_reads(self) -> None:
        """Start the reads that were waiting for pops that have now been applied or have failed.

        If those pops have unblocked more clients, propose their pops before calling this, so that
        the reads can wait for them too.
        """
        while self._ended:
            batch = self._ended.pop()
            with self._lock:
                self.batches.remove(batch)
            for begin in batch.deferred_reads:
                begin()
