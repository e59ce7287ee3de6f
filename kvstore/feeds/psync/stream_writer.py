"""Appends the effects of each applied command to the replication stream.

Rule 1: database 0 is selected at the end of every log entry, so a replica needs no SELECT after a
full sync.
Rule 2: atomic changes are wrapped in MULTI and EXEC. A replica that disconnects in between applies
all of them or none.

Called by the apply thread, which holds the store lock.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.data.engine.dirty_rows import ModifiedKeys
from kvstore.feeds.psync.command_rewrite import CommandRewriter
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_request
from kvstore.state.apply_observers import ApplyObserver
from kvstore.state.replica_stream import ReplicaStream
from kvstore.state.store import KeyValueStore

_MULTI: Final = encode_request([b"MULTI"])
_EXEC: Final = encode_request([b"EXEC"])


def _encode_select(database: int) -> bytes:
    return encode_request([b"SELECT", b"%d" % database])


class StreamWriter(ApplyObserver):
    """An ``ApplyObserver`` that writes a store's replication stream."""

    def __init__(
        self, store: KeyValueStore, stream: ReplicaStream, on_new_data: Callable[[], None]
    ) -> None:
        """``on_new_data`` is called, without the store lock, when the stream may have grown."""
        self._rewriter = CommandRewriter(store)
        self._stream = stream
        self._on_new_data = on_new_data
        self._depth = 0  # of nested transactions
        self._group: list[bytes] = []  # the commands of the current atomic change

    def on_state_replaced(self) -> None:
        """Invalidate this stream: the new store has its own stream and writer."""
        self._stream.is_invalid = True

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        self._stream.append(sets.data)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        if self._stream.is_invalid:  # or every command might fail again
            return
        commands = [*map(encode_request, self._rewriter.rewrite(database, argv, reply, touched))]
        if database and commands:
            commands = [_encode_select(database), *commands, _encode_select(0)]
        self._group += commands
        if not self._depth:
            self._flush_group()

    def on_transaction(self, *, begins: bool) -> None:
        self._depth += 1 if begins else -1
        if not self._depth:
            self._flush_group()

    def _flush_group(self) -> None:
        group, self._group = self._group, []
        if group:
            self._stream.append(b"".join(group if len(group) == 1 else (_MULTI, *group, _EXEC)))

    def on_applied(self, index: int) -> None:
        self._on_new_data()
