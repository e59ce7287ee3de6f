"""The replicated state. It changes only by entries of the log, in their order.

``apply`` does the commands of an entry, ``read`` answers a client from what they made. The keys are
in ``kvstore/data/engine/keyspace.py``, and the commands on them beside it. This file has what is about all
of the state: the databases, transactions, what the members have agreed on, the hash by which they
compare their states, and the way to the disk and back.

Rule 1: ``apply`` depends on the state and the entry alone: no clock, no chance, no float and no
order of a set. So equal logs make equal states on every node.
Rule 2: time in ``apply`` is the stamp of the entry, and never goes back.
Rule 3: a program that does not know a command of the log stops there (``NewerProgramNeededError``).
To skip it, or to take it for a mistake, would make this node's state another than the primary's.

It has no lock. ``kvstore/state/state_machine.py`` holds one around every call: a reader that came in
between the keys of an MSET would see half of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Final, NamedTuple, TypeVar
from zlib import crc32

from kvstore.commands.dispatch import ENTRIES, check, function_of, require_known
from kvstore.commands.registry import keys_of, lookup
from kvstore.commands.requeue import opposite, put_back
from kvstore.data.engine.blocks import NO_LIMIT, Blocks, LongReadError
from kvstore.data.engine.command_declaration import Function
from kvstore.data.engine.databases import BLOCK_ROWS, SYSTEM_ROWS, Databases, database_of
from kvstore.data.engine.dirty_rows import KeyRow, SessionRow, Slice, TableFlush, Touched
from kvstore.data.engine.execution_context import Deadline, Moment
from kvstore.data.engine.keyspace import RECORD_OVERHEAD_BYTES, HiddenKeyspace, Keyspace
from kvstore.errors import BadRequestError, BusyError, KVError, NoSessionError
from kvstore.protocol.arguments import DATABASES, parse_int
from kvstore.protocol.fast_path import PlainSets
from kvstore.protocol.replies import OK, REPLIES_BYTES_MAX, Argv, Later, Reply, reply_size_bytes
from kvstore.shards import Shard
from kvstore.state.apply_observers import Follower, tell
from kvstore.state.entry_payload import (
    BATCH_BYTES_MAX,
    PLAIN,
    Envelope,
    Once,
    Write,
    decode_payload,
    decode_sets,
)
from kvstore.state.forwarded_scripts import JobAnswer, decode_answer
from kvstore.state.migration import HANDOVER, Handover
from kvstore.state.replica_stream import REPLICA_STREAM, ReplicaStream, SavedStream, StreamMark
from kvstore.state.sessions import ClientSessions
from kvstore.state.slow_log import SlowLog
from kvstore.state.transactions import decode_exec
from kvstore.state.unacked_pops import decode_undo, encode_undo
from kvstore.version import BLOCKS_LEVEL, DRAWS_LEVEL, PROGRAM, SESSION_PLACES_LEVEL
from raft.core.chunks import Parts
from raft.core.errors import NewerProgramNeededError
from raft.core.messages import FIRST_PROGRAM

# The number of entries that are kept decoded: more than are ever under way.
EXPECTED_MAX: Final = 256

# The number of entries for which ``hash_at`` knows the hash: a follower that is compared lags less.
HISTORY_ENTRIES: Final = 8192

# The elements that a read may take from a collection under the store lock: a few ms worth.
READ_MAX: Final = 10_000
# A request on these that has more words takes long as well.
READ_WORDS_MAX: Final = 1000
_COLLECTIONS: Final = frozenset(
    ("hash", "list", "set", "sorted-set", "geo", "stream", "hyperloglog")
)

# The rows that a flush hands out under one hold of the store lock: about 0.3 ms worth.
FLUSH_ROWS_MAX: Final = 500
# A session may take kvstore.state.sessions.ANSWERS_BYTES_MAX, though few do.
FLUSH_SESSIONS_MAX: Final = 20

_HASH_MASK: Final = 2**64 - 1

# Keys of each database that are looked at, to see how much room those make that have expired.
DUE_KEYS_COUNTED: Final = 500
# The place of a command in the log is the index of its entry, and its number there in these bits.
_PLACE_BITS: Final = 20

# The names of the cluster's own texts: a user's rules follow this (``kvstore/access/users.py``),
USER: Final = b"user "
# and this says that members have to prove that they know the secret (``raft/transport/peer_auth.py``).
PROOFS_NEEDED: Final = b"proofs needed"
# and this has all libraries of functions (``kvstore/state/function_libraries.py``),
LIBRARIES: Final = b"libraries"
# and a script that a client has loaded follows this, by its SHA-1 (``kvstore/scripts/script_cache.py``),
SCRIPT: Final = b"script "
# and this is another text after each SCRIPT FLUSH,
SCRIPTS_FLUSHED: Final = b"scripts flushed"
# and this says that clients watch keys, or did: from then on all nodes remember the last changes,
CHANGES_KEPT: Final = b"changes kept"
# and this says how many databases there are, if they are more than DATABASES. They never get fewer.
DATABASES_AGREED: Final = b"databases"
# and this has a number for each member, for the ids of its clients (``kvstore/state/node_numbers.py``),
CLIENT_PLACES: Final = b"client places"
# and this has what CONFIG SET has set for all nodes (``kvstore/handlers/cluster_config.py``),
SETTINGS: Final = b"settings"
# and what the primary has to do for a client at another node follows this.
JOB: Final = b"job "
# What a client may not have got yet follows this (``kvstore/state/unacked_pops.py``).
DELIVERY: Final = b"delivery "

# What a command came to: the reply, and the revision of the state after it.
Result = tuple[Reply, int]
_Decoded = TypeVar("_Decoded")


class Agreement(NamedTuple):
    """The settings that all members have agreed on: they are part of the state."""

    level: int  # see kvstore/version.py
    version: str  # of the program that raised the level
    clock_offset_ms: int  # how far Unix time is ahead of cluster time

    @property
    def hash(self) -> int:
        """Its part of the state's hash. Members of two versions compare it, so it never changes."""
        text = f"{self.level} {self.version} {self.clock_offset_ms}"
        return 0 if self.level == 1 else crc32(text.encode())


# Where every state begins.
LEVEL_1: Final = Agreement(FIRST_PROGRAM.level, FIRST_PROGRAM.version, 0)


class Flush:
    """The state as it is when the flush begins, without what earlier flushes have saved."""

    def __init__(
        self, store: KeyValueStore, keys: Sequence[TableFlush[bytes]], sessions: TableFlush[int]
    ) -> None:
        self.applied_index = store.applied_index
        self.last_stamp_ms = store.last_stamp_ms
        self.state_hash = store.state_hash
        self.agreement = store.agreement
        # At level 1 a revision is a log index, and none is saved.
        self.revision = store.revision if store.agreement.level > 1 else 0
        self.key_count = len(store)
        stream = store.stream
        self.stream = None if stream is None or stream.has_fault else stream.save()
        self.parts = store.parts.saved()
        self.keys = keys
        self.sessions = sessions

    def slices(
        self, lock: AbstractContextManager[object], rows_max: int = FLUSH_ROWS_MAX
    ) -> Iterator[Slice]:
        """All rows, one table after the other. Takes each slice under ``lock``, the store lock."""
        for database in self.keys:
            yield from database.slices(lock, rows_max)
        yield from self.sessions.slices(lock, min(rows_max, FLUSH_SESSIONS_MAX))


class KeyValueStore:
    """Keys, client sessions, and what the members have agreed on."""

    def __init__(self) -> None:
        self.moment = Moment()
        self.agreement = LEVEL_1
        self._agreement_hash = LEVEL_1.hash
        self.followers: Sequence[Follower] = ()
        self._touched = Touched()  # by the present command, if there are followers
        self.databases = Databases(self._new_database)
        self._blocks = Blocks(BLOCK_ROWS)
        self._blocks.opened = {}
        # All rows, each with its weight in the state's hash: so it shows where keys are.
        self._tables: Sequence[tuple[int, Keyspace | Blocks]] = ()
        self.keys = self.databases[0]
        # What the cluster knows beside its data. Clients can't choose this one.
        self._system = HiddenKeyspace(self.moment, self.databases, self._blocks)
        self._tables = (*self._tables, _weighted(self._system), _weighted(self._blocks))
        self.users_revision = 0  # of the last change of what a user may do
        self.settings_revision = 0  # of the last change of SETTINGS
        self.scripts: dict[bytes, int] = {}  # the bytes of each text after SCRIPT, the oldest first
        self.jobs: dict[bytes, bytes] = {}  # that wait for the primary: their texts by name
        self.job_answers: list[JobAnswer] = []  # since ``take_job_news``
        self._job_calls: dict[bytes, bytes] = {}  # of which the answer comes next
        self._has_new_jobs = False
        self.deliveries: dict[bytes, None] = {}  # that are under way: their names
        self.handover: Handover | None = None  # None: this cluster serves its keys
        self.sessions = ClientSessions()
        self.parts = Parts()  # of long commands that are not whole yet: Raft changes them
        self.applied_index = 0
        self.last_stamp_ms = 0  # the latest stamp that was applied, in cluster time
        self._place = 0  # where in the log the present command stands
        # The state's hash after the entry ``index``, in slot index % HISTORY_ENTRIES.
        self._history = [0] * HISTORY_ENTRIES
        self._history_first = 0  # the first index whose hash is known
        self._flush: Flush | None = None
        self._flushed: Sequence[Keyspace | Blocks] = ()  # those that it saves
        # What ``decode_payload`` would give for some entries to come.
        self._expected: dict[bytes, tuple[int, Sequence[Write]]] = {}
        self._expected_sets: dict[bytes, PlainSets] = {}  # and ``decode_sets``, by their bytes
        # What replicas follow, if there are any. Called when another one has begun, or none is left.
        self.stream: ReplicaStream | None = None
        self.on_stream: Callable[[], None] = lambda: None
        # Gets the times of the commands within transactions. No reply depends on them.
        self.slow_log = SlowLog()
        self.change_keeper: Follower | None = None  # see ``let_keep_changes``

    def _new_database(self, number: int) -> Keyspace:
        keys = Keyspace(self.moment, number, self.databases, self._blocks)
        if self.agreement.level > 1:
            keys.hash_cheaply()
        if self.agreement.level >= BLOCKS_LEVEL:
            keys.keep_in_blocks()
        keys.changes.touched = self._touched if self.followers else None
        self._tables = (*self._tables, _weighted(keys))
        return keys

    def __len__(self) -> int:
        return sum(map(len, self.databases))

    @property
    def revision(self) -> int:
        """The number of the last write that changed something."""
        return self.moment.revision

    @property
    def other_shards(self) -> Sequence[Shard]:
        """The shards of another store that has all keys now; none if they are here."""
        return self.handover.shards if self.handover else ()

    @property
    def moved_away(self) -> KVError | None:
        """The error for any request about keys if another store has them now."""
        return self.handover.refusal if self.handover and self.handover.is_done else None

    @property
    def has_blocked_clients(self) -> bool:
        """Whether a client of this node is blocked on a key. Any thread may ask."""
        return any(keys.changes.awaited for keys in self.databases)

    @property
    def memory_bytes(self) -> int:
        """An estimate of what keys and sessions take, for --max-memory."""
        return sum(keys.memory_bytes for _, keys in self._tables) + self.sessions.memory_bytes

    # ---- Entries of the log --------------------------------------------------------------------

    def expect(self, data: bytes, now_ms: int, writes: Sequence[Write]) -> None:
        """This node is about to propose these writes as ``data``: it need not decode them again.

        From any thread, without the store lock.
        """
        _keep(self._expected, data, (now_ms, writes))

    def expect_sets(self, sets: PlainSets) -> None:
        """The same for plain SETs, whatever stamp they get: a secondary leaves that to the primary."""
        _keep(self._expected_sets, sets.data, sets)

    def apply(self, index: int, data: bytes) -> list[Result]:
        """Do the commands in ``data``, which is entry ``index`` of the log: a result for each.

        A KVError is returned as the reply. Raises NewerProgramNeededError for what this program
        does not know. The entry then counts as not applied.
        """
        return self.set_together(index, data) or list(self.begin(index, data))

    def set_together(self, index: int, data: bytes) -> list[Result]:
        """``apply`` an entry of plain SETs, which are done in one go; no result if it is another one."""
        found = decode_sets(data, self._expected_sets)
        if found is None:
            return []
        now_ms, sets = found
        self.moment.now_ms = self._reach(now_ms)
        if self.handover is not None:
            return []  # ``begin`` refuses them one by one
        self.keys.put_all(sets.keys, sets.values)
        if self.followers:
            tell(self.followers, lambda each: each.on_sets(index, sets, self.revision))
            self._touched.clear()
        self.skip(index)
        return [(OK, self.revision)] * len(sets)

    def begin(self, index: int, data: bytes) -> Iterator[Result]:
        """``apply`` in steps: one command for each result that is taken.

        The entry is applied when all are taken. Until then, call nothing here but ``read``.
        """
        assert index == self.applied_index + 1, (index, self.applied_index)
        try:
            expected = self._expected.pop(data, None)
            now_ms, writes = expected or decode_payload(data)
            functions = [function_of(argv, ENTRIES) for _, argv in writes]
        except (ValueError, BadRequestError) as error:
            raise NewerProgramNeededError(
                f"version {PROGRAM.version} does not know what entry {index} of the log says "
                f"({error!s:.80}): start the version that the primary runs"
            ) from None
        now_ms = self._reach(now_ms)
        keys, moment = self.keys, self.moment
        # A command that changes the level is an entry of its own.
        is_level_1 = self.agreement.level == 1
        self._place = index if is_level_1 else index << _PLACE_BITS
        for (envelope, argv), function in zip(writes, functions, strict=True):
            moment.now_ms = now_ms  # a read may have come between two steps
            moment.next_revision = index if is_level_1 else moment.revision + 1
            reply: Reply
            try:
                if self.handover is not None and _changes_keys(argv, function):
                    reply = _refused(argv, self.handover)
                elif envelope is PLAIN and function is not None:
                    reply = function(keys, argv)
                else:
                    reply = self._do(envelope, argv, function)
            except KVError as error:
                require_known(argv, error)
                reply = error
            if self.followers and self._touched:
                self._tell_followers(envelope.database, argv, reply)
            yield reply, moment.revision
            self._place += 1
        self._history[index % HISTORY_ENTRIES] = self.state_hash
        self.applied_index = index

    def follow(self, followers: Sequence[Follower]) -> None:
        """Tell these what is applied from now on, and nobody else."""
        self.followers = followers
        self._touched.clear()
        for keys in self.databases:
            keys.changes.touched = self._touched if followers else None

    def add_follower(self, follower: Follower) -> None:
        """Tell this one too what is applied from now on."""
        self.follow([*self.followers, follower])

    def drop_follower(self, follower: Follower) -> None:
        """Tell this one nothing any more."""
        self.follow([each for each in self.followers if each is not follower])

    def let_keep_changes(self, keeper: Follower) -> None:
        """Let it follow from the command on that sets CHANGES_KEPT. So all nodes begin at the same one."""
        self.change_keeper = keeper
        if self.system_text(CHANGES_KEPT) and keeper not in self.followers:
            self.add_follower(keeper)

    def _tell_followers(self, database: int, argv: Argv, reply: Reply) -> None:
        index, touched = self.applied_index + 1, self._touched
        tell(self.followers, lambda each: each.on_command(index, database, argv, reply, touched))
        self._touched.clear()

    def _tell_transaction(self, *, begins: bool) -> None:
        tell(self.followers, lambda each: each.on_transaction(begins=begins))

    def _reach(self, stamp_ms: int) -> int:
        """What time it is in an entry with this stamp."""
        now_ms = self.last_stamp_ms = max(self.last_stamp_ms, stamp_ms)
        if now_ms >= self.sessions.expires_ms:
            self.sessions.expire(now_ms)
        if self.handover is not None and self.handover.has_ended(now_ms):
            self._set_aside(HANDOVER, b"")
            self.handover = None
        return now_ms

    def _do(self, envelope: Envelope, argv: Argv, function: Function | None) -> Reply:
        """The reply to a command that has an envelope, or stands within another. Raises KVError."""
        keys = self.databases[envelope.database]
        if function is None:
            function = partial(_WRITES[argv[0].upper()], self)
        if envelope.once is not None:
            return self._write_once(keys, envelope.once, argv, function)
        return function(keys, argv)

    def _exec(self, keys: Keyspace, argv: Argv) -> Reply:
        """All commands of a transaction; None if something has changed that must not.

        A command that fails does not hold up the others (as in Redis).
        """
        transaction, moment = decode_exec(argv), self.moment
        if transaction.basis not in (None, (moment.revision, moment.now_ms)):
            return None
        answered = [argv[1] for _, argv in transaction.commands if argv[0] == b"ANSWER"]
        if len(self.jobs.keys() & answered) < len(answered):
            return None  # one was done before: those that ran after it have seen it done twice
        # Each transaction within another one is a write of its own.
        moment.next_revision = moment.revision + 1
        for number, key, version in transaction.watched:
            database = self.databases[number]
            if version != (0 if database.get(key) is None else database.version(key)):
                return None
        replies: list[Reply] = []
        self._tell_transaction(begins=True)
        clock = self.slow_log.clock
        times_s = [clock()]
        for envelope, command in transaction.commands:
            try:
                replies.append(self._do(envelope, command, function_of(command)))
            except KVError as error:
                require_known(command, error)
                replies.append(error)
            times_s.append(clock())
            if self._touched:
                self._tell_followers(envelope.database, command, replies[-1])
        self._tell_transaction(begins=False)
        is_in_log = moment.if_expired == "delete"
        index = self.applied_index + 1 if is_in_log else 0
        self.slow_log.note_transaction(transaction.commands, times_s, index)
        return replies

    def _write_once(self, keys: Keyspace, once: Once, argv: Argv, function: Function) -> Reply:
        """The reply to a write that may have come before. Raises KVError if it must not be done."""
        first_answer = self.sessions.first_answer(once, argv)
        if first_answer is not None:
            return first_answer
        moment = self.moment
        reply: Reply
        try:
            reply = function(keys, argv)
        except KVError as error:  # an answer too: it stays the same when the write comes again
            require_known(argv, error)
            reply = error
        self.sessions.keep_answer(
            *(once, argv, reply),
            place=self._take_place(),
            revision=moment.next_revision,
            now_ms=moment.now_ms,
        )
        return reply

    def _take_place(self) -> int:
        """The place in the log at which a session is used: no two are used at the same one.

        After a restart the places tell which session was unused for longest. A transaction may use
        several.
        """
        # The place is in the state's hash, so members of an older version have to take the same.
        if self.agreement.level >= SESSION_PLACES_LEVEL:
            self._place += 1
        return self._place

    def skip(self, index: int) -> None:
        """Count entry ``index``, which is not a command, as applied."""
        assert index == self.applied_index + 1, (index, self.applied_index)
        self._history[index % HISTORY_ENTRIES] = self.state_hash
        self.applied_index = index

    # ---- Reads ---------------------------------------------------------------------------------

    def strings(
        self, database: int, names: Sequence[bytes], now_ms: int
    ) -> Sequence[bytes | None] | None:
        """What ``read_run`` finds for a GET of each of these. None: it has to be asked."""
        if self.handover is not None and self.handover.is_done:
            return None
        return self.databases[database].strings(names, max(self.last_stamp_ms, now_ms))

    def read_run(
        self,
        run: Iterable[Argv],
        now_ms: int,
        results: list[Result],
        *,
        database: int = 0,
        stale: bool = False,
    ) -> None:
        """Append the results of the first of these reads, until they are longer than REPLIES_BYTES_MAX.

        All have passed ``kvstore.commands.dispatch.check``, or are transactions without a write. ``now_ms``
        is the reader's clock; the latest stamp counts if it is later. Raises ExpiredKeysError at a
        read that meets an expired key. A ``stale`` read hides expired keys instead: on a secondary
        nothing can be purged, and its reader takes what it gets, even a key that comes back.
        """
        keys, moment = self.databases[database], self.moment
        if error := self.moved_away:
            results += ((error, 0) for _ in run)
            return
        moment.stamp_ms = self.last_stamp_ms
        moment.now_ms = max(moment.stamp_ms, now_ms)
        moment.if_expired = "hide" if stale else "report"
        size_bytes = 0
        try:
            for argv in run:
                read = function_of(argv)
                self._blocks.read_max = NO_LIMIT if read is None else READ_MAX
                reply: Reply
                try:
                    if read is None:  # a transaction, which sees one state
                        reply = self._exec(keys, argv)
                    elif len(argv) > READ_WORDS_MAX and lookup(argv).group in _COLLECTIONS:
                        raise LongReadError
                    else:
                        reply = read(keys, argv)
                        if type(reply) is Later:
                            reply = self._timed(argv, reply.make)
                except LongReadError:
                    assert read is not None
                    reply = self._read_later(keys, argv, read)
                except KVError as error:
                    reply = error
                results.append((reply, 0))
                size_bytes += len(reply) if type(reply) is bytes else reply_size_bytes(reply)
                if size_bytes > REPLIES_BYTES_MAX:
                    return
        finally:
            moment.if_expired = "delete"
            self._blocks.read_max = NO_LIMIT

    @contextmanager
    def looking(self, now_ms: int) -> Iterator[None]:
        """Meanwhile ``databases`` can be looked at as they are at this time: what has expired is hidden."""
        moment = self.moment
        moment.stamp_ms = self.last_stamp_ms
        moment.now_ms = max(moment.stamp_ms, now_ms)
        moment.if_expired = "hide"
        try:
            yield
        finally:
            moment.if_expired = "delete"

    def _read_later(self, keys: Keyspace, argv: Argv, read: Function) -> Reply:
        """The reply to a read that takes long. It is made without the store's lock."""
        frozen = keys.frozen(dict.fromkeys(keys_of(lookup(argv), argv)))

        def make() -> Reply:
            try:
                return read(frozen, argv)
            finally:
                self.moment.hits += frozen.moment.hits
                self.moment.misses += frozen.moment.misses

        return self._timed(argv, make)

    def _timed(self, argv: Argv, make: Callable[[], Reply]) -> Later:
        """A deferred reply that tells the slow log its time, and is the error if ``make`` raises one."""

        def timed() -> Reply:
            began_s = self.slow_log.busy_clock()  # that others are served meanwhile does not count
            try:
                return make()
            except KVError as error:
                return error
            finally:
                busy_s = self.slow_log.busy_clock() - began_s
                if busy_s >= self.slow_log.slower_than_s:
                    self.slow_log.note(busy_s, [argv])

        return Later(timed)

    def due(self, now_ms: int, limit: int, database: int = 0) -> list[tuple[bytes, Deadline]]:
        """See ``Keyspace.due``."""
        return self.databases[database].due(max(now_ms, self.last_stamp_ms), limit)

    def has_due(self, now_ms: int) -> bool:
        """Whether there is anything that has expired by then, and is still there."""
        return any(self.due(now_ms, 1, keys.number) for keys in self.databases)

    def due_bytes(self, now_ms: int, wanted_bytes: int) -> int:
        """The memory that keys take that have expired by then, if that is less than ``wanted_bytes``.

        Otherwise at least as much, unless it takes very many keys.
        """
        limit = min(wanted_bytes // RECORD_OVERHEAD_BYTES + 1, DUE_KEYS_COUNTED)
        return sum(
            keys.memory_usage(key)
            for keys in self.databases
            for key, deadline in self.due(now_ms, limit, keys.number)
            if keys.deadline(key) == deadline  # else only some fields of a hash go
        )

    # ---- The state's hash, by which members compare their states --------------------------------

    @property
    def state_hash(self) -> int:
        """The sum of the parts' hashes, modulo 2^64."""
        parts = [keys.hash * weight for weight, keys in self._tables]
        return (sum(parts) + self.sessions.hash + self._agreement_hash) & _HASH_MASK

    def hash_at(self, index: int) -> int | None:
        """``state_hash`` after entry ``index``; None if not applied yet, or too long ago."""
        first = max(self._history_first, self.applied_index - HISTORY_ENTRIES + 1)
        if first <= index <= self.applied_index:
            return self._history[index % HISTORY_ENTRIES]
        return None

    def recompute_state_hash(self) -> int:
        """``state_hash`` from scratch, for audits; takes about a second per million keys."""
        total = self.sessions.recompute_hash() + self.agreement.hash
        for weight, keys in self._tables:
            total += keys.recompute_hash() * weight
        return total & _HASH_MASK

    # ---- To the disk and back ------------------------------------------------------------------

    def begin_flush(self) -> Flush:
        """The state as it is now, without what was in it at the last flush that was saved.

        Takes the same time for any number of keys. One flush at a time: it lasts until
        ``end_flush``.
        """
        assert self._flush is None, "a flush is under way"
        self._flushed = [keys for _, keys in self._tables]  # there may soon be more
        keys = [each.begin_flush() for each in self._flushed]
        self._flush = Flush(self, keys, self.sessions.begin_flush())
        return self._flush

    def end_flush(self, *, saved: bool) -> None:
        """The flush is over. If it was not saved, the next one includes its changes."""
        assert self._flush is not None
        for each, flush in zip(self._flushed, self._flush.keys, strict=True):
            each.changes.end_flush(flush, saved=saved)
        self.sessions.changes.end_flush(self._flush.sessions, saved=saved)
        self._flush = None

    @classmethod
    def load(
        cls,
        applied_index: int,
        last_stamp_ms: int,
        keys: Mapping[int, Iterable[KeyRow]],
        sessions: Iterable[SessionRow] = (),
        *,
        agreement: Agreement = LEVEL_1,
        revision: int = 0,
        stream: SavedStream | None = None,
        parts: Iterable[bytes] = (),
    ) -> KeyValueStore:
        """The state that flushes up to ``applied_index`` have saved; ``keys`` by the number of their rows.

        Its ``state_hash`` is made anew: compare it with the flush's. Raises TypeError, ValueError
        or struct.error for rows that no flush hands out.
        """
        store = cls()
        store.applied_index = store._history_first = applied_index
        store.last_stamp_ms = last_stamp_ms
        store._agree(agreement)
        store._system.load(keys.get(SYSTEM_ROWS, ()))
        store._blocks.load(keys.get(BLOCK_ROWS, ()))
        store._note_databases()
        for sha in sorted(
            store._names_after(SCRIPT), key=lambda sha: store.system_version(SCRIPT + sha)
        ):
            store._note_script(sha, store.system_text(SCRIPT + sha) or b"")
        for number, rows in keys.items():
            if (database := database_of(number)) is not None:
                if not 0 <= database < store.databases.count:
                    raise ValueError(f"there is no database {database}")
                store.databases[database].load(rows)
        store.jobs = {
            name.removeprefix(JOB): text
            for name in store._system
            if name.startswith(JOB) and (text := store.system_text(name))
        }
        store.handover = Handover.decode(store.system_text(HANDOVER))
        store.deliveries = {
            name.removeprefix(DELIVERY): None for name in store._system if name.startswith(DELIVERY)
        }
        store.moment.revision = revision
        store.parts = Parts(parts)
        store.stream = None if stream is None else ReplicaStream.load(stream)
        store.sessions.keep_digests = agreement.level > 1
        store.sessions.load(sessions)
        store._history[applied_index % HISTORY_ENTRIES] = store.state_hash
        return store

    # ---- What the cluster knows beside its data ------------------------------------------------

    def user_names(self) -> list[bytes]:
        """The users that were ever set, but for deleted ones."""
        return self._names_after(USER)

    def _names_after(self, prefix: bytes) -> list[bytes]:
        """What follows this in the names of texts."""
        return [name.removeprefix(prefix) for name in self._system if name.startswith(prefix)]

    def system_text(self, name: bytes) -> bytes | None:
        """The text under this name; None if there is none. See USER and PROOFS_NEEDED."""
        text = self._system.get(name)
        assert not isinstance(text, str), "none is so long that it has blocks"
        return text

    def system_version(self, name: bytes) -> int:
        """The revision that set a text; 0 if there is none."""
        row = self._system.row(name)
        return 0 if row is None else row[1]

    def _set_system(self, keys: Keyspace, argv: Argv) -> Reply:
        """Set a text, or delete it with an empty one, unless another change came before this one."""
        name, version, text = argv[1], int(argv[2]), argv[3]
        if self.system_version(name) != version:
            return 0
        if text:
            self._system.put(name, text)
        elif version:
            self._system.delete(name)
        if name == HANDOVER:
            self.handover = Handover.decode(text)
        if name.startswith(USER) or name == HANDOVER:
            self.users_revision = self.moment.revision
        if name == SETTINGS:
            self.settings_revision = self.moment.revision
        if name.startswith(SCRIPT):
            self._note_script(name.removeprefix(SCRIPT), text)
        if name == DATABASES_AGREED:
            self._note_databases()
        if name == REPLICA_STREAM:
            self._follow_stream(text)
        if name == LIBRARIES and self.followers:  # replicas have them too
            self._tell_followers(keys.number, argv, 1)
        if name == CHANGES_KEPT and self.change_keeper is not None:
            self.let_keep_changes(self.change_keeper)
            tell([self.change_keeper], lambda each: each.on_other_state())
        return 1

    def _note_script(self, sha: bytes, text: bytes) -> None:
        self.scripts.pop(sha, None)
        if text:
            self.scripts[sha] = len(text)

    def _note_databases(self) -> None:
        self.databases.count = int(self.system_text(DATABASES_AGREED) or DATABASES)

    def _follow_stream(self, text: bytes) -> None:
        """The text about the stream for replicas has changed."""
        stream_id, *mark = text.split() or [b""]
        if mark and self.stream is not None:
            self.stream.beat(StreamMark(*map(int, mark)))
        elif not mark:  # a heartbeat begins none: this node does not know the offset
            self.stream = ReplicaStream(stream_id) if stream_id else None
            self.on_stream()

    # ---- Jobs for the primary (``kvstore/state/forwarded_scripts.py``) ----------------------------------------

    def take_job_news(self) -> Sequence[JobAnswer] | None:
        """The answers since the last call; None if there is nothing new about jobs."""
        if not (self._has_new_jobs or self.job_answers):
            return None
        answers, self.job_answers, self._has_new_jobs = self.job_answers, [], False
        return answers

    def _job(self, keys: Keyspace, argv: Argv) -> Reply:
        _, name, text = argv
        self._note_job(name, text)
        return OK

    def _note_job(self, name: bytes, text: bytes) -> None:
        """Keep a job, or forget it if there is no text."""
        self._set_aside(JOB + name, text)
        if text:
            self.jobs[name] = text
            self._has_new_jobs = True
        else:
            del self.jobs[name]

    def _set_aside(self, name: bytes, text: bytes) -> None:
        """Keep a text that is no client's data, or delete it if it is empty.

        The revision stays: a script that runs meanwhile has seen all keys as they still are.
        """
        revision = self.moment.revision
        if text:
            self._system.put(name, text)
        else:
            self._system.delete(name)
        self.moment.revision = revision

    def _called(self, keys: Keyspace, argv: Argv) -> Reply:
        """What a job has called, of which the answer comes next."""
        if argv[1] in self.jobs:
            self._job_calls[argv[1]] = argv[2]
        return OK

    def _answer(self, keys: Keyspace, argv: Argv) -> Reply:
        """End a job, unless that was done before: then do nothing."""
        name = argv[1]
        if name not in self.jobs:
            return 0
        replies, written = decode_answer(argv)
        calls = self._job_calls.pop(name, b"")
        self._note_job(name, b"")
        answer = JobAnswer(name, replies, self.applied_index + 1, bool(written), calls)
        self.job_answers.append(answer)
        if written:
            self._exec(keys, written)
        return 1

    # ---- Elements for clients that have waited (``kvstore/state/unacked_pops.py``) ------------------

    def _deliver(self, keys: Keyspace, argv: Argv) -> Reply:
        name, request = argv[1], argv[2:]
        function = function_of(request)
        assert function is not None
        reply = function(keys, request)
        if reply is not None and (undo := opposite(request, reply)):
            self._unread(keys, [b"UNREAD", name, *undo])
        return reply

    def _unread(self, keys: Keyspace, argv: Argv) -> Reply:
        name, undo = argv[1], argv[2:]
        self._set_aside(DELIVERY + name, encode_undo(keys.number, undo))
        self.deliveries[name] = None
        return OK

    def _delivered(self, keys: Keyspace, argv: Argv) -> Reply:
        for name in argv[1:]:
            if name in self.deliveries:
                del self.deliveries[name]
                self._set_aside(DELIVERY + name, b"")
        return OK

    def _requeue(self, keys: Keyspace, argv: Argv) -> Reply:
        text = self.system_text(DELIVERY + argv[1])
        if text is None:
            return 0
        self._delivered(keys, argv)
        number, undo = decode_undo(text)
        self._tell_transaction(begins=True)
        for command, reply in put_back(self.databases[number], undo):
            if self._touched:
                self._tell_followers(number, command, reply)
        self._tell_transaction(begins=False)
        return 1

    # ---- What the members agree on -------------------------------------------------------------

    def require_program(self) -> None:
        """Raises NewerProgramNeededError if the members have agreed on more than this program
        knows.

        For a state that was loaded. Entries of the log are checked when they are applied.
        """
        _require_program(self.agreement.level, self.agreement.version)

    def _agree(self, agreement: Agreement) -> None:
        before, self.agreement = self.agreement, agreement
        self._agreement_hash = agreement.hash
        self.moment.agree(agreement.level, agreement.clock_offset_ms)
        self.sessions.keep_long_lists = agreement.level < BLOCKS_LEVEL
        if agreement.level > before.level == 1:
            for keys in (*self.databases, self._system):
                keys.hash_cheaply()
        if agreement.level >= BLOCKS_LEVEL > before.level:
            for keys in self.databases:
                keys.keep_in_blocks()

    def _clock(self, keys: Keyspace, argv: Argv) -> Reply:
        offset_ms = int(argv[1])
        if offset_ms < self.agreement.clock_offset_ms:
            for database in self.databases:
                database.end_moments()  # by the new time they could be alive again
        self._agree(self.agreement._replace(clock_offset_ms=offset_ms))
        return OK

    def _level(self, keys: Keyspace, argv: Argv) -> Reply:
        level, version = int(argv[1]), argv[2].decode()
        _require_program(level, version)
        if level > self.agreement.level:
            if self.agreement.level == 1:
                # At level 1 log indexes served as revisions and as ids of sessions. Another cluster
                # may have the same ones.
                self._end_sessions()
                self.moment.revision = self.moment.next_revision
            if level >= DRAWS_LEVEL:
                # A script that ran at the old level has drawn other members: it must run again.
                self.moment.revision = self.moment.next_revision
            self._agree(self.agreement._replace(level=level, version=version))
        return OK

    def _renew(self, keys: Keyspace, argv: Argv) -> Reply:
        """Clients that wrote to another life of this data, or to another cluster, may still run."""
        self._end_sessions()
        for name in [*self.jobs]:
            self._note_job(name, b"")
        if self.handover is not None:  # these keys are here, wherever others have gone
            self._set_aside(HANDOVER, b"")
            self.handover = None
        if self.system_version(REPLICA_STREAM):
            self._system.delete(REPLICA_STREAM)
            self._follow_stream(b"")
        self.moment.revision = max(self.moment.revision, int(argv[1]))
        tell(self.followers, lambda each: each.on_other_state())
        return OK

    def _end_sessions(self) -> None:
        self.sessions.close_all()
        self.sessions.keep_digests = True

    def _session(self, keys: Keyspace, argv: Argv) -> Reply:
        if argv[1].upper() == b"OPEN":
            if len(argv) > 2:
                session_id = parse_int(argv[2])
            elif self.agreement.level == 1:
                session_id = self._place
            else:
                # The primary had just started, and did not know yet that the level is higher.
                raise BusyError("the session has no id; try again")
            self.sessions.open(session_id, self._take_place(), self.moment.now_ms)
            return session_id
        check(argv)
        try:
            self.sessions.close(parse_int(argv[2]))
        except NoSessionError:
            return 0
        return 1


def _keep(expected: dict[bytes, _Decoded], data: bytes, decoded: _Decoded) -> None:
    if len(expected) >= EXPECTED_MAX:
        expected.clear()  # some were never committed, or their bytes have come twice
    if len(data) <= BATCH_BYTES_MAX:
        expected[data] = decoded


def _weighted(keys: Keyspace | Blocks) -> tuple[int, Keyspace | Blocks]:
    return 2 * keys.changes.rows_number + 1, keys


def _changes_keys(argv: Argv, function: Function | None) -> bool:
    """Whether a command of the log changes what moves. Expired keys go in any case."""
    if function is None:
        return argv[0] in (b"EXEC", b"DELIVER") or argv[:2] == [b"SYSTEM", LIBRARIES]
    return argv[0] != b"PURGE"


def _refused(argv: Argv, handover: Handover) -> Reply:
    """The reply to a write while there must be none. Scripts run again, and find out why."""
    of_scripts = argv[0] == b"EXEC" and decode_exec(argv).basis is not None
    return None if of_scripts else handover.refusal


# The commands that are about more than the keys of one database.
_WRITES: Final[Mapping[bytes, Callable[[KeyValueStore, Keyspace, Argv], Reply]]] = {
    b"EXEC": KeyValueStore._exec,
    b"SESSION": KeyValueStore._session,
    b"SYSTEM": KeyValueStore._set_system,
    b"JOB": KeyValueStore._job,
    b"CALLED": KeyValueStore._called,
    b"ANSWER": KeyValueStore._answer,
    b"DELIVER": KeyValueStore._deliver,
    b"DELIVERED": KeyValueStore._delivered,
    b"UNREAD": KeyValueStore._unread,
    b"REQUEUE": KeyValueStore._requeue,
    b"CLOCK": KeyValueStore._clock,
    b"LEVEL": KeyValueStore._level,
    b"RENEW": KeyValueStore._renew,
}


def _require_program(level: int, version: str) -> None:
    if level > PROGRAM.level:
        raise NewerProgramNeededError(
            f"the members have agreed on what version {version} knows, and this is version "
            f"{PROGRAM.version}: start version {version}, or a later one"
        )
