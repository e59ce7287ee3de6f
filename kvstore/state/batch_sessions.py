"""Batch sessions: the replicated state that makes a connection's requests execute exactly once.

A client sends its requests in numbered *batches*, one at a time
(``kvstore/client_state/batch_session.py`` has the wire protocol). Each logged command carries a
``BatchTag``: the session, the batch number, the attempt, and the command's position in the batch.
After a lost connection the client makes another attempt at any node, which first commits a *fence*:

    FENCE session batch attempt     end all earlier attempts at this batch
    KEEP reply...                   keep these replies, which the script worker has produced, under
                                    the command's tag; it has no arguments if they were too large

Rule 1: a session's (batch, attempt, position) only grows, and a command with a lower tag is not
executed. So a frozen node that wakes up can't execute an attempt that was fenced.

Rule 2: the *floor* is the highest batch number of any dropped session. A command opens a missing
session only if its batch is above the floor. For such a batch, a missing session proves that none
of its commands has been executed.

Rule 3: clients derive batch numbers from cluster time, so that new batches are above the floor. A
wrong clock can cause an ``EXPIRED`` error, but never a duplicate.

Rule 4: kept replies are *not* part of the replicated state, because the reply to a read such as
RANDOMKEY differs between nodes. They are saved with their session, but affect neither the state
hash nor the choice of the session to drop. Each node discards replies by its own memory budget.

Rule 5: the undo record of an acknowledged blocking pop *is* replicated, because ONCE NACK needs it
to put the element back. It is kept until the batch after the one with the ACK begins, or until
newer records exceed a budget that is the same on all nodes.

``kvstore/state/store.py`` calls this module while it applies an entry, under the store lock.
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
# Size limits for the kept replies of one batch, and for those of all sessions on one node.
BATCH_REPLIES_BYTES_MAX: Final = 1024 * 1024
ALL_REPLIES_BYTES_MAX: Final = 64 * 1024 * 1024
# The limit for the undo records of all sessions. A single larger record is kept, but alone.
UNDO_RECORDS_BYTES_MAX: Final = 64 * 1024 * 1024
SHORT_REPLY_BYTES: Final = 64  # a reply up to this size is kept even over the batch limit
SHORT_ERROR_BYTES: Final = 1024  # a longer error can only come from a script that has run
# The memory that a session and a kept reply use in addition to the reply's bytes.
SESSION_OVERHEAD_BYTES: Final = 500
REPLY_OVERHEAD_BYTES: Final = 120

# Batch sessions are saved in the same table as the sessions of ``kvstore/state/sessions.py``, which
# have lower row ids. The floor is saved under this row id, and a batch session under this number
# plus its id.
FLOOR_ROW: Final = 1 << 62
SESSION_ID_MAX: Final = FLOOR_ROW - 1

# A command's encoded reply. A transaction has one item for each command that the store executed.
# None means that the reply was too large to keep.
KeptReply = Sequence[bytes] | None
# The kept reply of a transaction that was aborted because a watched key had changed.
WATCH_FAILED: Final = (b"",)

_NEVER_MS: Final = 2**63
_NS_PER_MS: Final = 10**6
_FLOOR: Final = struct.Struct(">Q")
_pack_for_hash = struct.Struct(">QQHHQ").pack
# A saved session begins with batch, attempt, done_count, used_ms, used_order, settled_pop, and
# whether replies are kept. Each reply follows as an argument list: its position, "+" (or "-" if it
# was too large), and its parts.
_ROW: Final = struct.Struct(">QHHQQQ?")
_UNDO_POSITION: Final = -1  # the undo record is saved like a reply at this position


class BatchExpiredError(KVError):
    """The batch is too old to open a session. None of its remaining commands will execute."""

    resp_code = "EXPIRED"


class ResumeError(OutcomeUnknownError):
    """This attempt at a batch can't continue. The client should retry, preferably at another node."""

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
        # The batch number of the latest *settled* pop: a blocking pop that was acknowledged or
        # can't be undone, and so is no longer tracked as a delivery. 0 if there is none.
        self.settled_pop = 0
        self.undo_record = b""  # lets ONCE NACK put the settled pop's element back
        self.used_ms = 0
        self.used_order = 0  # restores the order of last use after a restart
        self.hash = 0
        # The kept replies by position in the batch. A command whose position is missing was not
        # executed. None means that this node has discarded all replies of the batch.
        self.replies: dict[int, KeptReply] | None = {}
        self.replies_bytes = 0
        # For each read whose reply was too large to keep, the ``versions_digest`` of its keys, by
        # position in the batch. This is not saved.
        self.read_versions: dict[int, bytes] | None = None

    def compute_hash(self) -> int:
        """Return this session's contribution to the state hash. Kept replies are left out."""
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
        """Deserialize a session from the output of ``to_row``. Raises ValueError or struct.error."""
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
    """Encode a command's reply for keeping in its batch session. Returns None if it is too large."""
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
    """Return whether a reply is short enough to be kept even if its batch is over the size limit.

    Errors may be longer than other replies. They must be kept, because a retry takes a reply that
    was dropped for its size as proof that the command was executed.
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
        # The sessions that have an undo record, also in order of last use.
        self._with_undo_record: OrderedDict[int, BatchSession] = OrderedDict()
        self._undo_records_bytes = 0
        # Local to this node: the sessions that have kept replies, the oldest batch first.
        self._with_replies: OrderedDict[int, BatchSession] = OrderedDict()
        self._replies_bytes = 0

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory of the sessions, their replies and their undo records."""
        kept_bytes = self._replies_bytes + self._undo_records_bytes
        return SESSION_OVERHEAD_BYTES * len(self._sessions) + kept_bytes

    def get(self, session_id: int) -> BatchSession | None:
        return self._sessions.get(session_id)

    def refusal(self, tag: BatchTag, now_ms: int) -> BatchExpiredError | ResumeError | None:
        """Return the error that forbids executing the command with this tag, or None if it may run."""
        session_id, batch, attempt, position, _ = tag
        if batch > max(self.floor, now_ms * _NS_PER_MS) + BATCH_SESSION_TTL_MS * _NS_PER_MS:
            # When this session is dropped, its batch number becomes the floor. A number this high
            # would then make the batches of all other clients count as expired.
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
        """Return True if no command of these sessions can cause another's to be refused.

        That could happen if a session is listed twice, or if opening a new session drops an old
        one, which raises the floor.
        """
        distinct = {*session_ids}
        new_count = sum(session_id not in self._sessions for session_id in distinct)
        return len(distinct) == len(session_ids) and len(self) + new_count <= BATCH_SESSIONS_MAX

    def fence(self, session_id: int, batch: int, attempt: int, now_ms: int) -> None:
        """End all earlier attempts at a batch. Raises the error that ``refusal`` returns, if any."""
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
        """Record that ``count`` commands from ``tag`` on were executed, and all had this reply.

        ``bytes_max`` is this node's budget for the replies of all sessions. It applies if it is
        lower than ALL_REPLIES_BYTES_MAX.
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
        """Record the versions of a read's keys, if its reply was too large to keep.

        Call this after ``keep``. A retry may repeat the read as long as the versions are unchanged.
        """
        session = self._sessions[tag.session]
        is_too_large = (session.replies or {}).get(tag.position, ()) is None
        if is_too_large and (found := versions_digest()) is not None:
            session.read_versions = session.read_versions or {}
            session.read_versions[tag.position] = found

    def _advance(
        self, session_id: int, batch: int, attempt: int, done_count: int, now_ms: int
    ) -> BatchSession:
        """Advance a session to this batch, attempt and position, opening it if necessary."""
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
            # The batch after the pop holds its ACK. Once a further batch begins, the client can no
            # longer send ONCE NACK.
            if session.batch not in (batch, session.settled_pop):
                self._discard_undo_record(session)
        if batch != session.batch:  # a new batch shows that the client has all earlier replies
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
        """Return whether this batch's blocking pop is settled: acknowledged, or impossible to undo."""
        session = self._sessions.get(session_id)
        return session is not None and session.settled_pop == batch != 0

    def set_settled_pop(self, session_id: int, batch: int) -> None:
        """Record that this batch's blocking pop is settled. Batch 0 means that no pop is.

        Discards the undo record of the previous pop. Does nothing if the session does not exist.
        """
        if session := self._sessions.get(session_id):
            # This must come first, because it lets a save in progress copy the row before it
            # changes.
            self._discard_undo_record(session)
            session.settled_pop = batch
            self._update_hash(session)

    def keep_undo_record(
        self, session_id: int, record: bytes, now_ms: int, *, bytes_max: int | None
    ) -> None:
        """Keep the undo record of a pop that was just acknowledged. Old records make room.

        ``bytes_max`` is the budget for all undo records if a memory limit is set. It must be the
        same on all nodes.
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
        # Count this as a use of the session, so that ``load`` restores the records in the same
        # order.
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
        """Drop all sessions, as after a restore, when they lag behind their clients."""
        self.expire(_NEVER_MS)

    # ---- To the disk and back ----

    def row(self, row_id: int) -> SessionRow | None:
        """Return the row to save under this id, or None if there is no such row."""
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
