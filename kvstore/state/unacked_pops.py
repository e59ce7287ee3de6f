"""Unacknowledged pops: how the log and the state record elements in flight to blocked clients.

A *delivery* is a blocking pop whose client has not yet confirmed that it got the element. Each
delivery has a unique *name*. Under that name the state keeps an *undo record*: the command that
puts the element back if the client is lost.

Nodes write these commands to the log:

    DELIVER name command...
        Run a blocking command, and store its undo record under the delivery's name.
    DELIVERED name...
        The clients have received these elements. Drop the undo records.
    REQUEUE name
        Put the element back, unless the pop was already undone or acknowledged.
    UNREAD name undo...
        Store the undo record of an acknowledged pop again. Only versions up to 0.8.0 write this.

Some clients send their requests in numbered, retryable batches
(``kvstore/state/batch_sessions.py``). They confirm a pop themselves, and identify it by its session
and batch:

    ONCE ACK session batch
        The client has received the element. Move the undo record to its session, for a NACK.
    ONCE NACK session batch
        The client could not hand the element to the application. Put it back, even after an ACK.
    UNACK session batch attempt pop-batch undo...
        Put the element back, unless the client has retried its ACK at another node.

UNACK comes from the node, when a client disconnects before it has the reply to its ACK. ``batch``
and ``attempt`` identify the ACK, and ``pop-batch`` identifies the pop. ``undo`` is the command that
puts the element back.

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
    _, *numbers = name.rpartition(b" ")[2].split(b":")
    return (int(numbers[0]), int(numbers[1])) if numbers else None


def delivery_owner(name: bytes) -> DeliveryOwner:
    """Return the node process that serves a blocking pop, parsed from the pop's name."""
    return DeliveryOwner(*name.decode().rsplit(" ", 2)[:2])


def encode_pop_undo_record(database: int, undo: Argv) -> bytes:
    """Encode how to put a popped element back: its database number, and the command ``undo``."""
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
        # The names of all unacknowledged pops. The store holds a reference to this dict, so never
        # replace it.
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
        for name in self._system.suffixes(DELIVERY):
            self._add_delivery(name)

    # ---- Log commands ----------------------------------------------------------------------------

    def _apply_deliver(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ``DELIVER name command...``: run the pop, and save how to put the element back."""
        name, request = argv[1], argv[2:]
        function = find_handler(request)
        assert function is not None
        reply = function(keys, request)
        if reply is not None and (undo := undo_pop_command(request, reply)):
            self._apply_unread(keys, [b"UNREAD", name, *undo])
        return reply

    def _apply_unread(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ``UNREAD name undo...``: save the command that puts a popped element back.

        The command is kept until the client confirms that it has received the element.
        """
        name, undo = argv[1], argv[2:]
        self._system.set_keeping_revision(
            DELIVERY + name, encode_pop_undo_record(keys.number, undo)
        )
        self._add_delivery(name)
        return OK

    def _apply_delivered(self, keys: Keyspace, argv: Argv) -> Reply:
        """Apply ``DELIVERED name...``: stop tracking pops that have reached their clients."""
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
        if self._settle_pop(keys, session, pop_batch):
            self._undo_settled_pop(session, pop_batch, keys.number, argv[5:])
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
        """Record that a client has received the element that it popped.

        ``session`` and ``batch`` identify the client's pop request. Returns 1, or 0 if the element
        has already been put back.
        """
        batches, names = self._batches, self._deliveries_of(session, batch)
        if not names:
            return int(batches.is_pop_settled(session, batch))
        record = self._system.text_of(DELIVERY + names[-1])
        self._apply_delivered(keys, [b"DELIVERED", *names])
        batches.set_settled_pop(session, batch)
        if record and self._context.level >= NACK_LEVEL:
            # Keep ``record``, which says how to put the element back, in case the client returns
            # the element later. All nodes must evict the same records. So derive the size limit
            # from the memory limit in the log entry, and not from this node's own --max-memory.
            limit = self._memory_guard.bytes_max
            bytes_max = kept_replies_bytes_max(limit) if limit else None
            batches.keep_undo_record(session, record, self._context.now_ms, bytes_max=bytes_max)
        return 1

    def _nack_pop(self, keys: Keyspace, session: int, batch: int) -> int:
        """Apply ONCE NACK, with which a client returns a popped element that it can't use.

        This works even after the client has confirmed receipt. ``session`` and ``batch`` identify
        the client's pop request. Returns 1 if the element was put back, and 0 otherwise.
        """
        if names := self._deliveries_of(session, batch):
            return int(self._requeue_delivery(keys, names[-1]))
        record = self._batches.undo_record(session, batch)
        return int(
            bool(record) and self._undo_settled_pop(session, batch, *decode_pop_undo_record(record))
        )

    def _undo_settled_pop(self, session: int, batch: int, database: int, undo: Argv) -> bool:
        """Put back a popped element that the client confirmed but did not use. True on success.

        Each pop gets only one attempt, so that an element can't be put back twice.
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
            # The element could not be put back, so it would be lost unless the client keeps it.
            # Mark the pop as confirmed. If the client asks later (ONCE ACK), it is then told to use
            # the element.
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
