"""``Call``: the retry state of one request in the client library.

This module implements the retry rules at the top of ``kvstore/client/client.py``. It does no I/O
and takes no locks. A ``Call`` belongs to the thread that creates it, and a ``SessionHandle`` is
shared by all threads of a process.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final

from kvstore.commands.registry import has_write_subcommand, keys_of, lookup, wait_ms
from kvstore.errors import (
    AnswerForgottenError,
    BadRequestError,
    BusyError,
    KVError,
    MismatchError,
    NoPrimaryError,
    NoSessionError,
    OutcomeUnknownError,
    SerialReusedError,
)
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request

OPEN_SESSION = [b"SESSION", b"OPEN"]
_EXEC: Final = encode_request([b"EXEC"])
BLOCK_FOREVER_S: Final = 24 * 3600.0  # stands in for "forever", because timeouts must be finite


class SessionHandle:
    """The client's side of a session: its id, and the serials for writes.

    Calls of many threads may be in flight in it. The cluster's record of the session is in
    ``kvstore/state/sessions.py``.
    """

    def __init__(self, session_id: int) -> None:
        self.id = session_id
        self._serials = itertools.count(1)
        self._last_serial = 0  # a recently issued serial; all future serials are higher
        # For each call in progress (keyed by its caller token), the lowest serial that it may still
        # send.
        self._lowest: dict[object, int] = {}

    def begin(self, caller: object, lowest: int) -> int:
        """Register a call in progress, and return the lowest serial that any call may still send.

        The cluster must keep the cached replies from that serial on. ``lowest`` is the lowest
        serial that ``caller`` will send, or 0 if it has no serial yet.
        """
        self._lowest[caller] = lowest or self._last_serial + 1
        # A caller that registers after this copy gets higher serials, so it cannot lower the
        # minimum. The copy is needed because a dict cannot be iterated while other threads change
        # it.
        return min(self._lowest.copy().values())

    def next_serial(self) -> int:
        """Return the serial for a new write. The caller must have called ``begin`` first."""
        serial = self._last_serial = next(self._serials)
        return serial

    def end(self, caller: object) -> None:
        """Unregister a caller, whose serials will not be retried."""
        self._lowest.pop(caller, None)


class Call:
    """One request, with the state that decides whether a retry is safe.

    A write may be sent in a transaction with a second write before or after it. Each write has its
    own serial, so neither is applied twice.

    Invariant: once ``open`` is false, ``reply`` is what the caller gets.
    """

    __slots__ = (
        *("_answer_at", "_maybe_done", "_reads", "_serials", "_session", "_writes"),
        *("data", "in_session", "more_replies", "open", "repeatable", "reply", "wait_s"),
    )

    def __init__(
        self, argv: list[bytes], before: list[bytes] | None = None, after: list[bytes] | None = None
    ) -> None:
        self._writes = [each for each in (before, argv, after) if each]
        # The index of the reply to ``argv`` within the reply to EXEC.
        self._answer_at = 1 if before else 0
        # For a transaction, the number of QUEUED replies that precede the reply to EXEC. If it is
        # not 0, MULTI has to be sent before ``data``.
        self.more_replies = 2 if before or after else 0
        # ``wait_s`` is how long a blocking command may block, which extends the timeout.
        self._reads, self.in_session, self.repeatable, self.wait_s = _classify_request(argv)
        self._session: SessionHandle | None = None
        self._serials: list[int] = []  # one for each write; empty until ``prepare``
        self._maybe_done = False  # whether an earlier attempt may have been applied
        self.open = True
        self.reply: Reply = None
        self.data = b"" if self.in_session else encode_request(argv)

    @property
    def serial(self) -> int:
        """The serial of the call's first write, or 0 if none is assigned yet."""
        return self._serials[0] if self._serials else 0

    @property
    def argv(self) -> list[bytes]:
        """The request whose reply the caller gets."""
        return self._writes[self._answer_at]

    @property
    def may_have_taken_effect(self) -> bool:
        """Whether the request may have changed something by now."""
        return self._maybe_done or not (self._reads or self.open)

    def bind_session(self, session: SessionHandle) -> None:
        """Use this session for the next attempt.

        If an attempt in another session may have been applied, fail the call instead, because the
        new session could not detect the duplicate.
        """
        if self._session is session:
            return
        if self._maybe_done:
            self.on_reply(NoSessionError("the session that had it has ended"))
        else:
            self._session, self._serials = session, []

    def prepare(self, first_unanswered: int) -> None:
        """Encode the next attempt into ``data``, and assign serials if the call has none."""
        assert self._session is not None
        self._serials = self._serials or [self._session.next_serial() for _ in self._writes]
        self.data = b""
        for serial, argv in zip(self._serials, self._writes, strict=True):
            numbers = b"%d %d %d" % (self._session.id, serial, first_unanswered)
            self.data += encode_request([b"SESSION", b"DO", *numbers.split(), *argv])
        if self.more_replies:
            self.data += _EXEC

    def on_reply(self, reply: Reply) -> None:
        """Handle a node's reply. The call stays open if a retry is safe and may help."""
        if self.more_replies and isinstance(reply, list):
            reply = reply[self._answer_at]
        self.reply = reply
        match reply:
            case AnswerForgottenError():
                self.open = False
            case OutcomeUnknownError():
                self._maybe_done = not self._reads
                self.open = self.repeatable
            case NoSessionError() | SerialReusedError() if self.serial and not self._maybe_done:
                self._session = None  # nothing was applied, so retry in a new session
            case KVError():
                self.open = reply.retryable
            case _:
                self.open = False
        if not self.open:
            self._close()

    def on_reply_lost(self, why: str) -> None:
        """Handle the loss of the reply to a request that was sent."""
        self.on_reply(OutcomeUnknownError(f"The answer was lost: {why}"))

    def on_session_refused(self, error: KVError) -> None:
        """Fail the call if it needs a session, because none can be opened."""
        if self.in_session:
            self.reply, self.open = error, False
            self._close()

    def on_timeout(self, why: str) -> None:
        """Fail the call because its deadline has passed."""
        if not isinstance(self.reply, BusyError):
            self.reply = NoPrimaryError(why)
        self.open = False
        self._close()

    def _close(self) -> None:
        reply = self.reply
        if not self._maybe_done or not isinstance(reply, KVError) or not reply.definite:
            return
        # An earlier attempt may have been applied, and this error only says that the last attempt
        # was not. So the outcome is unknown. The exception is an error from executing a write in a
        # session: the store deduplicates by serial, so that error is the result of all attempts.
        if not (self.in_session and isinstance(reply, MismatchError | BadRequestError)):
            message = f"An earlier attempt may have been done. The last one was not: {reply}"
            self.reply = OutcomeUnknownError(message)


def fail_overtaken_reads(pipeline: Sequence[Call]) -> None:
    """Fail each unanswered read whose retry could see a later write of the same pipeline."""
    written: set[bytes | None] = set()
    for call in reversed(pipeline):
        is_read, keys = _classify_key_access(call.argv)
        if not is_read:
            written |= keys if call.may_have_taken_effect else set()
        elif call.open and written and (None in keys or None in written or keys & written):
            call.open = False
            call.reply = OutcomeUnknownError(
                "This read got no reply, and a later write of the same pipeline may have changed "
                "its key. Read again to get the present value."
            )


def _classify_key_access(argv: list[bytes]) -> tuple[bool, set[bytes | None]]:
    """Return whether the request is a read, and the keys that it reads or writes.

    None in the set of keys means that the request may touch any key.
    """
    try:
        spec = lookup(argv)
        keys: set[bytes | None] = {*keys_of(spec, argv)}
    except BadRequestError:
        return False, set()
    if not spec.is_for_store:
        return False, set()
    if not keys or "script" in spec.flags or spec.name.startswith("SORT"):
        keys = {None}
    return "read" in spec.flags, keys


def _block_time_s(argv: list[bytes]) -> float:
    """Return how many seconds a blocking command may block, or 0 if it does not block."""
    try:
        duration_ms = wait_ms(argv)
    except BadRequestError:
        return 0.0
    return 0.0 if duration_ms is None else (duration_ms / 1000 or BLOCK_FOREVER_S)


def _classify_request(argv: list[bytes]) -> tuple[bool, bool, bool, float]:
    """Classify a request: (changes nothing, needs a session, always retryable, seconds it blocks)."""
    try:
        spec = lookup(argv)
    except BadRequestError:
        # The command is invalid, or only a newer server knows it. Let the server decide, and assume
        # that a retry is not safe.
        return False, False, False, 0.0
    # SESSION OPEN counts as a read below, because a duplicate session just expires unused. PUBLISH
    # (flag "primary") does not: it stores nothing, but subscribers would get the message twice.
    changes = spec.flags & {"write", "admin", "script", "primary"}
    # A second CLIENT KILL would hit the clients that have just reconnected.
    kills = spec.name == "CLIENT" and argv[1].upper() in (b"KILL", b"UNBLOCK")
    reads = not (changes or kills or has_write_subcommand(spec, argv)) or argv == OPEN_SESSION
    # A blocking command is retried like a read. The server requeues a popped element if its reply
    # certainly did not reach the client.
    wait_s = _block_time_s(argv) if "blocking" in spec.flags else 0.0
    reads |= wait_s > 0
    in_session = "write" in spec.flags and spec.name != "SESSION" and not reads
    return reads, in_session, reads or in_session, wait_s
