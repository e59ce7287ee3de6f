"""The primary's side of forwarded scripts: runs each request at most once, and answers it.

``kvstore/scripts/forwarded.py`` is the other side, and has the rules that both rest on.

Rule 1: only the primary of the term that a request names looks at it. Any other node stays silent,
because it can't know whether the request has run.
Rule 2: the primary remembers each serial that it has started, until the sender's floor passes it. A
repeated message starts nothing.
Rule 3: a request that had an effect is answered by the log, and never by a message. One that had
none is answered by a message. If that is lost, the repeated request gets ASK_AGAIN, so no reply has
to be kept.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from kvstore.errors import from_raft
from kvstore.persistence.state_machine import StoreMachine
from kvstore.protocol.replies import Argv
from kvstore.scripts.forward_encoding import (
    ASK_AGAIN,
    OUTCOME_MESSAGE,
    WITH_CODE,
    encode_outcome,
    request_name,
)
from kvstore.scripts.forward_preparer import RequestPreparer
from kvstore.scripts.script_cache import ScriptCache
from kvstore.scripts.script_request import Outcome, ScriptRequest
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
    """What the primary knows about one process's requests in one term."""

    member_id: MemberId
    boot_id: bytes
    floor: int = 0  # lower serials are settled
    started: set[int] = field(default_factory=set)
    without_effect: set[int] = field(default_factory=set)  # those of ``started`` that have ended so

    def raise_floor(self, floor: int) -> None:
        """Forget the serials below ``floor``."""
        # A sender's first floor in a term may be high, so walk the shorter of the two.
        passed = range(self.floor, floor)
        settled = (
            passed if len(passed) < len(self.started) else [s for s in self.started if s < floor]
        )
        self.started.difference_update(settled)
        self.without_effect.difference_update(settled)
        self.floor = max(self.floor, floor)


class ScriptReceiver:
    """Runs the script requests that other nodes send to this primary. Any thread."""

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
        """``send`` sends an app message. ``submit`` is the script scheduler's."""
        self._node = node
        self._machine = machine
        self._cache = cache
        self._preparer = preparer
        self._send = send
        self._submit = submit
        self._lock = threading.Lock()  # guards the fields below, and those of each sender
        self._term = 0
        self._senders: dict[bytes, _Sender] = {}  # in ``_term``, by boot id

    def on_message(
        self, member_id: bytes, boot_id: bytes, term: bytes, floor: bytes, *requests: bytes
    ) -> None:
        """Handle RUN: start the new requests. Continues in ``_on_done`` for each."""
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
        """The record of a process; None unless it is a member's, and this node leads that term."""
        node = self._node
        if not node.is_leader or term != node.term or node.membership.get(member_id) is None:
            return None
        if term != self._term:
            self._term, self._senders = term, {}
        if boot_id not in self._senders:
            self._senders[boot_id] = _Sender(member_id, boot_id)
        return self._senders[boot_id]

    def _restore_codes(self, request: ScriptRequest, codes: Mapping[bytes, bytes | None]) -> bool:
        """Give the request its scripts, so that none is evicted before it runs. False if one is missing."""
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
        """Answer a request that has ended without an effect: see rule 3."""
        if isinstance(outcome, OutcomeUnknownError):
            return  # the log will tell
        if isinstance(outcome, AskAgainError):
            replies = ASK_AGAIN
        elif isinstance(outcome, NoLeaderError | NotLeaderError):
            # It would fail again now. So wait until it is repeated, or a later term settles it.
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
