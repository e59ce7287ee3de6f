"""Speculative script execution on a secondary. Most scripts only read, so they run locally first.

Each run starts with a read barrier (``RaftNode.read_later``), like any read on a secondary. The
script therefore sees everything that any client could have seen before it arrived, and needs no
validation afterwards.

Rule 1: a request is answered locally only if it did nothing but read, on one consistent state. Any
other run is discarded and the primary executes the request from scratch
(``kvstore/scripts/forwarded.py``): scripts that write, publish, take long, or exist only on the
primary.
Rule 2: a script that needed the primary is forwarded directly for a while. Not permanently: it may
write only occasionally.
Rule 3: a secondary has no write gate. If log entries keep changing the state while a script fetches
rows, the request also goes to the primary, where other writes wait for it. That says nothing about
the script, so it is not remembered.
Rule 4: requests never wait for the local script worker to start. Until it runs, or if it can't,
they go to the primary.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Final

from kvstore.commands import registry
from kvstore.protocol.replies import EncodedReply
from kvstore.scripts.call_observer import Observer
from kvstore.scripts.script_batch import Turn
from kvstore.scripts.script_cache import ScriptCache, sha_of
from kvstore.scripts.script_request import Job
from kvstore.state.slow_log import SlowLog
from raft.core.errors import RaftError
from raft.node import RaftNode
from raft.requests.pending import Pending

AWAY_S: Final = 10.0  # how long a script skips speculation after it needed the primary
AWAY_MAX: Final = 10_000  # scripts remembered for that
TRIES_MAX: Final = 3  # runs that may conflict with applied entries before the request is forwarded
JOBS_MAX: Final = 200  # per script batch

# The scripts (by SHA-1) and functions (by name) that a request calls.
_Names = frozenset[bytes]


class Attempt:
    """Script requests that run together on a secondary. An empty run only starts the worker."""

    def __init__(
        self, jobs: Sequence[Job], since: Pending, on_end: Callable[[Attempt], None]
    ) -> None:
        self.jobs = jobs
        self.since = since  # the read barrier that precedes the run
        self.on_end = on_end  # ``SpeculativeRunner._on_run_end``, called on script-turns
        self.tries_count = 0
        # The outcome of the last try: a finished batch, a request that timed out, or a lasting
        # failure. If none is set, leadership may have changed.
        self.turn: Turn | None = None
        self.slow: Job | None = None
        self.has_failed = False

    def of_rest(self, jobs: Sequence[Job]) -> Attempt:
        """Return a follow-up run for the requests that this one did not reach."""
        attempt = Attempt(jobs, self.since, self.on_end)
        attempt.tries_count = 1  # so it comes before those with a later barrier
        return attempt

    def join(self, earlier: Attempt) -> None:
        """Add the requests of an earlier run, which this later barrier also covers."""
        self.jobs = [*earlier.jobs, *self.jobs]
        self.tries_count = max(self.tries_count, earlier.tries_count)


class Attempts:
    """Runs local clients' scripts on a secondary, and forwards those that need the primary."""

    def __init__(
        self,
        node: RaftNode,
        cache: ScriptCache,
        slow_log: SlowLog,
        *,
        run: Callable[[Attempt], None],
        forward: Callable[[Sequence[Job]], None],
        has_told: Callable[[bytes], bool],
        observer: Observer,
    ) -> None:
        """``forward`` sends requests to the primary. ``has_sent_script`` checks whether a SHA-1 was
        sent there.
        """
        self._node = node
        self._cache = cache
        self._slow_log = slow_log
        self._run = run
        self._forward = forward
        self._has_told = has_told
        self._observer = observer
        self._lock = threading.Lock()  # guards the fields below
        self._waiting: list[Job] = []
        # A read barrier is in flight. Requests that arrive meanwhile share the next one.
        self._is_asking = False
        self._is_ready = False  # the local script worker is running
        self._is_starting = False  # the worker is starting
        self._none_until_s = 0.0  # no speculation before this time
        self._away: dict[_Names, float] = {}  # scripts that skip speculation, and until when

    # ---- Any thread ----

    def begin(self, jobs: Sequence[Job]) -> None:
        """Execute the requests, locally if they may be read-only, otherwise on the primary."""
        tried: list[Job] = []
        others: list[Job] = []
        for job in jobs:
            (tried if self._may_only_read(job) else others).append(job)
        if others:
            self._forward(others)
        with self._lock:
            self._waiting += tried
        self._ask()

    def _may_only_read(self, job: Job) -> bool:
        """Whether the request is worth running locally: nothing shows yet that it needs the primary."""
        names = self._names(job)
        if names is None:
            return False
        now_s = time.monotonic()
        with self._lock:
            if self._is_starting or now_s < self._none_until_s:
                return False
            alone = (frozenset((name,)) for name in names)
            return all(self._away.get(each, 0.0) <= now_s for each in (names, *alone))

    def _names(self, job: Job) -> _Names | None:
        """Return the scripts that the request calls, or None if it needs the primary in any case."""
        if job.watched:
            return None
        names: set[bytes] = set()
        for envelope, argv in job.run:
            command = registry.lookup(argv)
            if envelope.once is not None:
                return None
            if command.name in ("FCALL", "FCALL_RO"):
                names.add(argv[1].lower())
            elif command.name in ("EVALSHA", "EVALSHA_RO"):
                sha = argv[1].lower()
                if sha not in names and self._cache.get(sha) is None:
                    return None
                names.add(sha)
            elif command.name in ("EVAL", "EVAL_RO"):
                # EVAL makes the script available to EVALSHA on every node, so the primary must see
                # it once.
                sha = sha_of(argv[1])
                if self._cache.loaded(sha) is None and not self._has_told(sha):
                    return None
                names.add(sha)
            elif "read" not in command.flags:
                return None
        return frozenset(names)

    def _ask(self) -> None:
        """Start a read barrier for the waiting requests. Continues in ``_on_barrier``."""
        with self._lock:
            if self._is_asking or not self._waiting:
                return
            self._is_asking = True
            jobs, self._waiting = self._waiting[:JOBS_MAX], self._waiting[JOBS_MAX:]
        try:
            self._node.read_later(partial(self._try, jobs), may_follow=True)
        except RaftError:
            self._end_ask()
            self._forward(jobs)

    def _end_ask(self) -> None:
        with self._lock:
            self._is_asking = False
        self._ask()

    def _try(self, jobs: Sequence[Job], since: Pending) -> None:
        """Run the requests now that the local state is current, or fail them if there is no primary."""
        with self._lock:
            is_ready = self._is_ready
            starts = since.error is None and not (is_ready or self._is_starting)
            self._is_starting |= starts
        if since.error is not None:  # the barrier has already waited for a primary
            for job in jobs:
                job.on_done(since.error, 0)
        elif is_ready:
            self._run(Attempt(jobs, since, self._end))
        else:
            self._forward(jobs)
        if starts:
            self._run(Attempt((), since, self._end))
        self._end_ask()

    # ---- Thread script-turns ----

    def _end(self, attempt: Attempt) -> None:
        """Answer, retry or forward the requests of a finished speculative run."""
        turn, jobs = attempt.turn, attempt.jobs
        with self._lock:
            self._is_ready, self._is_starting = turn is not None, False
            if attempt.has_failed:
                self._none_until_s = time.monotonic() + AWAY_S
        attempt.tries_count += 1
        if not jobs:
            return
        if turn is None:
            if attempt.slow is not None:
                self._remember(attempt.slow)
            self._forward(jobs)
        elif turn.is_torn:
            if attempt.tries_count < TRIES_MAX:
                self._run(attempt)
            else:
                self._forward(jobs)
        elif away := [job for number, job in enumerate(jobs) if self._needs_primary(turn, number)]:
            self._forward(away)
            # Rerun the others: the batch's call statistics are not per request, and each call must
            # count once.
            attempt.jobs = [job for job in jobs if job not in away]
            if attempt.jobs:
                self._run(attempt)
        else:
            self._answer(turn, attempt.since.last)

    def _needs_primary(self, turn: Turn, number: int) -> bool:
        """Whether the request wrote, published, or called a script that this node lacks."""
        writes, messages = turn.writes[number], turn.messages[number]
        # A read is among the writes if it found an expired key, which only the log can delete.
        if messages or any("read" not in registry.lookup(argv).flags for _, argv in writes):
            self._remember(turn.jobs[number])
        replies = turn.replies[number] or ()
        lacks_script = any(
            isinstance(reply, EncodedReply) and reply.data.startswith(b"-NOSCRIPT")
            for reply in replies
        )
        return bool(writes or messages) or lacks_script

    def _remember(self, job: Job) -> None:
        """Forward this combination of scripts directly for a while. Its read-only members alone
        stay local.
        """
        if names := self._names(job):
            with self._lock:
                if len(self._away) >= AWAY_MAX:
                    self._away.clear()
                self._away[names] = time.monotonic() + AWAY_S

    def _answer(self, turn: Turn, last_index: int) -> None:
        turn.tell_slow(self._slow_log)
        self._observer.note(turn.calls)
        self._observer.show(chain.from_iterable(turn.calls.shown.values()))
        now_s = time.monotonic()
        for job, replies in zip(turn.jobs, turn.replies, strict=True):
            self._observer.note_time(now_s - job.began_s, len(replies or ()), has_written=False)
            job.on_done(replies, last_index)
