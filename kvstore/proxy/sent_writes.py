"""``SentWrites``: remembers one client's recent writes, and refuses resent ones. No I/O.

If the client gives up, its writes go to ``abandoned_writes.py``, which explains why. A write is kept
as a *digest*: a hash of its bytes, its login and its database.

Rule 1: a client that leaves in a *stall* may resend all that it has written just before. It is a
stall if a write is unanswered, or if no node serves the client. Replies prove nothing,
because a pipeline can arrive in pieces, and its library uses no reply until it has them all.

Rule 2: a client that leaves while a working node has only its read or blocking command has usually
just stopped. So only its last piece counts, and only if a repetition would change the data. If it was
short and waited for data, its copy must be followed by a blocking command too.

Rule 3: a transaction is one write, which is sent with its EXEC. After WATCH, it is identified by its
watched keys and the names of its commands, because a library computes the values anew.

Rule 4: a refused write is replaced by a request without an effect, so that its error takes its
place among the node's replies. If the client gives up on that error too, the refusal is due again.

"Just before" needs a bound, or a client in a loop would get an error for each round that it has ever
made. A *piece* is the input that arrives before the client has all replies, for at most PIECE_S_MAX.
A library sends a pipeline in pieces when its buffer is full, so a long piece begins a *run*, which
goes on until two short pieces or a pause of PAUSE_S. Any other piece is a run by itself. The
remembered writes are those of the last run, and of the OLD_RUNS_MAX runs just before it.
"""

from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.commands import (
    NON_WRITING,
    REPEATABLE,
    STATEFUL,
    Request,
    parse_names,
    waits_for_data,
)
from kvstore.failover.connection_state import ConnectionState
from kvstore.failover.session import Session, is_lasting_write
from kvstore.proxy.pool_rules import predict_state
from kvstore.proxy.relay import REFUSED_EXEC, REFUSED_WRITE, Relay
from kvstore.proxy.shared import Shared

# Only the first writes of a longer piece are remembered. So a piece in which half as many have been
# refused is refused to its end.
PIPELINE_WRITES_MAX: Final = 65_536
RUN_WRITES_MAX: Final = 60_000  # A run may never end, so of a longer one the last writes count.
PIECE_S_MAX: Final = 1.0
LONG_PIECE_BYTES_MIN: Final = 4000  # The smallest buffer of a known library has 4 KiB.
OLD_RUNS_MAX: Final = 16
PAUSE_S: Final = 2.0
_DIGEST: Final = itemgetter(1)
_REFUSED: Final = -1  # the position of a refused write, which no fence can cancel
# Writes whose repetition leaves the same data. Only their digests are even numbers.
_IDEMPOTENT: Final = parse_names(
    "SET SETEX PSETEX MSET HSET HMSET SADD EXPIRE PEXPIRE DEL UNLINK HDEL SREM ZREM XACK"
)


class SentWrites:
    """The digests of the writes that one client has recently sent to a node."""

    __slots__ = (
        "_awaited",
        "_backlog",
        "_batch",
        "_earlier",
        "_has_stalled",
        "_input_s",
        "_is_in_long_run",
        "_is_new",
        "_old_runs",
        "_piece_bytes",
        "_piece_s",
        "_piece_writes_count",
        "_refused_count",
        "_relay",
        "_run_s",
        "_session",
        "_shared",
    )

    def __init__(
        self, shared: Shared, session: Session, relay: Relay, backlog: Iterable[Request]
    ) -> None:
        """``backlog`` always has the client's requests that its session does not have yet."""
        self._shared, self._session, self._relay, self._backlog = shared, session, relay, backlog
        session.screen = self._screen
        # The writes of the current run: (position, digest) for its latest batch with a write, and
        # the digests of the batches before that.
        self._batch: list[tuple[int, int]] = []
        self._earlier = array("q")
        # The runs before it, each with the time of its last input.
        self._old_runs: list[tuple[float, array[int]]] = []
        self._refused_count = self._piece_bytes = self._piece_writes_count = 0
        self._is_in_long_run = False
        self._run_s = self._piece_s = 0.0  # when the current run and piece began
        self._input_s = 0.0  # when input last came
        self._is_new = True  # The client has sent no write yet.
        # What the client has given up on: a stall, or else this request, or nothing.
        self._has_stalled = False
        self._awaited: Request | None = None

    # ---- While the client sends ----

    def on_input(self, size_bytes: int, *, is_answered: bool) -> None:
        """Note input from the client. ``is_answered`` says that it has had all its replies."""
        time_s = now_s()
        if is_answered or time_s >= self._piece_s + PIECE_S_MAX:
            was_long = self._piece_bytes >= LONG_PIECE_BYTES_MIN
            goes_on = was_long or (self._is_in_long_run and size_bytes >= LONG_PIECE_BYTES_MIN)
            self._is_in_long_run = goes_on and time_s < self._input_s + PAUSE_S
            if self._batch or self._earlier:
                self._end_piece()
            if not self._is_in_long_run:
                self._run_s = time_s
            self._refused_count = self._piece_bytes = self._piece_writes_count = 0
            self._piece_s = time_s
        self._piece_bytes += size_bytes
        self._input_s = time_s

    def _end_piece(self) -> None:
        # A batch in flight stays, because only a fence can tell how much of it was executed.
        if not self._session.has_write_in_flight:
            self._retire_batch()
        if self._is_in_long_run:
            del self._earlier[:-RUN_WRITES_MAX]
        else:
            self._old_runs.append((self._input_s, self._earlier))
            self._earlier = array("q")
            del self._old_runs[:-OLD_RUNS_MAX]

    def _retire_batch(self) -> None:
        if len(self._earlier) < PIPELINE_WRITES_MAX:
            self._earlier.extend(map(_DIGEST, self._batch))
        self._batch = []

    def on_reading_resumed(self) -> None:
        """Note that the proxy itself has held up the input, which therefore is still one piece."""
        self._piece_s = self._input_s = now_s()

    def _screen(self, state: ConnectionState, batch: deque[Request]) -> bool:
        """Record a batch that is about to be sent. Return whether any write in it was replaced."""
        if not (writes := [*_find_writes(state, batch)]):
            if _only_reads(state, batch):
                self._relay.on_reading_batch()
            return False
        if self._batch:
            self._retire_batch()
        self._batch, is_first, self._is_new = writes, self._is_new, False
        self._piece_writes_count += len(writes)
        abandoned, count_before = self._shared.abandoned_writes, self._refused_count
        # After CLIENT REPLY OFF, a client waits for no reply, and would not see a refusal.
        if not (abandoned or count_before) or self._relay.drops_replies:
            return False
        if is_first:
            abandoned.on_first_write(writes[0][1])
        has_wait = any(map(waits_for_data, chain(batch, self._session.queued, self._backlog)))
        for at, (position, digest) in enumerate(writes):
            is_copy = abandoned.take(digest) or (has_wait and abandoned.take(_before_wait(digest)))
            if is_copy or self._refused_count >= PIPELINE_WRITES_MAX // 2:
                batch[position] = REFUSED_EXEC if batch[position][0] == b"EXEC" else REFUSED_WRITE
                writes[at] = _REFUSED, digest
                self._refused_count += 1
        self._shared.counters.refused_retries += self._refused_count - count_before
        return self._refused_count > count_before

    # ---- When the client leaves ----

    def on_gave_up(self, *, is_served: bool) -> None:
        """Note that the client has waited in vain. ``is_served`` says that its node works."""
        due = [*self._session.in_flight, *self._session.queued]
        if not is_served or any(map(_awaits_commit, due)):
            self._has_stalled = True
        elif due:
            self._awaited = due[0]
        else:
            self._has_stalled = self._relay.has_sent_write  # The reply has come too late.

    def on_reading(self) -> None:
        """Undo ``on_gave_up``, because the client has only half-closed."""
        self._has_stalled, self._awaited = False, None

    def close(self) -> None:
        """Stop recording, and hand over the writes that the client may send again.

        Call this once the client sends no more writes, and before its session is closed.
        """
        was_open, self._session.screen = self._session.screen is not None, None
        if was_open and self._has_stalled:
            self._abandon_all()
        elif was_open and self._awaited is not None:
            self._abandon_last_piece(self._awaited)

    def _abandon_all(self) -> None:
        abandoned, oldest_s = self._shared.abandoned_writes, self._run_s - PAUSE_S
        old = array("q", chain(*(run for ended_s, run in self._old_runs if ended_s > oldest_s)))
        first = next(chain(self._earlier, map(_DIGEST, self._batch)), None)
        if old and first is not None and first not in old:
            abandoned.add_doubt(first, old)
        if (session_id := self._session.unfenced_id) is None:
            abandoned.add(chain(old, self._earlier, map(_DIGEST, self._batch)))
        else:
            abandoned.add_unfenced(session_id, old + self._earlier, self._batch)

    def _abandon_last_piece(self, awaited: Request) -> None:
        run = [*self._earlier, *map(_DIGEST, self._batch)]
        digests = run[max(0, len(run) - self._piece_writes_count) :]
        if any(digest % 2 for digest in digests):
            # The copy of a long piece may be executed before its blocking command has arrived.
            is_tied = waits_for_data(awaited) and self._piece_bytes < LONG_PIECE_BYTES_MIN
            self._shared.abandoned_writes.add(map(_before_wait, digests) if is_tied else digests)


def _before_wait(digest: int) -> int:
    """Return the digest that stands for a write only if a blocking command follows it."""
    return ~digest


def _awaits_commit(request: Request) -> bool:
    is_harmless = waits_for_data(request) or request[0].endswith(b"_RO")
    return is_lasting_write(request) and not is_harmless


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
                yield position, hash((scope, request[1])) & -2 | (name not in _IDEMPOTENT)
        elif name in (b"EXEC", b"DISCARD"):
            commands = [*begun, *added][1:]
            if name == b"EXEC" and any(each not in NON_WRITING for each, _ in commands):
                parts = (each if watches else data for each, data in commands)
                yield position, hash((scope, name, *watches, *parts)) | 1
            begun, added, watches = [], [], []
        elif begun or added or name == b"MULTI":
            added.append(request)
        elif name in (b"WATCH", b"UNWATCH"):
            watches = [*watches, request[1]] if name == b"WATCH" else []
        elif predicted := predict_state(state, request):
            state, scope = predicted, hash((predicted.database, *predicted.logins))
