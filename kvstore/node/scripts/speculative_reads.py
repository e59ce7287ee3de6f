"""Speculative script execution on a secondary. Most scripts only read, so they run locally first.

Each run starts with a read barrier (``RaftNode.read_later``), like any read on a secondary. The
script therefore sees everything that any client could have seen before it arrived, and needs no
validation afterwards.

Rule 1: a request is answered locally only if it did nothing but read, on one consistent state. Any
other run is discarded and the primary executes the request from scratch
(``kvstore/node/scripts/forwarded.py``): scripts that write, publish, take long, or exist only on the
primary.
Rule 2: a script that needed the primary is forwarded directly for a while. Not permanently: it may
write only occasionally.
Rule 3: a secondary can't hold back writes while a script runs. If new log entries keep changing the
data under a script, the request goes to the primary, which can. Such a conflict does not show that
the script writes, so rule 2 does not apply.
Rule 4: requests never wait for the local script worker to start. Until it runs, or if it can't,
they go to the primary.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Final

from kvstore.node.scripts.call_observer import ScriptObserver
from kvstore.node.scripts.script_batch import ScriptBatch
from kvstore.node.scripts.script_cache import ScriptCache, sha_of
from kvstore.node.scripts.script_request import ScriptRequest
from kvstore.protocol.replies import EncodedReply
from kvstore.store.commands import registry
from kvstore.store.state.local.slow_log import SlowLog
from raft.core.errors import RaftError
from raft.node import RaftNode
from raft.requests.pending import PendingRequest

# A secondary first tries a script itself, and forwards it to the primary if, for example, it
# writes. For this long afterwards, that script is forwarded without a local try.
FORWARD_DIRECTLY_S: Final = 10.0
# A secondary remembers which scripts it had to forward to the primary. This limits that table's
# size.
FORWARD_DIRECTLY_MAX: Final = 10_000
# A secondary must rerun a script if a new log entry changes the data while the script runs. After
# this many tries, it forwards the request to the primary instead.
TRIES_MAX: Final = 3
REQUESTS_MAX: Final = 200  # the most requests in one script batch

# Identifies what a request runs: the SHA-1 of each script, and the name of each function.
_ScriptNames = frozenset[bytes]


class SpeculativeRun:
    """Script requests that a secondary runs itself, hoping that they only read.

    A run without requests is used to start the script worker process ahead of time.
    """

    def __init__(
        self,
        requests: Sequence[ScriptRequest],
        barrier: PendingRequest,
        on_end: Callable[[SpeculativeRun], None],
    ) -> None:
        self.requests = requests
        # The finished read barrier (Raft ReadIndex), which ensures that the scripts read current
        # data.
        self.barrier = barrier
        # ``SpeculativeRunner._on_run_end``. The scheduler calls it each time it has tried
        # to run the requests.
        self.on_end = on_end
        self.tries_count = 0
        # At most one of the next three fields describes how the last run ended:
        #
        # - ``batch``: the results, if the run finished.
        # - ``timed_out``: the request that ran too long.
        # - ``has_failed``: any other failure, except a Raft error such as a change of leader.
        self.batch: ScriptBatch | None = None
        self.timed_out: ScriptRequest | None = None
        self.has_failed = False

    def for_remaining(self, requests: Sequence[ScriptRequest]) -> SpeculativeRun:
        """Return a new run for ``requests``, which this run had no time or room for."""
        speculation = SpeculativeRun(requests, self.barrier, self.on_end)
        # Count the new run as a retry, so that the scheduler puts it at the front of its queue. The
        # scheduler merges queued runs, and uses the read barrier of the last one for all. The
        # barrier here is old, so at the back of the queue it would give newer requests stale reads.
        speculation.tries_count = 1
        return speculation

    def merge(self, earlier: SpeculativeRun) -> None:
        """Take over the requests of ``earlier``, which was ahead of ``self`` in the queue.

        ``self`` has the newer read barrier of the two, so that barrier is valid for all the
        requests.
        """
        self.requests = [*earlier.requests, *self.requests]
        self.tries_count = max(self.tries_count, earlier.tries_count)


class SpeculativeRunner:
    """Runs local clients' scripts on a secondary, and forwards those that need the primary."""

    def __init__(
        self,
        node: RaftNode,
        cache: ScriptCache,
        slow_log: SlowLog,
        *,
        run: Callable[[SpeculativeRun], None],
        forward: Callable[[Sequence[ScriptRequest]], None],
        has_sent_script: Callable[[bytes], bool],
        observer: ScriptObserver,
    ) -> None:
        """Create the runner with these callbacks.

        - ``run`` passes requests to this node's script scheduler.
        - ``forward`` sends requests to the primary.
        - ``has_sent_script`` tells whether the script with a given SHA-1 was sent to the current
          primary.
        """
        self._node = node
        self._cache = cache
        self._slow_log = slow_log
        self._run = run
        self._forward = forward
        self._has_sent_script = has_sent_script
        self._observer = observer
        self._lock = threading.Lock()  # guards the fields below
        self._waiting: list[ScriptRequest] = []
        # Whether a read barrier is in flight. Requests that arrive during it wait together for the
        # next barrier.
        self._barrier_in_flight = False
        self._is_ready = False  # the local script worker is running
        self._is_starting = False  # the worker is starting
        # Until this time, the secondary runs no scripts itself, and forwards them all.
        self._disabled_until_s = 0.0
        # Each key is the set of scripts in a request that needed the primary, and each value is a
        # deadline. Until the deadline, requests with the same scripts go straight to the primary.
        self._forward_until_s: dict[_ScriptNames, float] = {}

    # ---- Any thread ----

    def submit(self, requests: Sequence[ScriptRequest]) -> None:
        """Try each request on this secondary, or forward it if it is known to need the primary."""
        tried: list[ScriptRequest] = []
        others: list[ScriptRequest] = []
        for request in requests:
            (tried if self._should_speculate(request) else others).append(request)
        if others:
            self._forward(others)
        with self._lock:
            self._waiting += tried
        self._start_barrier()

    def _should_speculate(self, request: ScriptRequest) -> bool:
        """Whether this secondary should try to run the request before forwarding it."""
        names = self._scripts_called_by(request)
        if names is None:
            return False
        now_s = self._node.clock.now_s()
        with self._lock:
            if self._is_starting or now_s < self._disabled_until_s:
                return False
            alone = (frozenset((name,)) for name in names)
            return all(self._forward_until_s.get(each, 0.0) <= now_s for each in (names, *alone))

    def _scripts_called_by(self, request: ScriptRequest) -> _ScriptNames | None:
        """Return the names or SHA-1s of the request's scripts, or None if it must be forwarded."""
        if request.watched:
            return None
        names: set[bytes] = set()
        for envelope, argv in request.commands:
            spec = registry.lookup(argv)
            if envelope.session_tag is not None:
                return None
            if spec.name in ("FCALL", "FCALL_RO"):
                names.add(argv[1].lower())
            elif spec.name in ("EVALSHA", "EVALSHA_RO"):
                sha = argv[1].lower()
                if sha not in names and self._cache.get(sha) is None:
                    return None
                names.add(sha)
            elif spec.name in ("EVAL", "EVAL_RO"):
                # After EVAL, a client expects EVALSHA to work on any node. A node that lacks the
                # script forwards the EVALSHA, so the primary must have the script. If it may not
                # have it yet, forward this EVAL.
                sha = sha_of(argv[1])
                if self._cache.get_replicated(sha) is None and not self._has_sent_script(sha):
                    return None
                names.add(sha)
            elif "read" not in spec.flags:
                return None
        return frozenset(names)

    def _start_barrier(self) -> None:
        """Start a read barrier for the waiting requests. Continues in ``_on_barrier``."""
        with self._lock:
            if self._barrier_in_flight or not self._waiting:
                return
            self._barrier_in_flight = True
            requests, self._waiting = self._waiting[:REQUESTS_MAX], self._waiting[REQUESTS_MAX:]
        try:
            self._node.read_later(partial(self._on_barrier, requests), forward_to_leader=True)
        except RaftError:
            self._finish_barrier()
            self._forward(requests)

    def _finish_barrier(self) -> None:
        with self._lock:
            self._barrier_in_flight = False
        self._start_barrier()

    def _on_barrier(self, requests: Sequence[ScriptRequest], barrier: PendingRequest) -> None:
        """Run the requests now that the local state is current, or fail them if there is no primary."""
        with self._lock:
            is_ready = self._is_ready
            starts = barrier.error is None and not (is_ready or self._is_starting)
            self._is_starting |= starts
        # The read barrier fails only after it has waited for a primary. Forwarding the scripts
        # would repeat that wait, so fail them now.
        if barrier.error is not None:
            for request in requests:
                request.on_done(barrier.error, 0)
        elif is_ready:
            self._run(SpeculativeRun(requests, barrier, self._on_run_end))
        else:
            self._forward(requests)
        if starts:
            self._run(SpeculativeRun((), barrier, self._on_run_end))
        self._finish_barrier()

    # ---- Called by the script scheduler's running task ----

    def _on_run_end(self, speculation: SpeculativeRun) -> None:
        """Answer, retry or forward the requests that this secondary has just tried to run."""
        batch, requests = speculation.batch, speculation.requests
        with self._lock:
            self._is_ready, self._is_starting = batch is not None, False
            if speculation.has_failed:
                self._disabled_until_s = self._node.clock.now_s() + FORWARD_DIRECTLY_S
        speculation.tries_count += 1
        if not requests:
            return
        if batch is None:
            if speculation.timed_out is not None:
                self._skip_speculation(speculation.timed_out)
            self._forward(requests)
        elif batch.has_conflict:
            if speculation.tries_count < TRIES_MAX and not batch.has_reported_deletions:
                self._run(speculation)
            else:
                self._forward(requests)
        elif for_primary := [
            request for number, request in enumerate(requests) if self._needs_primary(batch, number)
        ]:
            self._forward(for_primary)
            # The requests that were not forwarded have only read. Run them again anyway, to keep
            # the command statistics correct. This batch's statistics must be dropped, because they
            # include the forwarded requests, which the primary counts too.
            speculation.requests = [request for request in requests if request not in for_primary]
            if speculation.requests:
                self._run(speculation)
        else:
            self._send_replies(batch, speculation.barrier.last_index)

    def _needs_primary(self, batch: ScriptBatch, number: int) -> bool:
        """Whether the request wrote, published, or called a script that this node lacks."""
        writes, messages = batch.writes[number], batch.broadcasts[number]
        # If the scripts write or publish, forward later requests for them without trying them here.
        # ``writes`` also has reads that deleted an expired key. Those do not count, because the
        # script's next run will probably find no expired key.
        if messages or any("read" not in registry.lookup(argv).flags for _, argv in writes):
            self._skip_speculation(batch.requests[number])
        replies = batch.replies[number] or ()
        lacks_script = any(
            isinstance(reply, EncodedReply) and reply.data.startswith(b"-NOSCRIPT")
            for reply in replies
        )
        must_keep = batch.requests[number].keep_commands(replies, has_written=False)
        return bool(writes or messages or must_keep) or lacks_script

    def _skip_speculation(self, request: ScriptRequest) -> None:
        """For a while, forward calls of this request's scripts without first running them here.

        If the request calls scripts A and B, either may be the one that needs the primary. So only
        requests that call exactly A and B are affected.
        """
        if names := self._scripts_called_by(request):
            with self._lock:
                if len(self._forward_until_s) >= FORWARD_DIRECTLY_MAX:
                    self._forward_until_s.clear()
                self._forward_until_s[names] = self._node.clock.now_s() + FORWARD_DIRECTLY_S

    def _send_replies(self, batch: ScriptBatch, last_index: int) -> None:
        batch.record_step_times(self._slow_log)
        self._observer.record_calls(batch.calls)
        self._observer.feed_monitors(chain.from_iterable(batch.calls.monitored.values()))
        for request, replies in zip(batch.requests, batch.replies, strict=True):
            self._observer.record_latency(request.began_s, len(replies or ()), 0)
            request.on_done(replies, last_index)
