"""Forwards scripts from a secondary to the primary.

Only the primary runs scripts that write (for the others, see ``speculative_reads.py``). A secondary
sends each request to the primary as a message (``kvstore/node/scripts/forward_receiver.py``). The
primary puts the script's writes and replies into one log entry, from which the secondary reads the
replies. So forwarding needs no extra commit.

Rule 1: a request names a term. The primary of that term runs it at most once, and its entry is
appended in that term or never.
Rule 2: once this node applies an entry of a later term, it knows that an unanswered request was not
executed (as for writes, see ``raft/requests/pending_writes.py``). If this node installs a snapshot,
it can't see the skipped entries, and the outcome is unknown.
Rule 3: messages may be lost, so a request is resent until it is answered or rule 2 applies.
Rule 4: a request that was not executed is not retried here, because its client may have left. It
waits until a primary accepts writes, and then fails with AskAgainError, so that the caller can
retry.
Rule 5: a client gets its outcome only once this node has applied every entry that the script saw.
Rule 6: each primary is sent a script's code only once. If the primary has evicted the code, it
answers ASK_AGAIN before it runs anything, and the retry includes the code.

Requests that can't be sent as a message go through the log: see
``kvstore/node/scripts/forward_by_log.py``.
"""

import itertools
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvstore.node.access.users import User
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.call_observer import ScriptObserver, decode_monitored_calls
from kvstore.node.scripts.forward_by_log import LogForwarder
from kvstore.node.scripts.forward_encoding import (
    ASK_AGAIN,
    BY_HASH,
    HAS_PUBLISHED,
    MESSAGE_BYTES_MAX,
    OUTCOME_MESSAGE,
    RUN_MESSAGE,
    TIMED_OUT,
    WAIT_S_MAX,
    WITH_CODE,
    Origin,
    decode_outcome,
    encode_request,
    request_name,
)
from kvstore.node.scripts.forward_preparer import RequestPreparer
from kvstore.node.scripts.forward_receiver import ScriptReceiver
from kvstore.node.scripts.script_cache import SCRIPTS_MAX, ScriptCache
from kvstore.node.scripts.script_request import ScriptRequest
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.store.state.entry_payload import Write, encode_argvs
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver, ScriptResult
from kvstore.store.state.transactions import queued_commands_size_bound
from raft.core.errors import AskAgainError, NoLeaderError, OutcomeUnknownError, RaftError
from raft.core.membership import MemberId
from raft.node import RaftNode
from raft.requests.pending import PendingRequest
from raft.requests.pending_writes import HIDDEN_BY_SNAPSHOT
from raft.requests.tracker import WritableLeader

# An unanswered request is resent with a delay that doubles each time, within these limits.
RESEND_S_MIN: Final = 0.25
RESEND_S_MAX: Final = 2.0
# Direct messages to the primary have no flow control, so limit the total size of the unanswered
# script requests sent that way. Further requests go through the Raft log instead.
IN_FLIGHT_BYTES_MAX: Final = 3 * MESSAGE_BYTES_MAX


@dataclass(eq=False, slots=True)
class _SentRequest:
    """A local client's script request, sent to the primary in a message that may be lost."""

    request: ScriptRequest
    serial: int
    term: int
    text: bytes
    sent_s: float  # when it was first sent
    # when to resend the request if it is still unanswered
    resend_s: float
    # The request times out at the earlier of these two deadlines. ``outage_until_s`` limits the
    # wait for a primary, and is pushed back as long as this node has a primary. ``until_s`` is
    # fixed, and limits the total time.
    outage_until_s: float
    until_s: float
    # Set if the primary sends the script's replies in a direct message, not in a log entry.
    # ``index`` is the primary's applied index, and ``replies`` has the encoded replies.
    index: int = 0
    replies: Sequence[bytes] = ()


class ScriptForwarder(ApplyObserver):
    """Forwards local clients' script requests, and hands those of other nodes to the scheduler."""

    answers_writes = True

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        cache: ScriptCache,
        *,
        propose: Callable[[Sequence[Write], Callable[[PendingRequest], None]], None],
        submit: Callable[[Sequence[ScriptRequest]], None],
        kill: Callable[[str], None],
        script_s_max: Callable[[], float],
        find_user: Callable[[str], User | None],
        observer: ScriptObserver,
    ) -> None:
        self._node = node
        self._machine = machine
        self._cache = cache
        self._script_s_max = script_s_max
        self._observer = observer
        self._boot_id = node.boot_id.encode()
        preparer = RequestPreparer(node, kill=kill, find_user=find_user)
        receiver = ScriptReceiver(node, machine, cache, preparer, send=self._send, submit=submit)
        self.message_handlers: Mapping[bytes, Callable[..., None]] = {
            RUN_MESSAGE: receiver.on_message,
            OUTCOME_MESSAGE: self._on_outcome_message,
        }
        self._by_log = LogForwarder(
            node, machine, cache, preparer, propose=propose, submit=submit, finish=self._finish
        )
        self._lock = threading.Lock()  # guards the fields below
        self._serials = itertools.count(1)
        # The unanswered requests, by request id. The dict keeps the order of sending, so the first
        # entry has the lowest serial number and the oldest term.
        self._sent: dict[bytes, _SentRequest] = {}
        self._sent_bytes = 0
        self._applied_term = 0
        # Requests whose replies have come in a direct message from the primary. The replies wait
        # here until this node has applied all entries that the script saw. Otherwise the client's
        # next read could see an older state than its script did.
        self._answered: list[_SentRequest] = []
        # Requests that were not executed and wait for a primary, each with its deadline.
        self._held: list[tuple[ScriptRequest, float]] = []
        # The SHA-1s of the scripts whose code this node has sent to the primary of ``_shas_term``.
        self._sent_shas: set[bytes] = set()
        self._shas_term = 0
        machine.add_observer(self)

    def has_sent_script(self, sha: bytes) -> bool:
        """Whether the script is in this node's cache, and was sent to the current primary."""
        with self._lock:
            was_sent = self._shas_term == self._node.term and sha in self._sent_shas
        return was_sent and self._cache.get_local(sha) is not None

    @property
    def _has_requests(self) -> bool:
        return bool(self._sent or self._answered or self._held) or self._by_log.has_requests

    def _update_subscription(self) -> None:
        """Subscribe to ``on_applied`` while any forwarded request is unfinished; else unsubscribe.

        Call this after adding a request. Unsubscribing can be left to ``cron``, which also calls
        this.
        """
        with self._lock:
            self._machine.local.set_subscribed(self, self._has_requests)

    # ---- Sending ----

    def forward(self, requests: Sequence[ScriptRequest]) -> None:
        """Forward requests to the primary. Each ``on_done`` is called once, usually by ``on_applied``."""
        node = self._node
        node.peers.expect_commits()
        origin = Origin(
            deadline_ms=node.cluster_clock.now_ms() + round(1000 * WAIT_S_MAX),
            wants_argv=self._observer.wants_argv,
            has_blocked_clients=self._machine.local.has_blocked_clients,
        )
        # Wait longer than the deadline by which the primary must start the request. A script that
        # starts just in time still has to run, and its answer has to get here.
        until_s = node.clock.now_s() + WAIT_S_MAX + 2 * self._script_s_max()
        by_message: list[ScriptRequest] = []
        by_log: list[ScriptRequest] = []
        for request in requests:
            fits = _size_bytes(request) <= MESSAGE_BYTES_MAX
            (by_message if fits else by_log).append(request)
        if by_message:
            by_log += self._send_or_hold(by_message, origin, until_s)
        if by_log:
            with self._lock:
                for request in by_log:
                    self._take_codes(request, node.term)
            self._by_log.forward(by_log, origin, until_s)

    def _send_or_hold(
        self, requests: Sequence[ScriptRequest], origin: Origin, until_s: float
    ) -> list[ScriptRequest]:
        """Send the requests to the primary as direct messages, and return those left over.

        A request is left over if it would exceed MESSAGE_BYTES_MAX or IN_FLIGHT_BYTES_MAX. The
        caller must forward it through the Raft log instead. If no primary accepts writes now, the
        requests wait for one (see ``_hold``).
        """
        try:
            leader = self._node.internal.writable_leader()
        except RaftError as error:
            _fail(requests, error)
            return []
        now_s, outage_until_s = self._node.clock.now_s(), self._node.internal.request_deadline_s()
        times = now_s, now_s + RESEND_S_MIN, outage_until_s, until_s
        sent: list[_SentRequest] = []
        too_long: list[ScriptRequest] = []
        with self._lock:
            # ``leader`` may be out of date by now, so check under the lock that no other thread has
            # seen a later term.
            if leader is not None and leader.term >= max(self._applied_term, self._shas_term):
                for request in requests:
                    text = encode_request(request, origin, *self._take_codes(request, leader.term))
                    if len(text) > min(MESSAGE_BYTES_MAX, IN_FLIGHT_BYTES_MAX - self._sent_bytes):
                        too_long.append(request)
                        continue
                    each = _SentRequest(request, next(self._serials), leader.term, text, *times)
                    self._sent[request_name(self._boot_id, each.serial)] = each
                    self._sent_bytes += len(text)
                    sent.append(each)
        if leader is not None and sent:
            self._update_subscription()
            self._send_requests(leader, sent)
        elif not too_long:
            self._hold(requests)
        return too_long

    def _take_codes(
        self, request: ScriptRequest, term: int
    ) -> tuple[Sequence[Write], Mapping[bytes, bytes | None]]:
        """Take the scripts' code out of a request, so that a primary gets each script only once.

        Returns (commands, codes). In ``commands``, each EVAL has a SHA-1 in place of its code.
        ``codes`` maps each SHA-1 to the code, or to None if the primary of ``term`` already has it.

        All these scripts count as sent afterwards. The caller holds the lock.
        """
        if self._shas_term < term or len(self._sent_shas) > SCRIPTS_MAX:
            self._shas_term = max(self._shas_term, term)
            self._sent_shas.clear()
        commands: list[Write] = []
        codes: dict[bytes, bytes | None] = {}
        for envelope, argv in request.commands:
            name, code = argv[0].upper(), None
            if name in WITH_CODE:
                sha, code = self._cache.add_local(argv[1]), argv[1]
                argv = [argv[0], sha, *argv[2:]]
            # A script that this node has cached from an EVAL may be unknown to the primary, so
            # include its code. A script from SCRIPT LOAD is replicated, so the primary has it
            # already.
            elif name in BY_HASH:
                code = self._cache.get_local(sha := argv[1].lower())
            if code is not None and sha not in codes:
                codes[sha] = None if sha in self._sent_shas else code
                self._sent_shas.add(sha)
            commands.append((envelope, argv))
        return commands, codes

    def _send_requests(self, leader: WritableLeader, requests: Sequence[_SentRequest]) -> None:
        """Send script requests to ``leader``, in as few messages as their size allows."""
        with self._lock:
            if not self._sent:
                return
            floor = next(iter(self._sent.values())).serial
        member_id = self._node.identity.member_id.encode()
        head = RUN_MESSAGE, member_id, self._boot_id, b"%d" % leader.term, b"%d" % floor
        args: list[bytes] = []
        size_bytes = 0
        for each in requests:
            args += b"%d" % each.serial, each.text
            size_bytes += len(each.text)
            if size_bytes >= MESSAGE_BYTES_MAX or each is requests[-1]:
                self._send(leader.member_id, [*head, *args])
                args, size_bytes = [], 0

    def _send(self, member_id: MemberId, argv: Argv) -> None:
        if member_id == self._node.identity.member_id:  # this node has just become the primary
            self._node.call_soon(partial(self.message_handlers[argv[0]], *argv[1:]))
        # Drop the message if the connection is congested. That is safe, because a request is sent
        # again until it is answered.
        elif not self._node.peers.has_backlog(member_id):
            self._node.peers.send(member_id, encode_argvs(0, [argv]))

    # ---- Outcomes ----

    def on_applied(self, changes: AppliedChanges) -> None:
        """Answer the forwarded requests whose replies are in the newly applied entries.

        If an entry of a later term is applied, the unanswered requests of earlier terms can no
        longer be committed. They were not executed, so they can be retried at the new primary.
        """
        if changes.term > self._applied_term:
            with self._lock:
                self._applied_term = changes.term
        if changes.has_script_requests or changes.is_snapshot:
            self._update_subscription()
        self._by_log.on_applied(changes)
        if not (self._sent or self._answered or self._held):
            return
        with self._lock:
            done = [(self._pop_sent(r.name), r) for r in changes.script_results]
            unanswered = self._take_sent(
                itertools.takewhile(
                    lambda each: changes.is_snapshot or each.term < changes.term,
                    self._sent.values(),
                )
            )
        for sent, result in done:
            if sent is not None:
                self._finish(sent.request, result)
        if changes.is_snapshot:
            _fail(unanswered, OutcomeUnknownError(HIDDEN_BY_SNAPSHOT))
        elif unanswered or self._held:
            # ``_hold`` keeps the requests until a primary accepts writes. Call ``_hold`` later,
            # because this node may have just been elected. A new primary accepts writes only after
            # ``on_applied`` has returned.
            self._node.call_soon(partial(self._hold, unanswered))
        if self._answered:
            self._finish_answered()

    def _take_sent(self, requests: Iterable[_SentRequest]) -> list[ScriptRequest]:
        """Remove these requests from ``_sent``, and return them. The caller holds the lock."""
        taken = [*requests]
        for each in taken:
            self._pop_sent(request_name(self._boot_id, each.serial))
        return [each.request for each in taken]

    def _pop_sent(self, name: bytes) -> _SentRequest | None:
        if (sent := self._sent.pop(name, None)) is not None:
            self._sent_bytes -= len(sent.text)
        return sent

    def _on_outcome_message(self, name: bytes, index: bytes, *replies: bytes) -> None:
        with self._lock:
            if (sent := self._pop_sent(name)) is None:
                return
            sent.outage_until_s = self._node.internal.request_deadline_s()
            sent.index, sent.replies = int(index), [*replies]
            self._answered.append(sent)
        self._finish_answered()

    def _finish_answered(self) -> None:
        """Give clients their scripts' replies, once this node has caught up with the primary.

        These replies came in a direct message, which can arrive before the log entries that the
        script saw. Replying before those are applied would let the client's next read see an older
        state.
        """
        now_s = self._node.clock.now_s()
        with self._lock:
            applied_index = self._machine.store.applied_index
            due = [
                each
                for each in self._answered
                if each.index <= applied_index or each.outage_until_s < now_s
            ]
            self._answered = [*itertools.filterfalse({*due}.__contains__, self._answered)]
            if any(each.replies == ASK_AGAIN for each in due):
                self._sent_shas.clear()
        for sent in due:
            if sent.replies == ASK_AGAIN:
                self._hold([sent.request])
            elif sent.index > applied_index:
                _fail([sent.request], NoLeaderError("this node does not catch up with the primary"))
            else:
                self._finish(sent.request, ScriptResult(b"", sent.replies, 0))

    def _finish(self, request: ScriptRequest, result: ScriptResult) -> None:
        """Give a local client the replies or the error that the primary has sent for its script."""
        has_published = HAS_PUBLISHED in result.replies[-1:]
        outcome = decode_outcome(result.replies[:-1] if has_published else result.replies)
        if isinstance(outcome, list):
            write_index = result.entry_index if result.has_written else 0
            self._observer.record_latency(request.began_s, len(outcome), write_index)
            if write_index and request.on_written:
                request.on_written(write_index)
        if result.calls:
            self._observer.feed_monitors(decode_monitored_calls(result.calls))
        finish = partial(request.on_done, outcome, result.entry_index)
        if self._machine.local.has_blocked_clients:
            # The script may have pushed an element for a client that is blocked in BLPOP. Delay the
            # script's reply, so that the blocked client is served before the script's caller can
            # send another command.
            finish = partial(self._node.call_soon, finish)
        finish()

    def _hold(self, requests: Sequence[ScriptRequest]) -> None:
        """Keep requests that were not executed until there is a primary to retry them on.

        This class does not retry them itself. Once a primary accepts writes, all waiting requests
        end with AskAgainError, which tells their callers to retry. A request that has waited too
        long ends with NoLeaderError.
        """
        deadline_s = self._node.internal.request_deadline_s()
        with self._lock:
            self._held += [(request, deadline_s) for request in requests]
        self._update_subscription()
        # The order matters: first add the requests to the waiting list, then look for a primary. If
        # a primary appears just after the look, ``on_applied`` is sure to find the requests in the
        # list.
        error: RaftError
        try:
            is_over = self._node.internal.writable_leader() is not None
            error = AskAgainError() if is_over else NoLeaderError()
        except RaftError as refusal:
            is_over, error = True, refusal
        now_s = self._node.clock.now_s()
        with self._lock:
            due = [request for request, until_s in self._held if is_over or until_s <= now_s]
            self._held = [each for each in self._held if not is_over and each[1] > now_s]
        _fail(due, error)

    @property
    def needs_cron(self) -> bool:
        """Whether a forwarded request is unfinished, or ``cron`` must still unsubscribe.

        After the last request, ``cron`` runs once more to turn off the ``on_applied``
        notifications.
        """
        return self._has_requests or self in self._machine.local.subscribers

    def cron(self) -> None:
        """Send unanswered requests again, and time out the overdue ones."""
        if self._sent or self._answered or self._by_log.has_waiting:
            self._node.peers.expect_commits()
        self._update_subscription()
        self._by_log.cron()
        if self._answered:
            self._finish_answered()
        if self._held:
            self._hold(())
        if not self._sent:
            return
        try:
            leader = self._node.internal.writable_leader()
        except RaftError:
            leader = None
        now_s, outage_until_s = self._node.clock.now_s(), self._node.internal.request_deadline_s()
        with self._lock:
            for each in self._sent.values() if leader else ():
                each.outage_until_s = outage_until_s
            late = self._take_sent(
                each
                for each in self._sent.values()
                if now_s > min(each.until_s, each.outage_until_s)
            )
            term = leader.term if leader else 0
            due = [
                each for each in self._sent.values() if each.term == term and each.resend_s <= now_s
            ]
            for each in due:
                each.resend_s = now_s + min(now_s - each.sent_s, RESEND_S_MAX)
        _fail(late, OutcomeUnknownError(TIMED_OUT))
        if leader is not None and due:
            self._send_requests(leader, due)


def _size_bytes(request: ScriptRequest) -> int:
    return queued_commands_size_bound([argv for _, argv in request.commands])


def _fail(requests: Iterable[ScriptRequest], error: RaftError) -> None:
    for request in requests:
        request.on_done(without_traceback(error), 0)
