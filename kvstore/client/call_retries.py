"""Decides whether the client library may retry a request.

A ``Call`` holds the retry state of one request, and implements the rules at the top of
``kvstore/client/client.py``. A ``SessionHandle`` gives each write a serial number, by which the
cluster recognizes a retry. A ``Call`` belongs to the thread that creates it, and a
``SessionHandle`` is shared by all threads of a process. This module does no I/O and takes no locks.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final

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
from kvstore.store.commands.registry import has_write_subcommand, keys_of, lookup, wait_ms
from kvstore.store.data.stream.stream_commands import parse_xread

OPEN_SESSION = [b"SESSION", b"OPEN"]
_EXEC: Final = encode_request([b"EXEC"])
BLOCK_FOREVER_S: Final = 24 * 3600.0  # stands in for "forever", because timeouts must be finite


class SessionHandle:
    """The client's side of a Raft client session: it gives each write a serial number.

    The cluster recognizes a retried write by the session id and that number
    (``kvstore/store/state/sessions.py``). All threads of a process share one session.
    """

    def __init__(self, session_id: int) -> None:
        self.id = session_id
        self._serials = itertools.count(1)
        # The serial number of the latest write. If threads race to set it, it may be slightly too
        # low. That is harmless, because it only has to be below all future numbers.
        self._last_serial = 0
        # For each call in progress, the lowest serial number that it may still send or retry.
        self._lowest: dict[object, int] = {}

    def begin(self, caller: object, lowest: int) -> int:
        """Register a call, and return the lowest serial number that any call may still send.

        The result is sent with each write. The cluster can then drop its cached replies for all
        lower numbers.

        ``caller`` identifies the call. ``lowest`` is the number of this call's oldest unanswered
        write, or 0 if it has no number yet.
        """
        self._lowest[caller] = lowest or self._last_serial + 1
        # Copy the dict, because other threads may change it. Missing a call that begins right now
        # is harmless, because its serial numbers will be higher than ours.
        return min(self._lowest.copy().values())

    def next_serial(self) -> int:
        """Return the serial number for a new write. The caller must call ``begin`` first."""
        serial = self._last_serial = next(self._serials)
        return serial

    def end(self, caller: object) -> None:
        """Unregister a finished call.

        ``begin`` then ignores the call's serial numbers, so the cluster may drop the replies that
        it has cached for this call.
        """
        self._lowest.pop(caller, None)


class Call:
    """One request, with the state that decides whether a retry is safe.

    ``argv`` is the command. ``before`` or ``after`` may give a second write, which is sent in the
    same MULTI/EXEC. Each write has its own serial number, so a retry applies neither twice.

    ``open`` is true while the request still has to be sent or retried. Once it is false, ``reply``
    is the final result.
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
        # The number of replies to skip. With ``before`` or ``after``, the two commands are sent in
        # a MULTI, so two QUEUED replies precede the reply to EXEC.
        self.more_replies = 2 if before or after else 0
        # ``wait_s`` is how long a command such as BLPOP may block. It is added to the timeout.
        self._reads, self.in_session, self.repeatable, self.wait_s = _classify_request(argv)
        self._session: SessionHandle | None = None
        # The serial number of each write. ``prepare`` assigns them before the first attempt.
        self._serials: list[int] = []
        self._maybe_done = False  # whether an earlier attempt may have been applied
        self.open = True
        self.reply: Reply = None
        self.data = b"" if self.in_session else encode_request(argv)

    @property
    def serial(self) -> int:
        """The serial number of the call's first write, or 0 if none is assigned yet."""
        return self._serials[0] if self._serials else 0

    @property
    def argv(self) -> list[bytes]:
        """The main command, without the constructor's ``before`` or ``after`` command."""
        return self._writes[self._answer_at]

    @property
    def may_have_taken_effect(self) -> bool:
        """Whether an attempt to execute this request may already have changed data."""
        return self._maybe_done or not (self._reads or self.open)

    def bind_session(self, session: SessionHandle) -> None:
        """Use this client session for the next attempt.

        If the write was already sent in another session and may have been applied, fail the call
        instead. The cluster detects duplicates only within a session, so it could apply the write
        twice.
        """
        if self._session is session:
            return
        if self._maybe_done:
            self.on_reply(NoSessionError("the session that had it has ended"))
        else:
            self._session, self._serials = session, []

    def prepare(self, first_unanswered: int) -> None:
        """Encode the next attempt into ``data``.

        A retry gives each write the same number as before, so the cluster can detect the duplicate.
        """
        assert self._session is not None
        self._serials = self._serials or [self._session.next_serial() for _ in self._writes]
        self.data = b""
        for serial, argv in zip(self._serials, self._writes, strict=True):
            numbers = b"%d %d %d" % (self._session.id, serial, first_unanswered)
            self.data += encode_request([b"SESSION", b"DO", *numbers.split(), *argv])
        if self.more_replies:
            self.data += _EXEC

    def on_reply(self, reply: Reply) -> None:
        """Record a node's reply, and set ``self.open`` to whether the request needs a retry."""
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
                # The node rejected the session, and no attempt was applied. So it is safe to retry
                # in a new session.
                self._session = None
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
        """Fail this call with ``error`` if it needs a session, because none could be opened.

        Other calls, such as reads and scripts, are not affected.
        """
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
        # The last attempt was certainly not applied, but an earlier attempt may have been. So
        # report an unknown outcome.
        #
        # The exception is an error such as WRONGTYPE for a deduplicated write (``in_session``). All
        # attempts of such a write share one result, so the error is final.
        if not (self.in_session and isinstance(reply, MismatchError | BadRequestError)):
            message = f"An earlier attempt may have been done. The last one was not: {reply}"
            self.reply = OutcomeUnknownError(message)


def fail_overtaken_reads(pipeline: Sequence[Call]) -> None:
    """Fail the reads of a pipeline that are no longer safe to retry.

    For example, in ``GET a``, ``SET a 1``, the GET may have failed while the SET was applied. A
    retry of the GET would then see a write that the caller sent after it.
    """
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
    """Return whether the request is a read, and the set of keys that it accesses.

    If the request may access any key, as a script may, the set is ``{None}``.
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


def _has_noack(argv: list[bytes]) -> bool:
    """Whether an XREADGROUP has the option NOACK."""
    try:
        return parse_xread(argv).no_ack
    except BadRequestError:
        return False


def _classify_request(argv: list[bytes]) -> tuple[bool, bool, bool, float]:
    """Return how a request may be retried, as a tuple of four values.

    1. Whether it is treated as a read, so that executing it twice is harmless.
    2. Whether it is a write that must be sent in a client session, which detects duplicates.
    3. Whether it may be retried even if an earlier attempt may have been executed.
    4. How many seconds it may block.
    """
    try:
        spec = lookup(argv)
    except BadRequestError:
        # The command is invalid, or only a newer server knows it. Let the server decide, and assume
        # that a retry is not safe.
        return False, False, False, 0.0
    # A command with one of these flags can't be retried like a read. For example, PUBLISH has the
    # flag "primary", and a retry would deliver its message twice. SESSION OPEN is exempted below,
    # because a duplicate session just expires unused.
    changes = spec.flags & {"write", "admin", "script", "primary"}
    # CLIENT KILL is not safe to retry, because it would also kill the clients that have reconnected
    # since the first attempt.
    kills = spec.name == "CLIENT" and argv[1].upper() in (b"KILL", b"UNBLOCK")
    reads = not (changes or kills or has_write_subcommand(spec, argv)) or argv == OPEN_SESSION
    # A blocking command such as BLPOP can be retried like a read. If the server knows that its
    # reply did not reach the client, it puts the popped element back.
    wait_s = _block_time_s(argv) if "blocking" in spec.flags else 0.0
    if wait_s and spec.name == "XREADGROUP" and _has_noack(argv):
        # Never retry a blocking XREADGROUP with NOACK. If its reply was lost, the entries count as
        # delivered but are not pending, so a retry would skip them. The cluster's cache of replies
        # for retries can't help, because it does not cover blocking commands.
        return False, False, False, wait_s
    reads |= wait_s > 0
    in_session = "write" in spec.flags and spec.name != "SESSION" and not reads
    return reads, in_session, reads or in_session, wait_s
