"""Writes the stream for replicas: what each command of the log has changed.

Rule 1: a replica is in database 0 wherever an entry of the log ends. So one that begins there after a
whole copy needs no SELECT first.
Rule 2: what belongs together stands between MULTI and EXEC. A replica that is cut off within it does all of
that again, or nothing.

Called by the thread that applies entries, which holds the store's lock.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.data.engine.dirty_rows import Touched
from kvstore.feeds.psync.command_rewrite import Effects
from kvstore.protocol.fast_path import PlainSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_request
from kvstore.state.apply_observers import Follower
from kvstore.state.replica_stream import ReplicaStream
from kvstore.state.store import KeyValueStore

_MULTI: Final = encode_request([b"MULTI"])
_EXEC: Final = encode_request([b"EXEC"])


def _select(database: int) -> bytes:
    return encode_request([b"SELECT", b"%d" % database])


class StreamWriter(Follower):
    """Follows a store that has a stream."""

    def __init__(
        self, store: KeyValueStore, stream: ReplicaStream, on_news: Callable[[], None]
    ) -> None:
        """``on_news`` is called when there may be more, without the store's lock."""
        self._effects = Effects(store)
        self._stream = stream
        self._on_news = on_news
        self._depth = 0  # of transactions within each other
        self._group: list[bytes] = []  # commands that belong together

    def on_other_state(self) -> None:
        """The other state has a stream and a writer of its own. Nobody may go on with this one."""
        self._stream.has_fault = True

    def on_sets(self, index: int, sets: PlainSets, revision: int) -> None:
        self._stream.append(sets.data)

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: Touched
    ) -> None:
        if self._stream.has_fault:  # it may fail at each of them
            return
        commands = [*map(encode_request, self._effects.commands(database, argv, reply, touched))]
        if database and commands:
            commands = [_select(database), *commands, _select(0)]
        self._group += commands
        if not self._depth:
            self._write()

    def on_transaction(self, *, begins: bool) -> None:
        self._depth += 1 if begins else -1
        if not self._depth:
            self._write()

    def _write(self) -> None:
        group, self._group = self._group, []
        if group:
            self._stream.append(b"".join(group if len(group) == 1 else (_MULTI, *group, _EXEC)))

    def applied(self, index: int) -> None:
        self._on_news()
