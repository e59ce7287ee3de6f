"""Unacknowledged pops: how the log and the state record elements in flight to blocked clients.

A *delivery* is a blocking pop whose client has not yet confirmed that it got the element. The state
keeps an *undo record* for each delivery, so that the element can be put back if the client is lost.

    DELIVER name command...      run a blocking command, and record how to undo it
    DELIVERED name...            the clients have received these elements: drop the undo records
    UNREAD name undo...          only from nodes up to 0.8.0: record an acknowledged pop again
    REQUEUE name                 undo the pop, unless it was already undone or acknowledged
    ONCE ACK session batch       like DELIVERED, but sent by the client of a batch session
    ONCE NACK session batch      the client could not pass the element on to the application:
                                 undo the pop, even if it was acknowledged
    UNACK session batch attempt pop-batch undo...
                                 the client disconnected before it got the reply to its ACK: undo
                                 the pop, unless the client has retried at another node

The commands with ONCE come from clients that send their requests in numbered, retryable batches
(``kvstore/state/batch_sessions.py``). They identify a pop by its session and batch.

A delivery's name starts with the member and the process to which the client is connected. If that
process is gone, the primary requeues its deliveries. ``kvstore/feeds/blocking/pop_acks.py``
proposes these commands, and ``UnackedPopTable`` applies them, under the store lock.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol
from weakref import proxy

from kvstore.commands.dispatch import find_handler, validate
from kvstore.commands.undo_blocking_pop import requeue, undo_pop_command
from kvstore.data.engine.command_declaration import CommandFunction
from kvstore.data.engine.databases import Databases
from kvstore.data.engine.execution_context import ExecutionContext
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.memory_guard import MemoryGuard
from kvstore.errors import BadRequestError
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.replies import OK, Argv, Reply
from kvstore.state.entry_payload import decode_argvs, encode_argvs
from kvstore.state.local.local_state import LocalState
from kvstore.state.memory_budget import kept_replies_bytes_max
from kvstore.state.sessions import ClientSessions
from kvstore.state.system_keys import DELIVERY, SystemKeyspace
from kvstore.version import NACK_LEVEL


class DeliveryOwner(NamedTuple):
    """The node process that is responsible for delivering an element to a client."""

    member_id: str
    boot_id: str


def delivery_name(owner: DeliveryOwner, number: int) -> bytes:
    return b"%s %s %d" % (owner.member_id.encode(), owner.boot_id.encode(), number)


def batch_suffix(session: int, batch: int) -> bytes:
    """Return the suffix for a pop's name that says in which session and batch the client sent it.

    ONCE ACK and ONCE NACK name only those two numbers, and find the pop by this suffix.
    """
    return b":%d:%d" % (session, batch)


def batch_of_delivery(name: bytes) -> tuple[int, int] | None:
    """Parse the session and batch number from a pop's name; None if it has no ``batch_suffix``."""
    _, *numbers = name.rpartition(b" ")[2].split(b":")
    return (int(numbers[0]), int(numbers[1])) if numbers else None


def delivery_owner(name: bytes) -> DeliveryOwner:
    """Parse the owner from a delivery's name."""
    return DeliveryOwner(*name.decode().rsplit(" ", 2)[:2])


def encode_pop_undo_record(database: int, undo: Argv) -> bytes:
    """Encode the undo record that the state keeps for a delivery."""
    return encode_argvs(0, [[b"%d" % database, *undo]])


def decode_pop_undo_record(text: bytes) -> tuple[int, Argv]:
    """The inverse of ``encode_pop_undo_record``."""
    _, [(database, *undo)] = decode_argvs(text)
    return int(database), undo


class _Store(Protocol):
    """The attributes of ``KeyValueStore`` that ``UnackedPopTable`` uses."""

    applied_index: int
    context: ExecutionContext
    databases: Databases[Keyspace]
    local: LocalState
    sessions: ClientSessions


class UnackedPopTable:
    """The unacknowledged pops of a store. Each is a system key that holds its undo record."""

    def __init__(self, store: _Store, system: SystemKeyspace, memory_guard: MemoryGuard) -> None:
        # A weak reference. A cycle would keep the store in memory after a snapshot has replaced it.
        self._store: _Store = proxy(store)
        self._context = store.context
        self._batches = store.sessions.batches
        self._system = system
        self._memory_guard = memory_guard
        # The names of all deliveries. The store shares this dict, so it must never be replaced.
        self.names: dict[bytes, None] = {}
        self._by_batch: dict[tuple[int, int], list[bytes]] = {}  # the names, by session and batch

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
        """Rebuild the index of deliveries from the system keys, after those have been loaded."""
        for name in self._system.suffixes(DELIVERY):
            self._add_delivery(name)

    # ---- Log commands ----------------------------------------------------------------------------

    def _apply_deliver(self, keys: Keyspace, argv: Argv) -> Reply:
        """DELIVER: run a blocking command, and record how to undo its pop."""
        name, request = argv[1], argv[2:]
        function = find_handler(request)
        assert function is not None
        reply = function(keys, request)
        if reply is not None and (undo := undo_pop_command(request, reply)):
            self._apply_unread(keys, [b"UNREAD", name, *undo])
        return reply

    def _apply_unread(self, keys: Keyspace, argv: Argv) -> Reply:
        """UNREAD: record a pop that its client has not confirmed yet, and how to undo it."""
        name, undo = argv[1], argv[2:]
        self._system.set_keeping_revision(
            DELIVERY + name, encode_pop_undo_record(keys.number, undo)
        )
        self._add_delivery(name)
        return OK

    def _apply_delivered(self, keys: Keyspace, argv: Argv) -> Reply:
        """DELIVERED: drop the undo records of these deliveries."""
        for name in argv[1:]:
            if name in self.names:
                del self.names[name]
                if batch := batch_of_delivery(name):
                    self._by_batch[batch].remove(name)
                    if not self._by_batch[batch]:
                        del self._by_batch[batch]
                self._system.set_keeping_revision(DELIVERY + name, b"")
        return OK

    def _apply_once(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ONCE ACK, which confirms a blocking pop, or ONCE NACK, which puts its element back.

        An ACK returns 0 if it comes too late, because the element was put back already.
        """
        validate(argv)
        if argv[1].upper() == b"ACK":
            return self._settle_pop(keys, int(argv[2]), int(argv[3]))
        if argv[1].upper() == b"NACK":
            return self._nack_pop(keys, int(argv[2]), int(argv[3]))
        raise BadRequestError("only ONCE ACK and ONCE NACK are writes")

    def _apply_unack(self, keys: Keyspace, argv: Argv) -> Reply:
        """UNACK: put a popped element back, because its client disconnected during ONCE ACK.

        A client uses an element only after it has the reply to its ACK, so the element is put back
        even if the ACK was applied. The reply that a retry of the ACK will get is set to 0, which
        tells the client to pop again. It is set to 1 if the element could not be put back.
        """
        session, batch, attempt, pop_batch = map(int, argv[1:5])
        batches, now_ms = self._batches, self._context.now_ms
        # Treat UNACK as a second command in the batch that holds the ACK. The session then refuses
        # it if it has run before, or if the client has already retried that batch at another node.
        if batches.refusal(BatchTag(session, batch, attempt, 1, 0), now_ms):
            return 0
        # Put the element back in this same command. A client whose retried ACK returns 0 pops again
        # at once. If the element came back only later, the client would get the next one out of
        # order.
        if self._settle_pop(keys, session, pop_batch):
            self._undo_settled_pop(session, pop_batch, keys.number, argv[5:])
        reply = b":%d\r\n" % batches.is_pop_settled(session, pop_batch)
        tag = BatchTag(session, batch, attempt, 0, 0)
        bytes_max = self._store.local.kept_replies_bytes_max
        batches.keep(tag, (reply,), now_ms, count=2, bytes_max=bytes_max)
        return 1

    def _apply_requeue(self, keys: Keyspace, argv: Argv) -> Reply:
        """REQUEUE: put a popped element back. Returns 0 if already put back or acknowledged."""
        if argv[1] not in self.names:
            return 0
        self._requeue_delivery(keys, argv[1])
        return 1

    # ---- Deliveries ------------------------------------------------------------------------------

    def _add_delivery(self, name: bytes) -> None:
        if name not in self.names and (batch := batch_of_delivery(name)):
            self._by_batch.setdefault(batch, []).append(name)
        self.names[name] = None

    def _deliveries_of(self, session: int, batch: int) -> list[bytes]:
        return [*self._by_batch.get((session, batch), ())]

    def _settle_pop(self, keys: Keyspace, session: int, batch: int) -> int:
        """Mark the blocking pop in this batch as received by its client.

        Returns 1, or 0 if it is too late because the element was put back already.
        """
        batches, names = self._batches, self._deliveries_of(session, batch)
        if not names:
            return int(batches.is_pop_settled(session, batch))
        record = self._system.text_of(DELIVERY + names[-1])
        self._apply_delivered(keys, [b"DELIVERED", *names])
        batches.set_settled_pop(session, batch)
        if record and self._context.level >= NACK_LEVEL:
            # Derive the size limit for undo records from the memory limit in the log entry. This
            # node's own --max-memory may differ from the others', and all must keep the same
            # records.
            limit = self._memory_guard.bytes_max
            bytes_max = kept_replies_bytes_max(limit) if limit else None
            batches.keep_undo_record(session, record, self._context.now_ms, bytes_max=bytes_max)
        return 1

    def _nack_pop(self, keys: Keyspace, session: int, batch: int) -> int:
        """Put back the element that was popped in this batch, even if the pop was acknowledged.

        Returns 1 if the element was put back, and 0 otherwise.
        """
        if names := self._deliveries_of(session, batch):
            return int(self._requeue_delivery(keys, names[-1]))
        record = self._batches.undo_record(session, batch)
        return int(
            bool(record) and self._undo_settled_pop(session, batch, *decode_pop_undo_record(record))
        )

    def _undo_settled_pop(self, session: int, batch: int, database: int, undo: Argv) -> bool:
        """Put back the element of an acknowledged pop, and return whether that was possible.

        The session's undo record is discarded either way, so a later ONCE NACK does nothing.
        """
        is_undone = self._undo_pop(database, undo)
        self._batches.set_settled_pop(session, 0 if is_undone else batch)
        return is_undone

    def _requeue_delivery(self, keys: Keyspace, name: bytes) -> bool:
        """Put back the element of an unacknowledged pop, and stop tracking that pop.

        Returns whether the element could be put back.
        """
        text = self._system.text_of(DELIVERY + name)
        assert text is not None
        self._apply_delivered(keys, [b"DELIVERED", name])
        is_undone = self._undo_pop(*decode_pop_undo_record(text))
        if not is_undone and (batch := batch_of_delivery(name)):
            # The element could not be put back, so mark the pop as final. The client's ONCE ACK
            # then returns 1, and the client uses the element instead of popping another.
            self._batches.set_settled_pop(*batch)
        return is_undone

    def _undo_pop(self, database: int, undo: Argv) -> bool:
        """Put a popped element back. Returns False if that is no longer possible.

        For example, another client may have taken it from the list to which BLMOVE moved it.
        """
        store, is_undone = self._store, False
        for command, reply in requeue(store.databases[database], undo):
            is_undone = True
            if store.local.touched:
                store.local.notify_command(store.applied_index + 1, database, command, reply)
        return is_undone
