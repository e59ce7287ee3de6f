"""Builds and proposes this node's log entries: clients' writes, system keys, expiry and eviction."""

import secrets
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Final, Literal

from kvstore.errors import BusyError, KVError
from kvstore.node.memory.memory_limit import MemoryLimit
from kvstore.node.persistence.state_machine import StoreMachine, write_results
from kvstore.node.service.barriers import Barrier, OnPassed
from kvstore.node.service.cleanup_pace import CleanupPace
from kvstore.node.service.client_pause import ClientPause
from kvstore.protocol.arguments import DATABASES
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.command import Command, inner_command
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.keyless_command_checks import SESSION_PREFIX_ARGS
from kvstore.protocol.replies import Argv, Reply, without_traceback
from kvstore.store.commands.registry import lookup
from kvstore.store.data.dump import RESTORE_COMMANDS, without_keydb_stamp
from kvstore.store.data.keys import PURGED_FIELDS_MAX
from kvstore.store.state.entry_payload import (
    IN_DATABASE,
    NO_ENVELOPE,
    Write,
    encode_set_commands,
    merge_fast_path_sets,
    merge_tagged_sets,
    pack_into_entries,
    split_envelope,
)
from kvstore.store.state.internal_entries import PURGE_KEYS_MAX, due_payloads
from kvstore.store.state.system_keys import DATABASE_COUNT
from raft.core.errors import RaftError
from raft.core.membership import MemberId
from raft.internal import CommitProgress
from raft.node import RaftNode
from raft.requests.pending import PendingRequest, wait_for

_OPEN: Final = [b"SESSION", b"OPEN"]
# The commands that may be rewritten before they enter the log: see ``as_logged``.
_REWRITTEN: Final = frozenset(("SESSION", *RESTORE_COMMANDS))
# The largest integer that JavaScript, and many other readers of JSON, can hold exactly.
SESSION_ID_MAX: Final = 2**53 - 1
# The longest wait of ``try_catch_up``. It is short because client libraries send AUTH and CONFIG
# GET on every connect, and those must not wait for a dead primary.
CATCH_UP_TIMEOUT_S: Final = 0.1
# The most expired keys that the primary deletes in one round of its periodic cleanup. This is
# enough to keep up with clients that create keys at full speed.
PURGE_BATCH_KEYS_MAX: Final = 32 * PURGE_KEYS_MAX
# The most attempts at a compare-and-swap of a replicated setting, such as an ACL user. An attempt
# fails only when another client's succeeds, so this is enough for 1000 concurrent changes.
CONFLICTS_MAX: Final = 1000
# A function to call before the running command changes the cluster's metadata, once the node has
# caught up with the log. It raises KVError if the current ACL denies the command, and otherwise
# makes the reply wait for the other nodes (``admin_changes.py``). It is set only while a client's
# thread runs a command.
BEFORE_CHANGE: Final = ContextVar[Callable[[], None] | None]("before_change", default=None)

# The fate of a write that was acknowledged before its commit. It is "in doubt" if its term has
# ended and no later term has committed an entry yet, because the new leader may still keep or drop
# it.
WriteOutcome = Literal["replicating", "committed", "in doubt", "lost"]


class CommittedTerms:
    """Remembers, for some Raft terms, the index of the term's last committed entry.

    With asynchronous replication, a write gets its OK before it is committed, and can still be
    lost. WAIT uses this class to find out whether that happened. The log can't tell, because it
    forgets the terms of compacted entries. Only terms with such early OKs are tracked. Any thread
    may use this class.
    """

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        # Serializes updates of ``_last_index``, so that a slow thread can't write outdated values.
        self._lock = threading.Lock()
        self._last_index: dict[int, int] = {}  # the last committed index, by term

    def add(self, term: int) -> None:
        self._last_index.setdefault(term, 0)

    def refresh(self) -> None:
        """Update the last committed index of each term that was passed to ``add``.

        Call this more often than the log is compacted, because the log forgets the terms of
        compacted entries.
        """
        if self._last_index:
            self._refresh()

    def _refresh(self) -> CommitProgress:
        with self._lock:
            progress = self._node.internal.commit_progress([*self._last_index])
            self._last_index.update(progress.last_indexes)
            return progress

    def outcome(self, term: int, index: int) -> WriteOutcome:
        """Return the fate of the entry that this node appended at ``index`` in ``term``."""
        current_term, committed_term, _ = self._refresh()
        if index <= self._last_index.get(term, 0):
            return "committed"
        if committed_term > term:
            return "lost"
        return "replicating" if current_term == term else "in doubt"


class Proposer:
    """Proposes this node's entries. A secondary forwards them to the primary."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        memory: MemoryLimit,
        pause: ClientPause,
        forward_to_leader: Callable[[], bool],
        defer_if_closed: Callable[[Callable[[], None]], bool],
    ) -> None:
        """``forward_to_leader`` returns whether clients may write through a secondary.

        ``defer_if_closed(propose)`` queues ``propose`` and returns True if running scripts are
        blocking writes (see ``WriteGate``).
        """
        self._defer_if_closed = defer_if_closed
        self._node = node
        self._machine = machine
        self._memory = memory
        self._pause = pause
        node.internal.pause_cron_if(self._may_pause_cron)
        # (Raft term, number of TTLs set so far) when expired keys were last purged. Within one
        # term, the number's growth shows how fast clients create expiring keys.
        self._ttls_seen = (-1, 0)
        # The cron's thread builds the batches of the cleanup, and applies those that are slow.
        self._cleanup_pace = CleanupPace(
            node.clock.now_s, lambda: node.loop.busy_s + node.clock.thread_cpu_s()
        )
        # (Raft term, time) at which ``try_catch_up`` began its last successful check that this node
        # is up to date.
        self._confirmed = (-1, 0.0)
        self._forward_to_leader = forward_to_leader
        # These let the event loop wait, without blocking, until this node has applied all committed
        # writes. ``brief_barrier`` gives up after a short timeout.
        self.barrier = Barrier(self._catch_up_later)
        self.brief_barrier = Barrier(self._try_catch_up_later, CATCH_UP_TIMEOUT_S)

    @staticmethod
    def with_envelopes(commands: Iterable[Argv], database: int) -> list[Write]:
        """Pair each command with an ``Envelope``, the metadata that is logged with it.

        The metadata is the database number. For a command sent with SESSION DO, it also includes
        the session id and sequence number, by which a retry is recognized.
        """
        envelope = IN_DATABASE[database]
        writes: list[Write] = []
        for argv in commands:
            is_as_sent = type(argv) is Command and argv.spec.name not in _REWRITTEN
            writes.append(
                (envelope, argv) if is_as_sent else split_envelope(as_logged(argv), database)
            )
        return writes

    def propose_later(
        self,
        writes: Sequence[Write],
        on_done: Callable[[PendingRequest], None],
        *,
        sets: Sequence[FastPathSets] = (),
        tagged_sets: Sequence[tuple[BatchTag, FastPathSets]] = (),
        ack_before_apply: bool = False,
        acl_revision: int | None = None,
        user: bytes = b"",
        forward_to_leader: bool | None = None,
        only_in_term: int = 0,
    ) -> None:
        """Propose clients' writes without blocking.

        The writes are proposed in this order:

        1. ``sets``: SETs without options, still in RESP form.
        2. ``tagged_sets``: the same, with the ids that make a retry safe.
        3. ``writes``: all other commands.
        4. Evictions, if the node is at --max-memory. Choosing them takes the store lock, and their
           results follow those of the writes.

        See ``RaftNode.propose_later`` for the callback and the errors. ``forward_to_leader``
        defaults to whether secondaries serve clients.

        ``acl_revision`` is the version of the ACL that permitted the writes. The writes are refused
        if the ACL has changed since, or if clients are paused. Each then gets StaleAdmissionError.

        Pass ``user`` if all writes are from one user. Changes to other users then cause no refusal.
        """
        forward_to_leader = (
            self._forward_to_leader() if forward_to_leader is None else forward_to_leader
        )
        now_ms = self._timestamp_ms(forward_to_leader)
        try:
            self._node.propose_later(
                self._encode_payloads(now_ms, acl_revision, user, writes, sets, tagged_sets),
                on_done,
                ack_before_apply=ack_before_apply,
                forward_to_leader=forward_to_leader,
                needs_timestamp=not now_ms,
                only_in_term=only_in_term,
            )
        finally:
            if self._memory.pending.unproposed:
                self._memory.pending.mark_proposed()

    def propose(
        self, writes: Sequence[Write], *, forward_to_leader: bool | None = None
    ) -> PendingRequest:
        """Propose this node's own writes, and wait until they are applied. Raises a RaftError.

        Like clients' writes, they are held back while a Lua script runs. A script must start over
        if the data that it has read changes, so a steady flow of writes could keep it from ever
        finishing.
        """

        def begin(on_done: Callable[[PendingRequest], None]) -> None:
            def submit() -> None:
                try:
                    self.propose_later(writes, on_done, forward_to_leader=forward_to_leader)
                # While scripts run, ``submit`` is deferred, and runs later on another thread. An
                # exception would not reach the caller from there, so pass the error to the
                # callback.
                except RaftError as error:
                    refused = PendingRequest(0, 0.0, on_done)
                    refused.error = without_traceback(error)
                    refused.finish()

            if not self._defer_if_closed(submit):
                submit()

        return wait_for(begin)

    def _timestamp_ms(self, forward_to_leader: bool) -> int:
        """Return the timestamp for new entries, or 0 if the leader must assign it. May raise a RaftError."""
        node = self._node
        if forward_to_leader and not (node.is_leader and node.cluster_clock.is_synchronized):
            return 0
        return node.stamp_ms()

    def _encode_payloads(
        self,
        now_ms: int,
        acl_revision: int | None,
        user: bytes,
        writes: Sequence[Write],
        sets: Sequence[FastPathSets] = (),
        tagged_sets: Sequence[tuple[BatchTag, FastPathSets]] = (),
    ) -> list[bytes]:
        store = self._machine.store
        payloads, sets_bytes = [], 0
        for group in merge_fast_path_sets(sets) if len(sets) > 1 else sets:
            payloads.append(encode_set_commands(now_ms, group, (), acl_revision, user))
            sets_bytes += len(group.data)
            store.cache_decoded_sets(group)
        for group, runs in merge_tagged_sets(tagged_sets) if tagged_sets else ():
            payloads.append(encode_set_commands(now_ms, group, runs, acl_revision, user))
            sets_bytes += len(group.data)
            store.cache_decoded_sets(group)
        memory_limit = 0
        if self._memory.bytes_max and (writes := self._memory.with_evictions(writes, sets_bytes)):
            memory_limit = self._memory.command_bytes_max
        if writes:
            count = self._machine.disk.last.entry_commands_max
            for at in range(0, len(writes), count):
                for payload, its_writes in pack_into_entries(
                    now_ms,
                    writes[at : at + count],
                    acl_revision=acl_revision,
                    memory_limit=memory_limit,
                    user=user,
                ):
                    store.cache_decoded(payload, now_ms, its_writes)
                    payloads.append(payload)
        return payloads

    def update_system_key(
        self,
        name: bytes,
        change: Callable[[bytes], bytes | None],
        *,
        forward_to_leader: bool | None = None,
    ) -> bool:
        """Replace the value of the cluster metadata key ``name`` with ``change(value)``.

        Such a key holds an ACL user, for example. An empty value means that the key is absent. If
        ``change`` returns None, nothing is written and the result is False. After a concurrent
        update, ``change`` is called again with the new value.

        Raises:

        - BusyError after CONFLICTS_MAX concurrent updates.
        - KVError if the calling client has just lost the permission for its command.
        """
        for _ in range(CONFLICTS_MAX):
            self.catch_up_for_change(forward_to_leader)
            with self._machine.lock:
                store = self._machine.store
                version, text = store.system_version(name), store.system_value(name)
            new = change(text or b"")
            if new is None:
                return False
            if (
                self.commit_internal([b"SYSTEM", name, b"%d" % version, new], forward_to_leader)
                == 1
            ):
                return True
        raise BusyError("other clients keep changing this too: nothing was done, try again")

    def add_databases(self, wanted: int) -> None:
        """Raise the number of databases to at least ``wanted``. Raises like ``update_system_key``."""
        if wanted > self._machine.store.databases.count:
            self.update_system_key(
                DATABASE_COUNT,
                lambda text: b"%d" % wanted if wanted > int(text or DATABASES) else None,
            )

    def commit_internal(self, argv: Argv, forward_to_leader: bool | None = None) -> Reply:
        """Commit one internal command and return its reply. Raises like ``RaftNode.propose``."""
        pending = self.propose([(NO_ENVELOPE, argv)], forward_to_leader=forward_to_leader)
        ((reply, _),) = write_results(pending, 1)
        if isinstance(reply, KVError):
            raise reply
        return reply

    def catch_up(self, forward_to_leader: bool | None = None) -> None:
        """Wait until this node has applied every write that a client may have seen at any node.

        Raises a RaftError if that fails.
        """
        start = partial(self._catch_up_later, forward_to_leader=forward_to_leader)
        Barrier(start).wait(self._node.clock)

    def catch_up_for_change(self, forward_to_leader: bool | None = None) -> None:
        """Wait until this node is up to date, then check the running command's permissions again.

        Call this before the command changes the state. Raises KVError if the command is no longer
        allowed, or a RaftError, such as a redirect to the leader.
        """
        self.catch_up(forward_to_leader)
        if before_change := BEFORE_CHANGE.get():
            # A command that makes several changes calls this method several times. Check its
            # permissions only in the first call, or an ACL command could revoke its own permission
            # and stop halfway.
            BEFORE_CHANGE.set(None)
            before_change()

    def _catch_up_later(self, on_passed: OnPassed, forward_to_leader: bool | None = None) -> None:
        if forward_to_leader is None:
            forward_to_leader = self._forward_to_leader()

        def on_applied(error: RaftError | None) -> None:
            if error is None or not forward_to_leader:
                on_passed(error)
            # This node is not the leader, so get the read index from the leader.
            else:
                _start(partial(self._node.read_later, forward_to_leader=True), on_passed)

        _start(self._node.call_when_applied, on_applied)

    def try_catch_up(self) -> None:
        """Like ``catch_up``, but give up silently after CATCH_UP_TIMEOUT_S."""
        self.brief_barrier.wait(self._node.clock)

    def _try_catch_up_later(self, on_passed: OnPassed) -> None:
        node, began_s = self._node, self._node.clock.now_s()

        def on_done(barrier: PendingRequest) -> None:
            if barrier.error is None:
                self._confirmed = barrier.term, began_s
            on_passed(None)

        if node.has_leader:
            with suppress(RaftError):
                node.read_later(on_done, forward_to_leader=True)
                return
        on_passed(None)

    @property
    def is_up_to_date(self) -> bool:
        """Whether this node need not catch up, because it has applied all committed writes.

        The node must be the primary, and have applied every entry that it has committed. A majority
        must also have confirmed its leadership within the last CATCH_UP_TIMEOUT_S. No other node
        can be elected so soon, unless this node itself hands the leadership over.
        """
        node, (term, confirmed_s) = self._node, self._confirmed
        is_recent = term == node.term and node.clock.now_s() < confirmed_s + CATCH_UP_TIMEOUT_S
        is_applied = self._machine.store.applied_index >= node.internal.commit_index
        return is_recent and is_applied and node.is_leader

    def cron_payloads(self, due_master: Callable[[], MemberId | None]) -> Iterator[Sequence[bytes]]:
        """Yield batches of the housekeeping log entries that are due, such as expiry and eviction.

        Take the next batch only after the previous one is applied. Keys that expire during the
        iteration do not prolong it, which keeps the number of entries low. The iteration also ends
        when ``CleanupPace`` says so, unless writes have pushed the memory over its limit, or the
        batches have not yet used up the allowance for the TTLs that clients have set. One batch may
        be too small for that, for example if a few hashes have all the expired fields.

        ``due_master`` returns the member that Redis clients should now see as the master, or None
        for no change. If it returns a member, the batch includes an entry that records the new
        master.
        """
        began_ms, local = self._node.cluster_clock.now_ms(), self._machine.local
        allowance = fields_count = 0
        while True:
            new_master, keys_max = due_master(), self._cleanup_pace.begin_step()
            with self._machine.lock:
                allowance += (added := self._take_purge_allowance())
                # As in Redis, delete no expired keys during CLIENT PAUSE.
                expired_max = 0 if self._pause.pauses_writes else keys_max + allowance
                payloads = due_payloads(
                    self._node,
                    self._machine.store,
                    self._memory.due_evictions(keys_max),
                    new_master,
                    keys_max=min(expired_max, PURGE_BATCH_KEYS_MAX),
                    # Clients wait for a whole batch. So it removes more fields than one PURGE can
                    # only if they have added more than that during the previous batch.
                    purges_min=added // PURGED_FIELDS_MAX if fields_count else 0,
                )
            keys_before, fields_before = Counter(local.removed_counts), local.expired_fields_count
            try:
                if not payloads:
                    return
                yield payloads
            finally:  # This also runs if the batch can't be proposed, and the iterator is dropped.
                self._memory.pending.cron_bytes = 0
            with self._machine.lock:
                has_more = self._machine.store.has_expired_keys(began_ms) or self._memory.may_evict
            removed = Counter(local.removed_counts) - keys_before
            # CONFIG RESETSTAT may have reset the count meanwhile.
            fields_count = max(0, local.expired_fields_count - fields_before)
            purged_count = removed["expired"] + fields_count
            allowance = max(0, allowance - purged_count) if purged_count else 0
            may_go_on = self._cleanup_pace.end_step(
                removed.total(),
                has_lagging_follower=has_more and self._node.internal.has_lagging_follower,
            )
            if not (has_more and (may_go_on or allowance or self._memory.overflow_bytes)):
                return

    def _may_pause_cron(self, pause_s: float) -> bool:
        """Whether the cron may sleep for ``pause_s``, because no key is due to expire or be
        evicted.
        """
        until_ms = self._node.cluster_clock.now_ms() + round(1000 * pause_s)
        with self._machine.lock:
            return not (self._machine.store.has_expired_keys(until_ms) or self._memory.may_evict)

    def _take_purge_allowance(self) -> int:
        """Return how many more expired keys or fields to delete. The caller holds the store lock.

        To keep ahead of the clients, allow two deletions for each TTL set since the last call.
        """
        term, count = self._node.term, self._machine.local.new_expiries_count
        (last_term, last_count), self._ttls_seen = self._ttls_seen, (term, count)
        return 2 * (count - last_count) if term == last_term else 0


def _start(begin: Callable[[Callable[[PendingRequest], None]], None], on_done: OnPassed) -> None:
    """Start an asynchronous Raft request, and call ``on_done`` with its error or None.

    A RaftError that ``begin`` raises goes to ``on_done`` too.
    """
    try:
        begin(lambda pending: on_done(pending.error))
    except RaftError as error:
        on_done(without_traceback(error))


def as_logged(argv: Argv) -> Argv:
    """Return a validated command in the form in which it enters the log.

    SESSION OPEN, which starts a session for exactly-once writes, gets a new session id as an
    argument. RESTORE loses the timestamp that KeyDB adds. Other commands are unchanged.
    """
    name = lookup(argv).name
    if name != "SESSION":
        return without_keydb_stamp(argv) if name in RESTORE_COMMANDS else argv
    if len(argv) > SESSION_PREFIX_ARGS:
        logged = as_logged(inner := inner_command(argv))
        return argv if logged is inner else [*argv[:SESSION_PREFIX_ARGS], *logged]
    if len(argv) != 2:
        return argv
    # The session's id is random, so that it is not issued again by another cluster, or by this one
    # after a restore from a backup.
    return [*_OPEN, b"%d" % (1 + secrets.randbelow(SESSION_ID_MAX))]
