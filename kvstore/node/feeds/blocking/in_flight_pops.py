"""Delays reads of keys from which an element is about to be popped for a blocked client.

In Redis, a blocked BLPOP gets a pushed element before any other command runs. Here the pop is a
separate write in the Raft log. A read between the push and the pop would see the element, so reads
at this node wait until the pop is applied.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial

from kvstore.errors import KVError
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.protocol.replies import Argv
from kvstore.store.commands.registry import keys_of, lookup


class PopBatch:
    """Pops for blocked clients that are proposed together."""

    def __init__(self, pops: Sequence[tuple[BlockedClient, Argv]], *, is_early: bool) -> None:
        self._pops = pops
        self.clients = [client for client, _ in pops]
        # True if the pops were proposed speculatively, before the push that supplies their elements
        # was applied.
        self.is_early = is_early
        # Callbacks that start the reads which are waiting for these pops. A read must wait, or it
        # would see elements that are about to be popped.
        self.deferred_reads: list[Callable[[], None]] = []

    @cached_property
    def _keys(self) -> set[tuple[int, bytes]]:
        return {
            (client.database, key)
            for client, argv in self._pops
            for key in keys_of(lookup(argv), argv)
        }

    def conflicts_with(self, reads: Iterable[tuple[int, Argv]]) -> bool:
        """Whether any of these (database, argv) reads may use a key that this batch changes."""
        for database, argv in reads:
            try:
                spec = lookup(argv)
                keys = keys_of(spec, argv)
            # ``argv`` is not a single known command, but perhaps a whole transaction. Its keys are
            # unknown, so assume a conflict.
            except KVError:
                return True
            if "script" in spec.flags:
                return True  # a script may use keys that it does not declare
            if not keys or any((database, key) in self._keys for key in keys):
                # A command without keys, such as DBSIZE, may depend on any key, including a popped
                # one.
                return True
        return False


class InFlightPops:
    """The batches of pops that are not applied yet."""

    def __init__(self) -> None:
        # The pops that are proposed for blocked clients, in log order. Every read command tests
        # whether this list is empty, so that test is done without the lock.
        self.batches: list[PopBatch] = []
        # Finished batches of pops. Reads may still be waiting for them, until ``release_reads`` is
        # called.
        self._ended: list[PopBatch] = []
        self._lock = threading.Lock()  # guards ``batches`` and their deferred reads

    # ---- Any thread ----

    def call_after(self, reads: Sequence[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        """Call ``begin`` after the pops that are in flight on the keys that are about to be read.

        ``reads`` lists the read commands, as (database, argv) pairs.
        """
        # Wait twice, because one pop can cause another: a BLMOVE may unblock a client of its
        # destination list. Redis would serve that client before the reads too. Don't wait a third
        # time, or a steady stream of pops could delay the reads for ever.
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

        Call ``release_reads`` afterwards, to start the reads that are waiting for these pops.
        """
        self._ended.append(batch)

    def release_reads(self) -> None:
        """Start the reads that were waiting for pops that have now been applied or have failed.

        A pop such as BLMOVE can unblock more clients. Propose those clients' pops before calling
        this method. Otherwise the reads could see the elements that are meant for those clients.
        """
        while self._ended:
            batch = self._ended.pop()
            with self._lock:
                self.batches.remove(batch)
            for begin in batch.deferred_reads:
                begin()
