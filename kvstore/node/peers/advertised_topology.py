"""Where clients should connect: the data behind the replies to SENTINEL and CLUSTER commands.

Normally these replies name one member as the master. After a migration to a Redis Cluster, they
name that cluster's shards instead.

This *routing* is replicated, so a node with data finds it in its store. A witness is a member
without data, but must give the same replies. So the leader sends the routing to the witness, in a
message outside the Raft log. Such a message can be lost, so the leader repeats it.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.slot_map import Shard
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.internal_entries import ADVERTISED_MASTER
from kvstore.store.state.migration import MIGRATION_KEY, MigrationState
from raft.core.membership import MemberId
from raft.node import RaftNode

# The type of the message in which the leader tells the witness where to send clients.
ROUTING_MESSAGE: Final = b"SIGNPOSTS"
REPEAT_S: Final = 0.5


class _LeaderRouting(NamedTuple):
    """The master and shards to report to clients, as last received from a leader.

    Only a witness needs this, because it has no store to read them from.
    """

    applied_index: int
    master: MemberId
    other_shards: Sequence[Shard]


class Routing:
    """This node's view of where to send clients. Any thread may read it."""

    def __init__(self, node: RaftNode, machine: StoreMachine) -> None:
        self._node = node
        self._machine = machine
        self._received: _LeaderRouting | None = None  # set only on a witness
        self._last_sent: Sequence[bytes] = ()  # used only on the leader
        self._last_sent_s = 0.0

    @property
    def is_known(self) -> bool:
        """Whether this node can tell clients which node is the master, as in SENTINEL replies.

        A node with data always can. A witness has no data, so it must hear from the leader first.
        """
        return self._received is not None or not self._node.disk.is_witness

    @property
    def master(self) -> MemberId:
        """The id of the member that Redis clients are told is the master, or "" if none is."""
        if self._received is not None:
            return self._received.master
        return (self._machine.store.system_value(ADVERTISED_MASTER) or b"").decode()

    @property
    def other_shards(self) -> Sequence[Shard]:
        """After a migration to another cluster, that cluster's shards. Otherwise empty."""
        return (
            self._machine.store.migrated_shards
            if self._received is None
            else self._received.other_shards
        )

    def send_to_witness(self) -> None:
        """If this node leads, send the witness what it needs for SENTINEL and CLUSTER replies.

        Called several times a second.
        """
        witness_id = self._node.membership.witness_id
        if witness_id is None or not self._node.is_leader:
            return
        store = self._machine.store
        # The witness uses ``applied_index`` to discard outdated messages. Read it before ``texts``,
        # so that the message is never older than its index says.
        applied_index = store.applied_index
        texts = [store.system_value(name) or b"" for name in (ADVERTISED_MASTER, MIGRATION_KEY)]
        if texts != self._last_sent or self._node.clock.now_s() > self._last_sent_s + REPEAT_S:
            self._last_sent, self._last_sent_s = texts, self._node.clock.now_s()
            message = encode_payload(0, [ROUTING_MESSAGE, b"%d" % applied_index, *texts])
            self._node.peers.send(witness_id, message)

    def on_message(self, applied_index: bytes, master: bytes, encoded_migration: bytes) -> None:
        """On a witness, store the leader's data for SENTINEL and CLUSTER replies.

        A message with a lower applied index than the last is ignored, because it may come from a
        deposed leader.
        """
        if self._received is None or self._received.applied_index <= int(applied_index):
            migration = MigrationState.decode(encoded_migration)
            shards = migration.shards if migration else ()
            self._received = _LeaderRouting(int(applied_index), master.decode(), shards)
