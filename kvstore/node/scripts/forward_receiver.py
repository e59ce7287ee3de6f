"""The primary's side of forwarded scripts: runs each request at most once, and answers it.

``kvstore/node/scripts/forwarded.py`` is the sender's side, and has the rules of the protocol.

Rule 1: a request names a term, and only the primary of that term handles it. Any other node stays
silent, because it can't know whether the request has run.
Rule 2: a sender numbers its requests (*serials*). The primary remembers which numbers it has
started, so a resent request does not run twice. The sender also reports its *floor*, the lowest
number that it still waits for. The primary forgets all lower numbers.
Rule 3: the primary does not cache replies. If a request had an effect, its replies are in its log
entry, and can't get lost. Otherwise the replies are normally sent as a message. If that message is
lost, the sender resends the request, and is told to submit it as a new one (ASK_AGAIN). That is
safe, because the first run had no effect.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from kvstore.errors import from_raft
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.forward_encoding import (
    ASK_AGAIN,
    OUTCOME_MESSAGE,
    WITH_CODE,
    encode_outcome,
    request_name,
)
from kvstore.node.scripts.forward_preparer import RequestPreparer
from kvstore.node.scripts.script_cache import ScriptCache
from kvstore.node.scripts.script_request import Outcome, ScriptRequest
from kvstore.protocol.replies import Argv
from raft.core.errors import (
    AskAgainError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    OutdatedError,
    RaftError,
)
from raft.core.membership import MemberId
from raft.node import RaftNode


@dataclass
class _Sender:
    """The primary's record of the script requests that one node process has sent in this term.

    The sender numbers its requests. These *serials* let the primary recognize a repeated request.
    """

    member_id: MemberId
    boot_id: bytes
    floor: int = 0  # The lowest request number for which the sender still awaits an answer.
    started: set[int] = field(default_factory=set)
    # The numbers of the requests that have ended without any effect. Their replies are not kept. So
    # if a reply is lost and the sender asks again, it is told to submit a new request, which is
    # safe.
    without_effect: set[int] = field(default_factory=set)

    def raise_floor(self, floor: int) -> None:
        """Forget the requests numbered below ``floor``, which the sender no longer waits for."""
        # Find the request numbers to forget. Scan either the set of started requests or the range
        # from the old floor to the new one, whichever is shorter. That range can be huge, because
        # ``self.floor`` restarts at 0 in each term and the sender's request numbers do not.
        passed = range(self.floor, floor)
        settled = (
            passed if len(passed) < len(self.started) else [s for s in self.started if s < floor]
        )
        self.started.difference_update(settled)
        self.without_effect.difference_update(settled)
        self.floor = max(self.floor, floor)


class ScriptReceiver:
    """Runs the script requests that other nodes send to this primary. It is thread-safe."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        cache: ScriptCache,
        preparer: RequestPreparer,
        *,
        send: Callable[[MemberId, Argv], None],
        submit: Callable[[Sequence[ScriptRequest]], None],
    ) -> None:
        """``send`` sends a message to a node. ``submit`` queues requests in the script scheduler."""
        self._node = node
        self._machine = machine
        self._cache = cache
        self._preparer = preparer
        self._send = send
        self._submit = submit
        self._lock = threading.Lock()  # guards the fields below, and all ``_Sender`` objects
        self._term = 0
        # The nodes that have sent requests during ``_term``, by the boot id of their process.
        self._senders: dict[bytes, _Sender] = {}

    def on_message(
        self, member_id: bytes, boot_id: bytes, term: bytes, floor: bytes, *requests: bytes
    ) -> None:
        """Start the script requests that a secondary has sent, and skip any duplicates.

        ``_on_done`` handles each request's outcome.
        """
        texts = dict(zip(map(int, requests[::2]), requests[1::2], strict=True))
        with self._lock:
            sender = self._find_sender(member_id.decode(), boot_id, int(term))
            if sender is None:
                return
            sender.raise_floor(int(floor))
            unheard = [serial for serial in texts if serial in sender.without_effect]
            new = [s for s in texts if s >= sender.floor and s not in sender.started]
            sender.started.update(new)
        for serial in unheard:
            self._answer(sender, serial, ASK_AGAIN)
        due: list[ScriptRequest] = []
        for serial in new:
            name, on_done = request_name(boot_id, serial), partial(self._on_done, sender, serial)
            prepared = self._preparer.prepare(name, texts[serial], on_done, self._restore_codes)
            if isinstance(prepared, ScriptRequest):
                prepared.term = int(term)
                due.append(prepared)
            else:
                self._answer(sender, serial, prepared)
        if due:
            self._submit(due)

    def _find_sender(self, member_id: MemberId, boot_id: bytes, term: int) -> _Sender | None:
        """Return the record of a node process that forwards scripts, and create it if needed.

        Return None if that node is not a cluster member, or if this node is not the primary of
        ``term``. The caller then ignores the message.
        """
        node = self._node
        if not node.is_leader or term != node.term or node.membership.get(member_id) is None:
            return None
        if term != self._term:
            self._term, self._senders = term, {}
        if boot_id not in self._senders:
            self._senders[boot_id] = _Sender(member_id, boot_id)
        return self._senders[boot_id]

    def _restore_codes(self, request: ScriptRequest, codes: Mapping[bytes, bytes | None]) -> bool:
        """Look up the source of each script, and store it in ``request``.

        Return False if a script is unknown. The request needs its own reference to the source,
        because the script cache might evict the script before the request runs.
        """
        for sha, sent in codes.items():
            if sent is not None:
                self._cache.add_local(sent)
            if (code := self._cache.get(sha) if sent is None else sent) is None:
                return False
            request.codes[sha] = code
        request.commands = [
            (envelope, [argv[0], request.codes[argv[1]], *argv[2:]])
            if argv[0].upper() in WITH_CODE
            else (envelope, argv)
            for envelope, argv in request.commands
        ]
        return True

    def _on_done(self, sender: _Sender, serial: int, outcome: Outcome, index: int) -> None:
        """Send a secondary the result of its script request, if the request has changed nothing.

        This is not called for a request whose writes were committed. The secondary reads those
        replies from the log entry.
        """
        if isinstance(outcome, OutcomeUnknownError):
            # The script's writes may still be committed, so send nothing. The secondary will learn
            # the outcome from the log.
            return
        if isinstance(outcome, AskAgainError):
            replies = ASK_AGAIN
        elif isinstance(outcome, NoLeaderError | NotLeaderError):
            # This node can't act as the leader now. Do not answer, or the secondary would retry
            # here at once and fail again. Without an answer, the secondary resends the request
            # after a delay. If the secondary applies an entry of a later term meanwhile, it knows
            # that the request was not executed.
            self._record_no_effect(sender, serial)
            return
        elif isinstance(outcome, RaftError) and not isinstance(outcome, OutdatedError):
            replies = encode_outcome(from_raft(outcome))
        else:
            replies = encode_outcome(outcome)
        self._answer(sender, serial, replies)

    def _record_no_effect(self, sender: _Sender, serial: int) -> None:
        with self._lock:
            if serial >= sender.floor:
                sender.without_effect.add(serial)

    def _answer(self, sender: _Sender, serial: int, replies: Sequence[bytes]) -> None:
        self._record_no_effect(sender, serial)
        name, index = request_name(sender.boot_id, serial), self._machine.store.applied_index
        self._send(sender.member_id, [OUTCOME_MESSAGE, name, b"%d" % index, *replies])
