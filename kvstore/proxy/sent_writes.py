"""``SentWrites``: remembers the writes of one client's pipeline, and refuses resent ones. No I/O.

If the client gives up on its pipeline, its writes go to ``abandoned_writes.py``, which explains
why. A write is kept as a *digest*: a hash of its bytes, its login and its database.

Rule 1: a transaction is one write, which is sent with its EXEC.

Rule 2: a transaction after WATCH is identified by its watched keys and the names of its commands.
A library computes the values anew for each attempt, so they would differ.

Rule 3: a refused write is replaced by a request without an effect, so that its error takes its
place among the node's replies. If the client gives up on that error too, the refusal is due again.

Rule 4: a library that resends whole pipelines sends each in one burst. If input keeps coming for
longer than BURST_S_MAX, it is from a client that multiplexes its calls, and has used the replies so
far. Their writes are then forgotten.
"""

from array import array
from collections import deque
from collections.abc import Iterator
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.commands import NON_WRITING, REPEATABLE, STATEFUL, Request
from kvstore.failover.connection_state import ConnectionState
from kvstore.failover.session import Session, is_lasting_write
from kvstore.proxy.pool_rules import predict_state
from kvstore.proxy.relay import REFUSED_EXEC, REFUSED_WRITE, Relay
from kvstore.proxy.shared import Shared

# Only the first writes of a longer pipeline are remembered. So a pipeline in which half as many
# have been refused is refused to its end.
PIPELINE_WRITES_MAX: Final = 65_536
BURST_S_MAX: Final = 1.0
_REFUSED: Final = -1  # the position of a refused write, which no fence can cancel


class SentWrites:
    """The digests of the writes that one client's current pipeline has sent to a node."""

    __slots__ = (
        "_batch",
        "_burst_s",
        "_earlier",
        "_refused_count",
        "_relay",
        "_session",
        "_shared",
        "may_be_resent",
    )

    def __init__(self, shared: Shared, session: Session, relay: Relay) -> None:
        self._shared, self._session, self._relay = shared, session, relay
        session.screen = self._screen
        self._batch: list[tuple[int, int]] = []  # (position, digest) for the latest batch
        self._earlier: array[int] | None = None  # the digests of the batches before it
        self._refused_count = 0
        self._burst_s = 0.0  # when the current burst of input began
        # Whether the client has waited for a reply in vain, so that it may send its pipeline again.
        self.may_be_resent = False

    def _screen(self, state: ConnectionState, batch: deque[Request]) -> bool:
        """Record a batch that is about to be sent. Return whether any write in it was replaced."""
        if not self._relay.has_sent_write:
            self._earlier, self._refused_count, self._burst_s = None, 0, now_s()
        elif self._earlier is None or len(self._earlier) < PIPELINE_WRITES_MAX:
            self._earlier = self._list_digests()
        self._batch = [*_find_writes(state, batch)]
        if not self._batch and _only_reads(state, batch):
            self._relay.on_reading_batch()
        abandoned, count_before = self._shared.abandoned_writes, self._refused_count
        # After CLIENT REPLY OFF, a client waits for no reply, and would not see a refusal.
        if not (abandoned or count_before) or self._relay.drops_replies:
            return False
        for at, (position, digest) in enumerate(self._batch):
            if abandoned.take(digest) or self._refused_count >= PIPELINE_WRITES_MAX // 2:
                batch[position] = REFUSED_EXEC if batch[position][0] == b"EXEC" else REFUSED_WRITE
                self._batch[at] = _REFUSED, digest
                self._refused_count += 1
        self._shared.counters.refused_retries += self._refused_count - count_before
        return self._refused_count > count_before

    def on_more_input(self) -> None:
        """Note input that has arrived while a reply is due (rule 4)."""
        if (time_s := now_s()) >= self._burst_s + BURST_S_MAX:
            self._earlier, self._refused_count, self._burst_s = None, 0, time_s

    def on_reading_resumed(self) -> None:
        """Note that the proxy itself has held up the input, which therefore is still one burst."""
        self._burst_s = now_s()

    def close(self) -> None:
        """Stop recording, and hand over the writes if the client may send them again.

        Call this once the client sends no more writes, and before its session is closed.
        """
        was_open, self._session.screen = self._session.screen is not None, None
        if not (was_open and self.may_be_resent and self._relay.has_sent_write):
            return
        abandoned = self._shared.abandoned_writes
        if (session_id := self._session.unfenced_id) is None:
            abandoned.add(self._list_digests())
        else:
            abandoned.add_unfenced(session_id, self._earlier or (), self._batch)

    def _list_digests(self) -> array[int]:
        digests = array("q") if self._earlier is None else self._earlier
        digests.extend(digest for _, digest in self._batch)
        return digests


def _only_reads(state: ConnectionState, batch: deque[Request]) -> bool:
    """Whether a batch that begins in ``state`` has only reads, and transactions of reads."""
    names = {name for name, _ in batch}
    if b"EXEC" in names:
        names.update(name for name, _ in state.transaction)
    return names - {b"EXEC"} <= REPEATABLE


def _find_writes(state: ConnectionState, batch: deque[Request]) -> Iterator[tuple[int, int]]:
    """Yield (position, digest) for each write of a batch that begins in ``state``."""
    scope = hash((state.database, *state.logins))
    # The transaction is what ``state`` has of it, followed by what this batch adds.
    begun, added = state.transaction, list[Request]()
    watches = [data for _, data in state.watches]
    for position, request in enumerate(batch):
        name = request[0]
        if name not in STATEFUL and not (begun or added):
            if is_lasting_write(request):
                yield position, hash((scope, request[1]))
        elif name in (b"EXEC", b"DISCARD"):
            commands = [*begun, *added][1:]
            if name == b"EXEC" and any(each not in NON_WRITING for each, _ in commands):
                parts = (each if watches else data for each, data in commands)
                yield position, hash((scope, name, *watches, *parts))
            begun, added, watches = [], [], []
        elif begun or added or name == b"MULTI":
            added.append(request)
        elif name in (b"WATCH", b"UNWATCH"):
            watches = [*watches, request[1]] if name == b"WATCH" else []
        elif predicted := predict_state(state, request):
            state, scope = predicted, hash((predicted.database, *predicted.logins))
