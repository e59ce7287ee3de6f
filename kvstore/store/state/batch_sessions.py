"""Batch sessions: the replicated state that makes a connection's requests execute exactly once.

A client sends its requests in numbered *batches*, one at a time
(``kvstore/node/client_state/batch_session.py`` has the wire protocol). Each logged command carries a
``BatchTag``: the session, the batch number, the attempt, and the command's position in the batch.
After a lost connection, the client sends the batch again, to any node. That node first commits a
*fence*, which keeps delayed commands of the earlier attempts from executing. This module applies
two log commands:

    FENCE session batch attempt     from now on, refuse the batch's earlier attempts
    KEEP reply...                   store a script's replies for a retry. The log has only a
                                    script's writes, so the store does not know its replies.
                                    KEEP has no arguments if the replies were too large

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
must not affect the state hash, or which session is evicted. Each node discards replies by its own
memory budget.

Rule 5: after a client has acknowledged a blocking pop (ONCE ACK), it may still ask to put the
element back (ONCE NACK). So the session keeps a copy of the element, the *undo record*. Unlike the
replies, that record is replicated. It is kept until the client begins its next batch after the ACK,
or until newer records exceed a budget that is the same on all nodes.

``kvstore/store/state/store.py`` calls this module while it applies an entry, under the store lock.
"""

import math
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final
from zlib import crc32

from kvstore.errors import KVError, OutcomeUnknownError
from kvstore.protocol.batch_tag import IS_RESP3, BatchTag
from kvstore.protocol.replies import Argv, Reply, reply_size_bytes
from kvstore.protocol.resp import encode_reply
from kvstore.protocol.timeouts import BATCH_SESSION_TTL_S
from kvstore.store.data.engine.dirty_rows import DirtyTracker, SessionRow
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs

BATCH_SESSION_TTL_MS: Final = 1000 * BATCH_SESSION_TTL_S
BATCH_SESSIONS_MAX: Final = 20_000  # beyond this, the least recently used one is dropped
# Replies are stored so that a retried batch can get them again. These limit their total size for
# one batch, and for all sessions on one node.
BATCH_REPLIES_BYTES_MAX: Final = 1024 * 1024
ALL_REPLIES_BYTES_MAX: Final = 64 * 1024 * 1024
# The size limit for all *undo records* together. An undo record holds a popped element, so that the
# pop can be undone. A single record above the limit is still kept, but all others are then
# discarded.
UNDO_RECORDS_BYTES_MAX: Final = 64 * 1024 * 1024
# A reply up to this size is always cached for a client's retry, even if the cached replies of its
# batch exceed BATCH_REPLIES_BYTES_MAX.
SHORT_REPLY_BYTES: Final = 64
# An error reply up to this size is always cached for a client's retry. If a reply is too large to
# cache, the retry is told "executed, but the reply was not kept". That would be wrong for a command
# that failed. It is right for a longer error, which can only come from a script that has run.
SHORT_ERROR_BYTES: Final = 1024
# The memory overhead of one session, and of one reply that is cached for a retry.
SESSION_OVERHEAD_BYTES: Final = 500
REPLY_OVERHEAD_BYTES: Final = 120

# On disk, batch sessions share a table with the sessions of ``kvstore/store/state/sessions.py``, whose
# row ids are lower than FLOOR_ROW. The batch session with id N is saved in row FLOOR_ROW + N. Row
# FLOOR_ROW itself holds the highest batch number of any dropped session.
FLOOR_ROW: Final = 1 << 62
SESSION_ID_MAX: Final = FLOOR_ROW - 1

# An encoded reply, cached in case the client retries. It has one item per command, so a
# transaction's reply has several. None means that the reply was too large to cache.
KeptReply = Sequence[bytes] | None
# This is stored as the reply of a transaction that was aborted because a watched key had changed.
WATCH_FAILED: Final = (b"",)

_NEVER_MS: Final = 2**63
_NS_PER_MS: Final = 10**6
_FLOOR: Final = struct.Struct(">Q")
_pack_for_hash = struct.Struct(">QQHHQ").pack
# The header of a ``BatchSession`` on disk: six integer fields (see ``to_row``), and a flag that is
# False if its cached replies were discarded.
#
# The cached replies follow. Each is (position in the batch, "+", reply), or (position, "-") if the
# reply was too large.
_ROW: Final = struct.Struct(">QHHQQQ?")
# On disk, each cached reply of a session is stored with its command's position in the batch. This
# position marks an item that is not a reply, but the session's ``undo_record``.
_UNDO_POSITION: Final = -1


class BatchExpiredError(KVError):
    """The cluster does not know the client's session, and may have dropped it mid-batch.

    To rule out duplicates, none of the remaining commands in the client's batch will be executed.
    """

    resp_code = "EXPIRED"


class ResumeError(OutcomeUnknownError):
    """This node can't finish the client's batch of requests.

    The client should resend the batch, preferably to another node. It marks the batch as a retry
    with the command ONCE RESUME.
    """

    resp_code = "RESUME"


class BatchSession:
    """One client's exactly-once state: which of its latest commands have run, and their replies."""

    __slots__ = (
        *("attempt", "batch", "done_count", "hash", "id"),
        *("read_versions", "replies", "replies_bytes"),
        *("settled_pop", "undo_record", "used_ms", "used_order"),
    )

    def __init__(self, session_id: int) -> None:
        self.id = session_id
        self.batch = self.attempt = 0
        # The position in the batch of the next command that may execute. Each earlier command has
        # been executed, or never will be.
        self.done_count = 0
        # The batch number of the client's latest *settled* blocking pop, or 0. A pop is settled
        # once the client has acknowledged the element. A pop is also settled if putting the element
        # back has failed, because the client must then keep the element.
        self.settled_pop = 0
        # A copy of the last popped element that the client has acknowledged. The client can still
        # ask to put the element back, with ONCE NACK.
        self.undo_record = b""
        self.used_ms = 0
        # Higher means more recently used. It is saved so that the LRU order survives a restart.
        self.used_order = 0
        self.hash = 0
        # The replies stored for a retry, by the command's position in the batch. A command whose
        # position is missing was not executed. None means that this node has discarded all replies
        # of the batch to save memory.
        self.replies: dict[int, KeptReply] | None = {}
        self.replies_bytes = 0
        # If a read's reply is too large to store, a retry may run the read again, provided that its
        # keys have not changed. To check that, this maps the read's position in the batch to a
        # digest of its keys' versions. It is not saved to disk.
        self.read_versions: dict[int, bytes] | None = None

    def compute_hash(self) -> int:
        """Return this session's part of the hash by which nodes compare their states.

        The replies stored for retries are left out, because they may differ between nodes.
        """
        head = _pack_for_hash(self.id, self.batch, self.attempt, self.done_count, self.settled_pop)
        return crc32(self.undo_record, crc32(head)) if self.undo_record else crc32(head)

    def to_row(self) -> bytes:
        """Serialize the session for saving. Its id is left out, because the row's id implies it."""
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
    """Return whether a reply is so short that it is always cached for a retry.

    Error replies have a higher limit. If one were dropped, the retry would be told that the failed
    command was executed.
    """
    is_error = all(part[:1] == b"-" for part in reply)
    return sum(map(len, reply)) <= (SHORT_ERROR_BYTES if is_error else SHORT_REPLY_BYTES)


def _size_bytes(reply: KeptReply) -> int:
    return REPLY_OVERHEAD_BYTES + sum(map(len, reply or ()))


class BatchSessions:
    """Each client's state for exactly-once retries (``BatchSession``), in order of last use."""

    def __init__(self, dirty: DirtyTracker[int]) -> None:
        self.floor = 0
        self.hash = 0  # the contribution of all batch sessions to the state hash
        self.expires_ms = _NEVER_MS  # no session expires before this timestamp
        self._dirty = dirty
        self._sessions: OrderedDict[int, BatchSession] = OrderedDict()
        self._used_order = 0
        # The sessions that hold a copy of a popped element (``undo_record``), least recently used
        # first.
        self._with_undo_record: OrderedDict[int, BatchSession] = OrderedDict()
        self._undo_records_bytes = 0
        # Called with each undo record that a session stops keeping.
        self.release_undo_record: Callable[[bytes], None] = lambda _: None
        # The sessions that have cached replies, oldest replies first. Each node discards replies by
        # itself, so the contents differ between nodes.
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

    def count_done(self, session_id: int, batch: int) -> int | None:
        """Return how many of a batch's first commands were processed, or None if it is forgotten."""
        session = self._sessions.get(session_id)
        return session.done_count if session is not None and session.batch == batch else None

    def refusal(self, tag: BatchTag, now_ms: int) -> BatchExpiredError | ResumeError | None:
        """Return an error if executing the command ``tag`` could execute it twice, or else None.

        The command is refused if its session has moved past it, to a later command or a newer
        attempt. It is also refused if it is so old that the cluster may have forgotten its session.
        """
        session_id, batch, attempt, position, _ = tag
        if batch > max(self.floor, now_ms * _NS_PER_MS) + BATCH_SESSION_TTL_MS * _NS_PER_MS:
            # Batch numbers are timestamps, and this one is far in the future. After a session is
            # dropped, new sessions must use higher batch numbers than it did. So accepting this
            # number would later lock out all new clients.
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
        """Return True if a command in one of these sessions can't cause a refusal in another.

        Return False if a session is listed twice, or if the new sessions would exceed
        BATCH_SESSIONS_MAX. An old session would then be dropped. That can raise ``floor``, and a
        new session is refused unless its batch number is above ``floor``.
        """
        distinct = {*session_ids}
        new_count = sum(session_id not in self._sessions for session_id in distinct)
        return len(distinct) == len(session_ids) and len(self) + new_count <= BATCH_SESSIONS_MAX

    def fence(self, session_id: int, batch: int, attempt: int, now_ms: int) -> None:
        """Record that the client has begun a retry, so that its earlier attempts can't execute.

        ``attempt`` is the retry's number. Raises BatchExpiredError or ResumeError if the retry is
        refused, for example because a newer one has begun.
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
        """Record that ``count`` consecutive commands were executed, and cache ``reply`` for each.

        ``tag`` identifies the first command. If the cached replies of all sessions exceed
        ``bytes_max`` or ALL_REPLIES_BYTES_MAX, the oldest are discarded.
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
        """If a read's reply was too large to cache, store a digest of its keys' versions.

        The digest shows whether the keys have changed. If they have not, a retry can run the read
        again. Call ``keep`` for the read first.
        """
        session = self._sessions[tag.session]
        is_too_large = (session.replies or {}).get(tag.position, ()) is None
        if is_too_large and (found := versions_digest()) is not None:
            session.read_versions = session.read_versions or {}
            session.read_versions[tag.position] = found

    def _advance(
        self, session_id: int, batch: int, attempt: int, done_count: int, now_ms: int
    ) -> BatchSession:
        """Record how far a client has got in its session, and mark the session as just used.

        ``done_count`` is the position of the next command that may execute in ``batch``. Creates
        the session if it does not exist.
        """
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
            # A client can undo a blocking pop only until it sends another batch after acknowledging
            # the pop. Once it does, drop the saved copy of the popped element.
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
        """Whether the blocking pop in batch number ``batch`` is exempt from automatic undo.

        The cluster puts back popped elements that their client never acknowledges. A pop is exempt
        once it is acknowledged, or once putting the element back has failed.
        """
        session = self._sessions.get(session_id)
        return session is not None and session.settled_pop == batch != 0

    def set_settled_pop(self, session_id: int, batch: int) -> None:
        """Record that the client keeps the element that it popped in batch number ``batch``.

        Call this when the client has acknowledged the element, or when the element could not be put
        back. A ``batch`` of 0 clears the mark.

        Either way, the session's ``undo_record`` is discarded. Does nothing if the session does not
        exist.
        """
        if session := self._sessions.get(session_id):
            # Keep this call first. Besides discarding the record, it lets a running save to disk
            # copy the session before the session is modified.
            self._discard_undo_record(session)
            session.settled_pop = batch
            self._update_hash(session)

    def keep_undo_record(
        self, session_id: int, record: bytes, now_ms: int, *, bytes_max: int | None
    ) -> None:
        """Save a copy of a popped element, so that the client can put it back with ONCE NACK.

        Other clients' oldest copies are discarded to stay within UNDO_RECORDS_BYTES_MAX and
        ``bytes_max``. All nodes must pass the same ``bytes_max``, because the copies are replicated
        state. A record that does not fit is released at once.
        """
        session = self._sessions.get(session_id)
        if session is None or (bytes_max is not None and len(record) > bytes_max):
            self.release_undo_record(record)
            return
        others_bytes_max = min(UNDO_RECORDS_BYTES_MAX, bytes_max or math.inf) - len(record)
        while self._with_undo_record and self._undo_records_bytes > others_bytes_max:
            self._discard_undo_record(next(iter(self._with_undo_record.values())))
        self._touch(session_id)
        session.undo_record = record
        self._with_undo_record[session_id] = session
        self._undo_records_bytes += len(record)
        # The session is now last in ``_with_undo_record``, so make it the most recently used
        # session too. A restarted node rebuilds ``_with_undo_record`` in order of last use, and
        # must get the same order as the nodes that kept running.
        self._advance(session_id, session.batch, session.attempt, 0, now_ms)

    def undo_record(self, session_id: int, batch: int) -> bytes:
        """Return the record that lets ONCE NACK undo the acknowledged pop in batch ``batch``.

        The record holds the command that puts the element back. Return b"" if no record is kept.
        """
        session = self._sessions.get(session_id)
        return session.undo_record if session and session.settled_pop == batch else b""

    def list_undo_records(self) -> list[bytes]:
        return [session.undo_record for session in self._with_undo_record.values()]

    def _discard_undo_record(self, session: BatchSession) -> None:
        self._touch(session.id)
        if session.undo_record:
            self.release_undo_record(session.undo_record)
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
        """Drop all sessions, after a restore from a backup.

        The restored sessions lack the commands executed after the backup, so they could mistake a
        retry for a new request.
        """
        self.expire(_NEVER_MS)

    # ---- To the disk and back ----

    def row(self, row_id: int) -> SessionRow | None:
        """Return what to save to disk under ``row_id``, or None if there is nothing.

        The id FLOOR_ROW holds the highest batch number of any dropped session. Each higher id holds
        one session.
        """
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
