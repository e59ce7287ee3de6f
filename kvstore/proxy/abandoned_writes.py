"""``AbandonedWrites``: the executed writes whose replies no client has read. No I/O.

A Redis library that times out closes its connection, and sends its whole pipeline again on another
one. The proxy can't tell that copy from a new request with the same bytes, so it must not answer
with the first reply. But it can refuse the copy with UNKNOWN, which no library retries (ADR 56).

Rule 1: each abandoned write that was executed, or may have been, causes one refusal of an equal
write. If another thread's write takes that refusal, the two have only changed places.

Rule 2: a write that ONCE FENCE has cancelled causes none, so its copy is executed.

Rule 3: a write is remembered for REMEMBER_S. Time in which no node serves does not count, because a
library can't finish its retry then.

Rule 4: it may be in doubt where the abandoned pipeline began. If a new client begins with the write
that probably was its first, the writes before that one cause no refusal.

``sent_writes.py`` computes the *digest* that stands for a write here.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

# The longest pause of a known library before a retry is 10 s (redis-py 6 and 7).
REMEMBER_S: Final = 15.0
DIGESTS_MAX: Final = 250_000  # about 50 MiB; beyond this, the oldest are forgotten

# The writes of one batch, as (position in the batch, digest).
BatchWrites = Sequence[tuple[int, int]]


class AbandonedWrites:
    """Counts, for each digest, how many equal writes the proxy still has to refuse."""

    def __init__(self) -> None:
        # Maps a digest to its count, and the ``_serving_s`` at which it was last added. The oldest
        # comes first.
        self._executed: OrderedDict[int, tuple[int, float]] = OrderedDict()
        # The pipelines whose last batch is not fenced yet, by the id of their session. Each has the
        # digests of its earlier batches, and the writes of that last batch.
        self._unfenced: dict[int, tuple[Iterable[int], BatchWrites]] = {}
        # Maps the probable first write of a pipeline to the writes before it, and the
        # ``_serving_s`` at which it was added (rule 4). The oldest comes first.
        self._doubts: OrderedDict[int, tuple[Sequence[int], float]] = OrderedDict()
        self._serving_s = 0.0

    def __bool__(self) -> bool:
        return bool(self._executed)

    def add(self, digests: Iterable[int]) -> None:
        """Remember writes that were executed."""
        executed = self._executed
        for digest in digests:
            count, _ = executed.pop(digest, (0, 0.0))
            executed[digest] = count + 1, self._serving_s
        for digest in [*islice(executed, max(0, len(executed) - DIGESTS_MAX))]:
            del executed[digest]

    def add_unfenced(self, session_id: int, executed: Iterable[int], batch: BatchWrites) -> None:
        """Remember a pipeline whose last ``batch`` has an unknown outcome until ``on_fenced``."""
        self._unfenced[session_id] = executed, batch

    def on_fenced(self, session_id: int, done_count: float) -> None:
        """Record that at most the first ``done_count`` requests of a session's batch have run."""
        executed, batch = self._unfenced.pop(session_id, ((), ()))
        self.add(executed)
        self.add(digest for position, digest in batch if position < done_count)

    def add_doubt(self, first: int, before: Sequence[int]) -> None:
        """Note that a pipeline began with the write ``first``, or with one of those ``before``."""
        self._doubts.pop(first, None)
        self._doubts[first] = before, self._serving_s

    def on_first_write(self, digest: int) -> None:
        """Note the first write of a new client, which may show where a pipeline began."""
        for each in self._doubts.pop(digest, ((), 0.0))[0]:
            self.take(each)

    def take(self, digest: int) -> bool:
        """Return whether a write with this digest must be refused, and use up that refusal."""
        count, added_s = self._executed.get(digest, (0, 0.0))
        if count > 1:
            self._executed[digest] = count - 1, added_s
        elif count:
            del self._executed[digest]
        return count > 0

    def age(self, serving_s: float) -> None:
        """Forget old writes, now that the cluster has served for another ``serving_s`` seconds."""
        self._serving_s += serving_s
        for table in self._executed, self._doubts:
            while table and next(iter(table.values()))[1] + REMEMBER_S <= self._serving_s:
                table.popitem(last=False)
