"""Client sessions, which make retried writes execute exactly once.

A client opens a session and gives each write a *serial*: 1, 2, 3... After a lost connection it
resends the write under the same serial, to whichever node leads by then. So the log may hold a
write twice. The second copy is not executed, and gets the cached reply (*answer*) of the first.

Rule 1: the sessions are part of the replicated state. They depend only on the log's order and
timestamps. No node's clock is involved.

Rule 2: an answer is kept until the client confirms that it has received it. Each write names the
first serial whose answer the client still lacks (``first_unanswered``), and every serial before
that is refused.

Rule 3: a duplicate write changes nothing.

Rule 4: an unknown session is an error. If it were reopened, its old writes could be executed again.

Rule 5: there are limits on the number of sessions, on their total size, and on the unconfirmed
answers of each session.

Rule 6: session ids are random, and using a serial again for a different command is an error. If ids
were unique only within one cluster or process, two clients could end up in the same session after a
restore or a fork.

Source: thesis 6.3. ``kvstore/store/state/store.py`` calls this module while it applies an entry, under
the store lock.
"""

import struct
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final
from zlib import crc32

from kvstore.errors import (
    AnswerForgottenError,
    BusyError,
    NoSessionError,
    SerialReusedError,
)
from kvstore.protocol.replies import (
    OK,
    Argv,
    ChunkedBytes,
    DeduplicatedReply,
    MapReply,
    Pairs,
    Reply,
    reply_size_bytes,
)
from kvstore.protocol.resp import ReplyParser, encode_reply
from kvstore.store.data.engine.dirty_rows import DirtyTracker, SessionRow, Table, TableFlush
from kvstore.store.state.batch_sessions import FLOOR_ROW, BatchSessions
from kvstore.store.state.entry_payload import SessionTag

# A session expires this long after its last new write. Its client then opens another one.
SESSION_TTL_MS: Final = 3_600_000
# Over either limit, the least recently used session is closed.
SESSIONS_MAX: Final = 10_000
SESSIONS_BYTES_MAX: Final = 64 * 1024 * 1024
# Limits for one session. While a client still lacks the reply to its write number N, it may send
# writes only up to about number N + SERIALS_MAX. ANSWERS_BYTES_MAX limits the memory of the cached
# replies.
SERIALS_MAX: Final = 4096
ANSWERS_BYTES_MAX: Final = 1024 * 1024
# The fixed memory overhead of each session, and of each cached reply. Both were calibrated against
# the process's resident memory.
SESSION_OVERHEAD_BYTES: Final = 440
REPLY_OVERHEAD_BYTES: Final = 90

_NEVER_MS: Final = 2**63
# A reply that is cached for retries (an *answer*) is one byte string, with these fields in order:
#
# - the session id, and the write's sequence number in the session;
# - the lowest sequence number whose reply the client still lacks (``first_unanswered``);
# - the write's log position and timestamp;
# - from cluster level 4 on, the store's write counter and a checksum of the command;
# - the reply in RESP3, unless it is too large to keep.
#
# The CRC of this string is added to the state hash on every write. A CRC is enough to detect bugs
# and bad disks, and is four times as fast as a cryptographic hash.
_REPLY_HEADER = struct.Struct(">QQQQQ")
_REVISION_AND_DIGEST = struct.Struct(">QI")
_pack_reply = _REPLY_HEADER.pack
_pack_revision_and_digest = _REVISION_AND_DIGEST.pack
_pack_session = struct.Struct(">QQ").pack
# The format of a session on disk:
#
# - the timestamp of its SESSION OPEN;
# - from cluster level 4 on, the log position of that SESSION OPEN;
# - its cached replies in order, each preceded by its length.
_OPENED = struct.Struct(">Q")
_OPENED_AT = struct.Struct(">QQ")
_LENGTH = struct.Struct(">I")


class ClientSession:
    """One client's session: the cached replies to its writes, for answering retries.

    The client numbers its writes with *serials*. ``first_unanswered`` is the lowest serial whose
    reply the client still lacks. Replies below it are dropped.

    Invariant: ``used_ms`` and ``first_unanswered`` equal the values stored in the newest cached
    reply.
    """

    __slots__ = (
        *("answers", "answers_bytes", "answers_hash"),
        *("first_unanswered", "hash", "id", "keeps_digests", "last_serial"),
        *("opened_position", "opened_ms", "used_ms"),
    )

    def __init__(
        self, session_id: int, opened_position: int, opened_ms: int, *, keeps_digests: bool
    ) -> None:
        self.id = session_id
        # Whether each cached reply also stores the write's revision and a checksum of its command.
        # The checksum detects a client that sends two different commands under one sequence number.
        # False only in the format of cluster level 1.
        self.keeps_digests = keeps_digests
        self.hash = crc32(_pack_session(session_id, opened_ms))
        self.opened_position = opened_position  # the log position of the SESSION OPEN
        self.opened_ms = opened_ms
        self.used_ms = opened_ms  # the timestamp of the session's last write
        self.first_unanswered = 1
        self.last_serial = 0  # the highest sequence number among the executed writes
        self.answers: dict[int, bytes] = {}  # a write's sequence number -> its reply; in log order
        # The total size of the cached replies, and the sum of their CRCs for the state hash.
        self.answers_bytes = 0
        self.answers_hash = 0

    @classmethod
    def from_row(cls, session_id: int, data: bytes, *, keeps_digests: bool) -> ClientSession:
        """Deserialize a session from the output of ``to_row``.

        Raises ValueError or struct.error if the data is malformed.
        """
        if keeps_digests:
            opened_ms, opened_position = _OPENED_AT.unpack_from(data)
            start = _OPENED_AT.size
        else:
            (opened_ms,), opened_position = _OPENED.unpack_from(data), session_id
            start = _OPENED.size
        session = cls(session_id, opened_position, opened_ms, keeps_digests=keeps_digests)
        while start < len(data):
            (size,) = _LENGTH.unpack_from(data, start)
            start += _LENGTH.size
            answer = data[start : start + size]
            start += size
            _, serial, first_unanswered, _, timestamp_ms = _REPLY_HEADER.unpack_from(answer)
            session.add(serial, answer)
            session.first_unanswered, session.used_ms = first_unanswered, timestamp_ms
        if start != len(data):
            raise ValueError(f"the last answer of session {session_id} is cut short")
        return session

    def to_row(self) -> bytes:
        """Serialize everything but the id."""
        if self.keeps_digests:
            parts = [_OPENED_AT.pack(self.opened_ms, self.opened_position)]
        else:
            parts = [_OPENED.pack(self.opened_ms)]
        for answer in self.answers.values():
            parts += (_LENGTH.pack(len(answer)), answer)
        return b"".join(parts)

    @property
    def last_used_position(self) -> int:
        """The log position of the session's last write."""
        if not self.answers:
            return self.opened_position
        log_position: int = _REPLY_HEADER.unpack_from(next(reversed(self.answers.values())))[3]
        return log_position

    def add(self, serial: int, answer: bytes) -> None:
        """Cache the encoded reply to the write with the sequence number ``serial``."""
        self.answers[serial] = answer
        self.answers_bytes += REPLY_OVERHEAD_BYTES + len(answer)
        self.answers_hash += crc32(answer)
        if serial > self.last_serial:
            self.last_serial = serial

    def drop_replies_before(self, first_unanswered: int) -> None:
        """Drop the cached replies that the client has already received.

        These are the replies to writes with a sequence number below ``first_unanswered``.
        """
        assert first_unanswered <= self.last_serial < self.first_unanswered + SERIALS_MAX
        for serial in range(self.first_unanswered, first_unanswered):
            answer = self.answers.pop(serial, None)
            if answer is not None:
                self.answers_bytes -= REPLY_OVERHEAD_BYTES + len(answer)
                self.answers_hash -= crc32(answer)
        self.first_unanswered = first_unanswered

    def cached_reply(
        self, serial: int, first_unanswered: int, digest: int
    ) -> DeduplicatedReply | None:
        """Return the cached reply if write number ``serial`` has already run, or None if it is new.

        Raises AnswerForgottenError if the reply is no longer cached, and SerialReusedError if a
        different command ran under that number. Raises BusyError if the client has too many replies
        outstanding; it may resend the write later.
        """
        answer = self.answers.get(serial)
        if answer is not None:
            start = _REPLY_HEADER.size
            revision: int = _REPLY_HEADER.unpack_from(answer)[3]
            if self.keeps_digests:
                revision, first_digest = _REVISION_AND_DIGEST.unpack_from(answer, start)
                start += _REVISION_AND_DIGEST.size
                if digest != first_digest:
                    raise SerialReusedError(
                        f"serial {serial} stood for another command before: two clients use one "
                        "session, as after a fork; each has to open its own"
                    )
            encoded = answer[start:]
            if not encoded:
                raise AnswerForgottenError("it was done once; its answer was too large to keep")
            parser = ReplyParser()
            parser.feed(encoded)
            (reply,) = parser.take()
            return DeduplicatedReply(reply, revision)
        if serial < self.first_unanswered:
            raise AnswerForgottenError(
                f"the answer to write {serial} is no longer kept; it was done once or not at all: read "
                "the key to find out"
            )
        if serial - max(first_unanswered, self.first_unanswered) >= SERIALS_MAX:
            raise BusyError(f"{SERIALS_MAX} serials of the session are unanswered; try again")
        return None


def _as_resp2_lists(reply: Reply) -> Reply:
    """Convert pairs and maps in a reply to the lists that RESP2 uses, before it is cached.

    The cache is in RESP3, but the client library speaks RESP2, and a retry must return the same
    shape as the first attempt. So ``Pairs`` become one flat list, and a map (such as XREAD's reply)
    becomes a list of [key, value] pairs.
    """
    if isinstance(reply, Pairs):
        return reply.flat()
    if isinstance(reply, MapReply):
        return [*reply]
    return [*map(_as_resp2_lists, reply)] if type(reply) is list else reply


class ClientSessions:
    """The session table, in order of last use."""

    def __init__(self) -> None:
        # Whether new sessions store a checksum of each command, to detect two different commands
        # sent under one sequence number. It becomes True when the store leaves level 1, which
        # closes all sessions.
        self.keep_digests = False
        # Whether an EXEC's list of replies is cached even if it exceeds ANSWERS_BYTES_MAX. All
        # nodes must cache the same replies, so this stays True for a log below level 6.
        self.keep_long_lists = True
        self.hash = 0  # the sum of all sessions' hashes, which is part of the state's hash
        self.memory_bytes = 0
        self.expires_ms = _NEVER_MS  # no session expires before this timestamp
        self.dirty: DirtyTracker[int] = DirtyTracker(Table.SESSION)
        self._sessions: OrderedDict[int, ClientSession] = OrderedDict()
        # A second kind of session, which covers all requests of a connection
        # (``batch_sessions.py``). Both kinds are saved in one table on disk, but are hashed and
        # limited separately.
        self.batches = BatchSessions(self.dirty)

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[int]:
        return iter(self._sessions)

    def open(self, session_id: int, log_position: int, now_ms: int) -> None:
        """Open a session at this log position. Raises BusyError if the id is taken."""
        if session_id in self._sessions:
            raise BusyError("the id of the session is taken; try again")
        if not self._sessions:
            self.expires_ms = now_ms + SESSION_TTL_MS
        self.dirty.touch(session_id)
        session = self._sessions[session_id] = ClientSession(
            session_id, log_position, now_ms, keeps_digests=self.keep_digests
        )
        self.hash += session.hash
        self.memory_bytes += SESSION_OVERHEAD_BYTES
        self._evict_oldest()

    def close(self, session_id: int) -> None:
        """Forget a session and all its answers. Raises NoSessionError."""
        session = self._find(session_id)
        self._touch(session)
        del self._sessions[session_id]
        self.hash -= session.hash + session.answers_hash
        self.memory_bytes -= SESSION_OVERHEAD_BYTES + session.answers_bytes

    def close_all(self) -> None:
        """Close all sessions, because their ids are no longer valid in this cluster."""
        for session_id in list(self._sessions):
            self.close(session_id)

    @property
    def idle_expiry_ms(self) -> int:
        """When the primary logs the time to expire sessions, unless other entries have done that."""
        return min(self.expires_ms, self.batches.expires_ms) + SESSION_TTL_MS

    def expire(self, now_ms: int) -> None:
        """Close the sessions that were not used for SESSION_TTL_MS, and update ``expires_ms``."""
        while self._sessions:
            oldest = self._oldest()
            self.expires_ms = oldest.used_ms + SESSION_TTL_MS
            if self.expires_ms > now_ms:
                return
            self.close(oldest.id)
        self.expires_ms = _NEVER_MS

    def cached_reply(self, session_tag: SessionTag, argv: Argv) -> DeduplicatedReply | None:
        """Return the cached answer if this write is a duplicate.

        If the result is None, the caller executes the write and then calls ``cache_reply``. Raises
        NoSessionError, AnswerForgottenError, SerialReusedError or BusyError if the write must not
        be executed.
        """
        session_id, serial, first_unanswered = session_tag
        session = self._find(session_id)
        if serial in session.answers or not 0 <= serial - session.first_unanswered < SERIALS_MAX:
            return session.cached_reply(serial, first_unanswered, _digest(argv))
        return None

    def cache_reply(
        self,
        session_tag: SessionTag,
        argv: Argv,
        reply: Reply,
        *,
        log_position: int,
        revision: int,
        now_ms: int,
    ) -> None:
        """Cache the reply to a write that was just executed, in case the client retries."""
        session_id, serial, first_unanswered = session_tag
        session = self._sessions[session_id]
        self._touch(session)
        old_bytes, old_hash = session.answers_bytes, session.answers_hash
        if first_unanswered > session.last_serial:  # the usual case: the client has all answers
            session.answers.clear()
            session.answers_bytes = session.answers_hash = 0
            session.first_unanswered = first_unanswered
        elif first_unanswered > session.first_unanswered:
            session.drop_replies_before(first_unanswered)
        else:
            first_unanswered = session.first_unanswered
        answer = _pack_reply(session_id, serial, first_unanswered, log_position, now_ms)
        if session.keeps_digests:
            answer += _pack_revision_and_digest(revision, _digest(argv))
        if reply is OK:  # the common case
            answer += encode_reply(reply)
        elif not isinstance(
            reply, bytes | ChunkedBytes if self.keep_long_lists else bytes | list
        ) or (session.answers_bytes + reply_size_bytes(reply) <= ANSWERS_BYTES_MAX):
            answer += encode_reply(_as_resp2_lists(reply), 3)
        session.add(serial, answer)
        session.used_ms = now_ms
        self._sessions.move_to_end(session_id)
        self.hash += session.answers_hash - old_hash
        self.memory_bytes += session.answers_bytes - old_bytes
        if self.memory_bytes > SESSIONS_BYTES_MAX:
            self._evict_oldest()

    def _find(self, session_id: int) -> ClientSession:
        session = self._sessions.get(session_id)
        if session is None:
            raise NoSessionError(f"there is no session {session_id} (any more): open another")
        return session

    def _evict_oldest(self) -> None:
        # This loop never evicts the session that is in use. That session would be the last to go,
        # and a single session can't exceed the limits.
        while len(self._sessions) > SESSIONS_MAX or self.memory_bytes > SESSIONS_BYTES_MAX:
            self.close(self._oldest().id)

    def _oldest(self) -> ClientSession:
        return next(iter(self._sessions.values()))

    # ---- To the disk and back ----

    def row(self, session_id: int) -> SessionRow | None:
        """Return (id, serialized session) for saving to disk, or None if the id is unknown."""
        if session_id >= FLOOR_ROW:
            return self.batches.row(session_id)
        session = self._sessions.get(session_id)
        return None if session is None else (session_id, session.to_row())

    @property
    def rows_bytes(self) -> int:
        """The memory used by all client sessions, including those in ``self.batches``."""
        return self.memory_bytes + self.batches.memory_bytes

    def _touch(self, session: ClientSession) -> None:
        if self.dirty.touch(session.id):
            self.dirty.count_dirty(SESSION_OVERHEAD_BYTES + session.answers_bytes)

    def begin_flush(self) -> TableFlush[int]:
        """Begin to save the changed sessions. See ``kvstore/store/data/engine/dirty_rows.py``."""
        return self.dirty.begin_flush(self.row, self.rows_bytes)

    def load(self, rows: Iterable[SessionRow]) -> None:
        """Restore saved sessions into this empty table. Each item is a result of ``row()``.

        Raises ValueError or struct.error if an item is malformed.
        """
        rows = [*rows]
        self.batches.load(row for row in rows if row[0] >= FLOOR_ROW)
        found = [
            ClientSession.from_row(*row, keeps_digests=self.keep_digests)
            for row in rows
            if row[0] < FLOOR_ROW
        ]
        for session in sorted(found, key=attrgetter("last_used_position")):
            self._sessions[session.id] = session
            self.hash += session.hash + session.answers_hash
            self.memory_bytes += SESSION_OVERHEAD_BYTES + session.answers_bytes
        if found:
            self.expires_ms = self._oldest().used_ms + SESSION_TTL_MS
        self.dirty.clean_bytes = self.rows_bytes

    def recompute_hash(self) -> int:
        """Compute the sessions' hash from scratch, to verify the running total in ``hash``."""
        sessions = self._sessions.values()
        return sum(s.hash + sum(map(crc32, s.answers.values())) for s in sessions)


def _digest(argv: Argv) -> int:
    """Checksum a command. Argument lengths are included, so ``a bc`` differs from ``ab c``."""
    digest = crc32(argv[0].upper(), len(argv))  # the name may come in any case
    for arg in argv[1:]:
        digest = crc32(arg, digest + len(arg) & 0xFFFFFFFF)
    return digest
