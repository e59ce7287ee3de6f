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

Rule 2: the *floor* is the highest batch number of any dropped session. If a command's session is
unknown and its batch is above the floor, none of that batch can have been executed, so the session
is created. At or below the floor, the session may have executed the batch and then been dropped, so
the command is refused.

Rule 3: clients derive batch numbers from cluster time, so that new batches are above the floor. A
wrong clock can cause an ``EXPIRED`` error, but never a duplicate.

Rule 4: the replies that are kept for a retry are *not* part of the replicated state, because the
reply to a read such as RANDOMKEY differs between nodes. They are saved with their session, but
affect neither the state hash nor the choice of the session to drop. Each node discards replies by
its own memory budget.

Rule 5: after a client has acknowledged a blocking pop (ONCE ACK), it may still ask to put the
element back (ONCE NACK). The *undo record* that makes this possible *is* replicated. It is kept
until the client begins its next batch after the ACK, or until newer records exceed a budget that is
the same on all nodes.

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
# Replies are stored so that a retried batch can get them again. These limit their total size for
# one batch, and for all sessions on one node.
BATCH_REPLIES_BYTES_MAX: Final = 1024 * 1024
ALL_REPLIES_BYTES_MAX: Final = 64 * 1024 * 1024
# An *undo record* holds a popped element, so that it can be put back. This limits their total size.
# A single record above the limit is still kept, but displaces all others.
UNDO_RECORDS_BYTES_MAX: Final = 64 * 1024 * 1024
# A reply up to this size is stored even if its batch has reached BATCH_REPLIES_BYTES_MAX.
SHORT_REPLY_BYTES: Final = 64
# An error reply up to this size is always stored too. A longer error can only come from a script
# that has run, so a retry may safely report it as "executed, but the reply was not kept".
SHORT_ERROR_BYTES: Final = 1024
# The memory that a session and a kept reply use in addition to the reply's bytes.
SESSION_OVERHEAD_BYTES: Final = 500
REPLY_OVERHEAD_BYTES: Final = 120

# Batch sessions share a table on disk with the sessions of ``kvstore/state/sessions.py``, whose row
# ids are lower. The row with this id holds the *floor*: the highest batch number of any dropped
# session. A batch session is saved under this number plus its own id.
FLOOR_ROW: Final = 1 << 62
SESSION_ID_MAX: Final = FLOOR_ROW - 1

# A command's encoded reply. A transaction has one item for each command that the store executed.
# None means that the reply was too large to keep.
KeptReply = Sequence[bytes] | None
# This is stored as the reply of a transaction that was aborted because a watched key had changed.
WATCH_FAILED: Final = (b"",)

_NEVER_MS: Final = 2**63
_NS_PER_MS: Final = 10**6
_FLOOR: Final = struct.Struct(">Q")
_pack_for_hash = struct.Struct(">QQHHQ").pack
# The header of a saved session: the fields batch, attempt, done_count, used_ms, used_order and
# settled_pop, and whether the session still has its replies. Each reply follows as an argument
# list: the command's position in the batch, then "+" and the reply, or "-" if it was too large.
_ROW: Final = struct.Struct(">QHHQQQ?")
# A saved session lists its replies by position. Its undo record, which puts a popped element back,
# is saved in that list under this position.
_UNDO_POSITION: Final = -1


class BatchExpiredError(KVError):
    """The batch's session is unknown, and may have been dropped after executing a part of it.

    So none of the batch's remaining commands will be executed.
    """

    resp_code = "EXPIRED"


class ResumeError(OutcomeUnknownError):
    """The node can't finish this batch of requests. The client should resend it with ONCE RESUME.

    It had better do so at another node.
    """

    resp_code = "RESUME"


class BatchSession:
    """How far a client's latest batch of requests was executed, with the replies for a retry."""

    __slots__ = (
        *("attempt", "batch", "done_count", "hash", "id"),
        *("read_versions", "replies", "replies_bytes"),
        *("settled_pop", "undo_record", "used_ms", "used_order"),
    )

    def __init__(self, session_id: int) -> None:
        self.id = session_id
        self.batch = self.attempt = 0
        # The commands of the batch before this position have been executed, or never will be.
        self.done_count = 0
        # The number of the batch that holds the client's latest *settled* blocking pop, or 0. A pop
        # is settled once the client has acknowledged it, or an attempt to put its element back has
        # failed.
        self.settled_pop = 0
        self.undo_record = b""  # how to put back that pop's element, if the client sends ONCE NACK
        self.used_ms = 0
        self.used_order = 0  # a sequence number of the last use, to restore LRU order on load
        self.hash = 0
        # The replies stored for a retry, by the command's position in the batch. A command whose
        # position is missing was not executed. None means that this node has discarded all replies
        # of the batch to save memory.
        self.replies: dict[int, KeptReply] | None = {}
        self.replies_bytes = 0
        # For each read whose reply was too large to store: a digest of the versions of its keys, by
        # position in the batch. A retry may repeat the read if they are unchanged. Not saved to
        # disk.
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
    """Encode a command's reply, to be stored for a retry. Returns None if it is too large."""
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
    """Return whether a reply is short enough to be stored even if its batch is over the size limit.

    Errors get a higher limit than other replies. If a reply is dropped for its size, a retry tells
    the client that the command was executed, which would be wrong for a command that failed.
    """
    is_error = all(part[:1] == b"-" for part in reply)
    return sum(map(len, reply)) <= (SHORT_ERROR_BYTES if is_error else SHORT_REPLY_BYTES)


def _size_bytes(reply: KeptReply) -> int:
    return REPLY_OVERHEAD_BYTES + sum(map(len, reply or ()))


class BatchSessions:
    """The table of batch sessions, in order of last use."""

    def __init__(self, dirty: DirtyTracker[int]) -> None:
        self.floor = 0
        self.hash = 0  # this table's part of the state hash: ``floor`` plus each session's hash
        self.expires_ms = _NEVER_MS  # no session expires before this timestamp
        self._dirty = dirty
        self._sessions: OrderedDict[int, BatchSession] = OrderedDict()
        self._used_order = 0
        # The sessions that can still put back an acknowledged pop, least recently used first.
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
        """Return None if the command with this tag may be executed, or else the error for it.

        A command is refused if its session has moved past it, or if its session may have been
        dropped. So no command is executed twice.
        """
        session_id, batch, attempt, position, _ = tag
        if batch > max(self.floor, now_ms * _NS_PER_MS) + BATCH_SESSION_TTL_MS * _NS_PER_MS:
            # Once a session is dropped, no new session may begin at or below its batch number
            # (``floor``). Batch numbers are timestamps, so one far in the future would then lock
            # out all other clients.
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
        """Return True if executing a command in one of these sessions can't get another refused.

        That is not certain if a session is listed twice. Nor is it certain if the table would
        overflow: an old session is then dropped, and new sessions with older batch numbers are
        refused.
        """
        distinct = {*session_ids}
        new_count = sum(session_id not in self._sessions for session_id in distinct)
        return len(distinct) == len(session_ids) and len(self) + new_count <= BATCH_SESSIONS_MAX

    def fence(self, session_id: int, batch: int, attempt: int, now_ms: int) -> None:
        """Begin a retry of a batch, so that commands of earlier attempts are refused from now on.

        Raises BatchExpiredError or ResumeError if this attempt is itself refused.
        """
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
        """Record that ``count`` commands were executed, and store their reply for a retry.

        ``tag`` identifies the first command, and all had the same ``reply``. If the replies of all
        sessions then exceed ``bytes_max`` or ALL_REPLIES_BYTES_MAX, the oldest are discarded.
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
        """Record the versions of a read's keys, if its reply was too large to store for a retry.

        The retry can then run the read again, provided that the keys have not changed. Call this
        after ``keep``.
        """
        session = self._sessions[tag.session]
        is_too_large = (session.replies or {}).get(tag.position, ()) is None
        if is_too_large and (found := versions_digest()) is not None:
            session.read_versions = session.read_versions or {}
            session.read_versions[tag.position] = found

    def _advance(
        self, session_id: int, batch: int, attempt: int, done_count: int, now_ms: int
    ) -> BatchSession:
        """Record how far a session has got, and mark it as just used. Creates a missing session."""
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
            # A client pops in one batch, and acknowledges the pop in the next. Once a third batch
            # begins, the client can no longer ask to put the element back, so drop the undo record.
            if session.batch not in (batch, session.settled_pop):
                self._discard_undo_record(session)
        # A client begins a new batch only when it has all replies to the last one, so drop those.
        if batch != session.batch:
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
        """Whether the blocking pop in this batch was acknowledged, or could not be undone."""
        session = self._sessions.get(session_id)
        return session is not None and session.settled_pop == batch != 0

    def set_settled_pop(self, session_id: int, batch: int) -> None:
        """Record that the blocking pop in this batch was acknowledged, or could not be undone.

        A ``batch`` of 0 clears that mark. Either way, the session's undo record is discarded, so
        the element that it holds can't be put back any more. Does nothing if the session does not
        exist.
        """
        if session := self._sessions.get(session_id):
            # Call this before changing ``settled_pop``. It also announces the change to a save in
            # progress, which must copy the session while it still has its old values.
            self._discard_undo_record(session)
            session.settled_pop = batch
            self._update_hash(session)

    def keep_undo_record(
        self, session_id: int, record: bytes, now_ms: int, *, bytes_max: int | None
    ) -> None:
        """Store how to undo a pop that was just acknowledged, in case the client sends ONCE NACK.

        The oldest records of other sessions are discarded to make room. ``bytes_max`` limits the
        size of all records if a memory limit is set. It must be the same on all nodes, because the
        records are replicated state.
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
        # Mark the session as just used. After a restart, ``load`` orders the undo records by their
        # sessions' last use, and must arrive at the same order as the nodes that kept running.
        self._advance(session_id, session.batch, session.attempt, 0, now_ms)

    def undo_record(self, session_id: int, batch: int) -> bytes:
        """Return how to undo the acknowledged pop in this batch; b"" if that is not kept."""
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
        """Drop all sessions. After a restore, they would not know what their clients did since."""
        self.expire(_NEVER_MS)

    # ---- To the disk and back ----

    def row(self, row_id: int) -> SessionRow | None:
        """Return the row to save under this id: a session, ``floor``, or None if it is unused."""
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
