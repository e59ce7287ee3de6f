"""Unacknowledged pops: how the log and the state record elements in flight to blocked clients.

A *delivery* is a blocking pop whose client has not yet confirmed that it got the element. Each
delivery has a unique *name*. Under that name the state keeps an *undo record*: the command that
puts the element back if the client is lost (``kvstore/store/state/undo_records.py``).

Nodes write these commands to the log:

    DELIVER name command...
        Run a blocking command, and store its undo record under the delivery's name.
    DELIVERED name...
        The clients have received these elements. Drop the undo records.
    REQUEUE name
        Put the element back, unless the pop was already undone or acknowledged.
    UNREAD name undo...
        Store the undo record of an acknowledged pop again. Only logs up to level 9 hold this.

Some clients send their requests in numbered, retryable batches
(``kvstore/store/state/batch_sessions.py``). They confirm a pop themselves, and identify it by its session
and batch:

    ONCE ACK session batch
        The client has received the element. Move the undo record to its session, for a NACK.
    ONCE NACK session batch
        The client could not hand the element to the application. Put it back, even after an ACK.
    UNACK session batch attempt pop-batch undo...
        Put the element back, unless the client has retried its ACK at another node.

UNACK comes from the node, when a client disconnects before it has the reply to its ACK. ``batch``
and ``attempt`` identify the ACK, and ``pop-batch`` identifies the pop. ``undo`` is the command that
puts the element back, in case the state no longer has the pop's undo record.

A delivery's name starts with the member and the process to which the client is connected. If that
process is gone, the primary requeues its deliveries. ``kvstore/node/feeds/blocking/pop_acks.py``
proposes these commands, and ``UnackedPopTable`` applies them, under the store lock.
"""

from typing import NamedTuple, Protocol
from weakref import proxy

from kvstore.errors import BadRequestError
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.store.commands.dispatch import find_handler, validate
from kvstore.store.commands.registry import keys_of, lookup
from kvstore.store.commands.undo_blocking_pop import undo_pop_command
from kvstore.store.data.engine.command_declaration import CommandFunction
from kvstore.store.data.engine.execution_context import ExecutionContext
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.memory_guard import MemoryGuard
from kvstore.store.state.local.local_state import LocalState
from kvstore.store.state.memory_budget import kept_replies_bytes_max
from kvstore.store.state.sessions import ClientSessions
from kvstore.store.state.system_keys import DELIVERY, SystemKeyspace
from kvstore.store.state.undo_records import VOID_RECORD, UndoRecords, encode_bare_record
from kvstore.version import NACK_LEVEL, POPPED_KEYS_LEVEL


class DeliveryOwner(NamedTuple):
    """The node process that serves a client's blocking pop, such as BLPOP."""

    member_id: str
    boot_id: str


def delivery_name(owner: DeliveryOwner, number: int) -> bytes:
    return b"%s %s %d" % (owner.member_id.encode(), owner.boot_id.encode(), number)


def batch_suffix(session: int, batch: int) -> bytes:
    """Return the suffix ":<session>:<batch>" for the name of a blocking pop.

    The two numbers identify the client's request. ONCE ACK and ONCE NACK carry only these numbers,
    so the node finds the pop by the suffix.
    """
    return b":%d:%d" % (session, batch)


def batch_of_delivery(name: bytes) -> tuple[int, int] | None:
    """Return the session id and batch number that end a pop's name, or None if it has none."""
    if b":" not in name:
        return None
    _, *numbers = name.rpartition(b" ")[2].split(b":")
    return (int(numbers[0]), int(numbers[1])) if numbers else None


def delivery_owner(name: bytes) -> DeliveryOwner:
    """Return the node process that serves a blocking pop, parsed from the pop's name."""
    return DeliveryOwner(*name.decode().rsplit(" ", 2)[:2])


class _Store(Protocol):
    """The attributes of ``KeyValueStore`` that ``UnackedPopTable`` uses."""

    applied_index: int
    context: ExecutionContext
    local: LocalState
    sessions: ClientSessions


class UnackedPopTable:
    """The blocking pops whose clients have not yet confirmed that they got the element.

    For each pop, a replicated system key holds the command that puts the element back.
    """

    def __init__(self, store: _Store, system: SystemKeyspace, memory_guard: MemoryGuard) -> None:
        # A weak reference. A cycle would keep the store in memory after a snapshot has replaced it.
        self._store: _Store = proxy(store)
        self._context = store.context
        self._batches = store.sessions.batches
        self._system = system
        self._memory_guard = memory_guard
        self._records = UndoRecords(system)
        self._batches.release_undo_record = self._records.release
        # The names of all unacknowledged pops, oldest first. The store holds a reference to this
        # dict, so never replace it.
        self.names: dict[bytes, None] = {}
        # An index into ``names``. It maps (session id, batch number) to the names of the pops that
        # the client made in that batch.
        self._by_batch: dict[tuple[int, int], list[bytes]] = {}

    def commands(self) -> dict[bytes, CommandFunction]:
        return {
            b"DELIVER": self._apply_deliver,
            b"DELIVERED": self._apply_delivered,
            b"UNREAD": self._apply_unread,
            b"REQUEUE": self._apply_requeue,
            b"ONCE": self._apply_once,
            b"UNACK": self._apply_unack,
        }

    def load(self) -> None:
        """Rebuild the in-memory lookup tables of unacknowledged pops, after the state is loaded."""
        system = self._system
        names = system.suffixes(DELIVERY)
        for name in sorted(names, key=lambda name: system.version_of(DELIVERY + name)):
            self._add_delivery(name)
            self._records.load(self._record_of(name))
        for record in self._batches.list_undo_records():
            self._records.load(record)

    # ---- Log commands ----------------------------------------------------------------------------

    def _apply_deliver(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ``DELIVER name command...``: run the pop, and save how to put the element back."""
        name, request = argv[1], argv[2:]
        function = find_handler(request)
        assert function is not None
        # Note the expiries first, because a pop that empties its key also deletes the expiry.
        expiries = {}
        if keys.expiring_count:
            expiries = {key: keys.expiry_of(key) for key in keys_of(lookup(request), request)}
        reply = function(keys, request)
        if reply is not None and (undo := undo_pop_command(request, reply)):
            self._keep_record(name, self._records.create(keys, undo, expiries))
        return reply

    def _apply_unread(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ``UNREAD name undo...``: save the command that puts a popped element back.

        The command is kept until the client confirms that it has received the element.
        """
        self._keep_record(argv[1], encode_bare_record(keys.number, argv[2:]))
        return OK

    def _apply_delivered(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ``DELIVERED name...``: stop tracking pops that have reached their clients."""
        for name in argv[1:]:
            if name in self.names:
                self._records.release(self._take_record(name))
        return OK

    def _apply_once(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ONCE ACK, which confirms a blocking pop, or ONCE NACK, which puts its element back.

        An ACK returns 0 if it comes too late, because the element was put back already.
        """
        validate(argv)
        if argv[1].upper() == b"ACK":
            return self._settle_pop(int(argv[2]), int(argv[3]))
        if argv[1].upper() == b"NACK":
            return self._nack_pop(int(argv[2]), int(argv[3]))
        raise BadRequestError("only ONCE ACK and ONCE NACK are writes")

    def _apply_unack(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply UNACK: put a popped element back, because its client has disconnected.

        The client had sent ONCE ACK to confirm the pop, but never got the reply. Without that reply
        a client does not use the element, so the element would be lost.

        The client may reconnect and retry its ONCE ACK, so the reply for that retry is cached here.
        The reply is normally 0 ("pop again"). It is 1 ("use the element") if the element could not
        be put back (see ``_undo_pop``).
        """
        session, batch, attempt, pop_batch = map(int, argv[1:5])
        batches, now_ms = self._batches, self._context.now_ms
        # Treat UNACK as the second command in the batch that holds the ACK. A session refuses a
        # command that has already run, and a command whose batch the client has since retried. So a
        # duplicate UNACK does nothing, and neither does one that comes after the client's retry.
        if batches.refusal(BatchTag(session, batch, attempt, 1, 0), now_ms):
            return 0
        # Put the element back now, not in a later log entry. The client may reconnect and pop again
        # at once, and must then get this element and not the next one.
        has_record = self._deliveries_of(session, pop_batch) or batches.undo_record(
            session, pop_batch
        )
        if has_record and self._context.level >= POPPED_KEYS_LEVEL:
            # Unlike the command in the UNACK, the record knows what has happened to the key since.
            self._nack_pop(session, pop_batch)
        elif self._settle_pop(session, pop_batch):
            self._undo_settled_pop(session, pop_batch, encode_bare_record(keys.number, argv[5:]))
        reply = b":%d\r\n" % batches.is_pop_settled(session, pop_batch)
        tag = BatchTag(session, batch, attempt, 0, 0)
        bytes_max = self._store.local.kept_replies_bytes_max
        batches.keep(tag, (reply,), now_ms, count=2, bytes_max=bytes_max)
        return 1

    def _apply_requeue(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply REQUEUE: put a popped element back.

        Does nothing and returns 0 if the element was already put back, or if the client has
        confirmed receipt.
        """
        if argv[1] not in self.names:
            return 0
        self._requeue_delivery(argv[1])
        return 1

    # ---- Deliveries ------------------------------------------------------------------------------

    def _add_delivery(self, name: bytes) -> None:
        if name not in self.names and (batch := batch_of_delivery(name)):
            self._by_batch.setdefault(batch, []).append(name)
        self.names[name] = None

    def _record_of(self, name: bytes) -> bytes:
        record = self._system.text_of(DELIVERY + name)
        assert record is not None
        return record

    def _keep_record(self, name: bytes, record: bytes) -> None:
        self._system.set_keeping_revision(DELIVERY + name, record)
        self._add_delivery(name)

    def _take_record(self, name: bytes) -> bytes:
        """Stop tracking a pop, and return its undo record. The caller must keep or release it."""
        record = self._record_of(name)
        del self.names[name]
        if batch := batch_of_delivery(name):
            self._by_batch[batch].remove(name)
            if not self._by_batch[batch]:
                del self._by_batch[batch]
        self._system.set_keeping_revision(DELIVERY + name, b"")
        return record

    def _deliveries_of(self, session: int, batch: int) -> list[bytes]:
        return [*self._by_batch.get((session, batch), ())]

    def _settle_pop(self, session: int, batch: int) -> int:
        """Record that a client has received the element that it popped.

        ``session`` and ``batch`` identify the client's pop request. Returns 1, or 0 if the element
        has already been put back.
        """
        batches, names = self._batches, self._deliveries_of(session, batch)
        if not names:
            return int(batches.is_pop_settled(session, batch))
        *earlier, record = map(self._take_record, names)
        for each in earlier:
            self._records.release(each)
        batches.set_settled_pop(session, batch)
        if self._context.level >= NACK_LEVEL:
            # Keep ``record``, which says how to put the element back, in case the client returns
            # the element later. All nodes must evict the same records. So derive the size limit
            # from the memory limit in the log entry, and not from this node's own --max-memory.
            limit = self._memory_guard.bytes_max
            bytes_max = kept_replies_bytes_max(limit) if limit else None
            batches.keep_undo_record(session, record, self._context.now_ms, bytes_max=bytes_max)
        return 1

    def _nack_pop(self, session: int, batch: int) -> int:
        """Apply ONCE NACK, with which a client returns a popped element that it can't use.

        This works even after the client has confirmed receipt. ``session`` and ``batch`` identify
        the client's pop request. Returns 1 if the element was put back, and 0 otherwise.
        """
        if names := self._deliveries_of(session, batch):
            return int(self._requeue_delivery(names[-1]))
        record = self._batches.undo_record(session, batch)
        return int(bool(record) and self._undo_settled_pop(session, batch, record))

    def _undo_settled_pop(self, session: int, batch: int, record: bytes) -> bool:
        """Put back a popped element that the client confirmed but did not use. True on success.

        Each pop gets only one attempt, so that an element can't be put back twice.
        """
        is_undone = self._undo_pop(record)
        if is_undone:
            self._batches.set_settled_pop(session, 0)
        else:
            self._leave_with_client(session, batch)
        return is_undone

    def _requeue_delivery(self, name: bytes) -> bool:
        """Put back the element of an unacknowledged pop, and stop tracking that pop.

        Returns whether the element could be put back.
        """
        record = self._take_record(name)
        is_undone = self._undo_pop(record)
        self._records.release(record)
        if not is_undone and (batch := batch_of_delivery(name)):
            self._leave_with_client(*batch)
        return is_undone

    def _leave_with_client(self, session: int, batch: int) -> None:
        """Mark a pop as confirmed, because its element could not be put back.

        If the client asks later (ONCE ACK), it is then told to use the element.
        """
        batches, found = self._batches, self._batches.get(session)
        if self._context.level < POPPED_KEYS_LEVEL:
            batches.set_settled_pop(session, batch)
        # A client that has confirmed a later pop will not ask about this one, and the session must
        # keep what it knows of the later pop.
        elif found and found.settled_pop <= batch:
            batches.set_settled_pop(session, batch)
            # Without a record, an UNACK would put back the copy of the element that it carries.
            batches.keep_undo_record(session, VOID_RECORD, self._context.now_ms, bytes_max=None)

    def _undo_pop(self, record: bytes) -> bool:
        """Put a popped element back. Returns False if that is no longer possible.

        For example, its key may have been deleted, or another client may have taken the element
        from the list to which BLMOVE moved it.
        """
        store, is_undone = self._store, False
        for database, command, reply in self._records.execute(record):
            is_undone = True
            if store.local.touched:
                store.local.notify_command(store.applied_index + 1, database, command, reply)
        return is_undone
