"""Forwards script requests to the primary through the Raft log.

A JOB entry stores the request in the replicated state, where any primary finds it. The primary runs
the request, and logs an ANSWER entry with its writes and replies. ANSWER also removes the request
from the state. So the request executes exactly once, even across failovers.

This takes two commits, so ``kvstore/node/scripts/forwarded.py`` normally sends requests straight to the
primary. It uses the log only if a request is too long for a message, or if too many bytes of
requests are in flight already.

Rule 1: two primaries may safely run the same request. The second ANSWER finds the request gone from
the state, so every node ignores that entry's writes. Other scripts that ran in the same batch may
have read those ignored writes, so they run again.
Rule 2: a client is told that its request failed only if the request was never stored.
Rule 3: no request starts after its deadline, because its client has by then been told that the
outcome is unknown.
"""

import secrets
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from kvstore.errors import KVError
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.forward_encoding import (
    BY_HASH,
    TIMED_OUT,
    Origin,
    encode_outcome,
    encode_request,
)
from kvstore.node.scripts.forward_preparer import RequestPreparer
from kvstore.node.scripts.script_cache import ScriptCache
from kvstore.node.scripts.script_request import Outcome, ScriptRequest
from kvstore.protocol.replies import without_traceback
from kvstore.store.state.entry_payload import NO_ENVELOPE, Write
from kvstore.store.state.forwarded_script_entries import encode_script_result
from kvstore.store.state.local.apply_observers import AppliedChanges, ScriptResult
from raft.core.errors import OutcomeUnknownError, OutdatedError, RaftError
from raft.node import RaftNode
from raft.requests.pending import PendingRequest
from raft.requests.pending_writes import HIDDEN_BY_SNAPSHOT


@dataclass(eq=False)
class _LoggedRequest:
    """A local client's script request that is being forwarded to the primary through the log.

    This node has proposed a JOB entry with the request, and waits for the primary's ANSWER entry.
    """

    request: ScriptRequest
    until_s: float  # the deadline, after which the client gets the error "outcome unknown"
    # True once the log entry that stores the request in the replicated state is committed.
    is_in_state: bool = False


class LogForwarder:
    """Forwards script requests to the primary through the Raft log.

    A log entry stores each request in the replicated state. On the primary, this class also runs
    the stored requests.
    """

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        cache: ScriptCache,
        preparer: RequestPreparer,
        *,
        propose: Callable[[Sequence[Write], Callable[[PendingRequest], None]], None],
        submit: Callable[[Sequence[ScriptRequest]], None],
        finish: Callable[[ScriptRequest, ScriptResult], None],
    ) -> None:
        """``finish`` gives a local client its result. ``submit`` queues requests in the scheduler."""
        self._node = node
        self._machine = machine
        self._cache = cache
        self._preparer = preparer
        self._propose = propose
        self._submit = submit
        self._finish = finish
        self._lock = threading.Lock()  # guards the fields below
        self._logged: dict[bytes, _LoggedRequest] = {}
        # On the primary: the names of the forwarded requests that it has started to run.
        self._started: set[bytes] = set()

    @property
    def has_waiting(self) -> bool:
        """Whether a client of this node awaits a script that it sent to the primary via the log."""
        return bool(self._logged)

    @property
    def has_requests(self) -> bool:
        """Whether any script that was sent to the primary via the Raft log is still unfinished.

        Scripts from all nodes count, not only those of this node's clients.
        """
        return bool(self._machine.store.forwarded_scripts or self._logged or self._started)

    # ---- On the client's node ----

    def forward(self, requests: Sequence[ScriptRequest], origin: Origin, until_s: float) -> None:
        """Store each request in the replicated state, where any primary will find and run it.

        The primary's answers arrive in ``on_applied``. A request that is unanswered at ``until_s``
        fails with an unknown outcome.
        """
        logged = {secrets.token_bytes(8): _LoggedRequest(each, until_s) for each in requests}
        writes: list[Write] = []
        for name, each in logged.items():
            text = encode_request(each.request, origin, self._with_codes(each.request), {})
            writes.append((NO_ENVELOPE, [b"JOB", name, text]))
        with self._lock:
            self._logged |= logged
        try:
            self._propose(writes, partial(self._on_logged, logged))
        except (RaftError, KVError) as error:
            self._fail(logged, error)

    def _with_codes(self, request: ScriptRequest) -> list[Write]:
        """Return the request's commands, with the first EVALSHA of each script rewritten as EVAL.

        Any future primary may run the request, and it may lack a script that is only in this node's
        cache. Scripts from SCRIPT LOAD are replicated, so their calls are not rewritten.
        """
        commands: list[Write] = []
        seen: set[bytes] = set()
        for envelope, argv in request.commands:
            if (with_code := BY_HASH.get(argv[0].upper())) and (sha := argv[1].lower()) not in seen:
                seen.add(sha)
                is_loaded = self._cache.get_replicated(sha) is not None
                if not is_loaded and (code := self._cache.get_local(sha)) is not None:
                    argv = [with_code, code, *argv[2:]]
            commands.append((envelope, argv))
        return commands

    def _on_logged(self, logged: Mapping[bytes, _LoggedRequest], pending: PendingRequest) -> None:
        if pending.error is not None:
            self._fail(logged, pending.error)
        for each in logged.values():
            each.is_in_state = True

    def _fail(self, names: Iterable[bytes], error: KVError | RaftError) -> None:
        for name in names:
            with self._lock:
                logged = self._logged.pop(name, None)
            if logged is not None:
                logged.request.on_done(without_traceback(error), 0)

    def on_applied(self, changes: AppliedChanges) -> None:
        """Handle the forwarded scripts, and their results, in newly applied log entries.

        Each result goes to the local client that waits for it. If this node is the primary, it
        starts each new script request.
        """
        has_news = changes.script_results and (self._logged or self._started)
        if not (has_news or changes.has_script_requests or changes.is_snapshot):
            return
        for result in changes.script_results:
            with self._lock:
                self._started.discard(result.name)
                logged = self._logged.pop(result.name, None)
            if logged is not None:
                self._finish(logged.request, result)
        requests = self._machine.store.forwarded_scripts
        with self._lock:
            hidden = [
                n for n, logged in self._logged.items() if logged.is_in_state and n not in requests
            ]
        self._fail(hidden, OutcomeUnknownError(HIDDEN_BY_SNAPSHOT))
        self.cron()

    # ---- On every node, periodically and after entries about logged scripts ----

    def cron(self) -> None:
        """Time out the requests that local clients have waited too long for.

        On the primary, also start the requests that secondaries have forwarded through the log,
        unless they are running already.
        """
        requests, now_s = self._machine.store.forwarded_scripts, self._node.clock.now_s()
        with self._lock:
            late = [name for name, logged in self._logged.items() if logged.until_s < now_s]
        self._fail(late, OutcomeUnknownError(TIMED_OUT))
        if not self._node.is_leader:
            with self._lock:
                self._started.clear()
        elif requests:
            with self._lock:
                # A copy, because the apply thread removes requests concurrently.
                due = [each for each in requests.copy().items() if each[0] not in self._started]
                self._started.update(name for name, _ in due)
            self._start(due)

    def _start(self, texts: Iterable[tuple[bytes, bytes]]) -> None:
        """Decode script requests from the replicated state, and submit them to the scheduler.

        ``texts`` has (request id, encoded request) pairs. Some requests are answered at once
        instead of being submitted. An example is a request whose deadline has passed.
        """
        requests: list[ScriptRequest] = []
        for name, text in texts:
            prepared = self._preparer.prepare(name, text, partial(self._on_done, name))
            if isinstance(prepared, ScriptRequest):
                requests.append(prepared)
            else:
                self._propose_result(name, prepared)
        self._submit(requests)

    def _on_done(self, name: bytes, outcome: Outcome, index: int) -> None:
        """On the primary, handle the failure of a script request that a secondary has forwarded.

        If the request itself failed, send the error to the secondary through the Raft log. After a
        Raft error, such as lost leadership, leave the request unanswered, so that it is run again.
        On success there is nothing to do, because the replies are in the same log entry as the
        writes.
        """
        if isinstance(outcome, KVError | OutdatedError):
            self._propose_result(name, encode_outcome(outcome))
        elif isinstance(outcome, RaftError):
            self._release(name)

    def _propose_result(self, name: bytes, replies: Sequence[bytes]) -> None:
        """Propose a Raft entry that answers a secondary's script request, and has no writes."""

        def end(pending: PendingRequest) -> None:
            if pending.error is not None:
                self._release(name)

        write = NO_ENVELOPE, encode_script_result(name, replies)
        try:
            self._propose([write], end)
        except RaftError, KVError:
            self._release(name)

    def _release(self, name: bytes) -> None:
        """Forget that this request was started. ``cron`` starts it again if it has no answer."""
        with self._lock:
            self._started.discard(name)
