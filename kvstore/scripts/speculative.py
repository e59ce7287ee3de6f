"""Scripts of clients at a secondary, which tries them on its own state first: most of them only read.

Each try begins with a read barrier (``RaftNode.read_later``), as any read there. So a script sees all that anybody can
have seen before it came, and nobody has to be asked again when it has ended.

Rule 1: only a job that has done nothing but read, on one and the same state, is answered from here. Of all others nothing
is kept, and the primary does them from the start (``kvstore/scripts/forwarded.py``): those that write or publish, take
long, or name a script that only the primary has.
Rule 2: what has to be done there goes there at once for a while. Not for good: a script may write only now and then.
Rule 3: a secondary has no gate. If entries keep changing the state under a script that asks for more rows, it goes to
the primary too, where the writes of others wait for it. That says nothing about the script, so nobody remembers it.
Rule 4: nobody waits until this node has started a process for scripts, or if it can't. The primary has one.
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

AWAY_S: Final = 10.0  # how long scripts go to the primary at once
AWAY_MAX: Final = 10_000  # so many of them are remembered
TRIES_MAX: Final = 3  # while entries change the state
JOBS_MAX: Final = 200  # in a turn

# What a job calls: scripts by their SHA-1, and functions by their names.
_Names = frozenset[bytes]


class Attempt:
    """Jobs that are tried together. With none, a process is only started."""

    def __init__(
        self, jobs: Sequence[Job], since: Pending, on_end: Callable[[Attempt], None]
    ) -> None:
        self.jobs = jobs
        self.since = since  # the barrier
        self.on_end = on_end  # called on the thread that runs scripts
        self.tries_count = 0
        # How a try has ended: with a turn, with a job that has taken too long, or with a reason that will not go away
        # soon. With none of these, another node may lead.
        self.turn: Turn | None = None
        self.slow: Job | None = None
        self.has_failed = False

    def of_rest(self, jobs: Sequence[Job]) -> Attempt:
        """The next attempt, for jobs that have not run in this one."""
        attempt = Attempt(jobs, self.since, self.on_end)
        attempt.tries_count = 1  # so it comes before those with a later barrier
        return attempt

    def join(self, earlier: Attempt) -> None:
        """Take the jobs of an earlier one too, for which this barrier is as good."""
        self.jobs = [*earlier.jobs, *self.jobs]
        self.tries_count = max(self.tries_count, earlier.tries_count)


class Attempts:
    """Tries the jobs of this node's clients here, while it follows."""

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
        """``forward`` has the primary do jobs. ``has_told`` says whether it has got a script from this node."""
        self._node = node
        self._cache = cache
        self._slow_log = slow_log
        self._run = run
        self._forward = forward
        self._has_told = has_told
        self._observer = observer
        self._lock = threading.Lock()  # guards the fields below
        self._waiting: list[Job] = []
        # A barrier is under way. The next one is for all that come meanwhile.
        self._is_asking = False
        self._is_ready = False  # a process for scripts runs here
        self._is_starting = False  # it will soon
        self._none_until_s = 0.0  # nothing is tried before
        self._away: dict[_Names, float] = {}  # until when these go to the primary at once

    # ---- Any thread ----

    def begin(self, jobs: Sequence[Job]) -> None:
        """Have these done, here or at the primary."""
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
        """Whether nothing says yet that the primary has to do this job."""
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
        """What it calls; None: it needs the primary, whatever its scripts do."""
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
                # From then on EVALSHA knows it at every node. So the primary has to get it once.
                sha = sha_of(argv[1])
                if self._cache.loaded(sha) is None and not self._has_told(sha):
                    return None
                names.add(sha)
            elif "read" not in command.flags:
                return None
        return frozenset(names)

    def _ask(self) -> None:
        """Begin a read for those that wait, unless one is under way."""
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
        """This node's state has all that these have to see, or there is no primary."""
        with self._lock:
            is_ready = self._is_ready
            starts = since.error is None and not (is_ready or self._is_starting)
            self._is_starting |= starts
        if since.error is not None:  # it has waited for one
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
        """See what becomes of jobs that were tried."""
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
            # The others run once more. Nobody knows which calls were theirs, and each has to count once.
            attempt.jobs = [job for job in jobs if job not in away]
            if attempt.jobs:
                self._run(attempt)
        else:
            self._answer(turn, attempt.since.last)

    def _needs_primary(self, turn: Turn, number: int) -> bool:
        """Whether a job has done more than to read, or lacks a script."""
        writes, messages = turn.writes[number], turn.messages[number]
        # A read is among the writes if it has met an expired key, which only the log can delete.
        if messages or any("read" not in registry.lookup(argv).flags for _, argv in writes):
            self._remember(turn.jobs[number])
        replies = turn.replies[number] or ()
        lacks_script = any(
            isinstance(reply, EncodedReply) and reply.data.startswith(b"-NOSCRIPT")
            for reply in replies
        )
        return bool(writes or messages) or lacks_script

    def _remember(self, job: Job) -> None:
        """Let the primary do this, but not what only reads beside others in the same job."""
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
