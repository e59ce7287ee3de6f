"""Appends the effects of each applied command to the replication stream.

Rule 1: database 0 is selected at the end of every log entry, so a replica needs no SELECT after a
full sync.
Rule 2: atomic changes are wrapped in MULTI and EXEC. A replica that disconnects in between applies
all of them or none.

Called by the apply thread, which holds the store lock.
"""

from collections.abc import Callable
from typing import Final

from kvstore.node.feeds.psync.command_rewrite import CommandRewriter
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_request
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from kvstore.store.state.replica_stream import ReplicaStream

_MULTI: Final = encode_request([b"MULTI"])
_EXEC: Final = encode_request([b"EXEC"])


def _encode_select(database: int) -> bytes:
    return encode_request([b"SELECT", b"%d" % database])


class StreamWriter(ApplyObserver):
    """Writes each applied command to the store's replication stream, as long as one exists."""

    def __init__(self, machine: StoreMachine, on_new_data: Callable[[], None]) -> None:
        """``on_new_data`` is called, without the store lock, when the stream may have grown."""
        self._machine = machine
        self._on_new_data = on_new_data
        self._rewriter = CommandRewriter(machine.store)
        self._stream: ReplicaStream | None = None
        self._memory_bytes_max = 0
        self._group: list[bytes] = []  # the commands of the current write

    def set_memory_limit(self, memory_bytes_max: int) -> None:
        """Scale the replication backlog to ``--max-memory``. Any thread may call this.

        The limit also applies to any replication stream that is started later.
        """
        self._memory_bytes_max = memory_bytes_max
        if (stream := self._stream) is not None:
            stream.limit_memory(memory_bytes_max)

    def observes_writes(self) -> bool:
        store = self._machine.store
        self._rewriter, self._stream = CommandRewriter(store), store.stream
        self.set_memory_limit(self._memory_bytes_max)
        return self._stream is not None

    def on_state_replaced(self) -> None:
        """Invalidate the replication stream, because the data was replaced without any commands.

        Replicas can't follow such a change. A Raft snapshot brings its own replication stream, and
        that one stays valid.
        """
        if self._stream is not None:
            self._stream.is_invalid = True

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        assert self._stream is not None
        self._stream.append(sets.data)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        assert self._stream is not None
        # The replication stream is marked invalid after a fault, and its replicas then need a full
        # sync anyway. Write nothing more to it, because the fault could recur with every command.
        if self._stream.is_invalid:
            return
        commands = [*map(encode_request, self._rewriter.rewrite(database, argv, reply, touched))]
        if database and commands:
            commands = [_encode_select(database), *commands, _encode_select(0)]
        self._group += commands

    def on_write_end(self) -> None:
        if group := self._group:
            assert self._stream is not None
            self._group = []
            self._stream.append(b"".join(group if len(group) == 1 else (_MULTI, *group, _EXEC)))

    def on_applied(self, changes: AppliedChanges) -> None:
        if self._stream is not None:
            self._on_new_data()
