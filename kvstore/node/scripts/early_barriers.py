"""Confirms leadership for scripts that will probably only read, while the worker still runs them.

A batch that writes nothing needs a read barrier before its clients are answered. The batch reads
the state as it was at its start, so any barrier that begins after that moment will do. But a
barrier is wasted on a batch that writes. So it starts early only if the same scripts wrote nothing
the last time.
"""

import threading
from collections.abc import Callable, Iterable
from typing import Final

from raft.node import RaftNode
from raft.requests.pending import PendingRequest

_REMEMBERED_MAX: Final = 1000


class EarlyBarrier:
    """A read barrier whose callback is given later. Any thread may use it."""

    def __init__(self, node: RaftNode) -> None:
        """Start the barrier. Raises the errors of ``RaftNode.read_later``."""
        self._lock = threading.Lock()  # guards the fields below
        self._result: PendingRequest | None = None
        self._on_done: Callable[[PendingRequest], None] | None = None
        node.read_later(self._finish)

    def _finish(self, result: PendingRequest) -> None:
        with self._lock:
            # ``result`` refers back to this object. Drop the callback, or that reference cycle would
            # keep the scripts' arguments in memory.
            self._result, on_done, self._on_done = result, self._on_done, None
        if on_done is not None:
            on_done(result)

    def call_when_done(self, on_done: Callable[[PendingRequest], None]) -> None:
        """Call ``on_done`` when the barrier ends, or now if it has ended."""
        with self._lock:
            result = self._result
            if result is None:
                self._on_done = on_done
                return
        on_done(result)


class ReadPredictor:
    """Remembers which sets of scripts wrote nothing in their last batch, by their SHA-1s."""

    def __init__(self) -> None:
        self._reading: set[frozenset[bytes]] = set()

    def expects_only_reads(self, shas: Iterable[bytes]) -> bool:
        return frozenset(shas) in self._reading

    def record(self, shas: Iterable[bytes], *, has_written: bool) -> None:
        if has_written:
            self._reading.discard(frozenset(shas))
            return
        if len(self._reading) >= _REMEMBERED_MAX:
            self._reading.clear()
        self._reading.add(frozenset(shas))
