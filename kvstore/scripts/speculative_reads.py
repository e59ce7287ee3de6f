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
Rule 3: a secondary can't hold back writes while a script runs. If new log entries keep changing the
data under a script, the request goes to the primary, which can. Such a conflict does not show that
the script writes, so rule 2 does not apply.
Rule 4: requests never wait for the local script worker to start. Until it runs, or if it can't,
they go to the primary.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Final

from kvstore.commands import registry
from kvstore.protocol.replies import EncodedReply
from kvstore.scripts.call_observer import ScriptObserver
from kvstore.scripts.script_batch import ScriptBatch
from kvstore.scripts.script_cache import ScriptCache, sha_of
from kvstore.scripts.script_request import ScriptRequest
from kvstore.state.local.slow_log import SlowLog
from raft.core.errors import RaftError
from raft.node import RaftNode
from raft.requests.pending import PendingRequest

# A secondary first tries a script itself, and forwards it to the primary if, for example, it
# writes. For this long afterwards, that script is forwarded without a local try.
FORWARD_DIRECTLY_S: Final = 10.0
# The most scripts, or combinations of scripts, that are remembered as needing the primary.
FORWARD_DIRECTLY_MAX: Final = 10_000
# A secondary must rerun a script if a new log entry changes the data while the script runs. After
# this many tries, it forwards the request to the primary instead.
TRIES_MAX: Final = 3
REQUESTS_MAX: Final = 200  # the most requests in one script batch

# Identifies what a request runs: the SHA-1 of each script, and the name of each function.
_ScriptNames = frozenset[bytes]


class SpeculativeRun:
    """A group of script requests that a secondary runs itself, hoping that they only read.

    An empty group serves only to start the script worker.
    """

    def __init__(
        self,
        requests: Sequence[ScriptRequest],
        barrier: PendingRequest,
        on_end: Callable[[SpeculativeRun], None],
    ) -> None:
        self.requests = requests
        self.barrier = barrier  # the completed read barrier that makes the local state current
        # Called on the thread script-scheduler after each try. It is
        # ``SpeculativeRunner._on_run_end``.
        self.on_end = on_end
        self.tries_count = 0
        # The outcome of the last try at running the requests. ``batch`` has the results if the try
        # finished. ``timed_out`` is the request that ran too long, if any. ``has_failed`` is set
        # after any other failure. All three stay unset if a Raft error, such as a new leader,
        # prevented the try.
        self.batch: ScriptBatch | None = None
        self.timed_out: ScriptRequest | None = None
        self.has_failed = False

    def for_remaining(self, requests: Sequence[ScriptRequest]) -> SpeculativeRun:
        """Return a new ``SpeculativeRun`` for the requests that did not fit into the last batch."""
        speculation = SpeculativeRun(requests, self.barrier, self.on_end)
        # Mark the new object as a retry, which puts it at the front of the queue. Queued objects
        # are merged, and then all use the read barrier of the last one. So an object with an old
        # barrier must not be queued behind newer ones.
        speculation.tries_count = 1
        return speculation

    def merge(self, earlier: SpeculativeRun) -> None:
        """Add the requests of ``earlier``, which was queued before this object.

        All requests then use ``self.barrier``. That is safe, because it is the later of the two
        read barriers.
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
        """``run`` queues requests in the local scheduler. ``forward`` sends them to the primary.

        ``has_sent_script`` takes a SHA-1, and returns whether this node has sent that script to the
        current primary.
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
        self._disabled_until_s = 0.0  # until then, all requests go straight to the primary
        # For each set of scripts that has needed the primary: the time until which requests with
        # that set are forwarded without being tried locally.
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
        """Whether to try the request locally, because nothing shows yet that it needs the primary."""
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
        """Return the scripts that the request calls, or None if it needs the primary in any case."""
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
                # After EVAL, a client expects EVALSHA to work through any node. Other nodes forward
                # unknown scripts to the primary, so forward this EVAL unless the primary has the
                # script already.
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
        # If the read barrier has failed, it has already waited for a primary in vain. Fail the
        # requests, because forwarding them would only make them wait again.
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

    # ---- Thread script-scheduler ----

    def _on_run_end(self, speculation: SpeculativeRun) -> None:
        """Answer, retry or forward the requests of a finished speculative run."""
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
            # The remaining requests only read, and could be answered now. Run them again anyway, to
            # get correct command statistics. This batch's totals include the forwarded requests,
            # which the primary will count a second time.
            speculation.requests = [request for request in requests if request not in for_primary]
            if speculation.requests:
                self._run(speculation)
        else:
            self._send_replies(batch, speculation.barrier.last_index)

    def _needs_primary(self, batch: ScriptBatch, number: int) -> bool:
        """Whether the request wrote, published, or called a script that this node lacks."""
        writes, messages = batch.writes[number], batch.messages[number]
        # If the scripts write or publish, forward them directly in the future. A read that found an
        # expired key is listed in ``writes`` too, but does not count. The primary must delete that
        # key, but the script's next run will probably only read.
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
        """For a while, send requests like this one straight to the primary, without a local try.

        "Like this one" means that they call exactly the same set of scripts. If the set has several
        scripts, it is unknown which of them needs the primary. So a request that calls only some of
        them is still tried locally.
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
