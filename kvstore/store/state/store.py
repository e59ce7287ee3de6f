"""The replicated key-value store. It changes only by applying log entries, in order.

``apply`` executes the commands of an entry, and ``read_commands`` serves clients from the result.
The keys are in ``kvstore/store/data/engine/keyspace.py``, and the commands on them in ``kvstore/store/data/``.
This module handles everything that concerns the state as a whole: the databases, transactions, the
cluster level (``kvstore/version.py``), the hash by which members compare their states, and saving
and loading. More parts of the state are in ``system_keys.py``, ``sessions.py``, ``unacked_pops.py``,
``subscriptions.py`` and ``forwarded_script_entries.py``.

Rule 1: ``apply`` is deterministic. The new state depends only on the old state and the entry, never
on a clock, on true randomness, on a platform's floating-point quirks or on the iteration order of a
set. So equal logs make equal states on every node.

Rule 2: the current time in ``apply`` is the entry's timestamp, and never goes back.

Rule 3: a server that does not know a logged command halts at that entry
(``NewerProgramNeededError``). Skipping the command, or treating it as an error, would make this
node's state diverge from the primary's.

Rule 4: every field of the store is either saved to disk or derived from saved data. State that
belongs to one node only is in ``local`` (``kvstore/store/state/local/local_state.py``).

The store has no lock of its own. ``kvstore/node/persistence/state_machine.py`` holds the *store lock*
around each call, so that a reader never sees half of an MSET. Methods that need no lock say so.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import zip_longest
from operator import methodcaller
from typing import Final, NamedTuple
from zlib import crc32

from kvstore.errors import (
    BadRequestError,
    BusyError,
    KVError,
    NoSessionError,
    OutOfMemoryError,
    StaleAdmissionError,
)
from kvstore.protocol.arguments import DATABASES, parse_int
from kvstore.protocol.batch_tag import IS_BLOCKING, PRECEDES_WRITE, BatchTag
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import (
    NULL_ARRAY,
    OK,
    REPLIES_BYTES_MAX,
    Argv,
    LazyReply,
    Reply,
    SizedResult,
    reply_size_bytes,
    without_traceback,
)
from kvstore.protocol.resp import OK_LINE
from kvstore.protocol.slot_map import Shard
from kvstore.protocol.subscription_kind import get_channel_kind
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.commands.dispatch import (
    ENTRY_HANDLERS,
    NESTED_HANDLERS,
    find_handler,
    require_known_command,
    validate,
)
from kvstore.store.commands.registry import keys_of, lookup
from kvstore.store.data.engine.blocks import NO_LIMIT, Blocks, LongReadError
from kvstore.store.data.engine.command_declaration import CommandFunction
from kvstore.store.data.engine.creation_log import CreationLog
from kvstore.store.data.engine.databases import (
    BLOCK_TABLE,
    CREATIONS_TABLE,
    SYSTEM_TABLE,
    Databases,
    database_of,
)
from kvstore.store.data.engine.dirty_rows import KeyRow, RowSlice, SessionRow, TableFlush
from kvstore.store.data.engine.execution_context import (
    ExecutionContext,
    ExpiryTime,
    PublishedMessage,
)
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.table.lazy_free import STEP_ITEMS
from kvstore.store.state.batch_sessions import KeptReply, encode_kept
from kvstore.store.state.dry_run import (
    check_transaction,
    is_write_on_keys,
    only_first_may_not_fit,
    surely_fits,
)
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    Envelope,
    SessionTag,
    TaggedRuns,
    Write,
    decode_payload,
    decode_set_commands,
    payload_acl_revision,
    payload_memory_limit,
    payload_timestamp,
    payload_user,
    without_timestamp,
)
from kvstore.store.state.forwarded_script_entries import ForwardedScriptTable
from kvstore.store.state.local.apply_observers import notify_observers
from kvstore.store.state.local.local_state import LocalState
from kvstore.store.state.migration import MIGRATION_KEY, MigrationState
from kvstore.store.state.pause import PAUSE_KEY, Pause
from kvstore.store.state.read_versions import versions_digest
from kvstore.store.state.replica_stream import (
    REPLICA_STREAM,
    ReplicaStream,
    SavedStream,
    updated_stream,
)
from kvstore.store.state.sessions import ClientSessions
from kvstore.store.state.subscriptions import SubscriptionTable
from kvstore.store.state.system_keys import (
    ACL_REVISION,
    CHANGES_KEPT,
    DATABASE_COUNT,
    FILE_USER,
    LIBRARIES,
    OLD_DEFAULT_USER,
    PEER_AUTH_REQUIRED,
    USER,
    SystemKeyspace,
)
from kvstore.store.state.transactions import ReadVersion, Watched, decode_exec, sets_cas_expiry
from kvstore.store.state.unacked_pops import UnackedPopTable
from kvstore.version import (
    ACL_REVISION_LEVEL,
    ATOMIC_REFUSALS_LEVEL,
    BARE_READS_LEVEL,
    BLOCKS_LEVEL,
    COMMAND_REVISIONS_LEVEL,
    COMPACT_KEYS_LEVEL,
    DRAWS_LEVEL,
    EXACT_WATCH_LEVEL,
    PASSWORD_SOURCES_LEVEL,
    PROGRAM,
    SESSION_ORDER_LEVEL,
)
from raft.core.chunks import ChunkAssembler
from raft.core.errors import NewerProgramNeededError
from raft.core.limits import SHARED_ENTRY_BYTES_MAX
from raft.core.messages import FIRST_VERSION

# How many proposed entries are cached in decoded form. This is more than are ever in flight.
DECODE_CACHE_MAX: Final = 256

# The state hash is recorded after each log entry, and this many are kept for ``hash_at``. That is
# enough to compare with any follower that is not far behind.
HISTORY_ENTRIES: Final = 8192

# A read may visit this many elements of a collection under the store lock, which takes a few
# milliseconds. A longer read continues on a snapshot, without the lock.
READ_MAX: Final = 10_000
# A read of a collection with more arguments than this runs on a snapshot, without the store lock.
# _COLLECTIONS lists the command groups to which this applies.
READ_ARGS_MAX: Final = 1000
_COLLECTIONS: Final = frozenset(
    ("hash", "list", "set", "sorted-set", "geo", "stream", "hyperloglog", "bitmap")
)

# A save to disk copies at most this many changed rows (such as keys) each time it takes the store
# lock. That takes about 0.3 ms.
FLUSH_ROWS_MAX: Final = 500
# A save to disk copies at most this many client sessions each time it takes the store lock. The
# number is low because each session can cache 1 MiB of replies for retries.
FLUSH_SESSIONS_MAX: Final = 20

_HASH_MASK: Final = 2**64 - 1
_END_WRITE: Final = methodcaller("on_write_end")

# At most this many keys of each database are examined to estimate the memory of expired keys.
EXPIRED_KEYS_COUNTED: Final = 500
# A command's log position is its entry's index, shifted left by this many bits, plus the command's
# number within the entry.
_POSITION_BITS: Final = 20

# A command's result: the reply, and the revision of the state after it.
Result = tuple[Reply, int]


class ClusterLevel(NamedTuple):
    """The cluster level and the clock offset, which are part of the replicated state.

    The *level* is a feature version. It rises once all members run a version that supports it.
    """

    level: int  # see kvstore/version.py
    version: str  # the release of the server that raised the cluster to ``level``
    clock_offset_ms: int  # Unix time minus cluster time, the steady clock by which TTLs count.

    @property
    def hash(self) -> int:
        """Hash the fields of this ``ClusterLevel``. The result is added to the state hash.

        The formula must never change, because members that run different versions compare hashes.
        """
        text = f"{self.level} {self.version} {self.clock_offset_ms}"
        return 0 if self.level == 1 else crc32(text.encode())


# A new store starts at level 1, as the oldest logs do, until a LEVEL entry raises it.
LEVEL_1: Final = ClusterLevel(FIRST_VERSION.level, FIRST_VERSION.version, 0)


class Flush:
    """One incremental save to disk: a point-in-time view of all changes since the last save."""

    def __init__(
        self, store: KeyValueStore, keys: Sequence[TableFlush[bytes]], sessions: TableFlush[int]
    ) -> None:
        self.applied_index = store.applied_index
        self.last_stamp_ms = store.last_stamp_ms
        self.state_hash = store.state_hash
        self.cluster_level = store.cluster_level
        # ``revision`` is the store's write counter. A store at level 1 uses the log index instead,
        # and saves no counter.
        self.revision = store.revision if store.cluster_level.level > 1 else 0
        self.key_count = len(store)
        self.data_bytes = store.memory_bytes
        # The numbers of the tables whose saved rows are all outdated, as after FLUSHDB.
        self.cleared = [each.table_number for each in keys if each.clear]
        stream = store.stream
        self.stream = None if stream is None or stream.is_invalid else stream.save()
        self.chunks = store.parts.saved()
        self.creations_span = store.creations.span
        self._creations = store.creations.unsaved_rows()  # small enough to be copied at once
        self.keys = keys
        self.sessions = sessions

    def slices(
        self, lock: AbstractContextManager[object], rows_max: int = FLUSH_ROWS_MAX
    ) -> Iterator[RowSlice]:
        """Yield the changed keys, then the changed sessions, at most ``rows_max`` at a time.

        ``lock`` is the store lock. It is held only while one such slice is copied.
        """
        for database in self.keys:
            yield from database.slices(lock, rows_max)
        if self._creations:
            yield self._creations
        yield from self.sessions.slices(lock, min(rows_max, FLUSH_SESSIONS_MAX))


class KeyValueStore:
    """The replicated state: databases, system keys, client sessions and the cluster level."""

    def __init__(self) -> None:
        self.context = ExecutionContext()
        self.cluster_level = LEVEL_1
        self._cluster_level_hash = LEVEL_1.hash
        # The state that is not replicated. When a node replaces its store with a snapshot, it
        # passes this object on to the new store: see ``attach``.
        self.local = self.context.local = LocalState()
        self.creations = CreationLog()
        self.databases = Databases(self._new_database)
        self._blocks = Blocks(BLOCK_TABLE)
        self._blocks.lazy_free = self.local.lazy_free
        # All tables of the state: the databases, the cluster metadata, and the slices of large
        # values. Each is paired with its own multiplier for the state hash, so that moving a key to
        # another table changes the hash.
        self._tables: Sequence[tuple[int, Keyspace | Blocks]] = ()
        self.keys = self.databases[0]
        # The system keys: cluster metadata. Clients can't select this keyspace.
        self._system = SystemKeyspace(self.context, self.databases, self._blocks)
        # Tables are saved in this order. The blocks of large values go first, because each large
        # row adds to a budget in ``row_writer.RowWriter``. The writer spends that budget on
        # updating later rows in place, which saves a compaction.
        self._tables = (
            _with_hash_weight(self._blocks),
            *self._tables,
            _with_hash_weight(self._system),
        )
        # The version of the ACL: the value of ``revision`` when a user last changed. Each client
        # write is logged with the ACL version that permitted it. A write with an outdated version
        # is refused and checked again, unless its own user is known to be unchanged.
        self.acl_revision = 0
        self.pause = Pause()
        self.scripts = self._system.script_sizes
        # Set while the keys are migrated to another store, and afterwards. Normally None.
        self.migration: MigrationState | None = None
        self.sessions = ClientSessions()
        # A very long command is split over several log entries. This holds the chunks of commands
        # whose last entry has not been applied yet. The Raft library updates it.
        self.parts = ChunkAssembler()
        self.applied_index = 0
        self.last_stamp_ms = 0  # the latest timestamp that was applied, in cluster time
        # The position of the command that is being applied. It combines the entry's log index and
        # the command's place in that entry (see _POSITION_BITS).
        self._log_position = 0
        # The state's hash after the entry ``index``, in slot index % HISTORY_ENTRIES.
        self._history = [0] * HISTORY_ENTRIES
        self._history_first = 0  # the first log index whose state hash is in ``_history``
        # The number of keys that ``unload`` has dropped. ``len`` still counts them.
        self._unloaded_count = 0
        self._flush: Flush | None = None
        self.stream: ReplicaStream | None = None  # the replication stream for Redis replicas
        self._script_table = ForwardedScriptTable(self, self._system)
        self.forwarded_scripts = self._script_table.requests
        self._pop_table = UnackedPopTable(self, self._system, self._blocks.memory_guard)
        self.deliveries = self._pop_table.names
        self.subscriptions = SubscriptionTable(self._system)
        self._table_commands = self._script_table.commands() | self._pop_table.commands()

    def _new_database(self, number: int) -> Keyspace:
        keys = Keyspace(self.context, number, self.databases, self._blocks)
        if self.cluster_level.level > 1:
            keys.enable_crc_hash()
        if self.cluster_level.level >= BLOCKS_LEVEL:
            keys.enable_string_blocks()
        if self.cluster_level.level >= COMPACT_KEYS_LEVEL:
            keys.enable_compact_overheads()
        if self.cluster_level.level >= EXACT_WATCH_LEVEL:
            keys.enable_creation_log(self.creations)
        keys.attach_local_state(self.local.modified_keys)
        self._tables = (*self._tables, _with_hash_weight(keys))
        return keys

    def __len__(self) -> int:
        return sum(map(len, self.databases)) + self._unloaded_count

    @property
    def revision(self) -> int:
        """The revision: a counter that grows with each write that changes something."""
        return self.context.revision

    @property
    def migrated_shards(self) -> Sequence[Shard]:
        """The shards of the store to which all keys were migrated; empty if there was no migration."""
        return self.migration.shards if self.migration else ()

    @property
    def migrated_error(self) -> KVError | None:
        """The error for key commands once all keys have moved to another store, or else None."""
        return self.migration.error if self.migration and self.migration.is_done else None

    @property
    def keeps_changes(self) -> bool:
        """Whether all nodes keep a history of key changes. True once any client has used FOLLOW."""
        return bool(self.system_value(CHANGES_KEPT))

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that keys and sessions use, for --max-memory."""
        return sum(keys.memory_bytes for _, keys in self._tables) + self.sessions.rows_bytes

    @property
    def unsaved_bytes(self) -> int:
        """An upper bound on the size of the changed data not yet saved to disk. Thread-safe."""
        rows_bytes = sum(keys.dirty.unsaved_bytes(keys.memory_bytes) for _, keys in self._tables)
        rows_bytes += self.creations.unsaved_bytes
        return rows_bytes + self.sessions.dirty.unsaved_bytes(self.sessions.rows_bytes)

    @property
    def dirty_count(self) -> int:
        """The number of changed keys and value blocks not yet saved to disk. Thread-safe."""
        return sum(keys.dirty.count for _, keys in self._tables)

    # ---- Entries of the log --------------------------------------------------------------------

    def cache_decoded(self, data: bytes, now_ms: int, writes: Sequence[Write]) -> None:
        """Cache the decoded form of the payload ``data``, so that ``apply`` need not decode it.

        Call this before proposing the payload. ``now_ms`` is 0 if the primary will assign the
        timestamp. Any thread may call this, without the store lock.
        """
        _cache_decoded_payload(self.local.decoded_writes, data, (now_ms, writes))

    def cache_decoded_sets(self, sets: FastPathSets) -> None:
        """Cache parsed SETs before proposing them, so that ``apply`` need not parse them again.

        They are looked up by their RESP bytes, so the entry's timestamp does not matter.
        """
        _cache_decoded_payload(self.local.decoded_sets, sets.data, sets)

    def apply(self, index: int, data: bytes) -> list[Result]:
        """Execute the commands in ``data``, the log entry ``index``, and return a result for each.

        A command's KVError is returned as its reply. Raises NewerProgramNeededError if the entry
        contains something that this version does not know. The entry then counts as not applied.
        """
        return self.apply_fast_path_sets(index, data) or list(self.apply_steps(index, data))

    def apply_fast_path_sets(self, index: int, data: bytes) -> list[Result]:
        """Fast path: apply an entry of only plain ``SET key value`` commands as one bulk insert.

        Returns an empty list, with no SET applied, if the entry has other commands or if a SET
        might have to be refused. The caller must then use ``apply_steps``.
        """
        found = decode_set_commands(data, self.local.decoded_sets)
        if found is None:
            return []
        now_ms, sets, runs = found
        self.context.now_ms = self._advance_time(now_ms)
        is_refused = self.migration is not None or self.is_admission_stale(data)
        if is_refused or (runs and not self._try_keep_sets(runs)):
            return []  # fall back to ``apply_steps``, which can refuse individual SETs
        self.keys.put_all(sets.keys, sets.values)
        if observers := self.local.write_observers:
            notify_observers(observers, lambda each: each.on_sets(index, sets, self.revision))
            self.local.touched.clear()
        self.skip(index)
        return [(OK, self.context.revision)] * len(sets.keys)

    def is_admission_stale(self, data: bytes) -> bool:
        """Return whether a committed entry must be refused because of an ACL change or a pause.

        A node checks permissions and CLIENT PAUSE before it proposes a client's write. But an ACL
        SETUSER for that client's user, or a CLIENT PAUSE, may get into the log ahead of the write.
        The check is then outdated.
        """
        revision = payload_acl_revision(data)
        return revision is not None and (
            (revision < self.acl_revision and self.has_user_changed(payload_user(data), revision))
            or self.last_stamp_ms < self.pause.ends_ms
        )

    def has_user_changed(self, name: bytes, acl_revision: int) -> bool:
        """Return whether the ACL user ``name`` was changed or deleted after ``acl_revision``.

        With an empty name, return whether any user was.
        """
        if not name:
            return acl_revision < self.acl_revision
        version = self.system_version(USER + name)
        return version > acl_revision if version else name != DEFAULT_USER.encode()

    def _try_keep_sets(self, runs: TaggedRuns) -> bool:
        """Record an entry's SETs in their clients' sessions, so that a retry does not repeat them.

        Return False, and record nothing, if a session might refuse any of the SETs. For example,
        its client may already have retried that SET.
        """
        batches, now_ms = self.sessions.batches, self.context.now_ms
        if len(runs) > 1 and not batches.are_independent([tag.session for tag, _ in runs]):
            return False
        if any(batches.refusal(tag, now_ms) for tag, _ in runs):
            return False
        for tag, count in runs:
            self._keep_reply(tag, (OK_LINE,), count)
        return True

    def _keep_reply(self, tag: BatchTag, reply: KeptReply, count: int = 1) -> None:
        bytes_max = self.local.kept_replies_bytes_max
        self.sessions.batches.keep(tag, reply, self.context.now_ms, count, bytes_max=bytes_max)

    def apply_steps(self, index: int, data: bytes) -> Iterator[Result]:
        """Like ``apply``, but as a generator: each ``next`` runs one command and yields its result.

        The entry counts as applied once the generator is exhausted. Until then, the caller may only
        read from the store.
        """
        assert index == self.applied_index + 1, (index, self.applied_index)
        handlers = NESTED_HANDLERS if self.context.level >= BARE_READS_LEVEL else ENTRY_HANDLERS
        try:
            now_ms, writes = self._decode(data)
            functions = [
                find_handler(argv, NESTED_HANDLERS if envelope.batch_tag else handlers)
                for envelope, argv in writes
            ]
        except (ValueError, BadRequestError) as error:
            raise NewerProgramNeededError(
                f"version {PROGRAM.version} does not know what entry {index} of the log says "
                f"({error!s:.80}): start the version that the primary runs"
            ) from None
        now_ms = self._advance_time(now_ms)
        keys, context, local = self.keys, self.context, self.local
        self._blocks.memory_guard.bytes_max = payload_memory_limit(data)
        local.entry_bytes = len(data)
        # ``cluster_level`` can't change during this loop, because the LEVEL command that raises it
        # is always alone in its entry.
        is_level_1 = self.cluster_level.level == 1
        self._log_position = index if is_level_1 else index << _POSITION_BITS
        is_stale = self.is_admission_stale(data)
        for (envelope, argv), function in zip(writes, functions):  # noqa: B905  # ``strict`` is slow
            # Restore the entry's timestamp before each command. While this generator was suspended,
            # the caller may have run a read, which overwrites ``context.now_ms``.
            context.now_ms = now_ms
            context.next_revision = index if is_level_1 else context.revision + 1
            reply: Reply
            try:
                if is_stale:
                    reply = StaleAdmissionError()
                elif self.migration is not None and _changes_keys(argv, function):
                    reply = _reply_during_migration(argv, self.migration)
                elif envelope is not NO_ENVELOPE:
                    reply = self._execute_command(envelope, argv, function)
                elif function is None:
                    reply = self._execute_store_command(keys, argv)
                else:
                    reply = function(keys, argv)
            except KVError as error:
                require_known_command(argv, error)
                reply = without_traceback(error)
            if local.write_observers:
                if local.touched:
                    local.notify_command(index, envelope.database, argv, reply)
                notify_observers(local.write_observers, _END_WRITE)
            local.applied_command = argv[2:] if argv[0] == b"DELIVER" else argv
            yield reply, context.revision
            self._log_position += 1
        local.applied_command = ()  # don't keep a large value alive
        if self.creations.latest:
            self.creations.settle()
        self._history[index % HISTORY_ENTRIES] = self.state_hash
        self.applied_index = index

    def _decode(self, data: bytes) -> tuple[int, Sequence[Write]]:
        """Decode an entry's payload. If this node proposed the entry, use the cached commands."""
        if (cache := self.local.decoded_writes) and len(data) <= SHARED_ENTRY_BYTES_MAX:
            if proposed := cache.pop(data, None):
                return proposed
            if forwarded := cache.pop(without_timestamp(data), None):
                return payload_timestamp(data), forwarded[1]
        return decode_payload(data)

    def attach(self, local: LocalState) -> None:
        """Make the store and its databases use ``local`` as their node-local state."""
        self.local = self.context.local = local
        self._blocks.lazy_free = local.lazy_free
        for keys in self.databases:
            keys.attach_local_state(local.modified_keys)

    def update_observers(self) -> None:
        """Ask each observer again whether it wants to be notified of writes."""
        self.local.update_observers()
        self.attach(self.local)

    def restart_observers(self) -> None:
        """Tell every ``ApplyObserver`` that it has missed changes, and must discard its state."""
        notify_observers(self.local.observers, lambda each: each.on_state_replaced())
        self.update_observers()

    def _advance_time(self, timestamp_ms: int) -> int:
        """Advance the store's clock to an entry's timestamp, never back, and return the time.

        This expires idle sessions. It also resumes writes if a migration has paused them and timed
        out.
        """
        now_ms = self.last_stamp_ms = max(self.last_stamp_ms, timestamp_ms)
        if now_ms >= self.sessions.expires_ms:
            self.sessions.expire(now_ms)
        if now_ms >= self.sessions.batches.expires_ms:
            self.sessions.batches.expire(now_ms)
        if self.migration is not None and self.migration.is_pause_over(now_ms):
            self._system.set_keeping_revision(MIGRATION_KEY, b"")
            self.migration = None
        return now_ms

    def _execute_command(
        self, envelope: Envelope, argv: Argv, function: CommandFunction | None
    ) -> Reply:
        """Execute one logged command. ``envelope`` gives its database and its client session.

        ``function`` is None for a command that the store implements itself, such as EXEC. Raises
        KVError.
        """
        keys = self.databases[envelope.database]
        if function is None:
            function = self._execute_store_command
        if envelope.session_tag is not None:
            function = partial(self._execute_in_session, envelope.session_tag, function)
        if envelope.batch_tag is not None:
            return self._execute_in_batch(envelope.batch_tag, function, keys, argv)
        return function(keys, argv)

    def _execute_store_command(self, keys: Keyspace, argv: Argv) -> Reply:
        """Execute a command that the store implements itself."""
        name = argv[0].upper()
        if name in _STORE_COMMANDS:
            return _STORE_COMMANDS[name](self, keys, argv)
        return self._table_commands[name](keys, argv)

    def _execute_transaction(self, keys: Keyspace, argv: Argv) -> Reply:
        """Execute an EXEC, and return the replies of its commands.

        Returns None and executes nothing if a watched key has changed. A script's writes are logged
        as an EXEC too; that EXEC returns None if the state has changed since the script ran.

        As in Redis, a command that fails does not abort the others. Raises OutOfMemoryError, with
        nothing written, if the transaction would exceed the memory limit that is recorded in the
        log entry.
        """
        transaction, context = decode_exec(argv), self.context
        read_version, commands = transaction.read_version, transaction.commands
        if read_version and self._must_discard_scripts(read_version, commands):
            return None
        # The writes of several scripts are logged as EXECs inside an outer EXEC. Each inner EXEC
        # counts as a separate write, and so advances the write counter.
        context.next_revision = context.revision + 1
        if transaction.watched and self.has_watched_key_changed(transaction.watched):
            return None
        guard = self._blocks.memory_guard
        bytes_max = guard.bytes_max
        if (
            not bytes_max
            or context.if_expired != "delete"
            or context.level < ATOMIC_REFUSALS_LEVEL
            or surely_fits(commands, self.local.entry_bytes, bytes_max - self.keys.data_bytes)
        ):
            return self._execute_queued(commands)
        writes = [each for each in self._unanswered(commands) if is_write_on_keys(each[1])]
        if not only_first_may_not_fit(self.keys, writes):
            check_transaction(self.keys, writes)
            # The whole transaction fits in memory. Turn the limit off (0), so that no command is
            # refused halfway through.
            guard.bytes_max = 0
        try:
            return self._execute_queued(commands)
        finally:
            guard.bytes_max = bytes_max

    def _must_discard_scripts(self, read_version: ReadVersion, commands: Sequence[Write]) -> bool:
        """Return whether an EXEC with the writes of scripts must do nothing.

        It is discarded as a whole, because each script may have read what the others wrote.
        """
        if read_version != (self.context.revision, self.context.now_ms):
            return True
        answered = [argv[1] for _, argv in commands if argv[0] == b"ANSWER"]
        if answered and len(self.forwarded_scripts.keys() & answered) < len(answered):
            # This EXEC answers a forwarded script request that is no longer waiting, or answers one
            # request twice. So a script may have run twice.
            return True
        # If a script's client has since retried at another node, it must not take effect here.
        return self._has_refused_tag(commands)

    @property
    def watch_position(self) -> int | None:
        """The current position in the creation log, or None if the cluster keeps no such log yet."""
        return self.creations.position if self.cluster_level.level >= EXACT_WATCH_LEVEL else None

    def has_watched_key_changed(self, watched: Watched) -> bool:
        """Return whether a key has changed since WATCH. This decides every kind of transaction.

        The answer never misses a change. It is wrongly True if the creation log can't rule one
        out, which never happens with the current ``watch_position``.
        """
        versions, position = watched
        for (number, key), version in versions.items():
            if self.databases[number].watched_version(key) != version:
                return True
            if version and position is not None and self.creations.swap_position(number) > position:
                return True
        missing = [each for each, version in versions.items() if not version]
        return position is not None and self.creations.may_have_created(missing, position)

    def _apply_script_result(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ANSWER, the log command with the replies and writes of a forwarded script.

        A second ANSWER for the same request does nothing.
        """
        if argv[1] not in self.forwarded_scripts:
            return 0
        if written := self._script_table.complete(argv):
            self._execute_transaction(keys, written)
        return 1

    def _unanswered(self, commands: Sequence[Write]) -> Iterator[Write]:
        """Predict which commands of a transaction will run, and yield them. Executes nothing.

        A write in a client session will not run if it is a retry of an executed write, or if the
        session refuses it. Earlier commands in the transaction, such as SESSION CLOSE, are taken
        into account.
        """
        used: set[tuple[int, int]] = set()  # (session id, sequence number) of each yielded write
        # Session id -> the lowest sequence number that the session would still accept, once the
        # commands yielded so far have run.
        floors: dict[int, float] = {}
        for envelope, argv in commands:
            if envelope.session_tag is not None:
                session, serial, first_unanswered = envelope.session_tag
                floor = floors.get(session, 0)
                if serial < floor or (session, serial) in used:
                    continue
                tag = session, serial, max(int(floor), first_unanswered)
                try:
                    if self.sessions.cached_reply(tag, argv) is not None:
                        continue
                except KVError:
                    continue
                used.add((session, serial))
                floors[session] = tag[2]
            elif argv[0].upper() == b"SESSION" and argv[1].upper() == b"CLOSE":
                floors[parse_int(argv[2])] = math.inf
            yield envelope, argv

    def _execute_queued(self, commands: Sequence[Write]) -> list[Reply]:
        """Execute the commands of a transaction, and return their replies."""
        replies: list[Reply] = []
        local, context = self.local, self.context
        has_own_revisions = context.level >= COMMAND_REVISIONS_LEVEL
        index = self.applied_index + 1 if context.if_expired == "delete" else 0
        slow_log = local.slow_log
        times, read_clock = slow_log.command_times, slow_log.clock.now_s
        totals_s = times.applied_s if index else times.totals_s
        now_s = read_clock()
        previous: Argv = ()
        reply: Reply
        for envelope, command in commands:
            name = command[0]
            if has_own_revisions and not (
                name == b"SET"
                and sets_cas_expiry(previous, command, is_in_session=bool(envelope.session_tag))
            ):
                context.next_revision = context.revision + 1
            previous = command
            try:
                function = find_handler(command)
                if envelope is NO_ENVELOPE and function is not None:
                    reply = function(self.keys, command)
                else:
                    reply = self._execute_command(envelope, command, function)
            except KVError as error:
                reply = self._error_as_reply(command, error)
            replies.append(reply)
            before_s, now_s = now_s, read_clock()
            totals_s[name] += (took_s := now_s - before_s)
            times.counts[name] += 1
            if took_s >= slow_log.slower_than_s:
                slow_log.record(took_s, [command], index=index)
            if local.write_observers and local.touched:
                local.notify_command(self.applied_index + 1, envelope.database, command, reply)
        return replies

    def _error_as_reply(self, argv: Argv, error: KVError) -> KVError:
        """Turn a command's error into its reply, inside a transaction or a retryable write.

        OutOfMemoryError is the exception: it is raised again. It must abort the whole transaction.
        It must also stay out of the reply cache, so that a retry can succeed once memory is free.
        """
        require_known_command(argv, error)
        if type(error) is OutOfMemoryError and self.cluster_level.level >= ATOMIC_REFUSALS_LEVEL:
            try:
                raise error
            finally:
                del error  # avoid a reference cycle through the traceback
        return without_traceback(error)

    def _execute_in_session(
        self, session_tag: SessionTag, function: CommandFunction, keys: Keyspace, argv: Argv
    ) -> Reply:
        """Execute a session's write, or return the cached reply if the write is a duplicate.

        Raises KVError if the session refuses the write.
        """
        cached_answer = self.sessions.cached_reply(session_tag, argv)
        if cached_answer is not None:
            return cached_answer
        context = self.context
        reply: Reply
        try:
            reply = function(keys, argv)
        except KVError as error:  # errors are cached too, so a duplicate gets the same error
            reply = self._error_as_reply(argv, error)
        self.sessions.cache_reply(
            session_tag,
            argv,
            reply,
            log_position=self._next_session_position(),
            revision=context.next_revision,
            now_ms=context.now_ms,
        )
        return reply

    def _execute_in_batch(
        self, tag: BatchTag, function: CommandFunction, keys: Keyspace, argv: Argv
    ) -> Reply:
        """Execute a command of an exactly-once session, and cache its reply for a retry.

        Raises KVError if the command must not run, for example because the client has already
        retried it on another node.
        """
        batches, now_ms = self.sessions.batches, self.context.now_ms
        if refusal := batches.refusal(tag, now_ms):
            raise refusal
        reply: Reply
        try:
            reply = function(keys, argv)
        except KVError as error:
            reply = self._error_as_reply(argv, error)
        is_empty = reply is None or reply is NULL_ARRAY or isinstance(reply, KVError)
        # The client's node may propose two kinds of commands again under the same tag: a blocking
        # pop that found nothing, and a transaction whose watched keys may have changed.
        may_be_repeated = is_empty and (
            tag.flags & IS_BLOCKING
            or (reply is None and argv[0] == b"EXEC" and self.watch_position is not None)
        )
        if not may_be_repeated:
            self._keep_reply(tag, encode_kept(tag, argv, reply))
            if tag.flags & PRECEDES_WRITE:
                batches.keep_versions(tag, partial(versions_digest, self.context, keys, argv))
        return reply

    def _has_refused_tag(self, writes: Iterable[Write]) -> bool:
        batches, now_ms = self.sessions.batches, self.context.now_ms
        tags = [envelope.batch_tag for envelope, _ in writes if envelope.batch_tag]
        return any(batches.refusal(tag, now_ms) for tag in tags)

    def _apply_fence(self, keys: Keyspace, argv: Argv) -> Reply:
        session, batch, attempt = map(int, argv[1:])
        self.sessions.batches.fence(session, batch, attempt, self.context.now_ms)
        return OK

    def _apply_keep(self, keys: Keyspace, argv: Argv) -> Reply:
        """Do nothing. The log command KEEP only carries a script's replies, as its arguments.

        ``_execute_in_batch`` caches those replies, so that any node can answer a retry without
        running the script again.
        """
        return OK

    def _apply_publish(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply PUBLISH or SPUBLISH. The node delivers the message after the entry is applied.

        The state does not change, and neither does the revision.
        """
        # The message is now in the log, so have it erased there like a deleted value.
        keys.dirty.has_deleted = True
        kind = get_channel_kind(argv)
        self.local.changes.events.append(PublishedMessage(kind, argv[1], argv[2]))
        return self.subscriptions.count(kind, argv[1])

    def _apply_subscriber(self, keys: Keyspace, argv: Argv) -> Reply:
        self.local.changes.events.append(self.subscriptions.apply(self.applied_index + 1, argv))
        return OK

    def _next_session_position(self) -> int:
        """Return an ever-increasing number that marks a session as the most recently used.

        The number is saved with the session, so that the sessions' LRU order survives a restart. It
        is based on the command's position in the log. One EXEC may hold writes from several
        sessions, so each call increments the number.
        """
        # A log below level 6 was applied without this increment. The position goes into the state
        # hash, so a replay must compute the same number.
        if self.cluster_level.level >= SESSION_ORDER_LEVEL:
            self._log_position += 1
        return self._log_position

    def skip(self, index: int) -> None:
        """Mark entry ``index`` as applied, without executing anything."""
        assert index == self.applied_index + 1, (index, self.applied_index)
        if self.creations.latest:
            self.creations.settle()
        self._history[index % HISTORY_ENTRIES] = self.state_hash
        self.applied_index = index

    # ---- Reads ---------------------------------------------------------------------------------

    def get_strings(
        self, database: int, names: Sequence[bytes], now_ms: int
    ) -> Sequence[bytes | None] | None:
        """Return the value of each key, as the fast path for GET.

        Returns None if the fast path does not apply. The caller then uses ``read_commands``.
        """
        if self.migration is not None and self.migration.is_done:
            return None
        return self.databases[database].get_strings(names, max(self.last_stamp_ms, now_ms))

    def read_commands(
        self,
        commands: Iterable[Argv],
        now_ms: int,
        results: list[Result],
        *,
        database: int = 0,
        stale: bool = False,
        is_on_loop: bool = False,
    ) -> None:
        """Execute read commands, and append their results to ``results``.

        Each command must have passed ``kvstore.store.commands.dispatch.validate``, or be a transaction
        without writes. The commands run at the time ``now_ms``, or at the last applied entry's
        timestamp if that is later.

        Raises ExpiredKeysError if a command reads an expired key, which must first be deleted
        through the log. With ``stale``, such a key counts as missing instead. It is not deleted, so
        a later read may see it again.

        A command that visits more than READ_MAX elements gets a ``LazyReply``, which is computed
        later, without the store lock.

        Some commands may be left unexecuted. Execution stops once the replies exceed
        REPLIES_BYTES_MAX. With ``is_on_loop`` (the caller is the event loop), it also stops before
        a transaction that visits more than READ_MAX elements.
        """
        keys, context = self.databases[database], self.context
        if error := self.migrated_error:
            results += ((error, 0) for _ in commands)
            return
        context.log_timestamp_ms = self.last_stamp_ms
        context.now_ms = max(context.log_timestamp_ms, now_ms)
        context.if_expired = "hide" if stale else "report"
        size_bytes = 0
        try:
            for argv in commands:
                read = find_handler(argv)
                self._blocks.read_budget = READ_MAX if read or is_on_loop else NO_LIMIT
                reply: Reply
                try:
                    if read is None:  # a transaction, whose reads must all see the same state
                        reply = self._execute_transaction(keys, argv)
                    elif len(argv) > READ_ARGS_MAX and lookup(argv).group in _COLLECTIONS:
                        raise LongReadError
                    else:
                        reply = read(keys, argv)
                        if type(reply) is LazyReply:
                            reply = self._timed_lazy_reply(argv, reply.make)
                except LongReadError:
                    if read is None:
                        return
                    reply = self._lazy_read(keys, argv, read)
                except KVError as error:
                    reply = without_traceback(error)
                if type(reply) is bytes:
                    results.append((reply, 0))
                    size_bytes += len(reply)
                elif reply is None or type(reply) is int:
                    results.append((reply, 0))
                else:
                    results.append(result := SizedResult((reply, 0)))
                    result.size_bytes = reply_size_bytes(reply)
                    size_bytes += result.size_bytes
                if size_bytes > REPLIES_BYTES_MAX:
                    return
        finally:
            context.if_expired = "delete"
            self._blocks.read_budget = NO_LIMIT

    @contextmanager
    def viewed_at(self, now_ms: int) -> Iterator[None]:
        """Inside this ``with`` block, reads hide the keys that have expired by ``now_ms``."""
        context = self.context
        context.log_timestamp_ms = self.last_stamp_ms
        context.now_ms = max(context.log_timestamp_ms, now_ms)
        context.if_expired = "hide"
        try:
            yield
        finally:
            context.if_expired = "delete"

    def _lazy_read(self, keys: Keyspace, argv: Argv, read: CommandFunction) -> Reply:
        """Snapshot the keys of a slow read, so that it can run later without the store lock."""
        frozen = keys.snapshot(dict.fromkeys(keys_of(lookup(argv), argv)))
        return self._timed_lazy_reply(argv, partial(read, frozen, argv))

    def _timed_lazy_reply(self, argv: Argv, make: Callable[[], Reply]) -> LazyReply:
        """Return a reply that calls ``make`` later, and records its time for the slow log.

        If ``make`` raises a KVError, that error becomes the reply.
        """
        slow_log = self.local.slow_log

        def timed() -> Reply:
            # Measure this thread's CPU time. Elapsed time would include other threads' work,
            # because ``make`` runs without the store lock.
            began_s = slow_log.clock.thread_cpu_s()
            try:
                return make()
            except KVError as error:
                return without_traceback(error)
            finally:
                busy_s = slow_log.clock.thread_cpu_s() - began_s
                slow_log.command_times.totals_s[argv[0]] += busy_s
                if busy_s >= slow_log.slower_than_s:
                    slow_log.record(busy_s, [argv])

        return LazyReply(timed)

    def expired_keys(
        self, now_ms: int, limit: int, database: int = 0
    ) -> list[tuple[bytes, ExpiryTime]]:
        """Up to ``limit`` keys of a database that have expired by ``now_ms``, with their expiries."""
        return self.databases[database].expired_keys(max(now_ms, self.last_stamp_ms), limit)

    def has_expired_keys(self, now_ms: int) -> bool:
        """Whether any key has expired by ``now_ms`` and is not purged yet."""
        return any(self.expired_keys(now_ms, 1, keys.number) for keys in self.databases)

    def expired_bytes(self, now_ms: int, wanted_bytes: int) -> int:
        """Return the memory used by keys that have expired by ``now_ms`` and are not purged yet.

        Only as many keys are examined as it takes to reach ``wanted_bytes``, and at most
        EXPIRED_KEYS_COUNTED in each database. So the result can be lower than the true total.
        """
        limit = min(wanted_bytes // self.keys.overheads.key_bytes + 1, EXPIRED_KEYS_COUNTED)
        return sum(
            keys.memory_usage(key)
            for keys in self.databases
            for key, expiry in self.expired_keys(now_ms, limit, keys.number)
            if keys.expiry_of(key) == expiry  # skip a hash of which only some fields have expired
        )

    # ---- The state's hash, by which members compare their states --------------------------------

    @property
    def state_hash(self) -> int:
        """A 64-bit hash of the replicated state: all keys, the sessions and ``cluster_level``."""
        total = self.sessions.hash + self.sessions.batches.hash + self._cluster_level_hash
        total += self.creations.hash
        for weight, keys in self._tables:
            total += keys.hash * weight
        return total & _HASH_MASK

    def hash_at(self, index: int) -> int | None:
        """``state_hash`` after entry ``index``; None if not applied yet, or too long ago."""
        first = max(self._history_first, self.applied_index - HISTORY_ENTRIES + 1)
        if first <= index <= self.applied_index:
            return self._history[index % HISTORY_ENTRIES]
        return None

    def recompute_state_hash(self) -> int:
        """Recompute ``state_hash`` to verify it; takes about a second per million keys."""
        total = self.sessions.recompute_hash() + self.sessions.batches.recompute_hash()
        total += self.cluster_level.hash + self.creations.recompute_hash()
        for weight, keys in self._tables:
            total += keys.recompute_hash() * weight
        return total & _HASH_MASK

    # ---- To the disk and back ------------------------------------------------------------------

    def begin_flush(self) -> Flush:
        """Begin to save everything that has changed since the last successful flush.

        This call takes the same time for any number of keys. Only one flush can be in progress, and
        ``end_flush`` ends it.
        """
        assert self._flush is None, "a flush is in progress"
        # A save writes a deletion marker for each block of a deleted value. If the markers are larger
        # than all the data, as after the flush of a huge hash, it is cheaper to save the other blocks.
        if self._blocks.dirty.names_bytes > self.memory_bytes:
            self._blocks.mark_all_dirty()
        keys = [each.begin_flush() for _, each in self._tables]
        self._flush = Flush(self, keys, self.sessions.begin_flush())
        return self._flush

    def take_has_deleted(self) -> bool:
        """Whether a key was deleted or overwritten, or a message published, since the last call."""
        has_deleted = any(keys.dirty.has_deleted for keys in self.databases)
        for keys in self.databases:
            keys.dirty.has_deleted = False
        return has_deleted

    def end_flush(self, *, saved: bool) -> None:
        """End a save to disk. If ``saved`` is False, the changes are kept for the next save."""
        assert self._flush is not None
        # ``_flush.keys`` has one item for each table that existed when the save began. Databases
        # created since then come last in ``_tables``, so ``zip_longest`` pairs them with None.
        for (_, each), flush in zip_longest(self._tables, self._flush.keys):
            each.dirty.end_flush(flush, saved=saved)
        self.sessions.dirty.end_flush(self._flush.sessions, saved=saved)
        if saved:
            self.creations.saved_span = self._flush.creations_span
        self._flush = None

    def unload(self) -> Callable[[], None]:
        """Drop all keys to free their memory, because another store is about to replace this one.

        No observer or client is notified, and no key may be read afterwards. All other state stays,
        and ``len(store)`` still returns the old count.

        The memory is freed by the returned function, which may be called without the store lock.
        """
        local, unseen = self.local, LocalState()
        count, revision = len(self), self.revision
        # An upper bound on the steps needed: one step frees STEP_ITEMS objects, and there are no
        # more objects than bytes.
        steps_count = self.memory_bytes // STEP_ITEMS + 1
        # A new ``LazyFree`` queues no work until its first ``step()``. Make that call now.
        # Otherwise clearing the keys below would free them on the spot.
        unseen.lazy_free.step()
        self.attach(unseen)
        for keys in self.databases:
            keys.clear()
        self._blocks.drop_all()
        self.attach(local)
        self._unloaded_count, self.context.revision = count, revision

        def free() -> None:
            for _ in range(steps_count):
                unseen.lazy_free.step()

        return free

    @classmethod
    def load(
        cls,
        applied_index: int,
        last_stamp_ms: int,
        keys: Mapping[int, Iterable[KeyRow]],
        sessions: Iterable[SessionRow] = (),
        *,
        cluster_level: ClusterLevel = LEVEL_1,
        revision: int = 0,
        stream: SavedStream | None = None,
        parts: Iterable[bytes] = (),
    ) -> KeyValueStore:
        """Build a store from the rows that were saved up to entry ``applied_index``.

        ``keys`` maps each table number to its rows. The new store's ``state_hash`` is computed from
        the rows, so the caller should compare it with the saved hash. Raises TypeError, ValueError,
        LookupError or struct.error for malformed rows.
        """
        store = cls()
        store.applied_index = store._history_first = applied_index
        store.last_stamp_ms = last_stamp_ms
        store._set_cluster_level(cluster_level)
        store._system.load(keys.get(SYSTEM_TABLE, ()))
        store._blocks.load(keys.get(BLOCK_TABLE, ()))
        store.creations.load(keys.get(CREATIONS_TABLE, ()))
        store._load_database_count()
        for number, rows in keys.items():
            if (database := database_of(number)) is not None:
                if not 0 <= database < store.databases.count:
                    raise ValueError(f"there is no database {database}")
                store.databases[database].load(rows)
        store._script_table.load()
        store.subscriptions.load()
        store.migration = MigrationState.decode(store.system_value(MIGRATION_KEY))
        store.context.revision = revision
        # A state saved below level 9 does not record when the ACL last changed. To be safe,
        # assume that the most recent write changed it.
        store.acl_revision = store.system_version(ACL_REVISION) or revision
        store.pause = Pause.decode(store.system_value(PAUSE_KEY))
        store.parts = ChunkAssembler(parts)
        store.stream = None if stream is None else ReplicaStream.load(stream)
        store.sessions.keep_digests = cluster_level.level > 1
        store.sessions.load(sessions)
        store._pop_table.load()
        store._history[applied_index % HISTORY_ENTRIES] = store.state_hash
        return store

    # ---- System keys (``kvstore/store/state/system_keys.py``) ------------------------------------------

    def user_names(self) -> list[bytes]:
        """The names of all ACL users that were set and not deleted."""
        return self._system.suffixes(USER)

    def file_user_names(self) -> list[bytes]:
        """Return the names of the users for which a line from an ACL file is on record."""
        return self._system.suffixes(FILE_USER)

    def is_first_user(self, name: bytes) -> bool:
        """Return whether an ACL user is unchanged since the cluster's bootstrap created it.

        Needs no store lock.
        """
        return 0 < self.system_version(USER + name) < self.system_version(PEER_AUTH_REQUIRED)

    def system_value(self, name: bytes) -> bytes | None:
        """The value of a system key; None if it is not set. Needs no store lock."""
        return self._system.text_of(name)

    def system_version(self, name: bytes) -> int:
        """Return the store's ``revision`` when the metadata key ``name`` was last set, or 0.

        0 means that the key is absent. Needs no store lock.
        """
        return self._system.version_of(name)

    def _apply_system(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ``SYSTEM name version value``, a compare-and-set of a cluster metadata key.

        Fields that are derived from the key, such as ``self.pause``, are updated too.
        """
        name, version, text = argv[1], int(argv[2]), argv[3]
        if not self._system.compare_and_set(name, version, text):
            return 0
        if name == MIGRATION_KEY:
            self.migration = MigrationState.decode(text)
        if name == PAUSE_KEY:
            self.pause = Pause.decode(text)
        if name.startswith(USER):
            self._advance_acl_revision()
        if name == DATABASE_COUNT:
            self._load_database_count()
        if name == REPLICA_STREAM:
            self.stream = updated_stream(self.stream, text)
        if name == LIBRARIES:  # function libraries are sent to Redis replicas too
            self.local.notify_command(self.applied_index + 1, keys.number, argv, 1)
        self.local.changes.system_keys.append(name)
        self.update_observers()
        return 1

    def _advance_acl_revision(self) -> None:
        if self.cluster_level.level >= ACL_REVISION_LEVEL:
            self._system.put(ACL_REVISION, b"yes")
        self.acl_revision = self.context.revision

    def _load_database_count(self) -> None:
        self.databases.count = int(self.system_value(DATABASE_COUNT) or DATABASES)

    # ---- Cluster level and clock -----------------------------------------------------------------

    def check_version_supported(self) -> None:
        """Raise NewerProgramNeededError if the cluster level is above this version's.

        Call this after loading a state. Log entries are checked when they are applied.
        """
        _check_level_supported(self.cluster_level.level, self.cluster_level.version)

    def _set_cluster_level(self, cluster_level: ClusterLevel) -> None:
        before, self.cluster_level = self.cluster_level, cluster_level
        self._cluster_level_hash = cluster_level.hash
        self.context.set_cluster_settings(cluster_level.level, cluster_level.clock_offset_ms)
        self.sessions.keep_long_lists = cluster_level.level < BLOCKS_LEVEL
        if cluster_level.level > before.level == 1:
            for keys in (*self.databases, self._system):
                keys.enable_crc_hash()
        if cluster_level.level >= BLOCKS_LEVEL > before.level:
            for keys in self.databases:
                keys.enable_string_blocks()
        if cluster_level.level >= COMPACT_KEYS_LEVEL > before.level:
            for keys in (*self.databases, self._system):
                keys.enable_compact_overheads()
        if cluster_level.level >= EXACT_WATCH_LEVEL > before.level:
            for keys in self.databases:
                keys.enable_creation_log(self.creations)

    def _apply_clock(self, keys: Keyspace, argv: Argv) -> Reply:
        offset_ms = int(argv[1])
        if offset_ms < self.cluster_level.clock_offset_ms:
            for database in self.databases:
                # The wall clock was set back. Keys with a Unix expiry time that has already passed
                # would come back to life, so delete them first.
                database.purge_unix_expiries()
            self.databases.popped.discard_expired(self.context)
        self._set_cluster_level(self.cluster_level._replace(clock_offset_ms=offset_ms))
        return OK

    def _apply_level(self, keys: Keyspace, argv: Argv) -> Reply:
        level, version = int(argv[1]), argv[2].decode()
        _check_level_supported(level, version)
        if level > self.cluster_level.level:
            if self.cluster_level.level == 1:
                # The cluster is leaving level 1. At that level, a session's id is a
                # log index, which another cluster may use too. So close all sessions.
                #
                # Revisions were log indexes too. Let the revision counter continue from this
                # entry's index, so that revisions keep increasing.
                self._close_sessions()
                self.context.revision = self.context.next_revision
            if level >= DRAWS_LEVEL:
                # This upgrade may change how SPOP picks its random members. A script that ran with
                # the old method may not have logged its writes yet. The store rejects a script's
                # writes if ``revision`` has changed since the script ran. So advance ``revision``,
                # to make such a script run again.
                self.context.revision = self.context.next_revision
            if level >= PASSWORD_SOURCES_LEVEL > self.cluster_level.level:
                self._keep_old_default_user()
            self._set_cluster_level(self.cluster_level._replace(level=level, version=version))
            if level >= ACL_REVISION_LEVEL and not self.system_version(ACL_REVISION):
                # Below level 9, ``acl_revision`` is not saved to disk, so its value may differ
                # between nodes. Reset and save it as part of this upgrade, so that all nodes agree.
                self._advance_acl_revision()
        return OK

    def _keep_old_default_user(self) -> None:
        """Save a copy of the ``default`` user when the store reaches level 11.

        Below that level, ACL SETUSER copied a node's configured passwords into the replicated
        ``default`` user, where they outlive the configuration.
        ``kvstore/node/access/copied_passwords.py`` uses the copy to detect such passwords. Nothing is
        saved if no user has changed since the cluster was created.
        """
        keys = ACL_REVISION, *(USER + name for name in self.user_names())
        founded = self.system_version(PEER_AUTH_REQUIRED)
        if 0 < founded < max(map(self.system_version, keys)):
            text = None if self.is_first_user(b"default") else self.system_value(USER + b"default")
            self._system.put(OLD_DEFAULT_USER, text or b"on")

    def _apply_client_state_reset(self, keys: Keyspace, argv: Argv) -> Reply:
        """RENEW: drop all state that belongs to the clients of an earlier cluster.

        A new cluster may start from a backup of another cluster, whose clients may still be
        running. So RENEW is one of every new cluster's first entries. It drops the sessions, the
        forwarded scripts, the subscriptions, any CLIENT PAUSE or migration, and the stream for
        Redis replicas.
        """
        self._close_sessions()
        self._script_table.drop_all()
        self.subscriptions.drop_all()
        # Clear any migration that the backup records. Otherwise the restored cluster would redirect
        # clients to the migration's target, instead of serving the keys itself.
        if self.migration is not None:
            self._system.set_keeping_revision(MIGRATION_KEY, b"")
            self.migration = None
        if self.system_version(PAUSE_KEY):
            self._system.set_keeping_revision(PAUSE_KEY, b"")
            self.pause = Pause()
        if self.system_version(REPLICA_STREAM):
            self._system.delete(REPLICA_STREAM)
            self.stream = None
        self.context.revision = max(self.context.revision, int(argv[1]))
        # Like revisions, positions must not repeat those that the other cluster's clients know.
        if self.watch_position is not None:
            self.creations.restart(max(self.creations.position + 1, int(argv[1])))
        self.local.changes.system_keys += MIGRATION_KEY, PAUSE_KEY
        self.restart_observers()
        return OK

    def _close_sessions(self) -> None:
        self.sessions.close_all()
        self.sessions.batches.drop_all()
        self.sessions.keep_digests = True

    def _apply_session(self, keys: Keyspace, argv: Argv) -> Reply:
        if argv[1].upper() == b"OPEN":
            if len(argv) > 2:
                session_id = parse_int(argv[2])
            elif self.cluster_level.level == 1:
                session_id = self._log_position
            else:
                # Above cluster level 1, SESSION OPEN must include a random id. The id can be
                # missing if a node of level 11 or below proposed the command right after starting,
                # while it still assumed level 1.
                raise BusyError("the session has no id; try again")
            self.sessions.open(session_id, self._next_session_position(), self.context.now_ms)
            return session_id
        validate(argv)
        try:
            self.sessions.close(parse_int(argv[2]))
        except NoSessionError:
            return 0
        return 1


def _cache_decoded_payload[DecodedT](
    cache: dict[bytes, DecodedT], data: bytes, decoded: DecodedT
) -> None:
    if len(cache) >= DECODE_CACHE_MAX:
        # A cached item is normally removed when its log entry is applied. Some items stay behind,
        # for example if the entry is never committed. Clear the cache so that they can't pile up.
        cache.clear()
    if len(data) <= SHARED_ENTRY_BYTES_MAX:
        cache[data] = decoded


def _with_hash_weight(keys: Keyspace | Blocks) -> tuple[int, Keyspace | Blocks]:
    return 2 * keys.dirty.table_number + 1, keys


def _changes_keys(argv: Argv, function: CommandFunction | None) -> bool:
    """Return whether a logged command must be refused while keys migrate to another store.

    That is any command that changes the data being copied. PURGE is allowed, because it only
    deletes keys that have already expired.
    """
    if argv[0].upper() == b"ONCE":
        return argv[1].upper() == b"NACK"
    if function is None:
        return argv[0] in (b"EXEC", b"DELIVER") or argv[:2] == [b"SYSTEM", LIBRARIES]
    return argv[0] != b"PURGE"


def _reply_during_migration(argv: Argv, migration: MigrationState) -> Reply:
    """Return the reply to a write that is refused because the keys are moving to another store.

    A normal write gets ``migration.error``. An EXEC that holds the writes of scripts gets None, as
    if it had conflicted with another write. The scripts then run again. In that run, a script gets
    the migration's error when it tries to write.
    """
    of_scripts = argv[0] == b"EXEC" and decode_exec(argv).read_version is not None
    return None if of_scripts else migration.error


# The log commands that the store implements itself, because they concern more than just the keys of
# one database. ``KeyValueStore._table_commands`` has further ones, for forwarded scripts and for
# blocking pops.
_STORE_COMMANDS: Final[Mapping[bytes, Callable[[KeyValueStore, Keyspace, Argv], Reply]]] = {
    b"EXEC": KeyValueStore._execute_transaction,
    b"ANSWER": KeyValueStore._apply_script_result,
    b"SESSION": KeyValueStore._apply_session,
    b"FENCE": KeyValueStore._apply_fence,
    b"KEEP": KeyValueStore._apply_keep,
    b"PUBLISH": KeyValueStore._apply_publish,
    b"SPUBLISH": KeyValueStore._apply_publish,
    b"SUBSCRIBER": KeyValueStore._apply_subscriber,
    b"SYSTEM": KeyValueStore._apply_system,
    b"CLOCK": KeyValueStore._apply_clock,
    b"LEVEL": KeyValueStore._apply_level,
    b"RENEW": KeyValueStore._apply_client_state_reset,
}


def _check_level_supported(level: int, version: str) -> None:
    if level > PROGRAM.level:
        raise NewerProgramNeededError(
            f"the members have agreed on what version {version} knows, and this is version "
            f"{PROGRAM.version}: start version {version}, or a later one"
        )
