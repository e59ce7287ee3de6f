"""Batch sessions: the replicated state that makes a connection's requests execute exactly once.

A client sends its requests in numbered *batches*, one at a time (``kvstore/client_state/batch_session.py``
has the wire protocol). Each logged command carries a ``BatchTag``: the session, the batch number,
the attempt, and the command's position in the batch. After a lost connection the client makes
another attempt at any node, which first commits a *fence*:

    FENCE session batch attempt     end all earlier attempts at this batch
    KEEP reply...                   tagged: keep the replies of a step that the script worker has
                                    run; there are none if they were too large

Rule 1: tags only grow. A command below the session's (batch, attempt, position) does nothing. So a
frozen node that wakes up can't execute an attempt that was fenced.
Rule 2: the first command opens the session, if its batch is above the *floor*: the highest batch
of any dropped session. So a missing session has certainly executed nothing of such a batch.
Rule 3: batch numbers follow cluster time, so that new batches are above the floor. A wrong clock
can cause an ``EXPIRED`` error, but no duplicate.
Rule 4: kept replies are *not* part of the replicated state, because that of a read such as
RANDOMKEY differs between nodes. They are saved with their session, but left out of the hash and out
of the decision which session is dropped. Each node discards them by its own budget.
Rule 5: the undo record of an acknowledged pop *is* replicated, for ONCE NACK. It stays until the
batch after the ACK's, or until newer ones exceed a budget that is the same on all nodes.

``kvstore/state/store.py`` calls this while it applies an entry, under the store lock.
"""

from __future__ import annotations

import math
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final
from zlib import crc32

from kvstore.data.engine.dirty_rows import DirtyTracker, SessionRow
from kvstore.errors import KVError, OutcomeUnknownError
from kvstore.protocol.batch_tag import IS_RESP3, BatchTag
from kvstore.protocol.replies import Argv, Reply, reply_size_bytes
from kvstore.protocol.resp import encode_reply
from kvstore.protocol.timeouts import BATCH_SESSION_TTL_S
from kvstore.state.entry_payload import decode_argvs, encode_argvs

BATCH_SESSION_TTL_MS: Final = 1000 * BATCH_SESSION_TTL_S
BATCH_SESSIONS_MAX: Final = 20_000  # beyond this, the least recently used one is dropped
# The kept replies of one batch, and those of all sessions on one node.
BATCH_REPLIES_BYTES_MAX: Final = 1024 * 1024
ALL_REPLIES_BYTES_MAX: Final = 64 * 1024 * 1024
UNDO_RECORDS_BYTES_MAX: Final = 64 * 1024 * 1024  # of all sessions; a larger one is kept alone
SHORT_REPLY_BYTES: Final = 64  # see ``is_always_kept``
SHORT_ERROR_BYTES: Final = 1024  # only a script that has run makes a longer one
# The memory that they take beside the bytes of replies.
SESSION_OVERHEAD_BYTES: Final = 500
REPLY_OVERHEAD_BYTES: Final = 120

# The rows share a table with ``kvstore/state/sessions.py``, whose ids are lower. The floor has this
# row id, and a session has this plus its id.
FLOOR_ROW: Final = 1 << 62
SESSION_ID_MAX: Final = FLOOR_ROW - 1

# One encoded reply; or one for each store command of a transaction. None: they were too large.
KeptReply = Sequence[bytes] | None
WATCH_FAILED: Final = (b"",)  # that of a transaction whose watched key had changed

_NEVER_MS: Final = 2**63
_NS_PER_MS: Final = 10**6
_FLOOR: Final = struct.Struct(">Q")
_pack_for_hash = struct.Struct(">QQHHQ").pack
# Batch, attempt, done_count, used_ms, used_order, settled_pop, whether replies are kept. Then each
# reply as an argument list: its position, "+" (or "-" if it was too large), and its parts.
_ROW: Final = struct.Struct(">QHHQQQ?")
_UNDO_POSITION: Final = -1  # in a row, the undo record looks like a reply at this position


class BatchExpiredError(KVError):
    """The batch is too old to open a session. Neither this command nor the rest will execute."""

    resp_code = "EXPIRED"


class ResumeError(OutcomeUnknownError):
    """This attempt at a batch can't go on. The client resumes the batch, preferably elsewhere."""

    resp_code = "RESUME"


class BatchSession:
    """The progress of one client's latest batch, and the replies that this node keeps for it."""

    __slots__ = (
        *("attempt", "batch", "done_count", "hash", "id"),
        *("read_versions", "replies", "replies_bytes"),
        *("settled_pop", "undo_record", "used_ms", "used_order"),
    )

    def __init__(self, session_id: int) -> None:
        self.id = session_id
        self.batch = self.attempt = 0
        self.done_count = 0  # the commands before this position are executed, or never will be
        # The batch of the latest blocking pop that stays in effect although its delivery is gone.
        self.settled_pop = 0
        self.undo_record = b""  # of that pop, while ONCE NACK can requeue it
        self.used_ms = 0
        self.used_order = 0  # restores the order of last use after a restart
        self.hash = 0
        # By position. A missing one was not executed. None: this node has discarded them all.
        self.replies: dict[int, KeptReply] | None = {}
        self.replies_bytes = 0
        # By position, ``versions_digest`` of each read whose reply was too large. They are not saved.
        self.read_versions: dict[int, bytes] | None = None

    def compute_hash(self) -> int:
        """Its share of the state hash, which leaves out the replies."""
        head = _pack_for_hash(self.id, self.batch, self.attempt, self.done_count, self.settled_pop)
        return crc32(self.undo_record, crc32(head)) if self.undo_record else crc32(head)

    def to_row(self) -> bytes:
        """Serialize everything but the id."""
        progress = self.batch, self.attempt, self.done_count, self.used_ms, self.used_order
        head = _ROW.pack(*progress, self.settled_pop, self.replies is not None)
        kept = self.replies
        if self.undo_record:
            kept = {**(kept or {}), _UNDO_POSITION: (self.undo_record,)}
        if not kept:
            return head
        replies = [
            [b"%d" % position, b"-" if reply is None else b"+", *(reply or ())]
            for position, reply in kept.items()
        ]
        return head + encode_argvs(0, replies)

    @classmethod
    def from_row(cls, session_id: int, data: bytes) -> BatchSession:
        """The session that ``to_row`` turned into ``data``. Raises ValueError or struct.error."""
        session = cls(session_id)
        *progress, session.settled_pop, has_replies = _ROW.unpack_from(data)
        session.batch, session.attempt, session.done_count, session.used_ms, session.used_order = (
            progress
        )
        rows = decode_argvs(data[_ROW.size :])[1] if len(data) > _ROW.size else ()
        replies = {
            int(position): parts if sign == b"+" else None for position, sign, *parts in rows
        }
        (session.undo_record,) = replies.pop(_UNDO_POSITION, None) or (b"",)
        session.hash = session.compute_hash()
        session.replies = {**replies} if has_replies else None
        session.replies_bytes = sum(map(_size_bytes, replies.values()))
        return session


def encode_kept(tag: BatchTag, argv: Argv, reply: Reply) -> KeptReply:
    """Encode what a session keeps of a command that had this reply."""
    if argv[0] == b"KEEP":
        return argv[1:] or None
    if reply_size_bytes(reply) > BATCH_REPLIES_BYTES_MAX:
        return None
    protocol = 3 if tag.flags & IS_RESP3 else 2
    if argv[0] != b"EXEC":
        return (encode_reply(reply, protocol),)
    return (
        [encode_reply(each, protocol) for each in reply]
        if isinstance(reply, list)
        else WATCH_FAILED
    )


def is_always_kept(reply: Sequence[bytes]) -> bool:
    """Whether a reply is kept even if its batch is over the limit.

    Errors are, because a reply that was too large counts as proof that its command was executed.
    """
    is_error = all(part[:1] == b"-" for part in reply)
    return sum(map(len, reply)) <= (SHORT_ERROR_BYTES if is_error else SHORT_REPLY_BYTES)


def _size_bytes(reply: KeptReply) -> int:
    return REPLY_OVERHEAD_BYTES + sum(map(len, reply or ()))


class BatchSessions:
    """The table of batch sessions, in order of last use."""

    def __init__(self, dirty: DirtyTracker[int]) -> None:
        self.floor = 0
        self.hash = 0  # the floor plus the hashes of all sessions: part of the state hash
        self.expires_ms = _NEVER_MS  # no session expires before this timestamp
        self._dirty = dirty
        self._sessions: OrderedDict[int, BatchSession] = OrderedDict()
        self._used_order = 0
        self._with_undo_record: OrderedDict[int, BatchSession] = OrderedDict()  # in the same order
        self._undo_records_bytes = 0
        # Local to this node: the sessions that have kept replies, the oldest batch first.
        self._with_replies: OrderedDict[int, BatchSession] = OrderedDict()
        self._replies_bytes = 0

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def memory_bytes(self) -> int:
        """An estimate of what the sessions, their replies and their undo records take on this node."""
        kept_bytes = self._replies_bytes + self._undo_records_bytes
        return SESSION_OVERHEAD_BYTES * len(self._sessions) + kept_bytes

    def get(self, session_id: int) -> BatchSession | None:
        return self._sessions.get(session_id)

    def refusal(self, tag: BatchTag, now_ms: int) -> BatchExpiredError | ResumeError | None:
        """The error if the command with this tag must not execute; else None."""
        session_id, batch, attempt, position, _ = tag
        if batch > max(self.floor, now_ms * _NS_PER_MS) + BATCH_SESSION_TTL_MS * _NS_PER_MS:
            # As the floor, this number would expire the batches of all other clients.
            return ResumeError("the batch number is far ahead of cluster time: see ONCE HELLO")
        session = self._sessions.get(session_id)
        if session is None:
            if batch > self.floor:
                return None
            return BatchExpiredError("the batch is older than a session that has been dropped")
        if (batch, attempt, position) < (session.batch, session.attempt, session.done_count):
            return ResumeError("this attempt at the batch has been superseded")
        return None

    def are_independent(self, session_ids: Sequence[int]) -> bool:
        """Whether a command of one of these sessions can't cause the refusal of another's.

        It can if a session is named twice, or if opening one drops another and raises the floor.
        """
        distinct = {*session_ids}
        new_count = sum(session_id not in self._sessions for session_id in distinct)
        return len(distinct) == len(session_ids) and len(self) + new_count <= BATCH_SESSIONS_MAX

    def fence(self, session_id: int, batch: int, attempt: int, now_ms: int) -> None:
        """End all earlier attempts at a batch. Raises the error of ``refusal``."""
        if refusal := self.refusal(BatchTag(session_id, batch, attempt, 2**16, 0), now_ms):
            raise refusal
        self._advance(session_id, batch, attempt, 0, now_ms)

    def keep(
        self,
        tag: BatchTag,
        reply: KeptReply,
        now_ms: int,
        count: int = 1,
        *,
        bytes_max: float = math.inf,
    ) -> None:
        """Record ``count`` executed commands, from ``tag`` on, that all had this reply.

        ``bytes_max`` is this node's budget for the replies of all sessions, if it is a lower one.
        """
        session_id, batch, attempt, position, _ = tag
        session = self._advance(session_id, batch, attempt, position + count, now_ms)
        if session.replies is None:
            return
        size_bytes = _size_bytes(reply)
        is_over = session.replies_bytes + size_bytes > BATCH_REPLIES_BYTES_MAX
        if is_over and reply and not is_always_kept(reply):
            reply, size_bytes = None, REPLY_OVERHEAD_BYTES
        if count == 1:
            session.replies[position] = reply
        else:
            session.replies.update(dict.fromkeys(range(position, position + count), reply))
        session.replies_bytes += size_bytes * count
        self._replies_bytes += size_bytes * count
        self._with_replies[session_id] = session
        while self._replies_bytes > min(ALL_REPLIES_BYTES_MAX, bytes_max):
            oldest = next(iter(self._with_replies.values()))
            self._touch(oldest.id)
            self._discard_replies(oldest)

    def keep_versions(self, tag: BatchTag, versions_digest: Callable[[], bytes | None]) -> None:
        """After ``keep``: note the versions of a read's keys if its reply was too large.

        While they stay the same, a later attempt can read again.
        """
        session = self._sessions[tag.session]
        is_too_large = (session.replies or {}).get(tag.position, ()) is None
        if is_too_large and (found := versions_digest()) is not None:
            session.read_versions = session.read_versions or {}
            session.read_versions[tag.position] = found

    def _advance(
        self, session_id: int, batch: int, attempt: int, done_count: int, now_ms: int
    ) -> BatchSession:
        """Move a session forward, or open it."""
        self._touch(session_id)
        session = self._sessions.get(session_id)
        if session is None:
            if len(self._sessions) >= BATCH_SESSIONS_MAX:
                self._drop(self._oldest())
            self.expires_ms = min(self.expires_ms, now_ms + BATCH_SESSION_TTL_MS)
            session = self._sessions[session_id] = BatchSession(session_id)
        else:
            self._sessions.move_to_end(session_id)
        if session.undo_record:
            self._with_undo_record.move_to_end(session_id)
            if session.batch not in (batch, session.settled_pop):  # the ACK's batch is over
                self._discard_undo_record(session)
        if batch != session.batch:  # the client has all replies to the previous one
            self._discard_replies(session)
            session.batch, session.done_count, session.replies = batch, 0, {}
        session.attempt = attempt
        if done_count > session.done_count:
            session.done_count = done_count
        session.used_ms = now_ms
        session.used_order = self._used_order = self._used_order + 1
        self._update_hash(session)
        return session

    def is_pop_settled(self, session_id: int, batch: int) -> bool:
        """Whether the blocking pop of this batch stays in effect, although its delivery is gone."""
        session = self._sessions.get(session_id)
        return session is not None and session.settled_pop == batch != 0

    def set_settled_pop(self, session_id: int, batch: int) -> None:
        """Set what ``is_pop_settled`` reports; 0 for none. Does nothing without such a session.

        The undo record of the previous pop is discarded.
        """
        if session := self._sessions.get(session_id):
            self._discard_undo_record(session)  # first: a save in progress needs the old row
            session.settled_pop = batch
            self._update_hash(session)

    def keep_undo_record(
        self, session_id: int, record: bytes, now_ms: int, *, bytes_max: int | None
    ) -> None:
        """Keep the undo record of the pop that has just been settled. The oldest ones make room.

        ``bytes_max`` is the budget under a memory limit. It must be the same on all nodes.
        """
        session = self._sessions.get(session_id)
        if session is None or (bytes_max is not None and len(record) > bytes_max):
            return
        others_bytes_max = min(UNDO_RECORDS_BYTES_MAX, bytes_max or math.inf) - len(record)
        while self._with_undo_record and self._undo_records_bytes > others_bytes_max:
            self._discard_undo_record(next(iter(self._with_undo_record.values())))
        self._touch(session_id)
        session.undo_record = record
        self._with_undo_record[session_id] = session
        self._undo_records_bytes += len(record)
        # This counts as a use, so that ``load`` finds the same order.
        self._advance(session_id, session.batch, session.attempt, 0, now_ms)

    def undo_record(self, session_id: int, batch: int) -> bytes:
        """The undo record of this batch's acknowledged pop; empty if it is not kept."""
        session = self._sessions.get(session_id)
        return session.undo_record if session and session.settled_pop == batch else b""

    def _discard_undo_record(self, session: BatchSession) -> None:
        self._touch(session.id)
        self._with_undo_record.pop(session.id, None)
        self._undo_records_bytes -= len(session.undo_record)
        session.undo_record = b""
        self._update_hash(session)

    def _touch(self, session_id: int) -> None:
        if self._dirty.touch(FLOOR_ROW + session_id) and (session := self.get(session_id)):
            kept_bytes = session.replies_bytes + len(session.undo_record)
            self._dirty.count_dirty(SESSION_OVERHEAD_BYTES + kept_bytes)

    def _update_hash(self, session: BatchSession) -> None:
        new_hash = session.compute_hash()
        self.hash += new_hash - session.hash
        session.hash = new_hash

    def _discard_replies(self, session: BatchSession) -> None:
        self._with_replies.pop(session.id, None)
        self._replies_bytes -= session.replies_bytes
        session.replies, session.replies_bytes, session.read_versions = None, 0, None

    def _oldest(self) -> BatchSession:
        return next(iter(self._sessions.values()))

    def _drop(self, session: BatchSession) -> None:
        self._touch(session.id)
        self._discard_replies(session)
        if session.undo_record:
            self._discard_undo_record(session)
        del self._sessions[session.id]
        self.hash -= session.hash
        if session.batch > self.floor:
            self._dirty.touch(FLOOR_ROW)
            self.hash += session.batch - self.floor
            self.floor = session.batch

    def expire(self, now_ms: int) -> None:
        """Drop the sessions that were not used for BATCH_SESSION_TTL_MS."""
        while self._sessions:
            oldest = self._oldest()
            self.expires_ms = oldest.used_ms + BATCH_SESSION_TTL_MS
            if self.expires_ms > now_ms:
                return
            self._drop(oldest)
        self.expires_ms = _NEVER_MS

    def drop_all(self) -> None:
        """Drop all sessions, as after a restore: their clients may have gone on since the backup."""
        self.expire(_NEVER_MS)

    # ---- To the disk and back ----

    def row(self, row_id: int) -> SessionRow | None:
        """The row with this id for the disk; None if there is none."""
        if row_id == FLOOR_ROW:
            return (row_id, _FLOOR.pack(self.floor)) if self.floor else None
        session = self._sessions.get(row_id - FLOOR_ROW)
        return None if session is None else (row_id, session.to_row())

    def load(self, rows: Iterable[SessionRow]) -> None:
        """Fill an empty table with the rows that ``row`` returned. Raises ValueError or struct.error."""
        found = []
        for row_id, data in rows:
            if row_id == FLOOR_ROW:
                (self.floor,) = _FLOOR.unpack(data)
            else:
                found.append(BatchSession.from_row(row_id - FLOOR_ROW, data))
        for session in sorted(found, key=attrgetter("used_order")):
            self._sessions[session.id] = session
            self._used_order = session.used_order
            self.expires_ms = min(self.expires_ms, session.used_ms + BATCH_SESSION_TTL_MS)
            if session.undo_record:
                self._with_undo_record[session.id] = session
                self._undo_records_bytes += len(session.undo_record)
            if session.replies:
                self._with_replies[session.id] = session
                self._replies_bytes += session.replies_bytes
        self.hash = self.recompute_hash()

    def recompute_hash(self) -> int:
        """Recompute ``hash`` from the sessions themselves, to verify it."""
        return self.floor + sum(session.compute_hash() for session in self._sessions.values())
